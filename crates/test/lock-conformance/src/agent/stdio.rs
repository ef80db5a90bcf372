//! What every client in a process of its own does, in the suite and in the lab of faults: it reads commands and writes
//! answers, one JSON value a line, and ends with whoever started it.

use std::{
    io::{self, BufRead, Write},
    process, thread,
};

use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::mpsc;

/// Returns the commands on standard input. The process ends when they do, whatever it is busy with, and with the one
/// that started it even while it is stopped.
///
/// # Panics
///
/// A line is no command.
pub fn commands<T: DeserializeOwned + Send + 'static>() -> mpsc::UnboundedReceiver<T> {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
        .expect("a process may ask for a signal");
    let (sender, receiver) = mpsc::unbounded_channel();
    thread::spawn(move || {
        for line in io::stdin().lock().lines().map_while(Result::ok) {
            let _ = sender.send(serde_json::from_str(&line).expect("an agent is sent commands"));
        }
        process::exit(0);
    });
    receiver
}

/// Writes an answer. If nobody reads it, nobody needs this process.
pub fn respond(answer: &impl Serialize) {
    let line = serde_json::to_string(answer).expect("an answer is JSON") + "\n";
    if io::stdout().lock().write_all(line.as_bytes()).is_err() {
        process::exit(1);
    }
}
