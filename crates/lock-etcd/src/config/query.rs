//! The query after the last endpoint, which specifies the TLS files.

use std::fmt;

use lock_core::{
    __private::{format_query, parse_query},
    Error, ErrorKind, Result,
};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'-').remove(b'_');

/// The paths of PEM files. `Display` writes the query, including its `?`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TlsFiles {
    pub(crate) ca: Option<String>,
    /// The client's certificate and private key.
    pub(crate) identity: Option<(String, String)>,
}

impl TlsFiles {
    /// Parses the text after the `?`. Errors quote no value, because it may be a misplaced secret.
    pub(super) fn parse(query: &str) -> Result<Self> {
        if query.contains([',', '?']) {
            return Err(invalid(
                "the query must come after the last endpoint; write a comma in a path as %2C",
            ));
        }
        let [ca, cert, key] =
            parse_query(query, ["ca|cacert", "cert", "key"]).map_err(|problem| invalid(&problem))?;
        if cert.is_some() != key.is_some() {
            return Err(invalid("a client certificate needs both cert=FILE and key=FILE"));
        }
        Ok(Self { ca, identity: cert.zip(key) })
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

pub(super) fn invalid(problem: &str) -> Error {
    Error::new(ErrorKind::InvalidInput, format!("invalid etcd URL: {problem}")).without_effect()
}

impl fmt::Display for TlsFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (cert, key) = self.identity.clone().unzip();
        f.write_str(&format_query([("ca", self.ca.clone()), ("cert", cert), ("key", key)], ESCAPED))
    }
}

#[cfg(test)]
mod tests {
    use proptest::{option, prelude::*, test_runner::RngSeed};

    use super::*;

    const PATH: &str = "\\PC{1,12}|[%2C,?&=@'\" \\n]{1,6}";

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn every_path_survives_encoding(ca in option::of(PATH), identity in option::of((PATH, PATH))) {
            let files = TlsFiles { ca, identity };
            let pasted = format!("{files}\"\r\n").replace("?ca=", " CACert = ").replace('?', "");
            prop_assert_eq!(TlsFiles::parse(&pasted).unwrap(), files);
        }
    }
}
