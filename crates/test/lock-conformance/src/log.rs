//! Captures the log output of this process for tests.
//!
//! All tests in a binary share the log, so each must search for text that is unique to it, such as a key or a URL.

use std::{
    io,
    sync::{Mutex, Once, PoisonError},
};

static LINES: Mutex<Vec<String>> = Mutex::new(Vec::new());

struct Writer;

impl io::Write for Writer {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line).into_owned();
        LINES.lock().unwrap_or_else(PoisonError::into_inner).push(text);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Starts capturing the log output of all threads.
pub fn capture() {
    static INIT: Once = Once::new();
    INIT.call_once(|| {
        let subscriber = tracing_subscriber::fmt().with_writer(|| Writer).finish();
        tracing::subscriber::set_global_default(subscriber).expect("no other subscriber is installed");
    });
}

/// Returns the warnings that contain `text`, such as the address of a server that only one test uses.
pub fn warnings_containing(text: &str) -> Vec<String> {
    lines_containing(text).into_iter().filter(|line| line.contains(" WARN ")).collect()
}

/// Returns the lines of level `INFO` or above that contain `text`.
pub fn lines_containing(text: &str) -> Vec<String> {
    let lines = LINES.lock().unwrap_or_else(PoisonError::into_inner);
    lines.iter().filter(|line| line.contains(text)).cloned().collect()
}
