//! `cargo xtask shop`: runs two instances of `examples/shop` and their database, so that you can try them out.

use std::time::Duration;

use anyhow::Result;
use signal_hook::{consts::TERM_SIGNALS, iterator::Signals};
use test_cluster::{Postgres, Program};

use crate::{
    setup::{self, Consent},
    util::artifacts,
};

/// This is longer than the service's own shutdown timeout.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    consent: Consent,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    setup::ensure(&[&test_cluster::postgres::NEED], &args.consent)?;
    println!("Building the shop");
    let shop = artifacts::build_one("shop", ["build", "--package", "shop"])?;

    let mut signals = Signals::new(TERM_SIGNALS)?;
    let postgres = Postgres::start()?;
    let settings = [("DATABASE_URL", postgres.url()), ("RUST_LOG", "info".to_owned())];
    let start = || Program::start(&shop, &settings);
    let instances = [start()?, start()?];

    println!("\nDatabase: {}", postgres.url());
    for instance in &instances {
        println!("Shop:     http://{} (log: {})", instance.address(), instance.log_file().display());
    }
    let [anna, bela] = instances.each_ref().map(Program::address);
    println!("\nTry buying the same order from both instances. Only the first buyer gets it:\n");
    println!("  curl --data buyer=anna http://{anna}/orders/42/buy");
    println!("  curl --data buyer=bela http://{bela}/orders/42/buy");
    println!("\nPress Ctrl-C to stop the shop and the database.");

    signals.forever().next();
    println!("\nshop: shutting down");
    instances.iter().try_for_each(|instance| instance.terminate(SHUTDOWN_TIMEOUT))
}
