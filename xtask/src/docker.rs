//! `cargo xtask docker`: checks the Compose file and builds the images of the test servers.

mod base;

use anyhow::Result;
use clap::Subcommand;
use test_cluster::docker::{self, Engine};

pub(crate) use self::base::mirror;
use crate::util::progress::Progress;

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Check docker/compose.yaml. Despite its name, this command no longer writes the file
    Write,
    /// Build the server images. If the base image can't be pulled, build it with debootstrap
    Images,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    match args.action {
        Action::Write => {
            println!("docker: docker/compose.yaml publishes ports for {} servers", docker::ports()?.len());
        }
        Action::Images => {
            images(&Engine::find()?)?;
            println!("docker: built {} images", docker::images().len());
        }
    }
    Ok(())
}

/// Builds the server images, and their base image if necessary.
pub(crate) fn images(engine: &Engine) -> Result<()> {
    base::ensure(engine)?;
    for image in docker::images() {
        let progress = Progress::start(format!("{image} image"));
        let built = engine.build(image);
        progress.finish(built.is_ok());
        built?;
    }
    Ok(())
}

/// Returns the container engine, after checking that it can get the base image.
pub(crate) fn engine() -> Result<Engine> {
    let engine = Engine::find()?;
    base::check(&engine)?;
    Ok(engine)
}
