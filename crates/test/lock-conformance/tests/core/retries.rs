//! Which failures a wait retries, and how often. These tests run in virtual time.

use std::sync::atomic::{AtomicUsize, Ordering};

use lock_core::{
    AnyLocker, Error, FencingToken, OptionalExt, Result,
    backend::{
        AcquireReply, Claim, Effect, LeaseStore, Mode, ReleaseListener, Released, Renewal, WaitingStore,
        with_background,
    },
    inspect::{Capabilities, Scope, TokenOrder, Waiting},
};
use tokio::{runtime::Handle, time::Instant};

use super::*;

const TTL: Duration = Duration::from_secs(10);
const BUSY: Result<AcquireReply> = Ok(AcquireReply::Busy { free_in: TTL, effect: Effect::None });

/// A store whose function responds to each acquire, and whose waiters are notified all the time.
struct Scripted(Box<dyn Fn() -> Result<AcquireReply> + Send + Sync>);

impl LeaseStore for Scripted {
    fn capabilities(&self) -> Capabilities {
        Capabilities::new(Scope::Servers, Waiting::Notified, TokenOrder::ServerData)
    }

    async fn acquire(&self, _: &Claim) -> Result<AcquireReply> {
        self.0()
    }

    async fn renew(&self, _: &Claim) -> Result<Renewal> {
        Ok(Renewal::Extended(TTL))
    }

    async fn release(&self, _: &Claim) -> Result<Released> {
        Ok(Released::Freed)
    }

    async fn undo(&self, _: &Claim, _: impl FnMut() + Send) -> Result<()> {
        Ok(())
    }

    async fn verify(&self, _: &Claim) -> Result<bool> {
        Ok(true)
    }
}

impl WaitingStore for Scripted {
    fn listener(&self, _: &Key, _: Mode) -> impl ReleaseListener {
        AlwaysNotified
    }
}

struct AlwaysNotified;

impl ReleaseListener for AlwaysNotified {
    async fn listen(&mut self) -> Result<()> {
        Ok(())
    }

    async fn released(&mut self) {}
}

/// Creates a locker whose responses depend on the number of earlier acquires, and on the time since the start.
async fn scripted(
    respond: impl Fn(usize, Duration) -> Result<AcquireReply> + Send + Sync + 'static,
) -> AnyLocker {
    let (start, requests) = (Instant::now(), AtomicUsize::new(0));
    let store =
        Scripted(Box::new(move || respond(requests.fetch_add(1, Ordering::Relaxed), start.elapsed())));
    let backend = async { Leased::new(store, &Options::default().with_ttl(TTL)).expect("valid options") };
    Locker::new(with_background(Handle::current(), backend).await).into()
}

fn granted() -> AcquireReply {
    AcquireReply::Granted { token: FencingToken::new(1), ttl: TTL }
}

fn failure(kind: ErrorKind) -> Error {
    Error::new(kind, "a scripted failure")
}

/// Creates a locker whose servers are unavailable until `end`.
async fn with_outage(end: Duration) -> AnyLocker {
    scripted(move |_, now| if now < end { Err(failure(ErrorKind::Unavailable)) } else { Ok(granted()) }).await
}

#[tokio::test(start_paused = true)]
async fn a_wait_retries_until_its_timeout_or_else_for_one_ttl() {
    let locks = with_outage(3 * TTL).await;
    let (untimed, short, long) =
        tokio::join!(locks.lock("a"), locks.lock_timeout("b", 2 * TTL), locks.lock_timeout("c", 4 * TTL));
    assert_eq!([untimed.unwrap_err().kind(), short.unwrap_err().kind()], [ErrorKind::Unavailable; 2]);
    assert!(long.is_ok(), "{long:?}");
}

#[tokio::test(start_paused = true)]
async fn a_late_waiter_does_not_fail_with_the_earlier_ones() {
    let locks = with_outage(TTL * 3 / 2).await;
    let (early, late) = tokio::join!(locks.lock("a"), async {
        time::sleep(TTL * 9 / 10).await; // why: paused time
        locks.lock("a").await
    });
    assert!(early.is_err() && late.is_ok(), "{early:?}, {late:?}");
}

#[tokio::test(start_paused = true)]
async fn a_rejection_only_ends_an_election_if_it_comes_first_or_persists() {
    for kind in [ErrorKind::Auth, ErrorKind::Unexpected] {
        for (rejected, expected) in [(0..1, Err(kind)), (1..3, Ok(())), (1..100, Err(kind))] {
            let locks = scripted(move |request, _| match request {
                _ if rejected.contains(&request) => Err(failure(kind)),
                0 => BUSY,
                _ => Ok(granted()),
            });
            let result = locks.await.lead("a", |_| async {}).await;
            assert_eq!(result.map_err(|error| error.kind()), expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn retry_after_is_honored_despite_notifications() -> Result<()> {
    for throttled in 0..3 {
        let respond = move |request, now| match request {
            _ if request < throttled => BUSY,
            _ if request == throttled => Err(failure(ErrorKind::Unavailable).with_retry_after(TTL / 2)),
            _ if now < TTL / 2 => Err(Error::new(ErrorKind::InvalidInput, "the retry came too early")),
            _ => Ok(granted()),
        };
        drop(scripted(respond).await.lock("a").await?);
        drop(scripted(respond).await.lock_timeout("a", TTL).await?);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn endless_notifications_cause_no_busy_loop() {
    let locks = scripted(|request, _| if request < 250 { BUSY } else { Ok(granted()) }).await;
    assert!(
        matches!(locks.lock_timeout("a", TTL).await.optional(), Ok(None)),
        "the waiter sent too many requests"
    );
}

#[tokio::test(start_paused = true)]
async fn close_interrupts_the_delay_before_a_retry() {
    let locks = scripted(|_, _| Err(failure(ErrorKind::Unavailable).with_retry_after(2 * TTL))).await;
    let calls = async { tokio::join!(locks.lock("a"), locks.lock_timeout("b", 3 * TTL), locks.close()) };
    let (untimed, timed, ()) = time::timeout(TTL, calls).await.expect("the waits end before their retries");
    assert_eq!([untimed.unwrap_err().kind(), timed.unwrap_err().kind()], [ErrorKind::Closed; 2]);
}
