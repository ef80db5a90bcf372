//! Runs the recipe that `RECIPE` names. The tests control its work through stdin, and follow it on stdout.

mod recipes;

use std::{env, io, sync::LazyLock, thread, time::Duration};

use anyhow::{Result, ensure};
use lock_setnx::{Options, SetnxLocker};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::{Mutex, RwLock, mpsc},
};

static INPUT: LazyLock<Mutex<mpsc::Receiver<String>>> = LazyLock::new(|| Mutex::new(read_lines()));

/// Each call of [`work`] holds a read lock from before its first line of output until after its last.
static WORKING: RwLock<()> = RwLock::const_new(());

fn main() -> Result<()> {
    recipes::run(&variable("RECIPE"))
}

fn variable(name: &str) -> String {
    env::var(name).expect("the tests set it")
}

fn url() -> String {
    variable("RECIPE_URL")
}

fn ttl() -> Duration {
    Duration::from_millis(variable("RECIPE_TTL_MS").parse().expect("a number"))
}

async fn connect() -> lock_setnx::Result<SetnxLocker> {
    SetnxLocker::connect(url(), Options::default().with_ttl(ttl())).await
}

fn read_lines() -> mpsc::Receiver<String> {
    let (sender, lines) = mpsc::channel(1);
    thread::spawn(move || {
        io::stdin().lines().map_while(Result::ok).try_for_each(|line| sender.blocking_send(line))
    });
    lines
}

/// Stands for the reader's work. It runs until the test sends `ok` or `fail`.
async fn work(name: &str) -> Result<()> {
    struct OnCancel<'a>(Option<&'a str>);

    impl Drop for OnCancel<'_> {
        fn drop(&mut self) {
            self.0.inspect(|name| println!("cancelled {name}"));
        }
    }

    let _working = WORKING.read().await;
    println!("started {name}");
    let mut on_cancel = OnCancel(Some(name));
    let line = INPUT.lock().await.recv().await;
    on_cancel.0 = None;
    ensure!(line.as_deref() == Some("ok"), "{name} has failed");
    println!("finished {name}");
    Ok(())
}

/// Runs a recipe that is only a function. SIGTERM drops its future, as a web server does if its client disconnects.
#[tokio::main]
async fn call(recipe: impl AsyncFnOnce(&SetnxLocker) -> Result<()>) -> Result<()> {
    let locks = connect().await?;
    let mut sigterm = signal(SignalKind::terminate())?;
    let outcome = tokio::select! {
        outcome = recipe(&locks) => outcome,
        _ = sigterm.recv() => {
            println!("dropped the call");
            Ok(())
        }
    };
    // A task that the recipe has spawned may still be working.
    drop(WORKING.write().await);
    locks.close().await;
    outcome
}
