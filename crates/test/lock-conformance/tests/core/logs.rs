//! During an outage, the log contains enough to act on, and no more.

use std::{
    io::{self, Write},
    sync::Mutex,
};

use lock_conformance::hold_many;
use lock_core::backend::with_background;
use tokio::runtime::Handle;
use tracing::subscriber::DefaultGuard;

use super::*;

const HELD: usize = 100;

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Write for Log {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Log {
    fn start(&self) -> DefaultGuard {
        let writer = self.clone();
        let lines = tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone()).finish();
        tracing::subscriber::set_default(lines)
    }

    fn lines(&self) -> Vec<String> {
        String::from_utf8_lossy(&self.0.lock().unwrap()).lines().map(str::to_owned).collect()
    }
}

/// Creates a locker whose background tasks run on this thread, because only this thread's log is captured.
async fn locker(server: &MemoryServer) -> Memory {
    with_background(Handle::current(), async {
        let options = Options::default().with_ttl(Duration::from_secs(1));
        memory(server, &options)
    })
    .await
}

#[tokio::test]
async fn an_outage_and_each_lost_lock_are_logged_once() {
    let log = Log::default();
    let _subscriber = log.start();
    let server = MemoryServer::default();
    let locks = locker(&server).await;
    let guards = hold_many(&locks, HELD).await.expect("the keys are free");
    server.pause();
    becomes("lost locks", HELD, || Ok(log.lines().iter().filter(|line| line.contains("was lost")).count()))
        .await;
    assert!(guards.iter().all(|guard| !guard.is_held()));
    let lines = log.lines();
    let (losses, others): (Vec<_>, Vec<_>) = lines.iter().partition(|line| line.contains("was lost"));
    for guard in &guards {
        let name = format!("the lock {:?} was lost", guard.key());
        assert_eq!(losses.iter().filter(|line| line.contains(&name)).count(), 1, "{name}: {losses:?}");
    }
    let [failure] = &others[..] else { panic!("one line must report the outage: {others:?}") };
    assert!(failure.contains("renewal of") && failure.contains(&format!("held={HELD}")), "{failure}");
}

#[tokio::test]
async fn unconfirmed_releases_are_logged_once() {
    let log = Log::default();
    let _subscriber = log.start();
    let server = MemoryServer::default();
    let locks = locker(&server).await;
    let guards = hold_many(&locks, HELD).await.expect("the keys are free");
    server.pause();
    drop(guards);
    locks.close().await;
    let lines = log.lines();
    let [unconfirmed] = &lines[..] else { panic!("one line must report the outage: {lines:?}") };
    assert!(unconfirmed.contains("cannot confirm a release"), "{unconfirmed}");
}
