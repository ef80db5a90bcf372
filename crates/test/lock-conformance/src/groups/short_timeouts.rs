//! Impatience: callers who give up after a moment take no more than their share, and leave nothing behind.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use lock_core::{AnyLocker, Key, Waiting};
use test_cluster::timing::TIMED_OUT;
use tokio::{task::JoinSet, time};

use crate::{AnyFixture, steps::*};

const IMPATIENT: usize = 100;

/// How long each of them waits for an answer, if it is not gone at once.
const PATIENCE: Duration = Duration::from_millis(3);

/// After how long they ask again. More often would be more than five servers and a build without optimizations bear on
/// a busy machine.
const PAUSE: Duration = Duration::from_millis(300);

/// How long they go on at least.
const TURN: Duration = Duration::from_millis(500);

properties! {
    the_patient_keep_their_share_of_a_locker [OwnServers, Alone],
    those_who_gave_up_leave_nothing [OwnServers, Alone],
}

/// Beside a hundred who give up, a patient caller gets a fifth or more of the locks that it gets if they have another
/// locker. On a quiet machine it gets most of them.
async fn the_patient_keep_their_share_of_a_locker(fx: &AnyFixture) {
    let (patient, other, key) = (client(fx).await, client(fx).await, fresh_key());
    // How long a lock took, beside those who have the same locker, and beside those who have another.
    let (mut shared, mut apart) = (Vec::new(), Vec::new());
    release(take_within(SOON.get(), &patient, &key).await).await;
    // In turns, so that both have the same share of a busy machine.
    for _ in 0..4 {
        for (impatient, times) in [(&patient, &mut shared), (&other, &mut apart)] {
            let keys = fresh_keys();
            let work = async {
                let begun = Instant::now();
                for locks in 1.. {
                    release(acquire(&patient, &key).await).await;
                    if locks >= 5 && begun.elapsed() > TURN {
                        times.push(begun.elapsed() / locks);
                        return;
                    }
                }
            };
            tokio::select! {
                () = work => {}
                () = give_up_again_and_again(impatient, &keys, usize::MAX) => {}
            }
        }
    }
    let (shared, apart) = (shared.iter().sum::<Duration>(), apart.iter().sum::<Duration>());
    assert!(
        shared <= 5 * apart,
        "{TIMED_OUT} a patient caller must get its share: four locks take {shared:?} beside the impatient, and \
         {apart:?} if these have another locker"
    );
}

/// Once a hundred callers have given up again and again, every key is free, and nothing is left of it.
async fn those_who_gave_up_leave_nothing(fx: &AnyFixture) {
    let (impatient, other, keys) = (client(fx).await, client(fx).await, fresh_keys());
    give_up_again_and_again(&impatient, &keys, 6).await;
    join_all(keys.iter().map(async |key| release(take_within(SOON.get(), &other, key).await).await)).await;
    for key in &keys {
        assert_no_traces(fx, key, SOON.get()).await;
    }
}

/// Each key is wanted by several callers.
fn fresh_keys() -> Vec<Key> {
    (0..IMPATIENT / 4).map(|_| fresh_key()).collect()
}

/// Starts a hundred callers, each of which requests a key `rounds` times and gives up within 3 ms.
async fn give_up_again_and_again(locker: &AnyLocker, keys: &[Key], rounds: usize) {
    let can_wait = locker.capabilities().waiting != Waiting::Never;
    let mut callers = JoinSet::new();
    for (number, key) in (0..IMPATIENT).zip(keys.iter().cycle()) {
        let (locker, key) = (locker.clone(), key.clone());
        callers.spawn(async move {
            let ask = async || match number % 2 {
                0 if can_wait => locker.lock(key.as_str()).await.map(Some),
                _ => locker.try_lock(key.as_str()).await,
            };
            for polls in (1..5).cycle().skip(number).take(rounds) {
                if let Ok(Some(answer)) = time::timeout(PATIENCE, dropped_after(polls, ask())).await {
                    drop(answer.expect("the servers answer"));
                }
                time::sleep(PAUSE).await;
            }
        });
    }
    callers.join_all().await;
}
