// This recipe runs as it is.
