//! The order in which waiting readers and writers are served.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use futures_util::future::join_all;
use lock_core::{AnyLocker, Key, LockGuard, Options, Result, inspect::Scope};
use rustix::process::Signal;
use test_cluster::Scaled;
use tokio::{task::JoinSet, time};

use super::{read, read_within, wait_to_read};
use crate::{AnyFixture, agent::Agent, steps::*};

/// How long a waiter is given to reach the servers, where a late waiter only makes the property easier to satisfy.
const HEAD_START: Scaled = Scaled::from_millis(100);

/// Runs `scenario` until it succeeds, at most five times.
///
/// On Redis and PostgreSQL, a writer that stalls for about a second is treated as dead and loses its priority. A busy
/// machine can cause that now and then, whereas a backend that ignores waiting writers fails every time.
async fn unless_the_writer_stalls<F: Future<Output = Result<(), String>>>(scenario: impl Fn() -> F) {
    let mut failures: Vec<String> = Vec::new();
    while let Err(failure) = scenario().await {
        failures.push(failure);
        assert!(failures.len() < 5, "a waiting writer must have priority over new readers: {failures:?}");
    }
}

/// Waits until a writer that is waiting for `key` keeps new readers out.
async fn wait_until_readers_are_blocked(locker: &AnyLocker, key: &Key) {
    eventually("a waiting writer to stop new readers", 2 * SOON.get(), || async {
        let Some(guard) = locker.try_lock_shared(key).await.optional().expect("the servers respond") else {
            return Ok(());
        };
        release(guard).await;
        Err("a new reader got the key")
    })
    .await;
}

/// A reader that arrives after a waiting writer gets the key after that writer, even if its locker is already reading.
pub(super) async fn a_waiting_writer_stops_new_readers(fx: &AnyFixture) {
    let (read_client, write_client) = (client(fx).await, client(fx).await);
    unless_the_writer_stalls(|| async {
        let key = fresh_key();
        let first: LockGuard = read(&read_client, &key).await;
        let mut writer = wait(&write_client, key.as_str());
        wait_until_readers_are_blocked(&read_client, &key).await;
        let mut late = wait_to_read(&read_client, &key);
        // why: gives the late reader the time to overtake the writer
        time::sleep(HEAD_START.get()).await;
        assert!(!writer.is_finished(), "a reader holds {key:?}, so the writer must wait");
        release(first).await;
        let written = tokio::select! {
            biased;
            written = soon("the writer's turn", &mut writer) => written,
            overtaken = &mut late => return Err(format!("the late reader got {overtaken:?}")),
        };
        assert!(!late.is_finished(), "the writer holds {key:?}, so the late reader must wait");
        release(written.expect("no panic").expect("the writer's wait")).await;
        release(served(late).await).await;
        Ok(())
    })
    .await;
}

/// A writer gets the key within two hold times, although eight readers overlap continuously (redisson#5379,
/// minio#2629). Each reader therefore completes at most two holds while the writer waits.
pub(super) async fn a_writer_gets_in_between_overlapping_readers(fx: &AnyFixture) {
    const READERS: u32 = 8;
    const HOLD: Scaled = Scaled::from_millis(300);
    let key = fresh_key();
    let writer = client(fx).await;
    let lockers: [AnyLocker; 2] = [client(fx).await, client(fx).await];
    let (completed, is_over): (Arc<AtomicUsize>, Arc<AtomicBool>) = Default::default();
    let mut readers: JoinSet<()> = JoinSet::new();
    for number in 0..READERS {
        let (locker, key): (AnyLocker, Key) = (lockers[number as usize % 2].clone(), key.clone());
        let (completed, is_over) = (Arc::clone(&completed), Arc::clone(&is_over));
        readers.spawn(async move {
            // why: staggers the readers, so that some of them always hold the key
            time::sleep(HOLD.get() * number / READERS).await;
            while !is_over.load(SeqCst) {
                let guard = read_within(HANG_TIMEOUT.get(), &locker, &key).await;
                // why: this is the hold time
                time::sleep(HOLD.get()).await;
                completed.fetch_add(1, SeqCst);
                release(guard).await;
            }
        });
    }
    unless_the_writer_stalls(|| async {
        let earlier: usize = completed.load(SeqCst);
        becomes("the readers to overlap", true, || Ok(completed.load(SeqCst) > earlier)).await;
        let before: usize = completed.load(SeqCst);
        let guard = within("a writer among readers", 2 * SOON.get(), acquire(&writer, &key)).await;
        let holds: usize = completed.load(SeqCst) - before;
        let is_in_time = holds <= 2 * READERS as usize;
        is_over.store(is_in_time, SeqCst);
        release(guard).await;
        if is_in_time { Ok(()) } else { Err(format!("the readers completed {holds} holds")) }
    })
    .await;
    readers.join_all().await;
}

