//! The protocol on an in-memory register. `lock-kube` and `lock-object` run most of these tests on real servers too.

mod memory;

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant, SystemTime},
};

use lock_conformance::{assert_rejected, do_run, log, register, soon};
use lock_core::{
    AnyLocker, Error, ErrorKind, FencingToken, Key, LockGuard, Once, OptionalExt, Options, Permit, Result,
    Run, Traced, inspect::Capabilities,
};
use lock_register::{Page, Register, Registered, State, Versioned, name_of};

use crate::memory::{MemoryLocker, MemoryRegister, Server};

fn register_on(server: &Server) -> Arc<MemoryRegister> {
    let locks = MemoryLocker::connect(server, &Options::default()).expect("valid options");
    Arc::clone(locks.backend().store().register())
}

/// Replaces a record under the default prefix.
fn overwrite(server: &Server, state: &State) {
    server.lock().insert(("lock".to_owned(), name_of("lock", &state.key)), state.to_text());
}

/// A register that calls a function before each write.
struct BeforeWrite<F>(Arc<MemoryRegister>, F);

impl<F: Fn(&State) -> Result<()> + Send + Sync + 'static> Register for BeforeWrite<F> {
    type Version = String;

    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }

    async fn read(&self, key: &Key) -> Result<Option<Versioned<String>>> {
        self.0.read(key).await
    }

    async fn write(&self, state: &State, only_if: Option<&String>) -> Result<Option<String>> {
        self.1(state)?;
        self.0.write(state, only_if).await
    }

    async fn list(&self, after: Option<&str>) -> Result<Page<String>> {
        self.0.list(after).await
    }
}

macro_rules! in_memory {
    ($($name:ident),+ $(,)?) => {$(
        #[tokio::test]
        async fn $name() {
            register::$name(&register_on(&Server::default())).await;
        }
    )+};
}

in_memory! {
    a_delayed_acquire_fails_after_its_cleanup,
    a_delayed_create_fails_after_a_release,
    a_duplicated_write_counts_once,
    an_evicted_holder_frees_only_its_own_key,
    a_read_is_not_a_renewal,
    overlapping_renewals_do_not_reject_each_other,
    every_renewal_changes_the_version,
    a_waiter_uses_the_ttl_of_the_holder,
    wrong_clocks_cause_no_overlap,
    one_try_takes_over_from_a_dead_holder_only,
    a_timeout_is_kept_behind_a_dead_holder,
    requests_are_counted,
}

/// Returns a new locker, behind the usual wrappers, on which a holder with `ttl` has died on each of `keys`.
fn after_crash(keys: &[&str], ttl: Duration) -> Result<AnyLocker> {
    let server = Server::default();
    for key in keys {
        let mut state = State::free(Key::new(key)?);
        (state.holder, state.ttl, state.stamp) = (Some("dead".to_owned()), ttl, SystemTime::UNIX_EPOCH);
        overwrite(&server, &state);
    }
    let options = Options::default().with_ttl(HOUR);
    Ok(MemoryLocker::connect(&server, &options.with_request_timeout(HOUR / 6))?.observed(Traced).into())
}

const HOUR: Duration = Duration::from_secs(60 * 60);

#[tokio::test]
async fn every_call_without_a_timeout_takes_over() -> Result<()> {
    let locks = after_crash(&["a", "b", "job", "gpu#permit0"], Duration::from_millis(100))?;
    drop(locks.try_lock_all(["a", "b"]).await?);
    assert!(matches!(locks.try_once("job", &Run::named("1")).await.optional()?, Some(Once::Mine(_))));
    drop(locks.permits("gpu", 1).try_acquire().await?);
    Ok(())
}

