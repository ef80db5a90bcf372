//! What the locks of this process log, kept for tests.
//!
//! All tests of a program share it, so each looks for a word that only its own lines have: a key, an address.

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

/// Keeps what is logged from now on, by all threads.
pub fn capture() {
    static KEPT: Once = Once::new();
    KEPT.call_once(|| {
        let kept = tracing_subscriber::fmt().with_writer(|| Writer).finish();
        tracing::subscriber::set_global_default(kept).expect("nobody else keeps it");
    });
}

/// Returns the warnings that have this word, such as the address of a server that one test alone has.
pub fn warnings_containing(word: &str) -> Vec<String> {
    let lines = LINES.lock().unwrap_or_else(PoisonError::into_inner);
    lines.iter().filter(|line| line.contains(" WARN ") && line.contains(word)).cloned().collect()
}
