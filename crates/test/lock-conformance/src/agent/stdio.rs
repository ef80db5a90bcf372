//! The I/O of a client in a separate process, for both the suite and the fault lab. The client reads commands and
//! writes responses as lines of JSON, and exits when its parent does.

use std::{
    io::{self, BufRead, Write},
    process, thread,
};

use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::mpsc;

/// Returns the commands from standard input. The process exits when standard input is closed, whatever it is doing. It
/// also dies with its parent, even while it is stopped.
///
/// # Panics
///
/// Panics if a line is not a valid command.
pub fn commands<T: DeserializeOwned + Send + 'static>() -> mpsc::UnboundedReceiver<T> {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
        .expect("the parent death signal can be set");
    let (sender, receiver) = mpsc::unbounded_channel();
    thread::spawn(move || {
        for line in io::stdin().lock().lines().map_while(Result::ok) {
            let _ = sender.send(serde_json::from_str(&line).expect("a valid command"));
        }
        process::exit(0);
    });
    receiver
}

/// Writes a response. If the reader is gone, the process is no longer needed and exits.
pub fn respond(response: &impl Serialize) {
    let line = serde_json::to_string(response).expect("a response is JSON") + "\n";
    if io::stdout().lock().write_all(line.as_bytes()).is_err() {
        process::exit(1);
    }
}