#[tokio::test]
async fn losing_every_race_means_that_the_key_is_busy() -> Result<()> {
    for (races, is_acquired) in [(9, true), (10, false)] {
        let (server, writes) = (Server::default(), AtomicUsize::new(0));
        let register = BeforeWrite(register_on(&server), move |state: &State| {
            let race = writes.fetch_add(1, Relaxed);
            if race < races {
                // A rival has acquired and released the key.
                let mut freed = State::free(state.key.clone());
                freed.freed_by = Some(format!("rival{race}"));
                overwrite(&server, &freed);
            }
            Ok(())
        });
        let locks = Registered::locker(register, &Options::default())?;
        assert_eq!(locks.try_lock("hot").await.optional()?.is_some(), is_acquired, "{races} races");
    }
    Ok(())
}

#[tokio::test]
async fn an_at_most_once_run_does_not_start_without_its_record() -> Result<()> {
    let reject_history = |state: &State| match state.runs.is_empty() {
        true => Ok(()),
        false => Err(Error::new(ErrorKind::UnsafeConfig, "invalid response")),
    };
    let register = BeforeWrite(register_on(&Server::default()), reject_history);
    let locks = Registered::locker(register, &Options::default())?;
    let result = locks.once("job", &Run::named("1").start_at_most_once()).await;
    assert_rejected(result, ErrorKind::UnsafeConfig, "may have been recorded");
    soon("the release", locks.lock("job")).await?.release().await
}

#[tokio::test]
async fn a_semaphore_prefers_free_permits_and_keeps_its_timeout() -> Result<()> {
    log::capture();
    let locks = after_crash(&["cpu#permit0", "cpu#permit1", "cpu#permit3"], HOUR)?;
    let permits = locks.permits("cpu", 4);
    let _free: Permit = soon("the free permit", permits.try_acquire()).await?;
    assert!(
        soon("a timeout", permits.acquire_timeout(Duration::from_millis(50))).await.optional()?.is_none()
    );
    assert_eq!(log::warnings_containing("cpu#permit3").len(), 1);
    Ok(())
}

#[tokio::test]
async fn the_wait_for_a_dead_holder_ends_when_the_locker_is_closed() -> Result<()> {
    let locks = after_crash(&["closed"], HOUR)?;
    let (result, ()): (Result<LockGuard>, ()) =
        soon("a closed locker", async { tokio::join!(locks.try_lock("closed"), locks.close()) }).await;
    assert_eq!(result.unwrap_err().kind(), ErrorKind::Closed);
    Ok(())
}

#[tokio::test]
async fn tokens_increase_after_a_rollback_and_with_a_slow_clock() -> Result<()> {
    let server = Server::default();
    let locks = MemoryLocker::connect(&server, &Options::default())?;
    let token_after = async |stored: u64| -> Result<u64> {
        let mut state = State::free(Key::new("leader")?);
        state.token = Some(FencingToken::new(stored));
        overwrite(&server, &state);
        locks.with_lock("leader", async |guard| Ok(guard.fencing_token().get())).await
    };
    let newest: u64 = token_after(7).await?;
    assert!(token_after(5).await? > newest);
    assert!(token_after(1 << 60).await? > 1 << 60);
    Ok(())
}

/// The conformance suite checks that the two locks don't overlap.
#[tokio::test]
async fn the_holder_of_a_deleted_or_restored_record_restores_it_when_it_releases() -> Result<()> {
    for is_deleted in [true, false] {
        let (server, options) = (Server::default(), Options::default().with_ttl(HOUR));
        let [holder, standby] = [(); 2].map(|()| MemoryLocker::connect(&server, &options).expect("a locker"));
        holder.lock("job").await?.release().await?;
        let backup = if is_deleted { Default::default() } else { server.lock().clone() };
        do_run(&holder, "job", "1").await;
        let guard = holder.lock("job").await?;
        assert!(standby.try_lock("job").await.optional()?.is_none());

        *server.lock() = backup;
        assert!(standby.lock_timeout("job", Duration::ZERO).await.optional()?.is_none());
        assert_eq!(standby.holder("job").await?, None);
        assert_eq!(guard.release().await.unwrap_err().kind(), ErrorKind::Lost);
        assert!(MemoryLocker::connect(&server, &options)?.last_run("job").await?.is_some());
        drop(standby.lock_timeout("job", Duration::ZERO).await?);
    }
    Ok(())
}

