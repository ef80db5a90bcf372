//! The parts of the program.
//!
//! It runs as up to three processes. The guard is the one that was called: it has the signals, the terminal and the
//! command. The keeper has the lock. The third one becomes the command. The guard and the keeper both know until when
//! the lock is certain, and what belongs to the command, so whichever of them is awake ends it in time.

mod admin;
mod cli;
mod commands;
mod guard;
mod ipc;
mod keeper;
mod output;
mod run_outcome;
mod settings;
mod sys;

use std::{env, ffi::OsString, io, process::ExitCode};

use clap::Parser;

use cli::{Action, Cli};

pub(crate) fn main() -> ExitCode {
    let mut words = env::args_os().skip(1);
    match words.next() {
        Some(word) if word == guard::exec::EXEC => return guard::exec::exec(words),
        Some(word) if word == keeper::KEEP => return keeper::main(),
        _ => {}
    }
    match Cli::try_parse().map(|cli| cli.action) {
        Ok(Action::Run { run, permits }) => commands::run::run(run, &permits),
        Ok(Action::Once(once)) => commands::run::once(once),
        Ok(Action::Runs(runs)) => output::conclude(commands::runs::main(runs)),
        Ok(Action::Hold(hold)) => commands::run::hold(hold),
        Ok(Action::Ls(ls)) => output::conclude(commands::ls::main(&ls)),
        Ok(Action::Show(show)) => output::conclude(commands::show::main(&show)),
        Ok(Action::Break(order)) => output::conclude(commands::break_lock::main(&order)),
        #[cfg(feature = "redlock")]
        Ok(Action::Servers(servers)) => output::conclude(commands::servers::main(&servers)),
        #[cfg(feature = "postgres")]
        Ok(Action::Sql { schema }) => {
            printed(io::Write::write_all(&mut io::stdout(), lock_postgres::setup_sql(&schema).as_bytes()))
        }
        Ok(Action::Completions { shell }) => printed(cli::man::completions(shell)),
        Ok(Action::Man) => printed(cli::man::page()),
        Err(error) => {
            let message: String = output::redact::redacted(error.to_string());
            let message: String =
                message.split('\n').map(output::text::visible).collect::<Vec<String>>().join("\n");
            // The original has colors, but can also contain escape sequences from the arguments.
            let is_plain = |word: OsString| !word.to_string_lossy().contains(char::is_control);
            let _ = if message == error.to_string() && (!error.use_stderr() || env::args_os().all(is_plain)) {
                error.print()
            } else {
                io::Write::write_all(&mut io::stderr(), message.as_bytes())
            };
            if error.use_stderr() { ExitCode::from(output::exit::code::USAGE) } else { ExitCode::SUCCESS }
        }
    }
}

fn printed(written: io::Result<()>) -> ExitCode {
    output::conclude(output::checked(written).map(|_| 0))
}
