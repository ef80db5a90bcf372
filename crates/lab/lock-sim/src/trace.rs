//! What happens in a run, for people.

use std::cell::RefCell;

thread_local! {
    static STORY: RefCell<Story> = const { RefCell::new(Story { tells: false, now: 0 }) };
}

struct Story {
    tells: bool,
    now: u64,
}

/// Prints all that follows.
pub(crate) fn begin() {
    println!("        ms  p: process, w: task of a process, s: server, c: connection");
    STORY.with_borrow_mut(|story| story.tells = true);
}

/// Sets the time of what follows, in microseconds.
pub(crate) fn set_time(now: u64) {
    STORY.with_borrow_mut(|story| story.now = now);
}

/// Prints a line if somebody reads the story.
pub(crate) fn tell(line: impl FnOnce() -> String) {
    let time = STORY.with_borrow(|story| story.tells.then_some(story.now));
    if let Some(time) = time {
        println!("{:>10.3}  {}", time as f64 / 1000.0, line());
    }
}

/// Takes what the locks log.
#[derive(Debug)]
pub(crate) struct Log;

impl std::io::Write for Log {
    fn write(&mut self, text: &[u8]) -> std::io::Result<usize> {
        tell(|| format!("    log: {}", String::from_utf8_lossy(text).trim()));
        Ok(text.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}
