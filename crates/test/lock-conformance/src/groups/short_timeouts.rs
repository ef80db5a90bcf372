//! Short timeouts: callers that cancel almost immediately don't starve other callers, and leave nothing behind.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use lock_core::{AnyLocker, Key, inspect::Waiting};
use test_cluster::timing::TIMED_OUT;
use tokio::{task::JoinSet, time};

use crate::{AnyFixture, steps::*};

const CALLERS: usize = 100;

/// How long a caller waits for a response, unless it is dropped earlier.
const TIMEOUT: Duration = Duration::from_millis(3);

/// The delay before a caller tries again. On a busy machine, a higher rate would overload five servers and a debug
/// build.
const RETRY_DELAY: Duration = Duration::from_millis(300);

const MEASUREMENTS: u32 = 4;

/// The minimum duration of one measurement.
const MIN_MEASUREMENT: Duration = Duration::from_millis(500);

properties! {
    cancelled_acquires_do_not_starve_other_callers [OwnServers, Exclusive],
    cancelled_acquires_leave_nothing [OwnServers, Exclusive],
}

/// A caller that shares its locker with a hundred callers that keep cancelling has at least a fifth of the throughput
/// that it has if they use another locker. On an idle machine, it keeps most of its throughput.
async fn cancelled_acquires_do_not_starve_other_callers(fx: &AnyFixture) {
    let locker = client(fx).await;
    let other = client(fx).await;
    let key = fresh_key();
    // The average locks per second while the cancelling callers use the same locker, and while they use a separate one.
    let (mut shared, mut separate) = (0.0, 0.0);
    release(take_within(SOON.get(), &locker, &key).await).await;
    // The two measurements alternate, so that a busy machine affects both equally.
    for _ in 0..MEASUREMENTS {
        for (noisy_locker, throughput) in [(&locker, &mut shared), (&other, &mut separate)] {
            let keys = fresh_keys();
            let work = async {
                let start = Instant::now();
                for locks in 1.. {
                    release(acquire(&locker, &key).await).await;
                    if locks >= 5 && start.elapsed() > MIN_MEASUREMENT {
                        *throughput += f64::from(locks) / (MEASUREMENTS * start.elapsed()).as_secs_f64();
                        return;
                    }
                }
            };
            tokio::select! {
                () = work => {}
                () = cancel_repeatedly(noisy_locker, &keys, usize::MAX) => {}
            }
        }
    }
    assert!(
        5.0 * shared >= separate,
        "{TIMED_OUT} a caller must not be starved: it gets {shared:.1} locks per second next to cancelling \
         callers, and {separate:.1} if those use another locker"
    );
}

/// After a hundred callers have cancelled repeatedly, every key is free and has no traces.
async fn cancelled_acquires_leave_nothing(fx: &AnyFixture) {
    let locker = client(fx).await;
    let other = client(fx).await;
    let keys = fresh_keys();
    cancel_repeatedly(&locker, &keys, 6).await;
    join_all(keys.iter().map(async |key| release(take_within(SOON.get(), &other, key).await).await)).await;
    for key in &keys {
        assert_no_traces(fx, key, SOON.get()).await;
    }
}

/// Returns few enough keys that several callers compete for each.
fn fresh_keys() -> Vec<Key> {
    (0..CALLERS / 4).map(|_| fresh_key()).collect()
}

/// Starts a hundred callers, each of which requests a key `rounds` times and gives up within 3 ms.
async fn cancel_repeatedly(locker: &AnyLocker, keys: &[Key], rounds: usize) {
    let can_wait = locker.capabilities().waiting != Waiting::Never;
    let mut callers = JoinSet::new();
    for (number, key) in (0..CALLERS).zip(keys.iter().cycle()) {
        let (locker, key) = (locker.clone(), key.clone());
        callers.spawn(async move {
            let attempt = async || match number % 2 {
                0 if can_wait => locker.lock(key.as_str()).await.map(Some),
                _ => locker.try_lock(key.as_str()).await.optional(),
            };
            for polls in (1..5).cycle().skip(number).take(rounds) {
                if let Ok(Some(result)) = time::timeout(TIMEOUT, dropped_after(polls, attempt())).await {
                    drop(result.expect("the servers respond"));
                }
                time::sleep(RETRY_DELAY).await;
            }
        });
    }
    callers.join_all().await;
}
