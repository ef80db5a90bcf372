//! Uses the public names that no released example or document uses, so that removing one fails the API check. Every
//! name in a `deprecated.rs` must appear here.

use std::{future::Future, sync::Arc, time::Duration};

use lock_core::{
    AnyLocker, Backoff, Capabilities, Error, ErrorKind, FencingToken, Key, LeaseOptions, Leased, LockGuard,
    Locker, LossReason, MultiGuard, Once, Options, Result, Retrying, Run, RunGuard, RunRecord, Scope, Term,
    Terms, TokenOrder, Waiting, WaitingBackend,
    backend::{AcquireReply, Acquirer, Claim, LeaseStore, Outcome, Released, Renewal, WaitingStore},
};
use lock_local::LocalLocker;
use lock_trylock::TryLocker;

/// Applications send lockers, guards and futures between threads, and share them.
fn threads(locks: &AnyLocker, guard: LockGuard) {
    fn shared<T: Send + Sync + Unpin + 'static>() {}
    fn sent(_: impl Future + Send) {}
    shared::<(LocalLocker, TryLocker, lock_setnx::SetnxLocker, lock_redlock::RedlockLocker)>();
    shared::<(lock_etcd::EtcdLocker, lock_zk::ZkLocker, lock_sharded::ShardedLocker, lock_sharded::ShardMap)>(
    );
    shared::<(AnyLocker, LockGuard, MultiGuard, RunGuard, Once, Term)>();
    shared::<(Capabilities, Error, FencingToken, Key, Options, Run, RunRecord)>();
    sent(locks.lock("a"));
    sent(locks.try_lock("a"));
    sent(locks.once("a", &Run::every(Duration::from_secs(60)).at_most_once()));
    sent(guard.lost());
    sent(guard.release());
}

/// The futures of the server backends are `Sync`, which a `BoxFuture` is not.
fn auto_traits(map: lock_sharded::ShardMap) {
    fn shared(_: impl Future + Send + Sync) {}
    macro_rules! check {
        ($locker:ty, $target:expr) => {
            shared(async {
                let locks = <$locker>::connect($target, Options::default()).await.unwrap();
                shared(locks.lock("a"));
                shared(locks.try_lock("a"));
                shared(locks.lock_timeout("a", Duration::ZERO));
                shared(locks.lock_shared("a"));
                shared(locks.try_lock_shared("a"));
                shared(locks.last_run("a"));
                shared(locks.close());
            })
        };
    }
    check!(lock_etcd::EtcdLocker, "a");
    check!(lock_kube::KubeLocker, "a");
    check!(lock_object::ObjectLocker, "a");
    check!(lock_postgres::PostgresLocker, "a");
    check!(lock_redlock::RedlockLocker, ["a"]);
    check!(lock_setnx::SetnxLocker, "a");
    check!(lock_sharded::ShardedLocker, map);
    check!(lock_zk::ZkLocker, "a");
}

/// These calls rely on the key being `&str`: none of them would compile with `impl AsRef<str>`.
async fn keys(locks: &AnyLocker, shared: Arc<String>) -> Result<()> {
    let _ = (locks.lock(&shared).await?, locks.try_lock(&shared).await?);
    let _ = (locks.try_lock_for(&shared, Duration::ZERO).await?, Key::new(&shared)?);
    Ok(())
}

async fn any_lock<B: WaitingBackend>(locks: &Locker<B>) -> Result<()> {
    locks.lock("a").await?.release().await
}

async fn in_process() -> Result<()> {
    let locks = LocalLocker::new();
    any_lock(&locks).await?;
    any_lock::<lock_local::Local>(&locks).await?;
    let _ = (locks.keys_in_use(), locks.blocking_lock("a"), locks.blocking_try_lock_for("a", Duration::ZERO));
    let (tries, backoff) =
        (TryLocker::new(), Backoff::new(Duration::from_millis(1), Duration::from_millis(50))?);
    let _ = (tries.try_lock_now("a"), AnyLocker::try_only(lock_trylock::Locker::clone(&tries)));
    let _: Locker<Retrying<lock_trylock::Try>> = tries.retrying(backoff);
    let any: AnyLocker = locks.into();
    let Capabilities { scope: Scope::Process, waiting: Waiting::Fifo, tokens: TokenOrder::Locker, .. } =
        any.capabilities()
    else {
        return Err(Error::new(ErrorKind::Lost, "it is of another kind"));
    };
    let guard = any.try_lock_for("a", Duration::ZERO).await?.expect("it is free");
    let _: (FencingToken, &Key, LossReason) = (guard.fencing_token(), guard.key(), LossReason::Deadline);
    guard.verify().await?;
    let _ = guard.run(async {}).await;
    any.close().await;
    Ok(())
}

fn leases() -> Result<()> {
    let lease: LeaseOptions = lock_setnx::LeaseOptions::default()
        .with_ttl(Duration::from_secs(5))
        .with_renew_every(Duration::from_secs(1))
        .with_request_timeout(Duration::from_millis(500))
        .with_drift(0.02)
        .with_margin(Duration::from_millis(3));
    let _: [LeaseOptions; 2] = [lock_etcd::LeaseOptions::default(), lock_zk::LeaseOptions::default()];
    let terms: Terms = Options::default().with_lease(lock_redlock::LeaseOptions::default()).check()?;
    println!("{:?} {:?} {lease:?}", terms.ttl(), terms.renew_every());
    Ok(())
}

