//! Captures the log output of this process for tests.
//!
//! All tests in a binary share the log, so each must search for text that is unique to it, such as a key or a URL.

use std::{
    env,
    fs::{self, File},
    io::{self, Write},
    path::Path,
    sync::{Mutex, Once, PoisonError},
    thread,
};

use test_cluster::timing::WARNINGS_VARIABLE;

static LINES: Mutex<Vec<String>> = Mutex::new(Vec::new());

struct Writer;

impl Write for Writer {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line).into_owned();
        LINES.lock().unwrap_or_else(PoisonError::into_inner).push(text);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Saves the warnings that were logged during its lifetime, so that `cargo xtask` can show them if the test fails.
pub(crate) struct TestLog {
    test: String,
    first_line: usize,
}

impl TestLog {
    pub(crate) fn start(test: &str) -> Self {
        static INIT: Once = Once::new();
        INIT.call_once(|| {
            let subscriber = tracing_subscriber::fmt().with_writer(|| Writer).finish();
            tracing::subscriber::set_global_default(subscriber).expect("no other subscriber is installed");
        });
        Self { test: test.to_owned(), first_line: LINES.lock().unwrap_or_else(PoisonError::into_inner).len() }
    }

    fn save(&self, directory: &Path) -> io::Result<()> {
        let lines = LINES.lock().unwrap_or_else(PoisonError::into_inner)[self.first_line..].to_vec();
        let warnings: String = lines.into_iter().filter(|line| !line.contains(" INFO ")).collect();
        if warnings.is_empty() {
            return Ok(());
        }
        fs::create_dir_all(directory)?;
        File::options()
            .create(true)
            .append(true)
            .open(directory.join(&self.test))?
            .write_all(warnings.as_bytes())
    }
}

impl Drop for TestLog {
    fn drop(&mut self) {
        if let Some(Err(error)) =
            env::var_os(WARNINGS_VARIABLE).map(|directory| self.save(directory.as_ref()))
        {
            eprintln!("cannot save the warnings of {}: {error}", self.test);
        }
    }
}

/// Starts capturing the log output of all threads. If the calling test fails, `cargo xtask` shows the warnings from now
/// on. The conformance suite does this for every property.
pub fn capture() {
    thread_local! {
        // libtest runs each test on a new thread, which it names after the test.
        static LOG: TestLog = TestLog::start(thread::current().name().unwrap_or("unnamed"));
    }
    LOG.with(|_| ());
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
