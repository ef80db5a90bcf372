//! Prints a new fixture. The arguments are the name of a backend, and the path of a build of `write.rs`.

use std::{env, path::Path};

use anyhow::{Result, bail};

#[tokio::main]
async fn main() -> Result<()> {
    let [_, backend, writer] = &env::args().collect::<Vec<_>>()[..] else {
        bail!("usage: record BACKEND WRITER")
    };
    print!("{}", stored_data::record(backend, Path::new(writer)).await?);
    Ok(())
}
