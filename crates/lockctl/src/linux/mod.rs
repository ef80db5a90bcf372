//! The parts of the program.
//!
//! It runs as up to three processes. The guard is the one that was called: it has the signals, the terminal and the
//! command. The keeper has the lock. The third one becomes the command. The guard and the keeper both know until when
//! the lock is certain, and what belongs to the command, so whichever of them is awake ends it in time.

mod addresses;
mod admin;
mod asking;
mod breaking;
mod cli;
mod clock;
mod commands;
mod contention;
mod drain;
mod duration;
mod eviction;
mod full_server;
mod guard;
mod help;
mod holders;
mod keeper;
mod keeping;
mod link;
mod list;
mod locks;
mod manual;
mod messages;
mod once;
mod outcome;
mod output;
mod passwords;
mod proc;
mod processes;
mod program;
mod run_name;
mod run_outcome;
mod runs;
#[cfg(feature = "redlock")]
mod servers;
mod settings;
mod show;
mod signals;
mod slots;
mod supervisor;
mod table;
mod text;
mod warnings;

use std::{env, ffi::OsString, io, process::ExitCode};

use clap::Parser;

use cli::{Action, Cli};

pub(crate) fn main() -> ExitCode {
    let mut words = env::args_os().skip(1);
    match words.next() {
        Some(word) if word == program::EXEC => return program::exec(words),
        Some(word) if word == keeper::KEEP => return keeper::main(),
        _ => {}
    }
    match Cli::try_parse().map(|cli| cli.action) {
        Ok(Action::Run { run, permits }) => commands::run(run, &permits),
        Ok(Action::Once(once)) => commands::once(once),
        Ok(Action::Runs(runs)) => output::conclude(runs::main(runs)),
        Ok(Action::Hold(hold)) => commands::hold(hold),
        Ok(Action::Ls(ls)) => output::conclude(list::main(&ls)),
        Ok(Action::Show(show)) => output::conclude(show::main(&show)),
        Ok(Action::Break(order)) => output::conclude(breaking::main(&order)),
        #[cfg(feature = "redlock")]
        Ok(Action::Servers(servers)) => output::conclude(servers::main(&servers)),
        #[cfg(feature = "postgres")]
        Ok(Action::Sql { schema }) => {
            printed(io::Write::write_all(&mut io::stdout(), lock_postgres::setup_sql(&schema).as_bytes()))
        }
        Ok(Action::Completions { shell }) => printed(manual::completions(shell)),
        Ok(Action::Man) => printed(manual::page()),
        Err(error) => {
            let message: String = passwords::redacted(error.to_string());
            let message: String = message.split('\n').map(text::visible).collect::<Vec<String>>().join("\n");
            // The original has colors, but can also contain escape sequences from the arguments.
            let is_plain = |word: OsString| !word.to_string_lossy().contains(char::is_control);
            let _ = if message == error.to_string() && (!error.use_stderr() || env::args_os().all(is_plain)) {
                error.print()
            } else {
                io::Write::write_all(&mut io::stderr(), message.as_bytes())
            };
            if error.use_stderr() { ExitCode::from(outcome::code::USAGE) } else { ExitCode::SUCCESS }
        }
    }
}

fn printed(written: io::Result<()>) -> ExitCode {
    output::conclude(output::checked(written).map(|_| 0))
}