async fn redis(client: lock_setnx::redis::Client) -> Result<bool> {
    use lock_setnx::{SetnxLocker, Target};
    let locks = SetnxLocker::connect(client.clone(), Options::default()).await?;
    let _: &Locker<Leased<lock_setnx::Setnx>> = &locks;
    for target in [Target::from(client), Target::url("redis://a")?, Target::cluster_urls(&["redis://a"])?] {
        SetnxLocker::connect(target, Options::default()).await?;
    }
    let _: (fn(_) -> Target, fn(_, _) -> Target) = (Target::sentinel, Target::cluster);
    SetnxLocker::connect(String::from("redis://a"), Options::default()).await?;
    if let Some(lock_setnx::Holder { owner, fencing_token, free_in, .. }) = locks.inspect("a").await? {
        println!("{owner} {fencing_token} {free_in:?} {}", locks.name_in_redis("a")?);
    }
    let several = lock_redlock::RedlockLocker::connect(["redis://a"], Options::default()).await?;
    let _: (&Locker<Leased<lock_redlock::Redlock>>, _) = (&several, several.name_in_redis("a")?);
    Ok(Error::new(ErrorKind::Lost, "a").has_no_effect())
}

fn requests(
    run: &lock_redis::Run<'_>,
    node: lock_redis::Node,
    [acquire, release]: [lock_redis::Script; 2],
) -> bool {
    let _ = node.with_batches_of(acquire, release);
    run.logs
}

async fn sessions(node: Arc<lock_zk::Node>) -> Result<()> {
    use lock_etcd::{EtcdLocker, Place, Target, etcd_client::ConnectOptions};
    let target = Target::new(["a:2379"])?.with_user("a", "b").with_client_options(ConnectOptions::new());
    let queue: Vec<Place> = EtcdLocker::connect(target, Options::default()).await?.queue("a").await?;
    queue.iter().for_each(|place| println!("{} {} {}", place.owner, place.fencing_token, place.lease));
    let (text, boxed): (String, Box<str>) = ("a:2181".into(), "a:2181".into());
    lock_zk::ZkLocker::connect(&text, Options::default()).await?;
    lock_zk::ZkLocker::connect(&boxed, Options::default()).await?;
    let _: (Option<lock_etcd::Etcd>, Option<lock_zk::Zk>) = (None, None);
    node.read().await.map(drop)
}

struct NoopObserver;

impl lock_sharded::Observer for NoopObserver {
    fn tell(&self, _: &lock_sharded::Event) {}
}

/// A store that implements its own waiting.
struct AlwaysGrants;

impl LeaseStore for AlwaysGrants {
    fn capabilities(&self) -> Capabilities {
        Capabilities::new(Scope::Servers, Waiting::Fifo, TokenOrder::Locker)
    }
    async fn acquire(&self, claim: &Claim) -> Result<AcquireReply> {
        Ok(AcquireReply::Granted { token: FencingToken::new(1), ttl: claim.ttl() })
    }
    async fn renew(&self, claim: &Claim) -> Result<Renewal> {
        Ok(Renewal::Extended(claim.ttl()))
    }
    async fn release(&self, _: &Claim) -> Result<Released> {
        Ok(Released::Freed)
    }
    async fn undo(&self, _: &Claim) -> Result<()> {
        Ok(())
    }
    async fn verify(&self, _: &Claim) -> Result<bool> {
        Ok(true)
    }
}

impl WaitingStore for AlwaysGrants {
    async fn lock(&self, acquirer: &Acquirer<'_, Self>) -> Result<LockGuard> {
        loop {
            if let Outcome::Acquired(guard) = acquirer.once().await? {
                return Ok(guard);
            }
        }
    }
}

/// The former names of the items that backend authors use.
fn backend_helpers(node: &lock_redis::Node) {
    use lock_core::{
        LockHolder,
        backend::{Alone, Answers, Batches, present_runtime, sent_at_once},
        movable::OpenEpochs,
    };
    use lock_redis::{
        Answer, Connection, EVICTION_KEPT, KEEP, Node, Notices, Prefix, Script, Together, Unanswered, all_below,
        cards_in, cards_of, endless, held, of_connecting, read_held,
    };
    let send = |requests: Vec<u8>| -> Answers<u8> { sent_at_once(async { Some(requests) }) };
    let _ = Batches::with_most_under_way(1, tokio::runtime::Handle::current(), 1, send).ask(None, || 1);
    let _ = (Error::no_answer, LockHolder::nobody, Claim::note, Claim::may_come_late, OpenEpochs::note);
    let _ = (Node::end_after_copies, Node::with_dialing_time, node.renews_at_once(), Connection::leave);
    let _ = (Prefix::card, Prefix::beside, Prefix::all_locks, Script::left_before, Script::trusting);
    let _ = (Answer { value: 0, repeated: false }.may_have_handed_on(), Unanswered::note);
    let _ = lock_zk::Tls::trusting;
}
