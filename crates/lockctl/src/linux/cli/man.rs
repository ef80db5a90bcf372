//! What is made of the definition of the command line, beside its help: a page for man(1), and completions for shells.

use std::io::{self, Write};

use clap::{Command, CommandFactory};
use clap_complete::Shell;
use clap_mangen::{
    Man,
    roff::{Roff, roman},
};

use super::{
    Cli,
    help::{BREAK, CODES, HOLD, LS, ONCE, RUN, RUNS, SERVERS, SHOW, URLS, joined},
};

pub(crate) fn completions(shell: Shell) -> io::Result<()> {
    let mut text = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "lockctl", &mut text);
    io::stdout().write_all(&text)
}

pub(crate) fn page() -> io::Result<()> {
    let man = Man::new(whole());
    let mut text = Vec::new();
    man.render_title(&mut text)?;
    man.render_name_section(&mut text)?;
    man.render_synopsis_section(&mut text)?;
    man.render_options_section(&mut text)?;
    let mut more = Roff::new();
    for (heading, texts) in [
        ("LOCKCTL RUN", &[RUN][..]),
        ("LOCKCTL ONCE", &[ONCE]),
        ("LOCKCTL RUNS", &[RUNS]),
        ("LOCKCTL HOLD", &[HOLD]),
        ("LOCKCTL LS", &[LS]),
        ("LOCKCTL SHOW", &[SHOW]),
        ("LOCKCTL BREAK", &[BREAK]),
        ("LOCKCTL SERVERS", &[SERVERS]),
        ("URLS AND EXIT CODES", &[URLS, CODES]),
    ] {
        // These lines have an order of their own, which must not be filled up to the width of the screen.
        more.control("SH", [heading]).control("nf", []);
        for line in joined(texts).lines() {
            more.text([roman(line)]);
        }
        more.control("fi", []);
    }
    more.to_writer(&mut text)?;
    io::stdout().write_all(&text)
}

/// Returns one command with the options of all, which have most of them in common.
fn whole() -> Command {
    let all = Cli::command();
    let part = |name| all.find_subcommand(name).expect("it is defined").clone();
    let mut whole = part("run").name("lockctl").version(env!("CARGO_PKG_VERSION")).override_usage(
        "lockctl run [OPTIONS] KEY [--] COMMAND [ARGUMENT]...\n\
         lockctl once [OPTIONS] KEY --every TIME [--] COMMAND [ARGUMENT]...\n\
         lockctl runs [OPTIONS] KEY...\n\
         lockctl hold [OPTIONS] KEY\n\
         lockctl ls [OPTIONS] [PATTERN]\n\
         lockctl show [OPTIONS] KEY\n\
         lockctl break [OPTIONS] KEY\n\
         lockctl servers [OPTIONS]",
    );
    if let Some(about) = all.get_about() {
        whole = whole.about(about.clone());
    }
    for (name, heading) in [
        ("once", "Options for lockctl once"),
        ("runs", "Options for lockctl runs"),
        ("hold", "Options for lockctl hold"),
        ("ls", "Options for lockctl ls"),
        ("break", "Options for lockctl break"),
    ] {
        for argument in part(name).get_arguments().filter(|argument| !argument.is_positional()) {
            if whole.get_arguments().all(|known| known.get_id() != argument.get_id()) {
                whole = whole.arg(argument.clone().help_heading(heading));
            }
        }
    }
    whole
}