/// A writer's release wakes all waiting readers (redisson#1542), and the last of them wakes the next writer. No waiter
/// sleeps until a lease would have expired (redisson#3891).
pub(super) async fn waiting_readers_enter_together_after_a_writer(fx: &AnyFixture) {
    let key = fresh_key();
    let options: Options = if fx.has_notifications { very_long_ttl() } else { long_ttl() };
    let lockers: Vec<AnyLocker> = join_all((0..3).map(|_| client_with(fx, &options))).await;
    let writer: LockGuard = take(&lockers[0], &key).await;
    let waiters: [Waiter; 4] = [0, 1, 2, 2].map(|index| wait_to_read(&lockers[index], &key));
    // why: a reader that starts later finds the key free, which can't make the test fail
    time::sleep(HEAD_START.get()).await;
    assert!(!waiters.iter().any(Waiter::is_finished), "a writer holds {key:?}, so readers must wait");
    release(writer).await;
    let mut readers: Vec<LockGuard> =
        within("the waits of all readers", SOON.get(), join_all(waiters.map(served))).await;

    // The last reader may have been granted together with another one of its locker, but it must keep the key.
    let last: LockGuard = readers.pop().expect("there are four readers");
    join_all(readers.into_iter().map(release)).await;
    let writer = wait(&lockers[0], key.as_str());
    wait_until_readers_are_blocked(&lockers[1], &key).await;
    last.verify().await.expect("the last reader still holds the key");
    assert!(!writer.is_finished(), "a reader holds {key:?}, so the writer must wait");
    drop(last);
    release(within("the writer's wait", SOON.get(), served(writer)).await).await;
}

/// In the queue writer, reader, writer, the reader doesn't wait for the second writer (kazoo#649).
pub(super) async fn a_reader_does_not_wait_for_a_later_writer(fx: &AnyFixture) {
    let key = fresh_key();
    let first = client(fx).await;
    let (read_client, write_client) = (client(fx).await, client(fx).await);
    let guard = take(&first, &key).await;
    let reader: Waiter = enqueue(fx, &read_client, &key, true).await;
    let writer: Waiter = enqueue(fx, &write_client, &key, false).await;
    release(guard).await;
    // If the second writer were served first, its task would keep the key, and this wait would not end.
    release(within("the reader's wait", SOON.get(), served(reader)).await).await;
    release(served(writer).await).await;
}

/// Starts a wait for a held key, and returns once the waiter is queued.
async fn enqueue(fx: &AnyFixture, locker: &AnyLocker, key: &Key, is_reader: bool) -> Waiter {
    let before: usize = traces(fx, key).await;
    let own = locker.clone();
    let wanted = key.clone();
    let lock = async move {
        if is_reader { own.lock_shared(wanted).await } else { own.lock(wanted.as_str()).await }
    };
    let waiter: Waiter = start_waiting(lock).await;
    if locker.capabilities().scope == Scope::Servers {
        eventually("the waiter to be queued", SOON.get(), || async {
            let now: usize = traces(fx, key).await;
            if now > before { Ok(()) } else { Err(format!("{now} traces")) }
        })
        .await;
    }
    waiter
}

