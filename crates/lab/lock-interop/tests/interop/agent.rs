//! The clients that are written in Rust. The test binary runs as one of them if its first argument is [`FLAG`].

use std::{
    env,
    ffi::OsString,
    io::{self, BufRead, BufReader},
    process::{Child, Command, Stdio},
};

use anyhow::{Context, Result, bail, ensure};
use lock_any::{Address, AnyLocker, Options, Secondary, SecondaryAddress};
use rslock::LockManager;
use rustix::process::Signal;
use test_cluster::{Scaled, peers, process};
use tokio_postgres::NoTls;

pub(crate) const FLAG: &str = "--agent";

pub(crate) const KEY: &str = "orders/42";

/// rslock and redis-py don't renew their locks, so this must be much longer than any client holds one.
pub(crate) const TTL: Scaled = Scaled::from_secs(4);

/// Returns the command line of a process that calls [`run`] with `arguments`.
pub(crate) fn command_line(arguments: &[&str]) -> Result<Vec<OsString>> {
    let program: [OsString; 2] = [env::current_exe()?.into(), FLAG.into()];
    Ok(program.into_iter().chain(arguments.iter().map(OsString::from)).collect())
}

#[tokio::main(worker_threads = 1)]
pub(crate) async fn run(arguments: &[&str]) -> Result<()> {
    let options = Options::default().with_ttl(TTL.get());
    match *arguments {
        ["ours", url] => ours(Address::new(url)?.connect(options).await?).await,
        ["ours", url, secondary_url, name] => {
            let locks: AnyLocker = Address::new(url)?.connect(options.clone()).await?;
            let secondary: Secondary = SecondaryAddress::new(secondary_url)?.connect(options).await?;
            let name: String = name.to_owned();
            ours(locks.also_locking(secondary.with_names(move |key| name.replace("{key}", key))).into()).await
        }
        ["rslock", urls] => rslock(urls).await,
        ["etcdctl", url] => etcdctl(url).await,
        ["advisory", url] => advisory(url).await,
        _ => bail!("unknown client: {arguments:?}"),
    }
}

/// Executes the commands of [`Client`](crate::client::Client), until it reads `close`.
async fn serve<G>(lock: impl AsyncFn() -> Result<G>, unlock: impl AsyncFn(G) -> Result<()>) -> Result<()> {
    let mut guard: Option<G> = None;
    println!("ready");
    for command in io::stdin().lines() {
        let command: String = command?;
        match (command.as_str(), guard.take()) {
            ("lock", None) => guard = Some(lock().await?),
            ("unlock", Some(guard)) => unlock(guard).await?,
            ("close", None) => break,
            _ => bail!("unexpected command: {command}"),
        }
        println!("{command}");
    }
    Ok(())
}

async fn ours(locks: AnyLocker) -> Result<()> {
    serve(async || Ok(locks.lock(KEY).await?), async |guard| Ok(guard.release().await?)).await?;
    locks.close().await;
    println!("close");
    Ok(())
}

async fn rslock(urls: &str) -> Result<()> {
    let manager = LockManager::new(urls.split(',').collect());
    let unlock = async |lock: rslock::Lock| {
        manager.unlock(&lock).await;
        Ok(())
    };
    serve(async || Ok(manager.acquire_no_guard(KEY, TTL.get()).await?), unlock).await
}

/// `etcdctl lock` prints its key when it has the lock, and releases it on SIGTERM.
async fn etcdctl(url: &str) -> Result<()> {
    let ttl: String = TTL.get().as_secs().to_string();
    let argv = peers::etcdctl()?.command_line(&["--endpoints", url, "lock", "--ttl", &ttl, KEY]);
    let lock = async || {
        // etcdctl rejects a flag that is also set in the environment.
        let mut child = Command::new(&argv[0]).args(&argv[1..]).env_clear().stdout(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(child.stdout.as_mut().expect("stdout is piped")).lines();
        let key: String = lines.next().context("etcdctl exited without the lock")??;
        ensure!(key.starts_with(KEY), "etcdctl printed {key:?} instead of its key");
        Ok(child)
    };
    let unlock = async |mut child: Child| {
        process::signal(child.id(), Signal::TERM)?;
        ensure!(child.wait()?.success(), "etcdctl could not release its lock");
        Ok(())
    };
    serve(lock, unlock).await
}

async fn advisory(url: &str) -> Result<()> {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
    tokio::spawn(connection);
    let lock =
        async || Ok(client.execute("SELECT pg_advisory_lock(hashtext($1))", &[&KEY]).await.map(drop)?);
    let unlock = async |()| {
        let was_held: bool =
            client.query_one("SELECT pg_advisory_unlock(hashtext($1))", &[&KEY]).await?.get(0);
        ensure!(was_held, "the advisory lock was not held");
        Ok(())
    };
    serve(lock, unlock).await
}