#[tokio::test]
async fn try_lock_waits_out_the_holder_of_a_deleted_record() -> Result<()> {
    let (server, mut state) = (Server::default(), State::free(Key::new("leader")?));
    (state.holder, state.ttl) = (Some("other".to_owned()), Duration::from_millis(100));
    (state.stamp, state.token) = (SystemTime::now(), Some(FencingToken::new(1 << 60)));
    overwrite(&server, &state);
    let locks = MemoryLocker::connect(&server, &Options::default())?;
    assert!(locks.holder("leader").await?.is_some());
    server.lock().clear();
    let start = Instant::now();
    let guard = locks.try_lock("leader").await?;
    assert!(start.elapsed() >= state.ttl && Some(guard.fencing_token()) > state.token, "{guard:?}");
    Ok(())
}

#[tokio::test]
async fn an_older_record_that_is_held_keeps_the_last_known_ttl_and_token() -> Result<()> {
    let (server, mut state) = (Server::default(), State::free(Key::new("leader")?));
    let locks = MemoryLocker::connect(&server, &Options::default())?;
    let (ttl, token) = (Duration::from_millis(100), FencingToken::new(1 << 60));
    (state.holder, state.ttl, state.token, state.nonce) = (Some("new".to_owned()), ttl, Some(token), 2);
    overwrite(&server, &state);
    assert!(locks.holder("leader").await?.is_some());
    (state.holder, state.ttl, state.token, state.nonce) =
        (Some("old".to_owned()), Duration::ZERO, Some(FencingToken::new(7)), 1);
    overwrite(&server, &state);
    let start = Instant::now();
    let guard = soon("the takeover", locks.lock("leader")).await?;
    assert!(start.elapsed() >= ttl && guard.fencing_token() > token, "{guard:?}");
    Ok(())
}

#[tokio::test]
async fn a_skipped_run_writes_a_deleted_history_back() -> Result<()> {
    let server = Server::default();
    let connect = || MemoryLocker::connect(&server, &Options::default());
    let locks = connect()?;
    do_run(&locks, "job", "1").await;
    server.lock().clear();
    assert!(locks.last_run("job").await?.is_some() && server.lock().is_empty(), "reading must not write");
    for locks in [locks, connect()?] {
        assert!(matches!(locks.once("job", &Run::named("1")).await?, Once::Done(_)));
    }
    Ok(())
}

#[tokio::test]
async fn a_remembered_history_does_not_replace_a_later_run() -> Result<()> {
    let (server, mut state) = (Server::default(), State::free(Key::new("job")?));
    let connect = || MemoryLocker::connect(&server, &Options::default());
    state.token = Some(FencingToken::new(1 << 60));
    overwrite(&server, &state);
    let locks = connect()?;
    do_run(&locks, "job", "1").await;
    server.lock().clear();
    do_run(&*connect()?, "job", "2").await;
    assert!(matches!(locks.once("job", &Run::named("2")).await?, Once::Done(_)));
    Ok(())
}

#[tokio::test]
async fn only_lockers_with_the_same_prefix_share_locks() -> Result<()> {
    let server = Server::default();
    let connect = |prefix| MemoryLocker::connect(&server, &Options::default().with_prefix(prefix));
    let _guard = connect("billing")?.lock("a").await?;
    for (prefix, is_shared) in [("billing", true), ("shipping", false)] {
        let locks = connect(prefix)?;
        assert_eq!(locks.holders(None).await?.holders.len(), usize::from(is_shared));
        assert_eq!(locks.try_lock("a").await.optional()?.is_none(), is_shared);
    }
    Ok(())
}