/// When a waiting writer is cancelled, the readers behind it join the current reader (corefx#3364).
pub(super) async fn a_writer_that_gives_up_lets_readers_in(fx: &AnyFixture) {
    let key = fresh_key();
    let write_client = client(fx).await;
    let first: LockGuard = read(&client(fx).await, &key).await;
    let writer = wait(&write_client, key.as_str());
    assert_readers_get_in(fx, first, || writer.abort()).await;
}

/// The same holds for a waiting writer that is killed.
pub(super) async fn a_killed_writer_lets_readers_in(fx: &AnyFixture) {
    signal_a_waiting_writer(fx, Signal::KILL).await;
}

/// The same holds for a waiting writer that is paused, and whose connections stay open.
pub(super) async fn a_frozen_writer_lets_readers_in(fx: &AnyFixture) {
    signal_a_waiting_writer(fx, Signal::STOP).await;
}

/// As soon as a cancelled writer has been cleaned up, a new reader gets in. It doesn't wait for anything to expire.
pub(super) async fn a_cancelled_writer_leaves_no_mark(fx: &AnyFixture) {
    let key = fresh_key();
    let (read_client, write_client) = (client(fx).await, client(fx).await);
    let first = read(&read_client, &key).await;
    let writer = wait(&write_client, key.as_str());
    wait_until_readers_are_blocked(&read_client, &key).await;
    writer.abort();
    writer.await.expect_err("the writer was cancelled");
    // This waits for the cleanup. In-process clients need none, and closing one would close both.
    if write_client.capabilities().scope != Scope::Process {
        write_client.close().await;
    }
    release(read(&read_client, &key).await).await;
    release(first).await;
}

/// Right after the only writer has released the key, a new reader gets it, even if the key is reserved for a reader.
pub(super) async fn waiting_readers_do_not_keep_other_readers_out(fx: &AnyFixture) {
    let (locker, other) = (client(fx).await, client(fx).await);
    for _ in 0..10 {
        let key = fresh_key();
        let writer = take(&locker, &key).await;
        let waiter = wait_to_read(&other, &key);
        // why: a reader that starts later gets no reservation, which can't make the test fail
        time::sleep(HEAD_START.get()).await;
        release(writer).await;
        release(read(&locker, &key).await).await;
        release(served(waiter).await).await;
    }
}

/// A `try_lock` that fails because of a reader doesn't count as a waiting writer.
pub(super) async fn a_failed_attempt_to_write_does_not_keep_readers_out(fx: &AnyFixture) {
    let key = fresh_key();
    let (read_client, write_client) = (client(fx).await, client(fx).await);
    let first = read(&read_client, &key).await;
    for _ in 0..20 {
        let ((), reader) = tokio::join!(assert_held(&write_client, &key), read(&read_client, &key));
        release(reader).await;
    }
    release(first).await;
}

async fn signal_a_waiting_writer(fx: &AnyFixture, signal: Signal) {
    let key = fresh_key();
    let first: LockGuard = read(&client(fx).await, &key).await;
    let mut writer = Agent::start(fx, TTL.get()).await;
    writer.start_waiting(&key).await;
    assert_readers_get_in(fx, first, || writer.signal(signal)).await;
}

/// Queues a reader behind a waiting writer, and expects it to join `first` after `stop_writer`.
async fn assert_readers_get_in(fx: &AnyFixture, first: LockGuard, stop_writer: impl FnOnce()) {
    let locker = client(fx).await;
    wait_until_readers_are_blocked(&locker, first.key()).await;
    let late = wait_to_read(&locker, first.key());
    // why: a reader that starts later doesn't have to be woken, which can't make the test fail
    time::sleep(HEAD_START.get()).await;
    stop_writer();
    let timeout: Duration = TTL.get() + SOON.get();
    release(within("a wait behind a writer that is gone", timeout, served(late)).await).await;
    release(first).await;
}
