//! Prints a readable trace of a run.

use std::cell::RefCell;

thread_local! {
    static TRACE: RefCell<Trace> = const { RefCell::new(Trace { is_enabled: false, now: 0 }) };
}

struct Trace {
    is_enabled: bool,
    now: u64,
}

/// Prints the header, and enables tracing.
pub(crate) fn enable() {
    println!("        ms  p: process, w: task of a process, s: server, c: connection");
    TRACE.with_borrow_mut(|trace| trace.is_enabled = true);
}

/// Sets the timestamp of the following lines, in microseconds.
pub(crate) fn set_time(now: u64) {
    TRACE.with_borrow_mut(|trace| trace.now = now);
}

/// Prints a line if tracing is enabled.
pub(crate) fn log(line: impl FnOnce() -> String) {
    let time = TRACE.with_borrow(|trace| trace.is_enabled.then_some(trace.now));
    if let Some(time) = time {
        println!("{:>10.3}  {}", time as f64 / 1000.0, line());
    }
}

/// A writer that adds the locks' log messages to the trace.
#[derive(Debug)]
pub(crate) struct Log;

impl std::io::Write for Log {
    fn write(&mut self, text: &[u8]) -> std::io::Result<usize> {
        log(|| format!("    log: {}", String::from_utf8_lossy(text).trim()));
        Ok(text.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}
