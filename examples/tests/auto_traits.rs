//! Applications can send lockers, guards and futures between threads, and share them. The compiler checks that.

use std::time::Duration;

use lock_local::{
    AnyLocker, Error, FencingToken, Key, LocalLocker, LockGuard, MultiGuard, Once, Options, Run, RunGuard,
    RunRecord, Term, inspect::Capabilities,
};
use lock_sharded::{ShardMap, ShardedLocker};

fn assert_shared<T: Send + Sync + Unpin + 'static>() {}

fn assert_send(_: impl Future + Send) {}

fn assert_sync(_: impl Future + Send + Sync) {}

#[test]
fn lockers_guards_and_their_futures_are_send() {
    assert_shared::<(AnyLocker, LocalLocker, lock_trylock::TryLocker, ShardMap)>();
    assert_shared::<(LockGuard, MultiGuard, RunGuard, Once, Term)>();
    assert_shared::<(Capabilities, Error, FencingToken, Key, Options, Run, RunRecord)>();
    let _ = |locks: &AnyLocker, guard: LockGuard, run: &Run| {
        assert_send(locks.lock("a"));
        assert_send(locks.try_lock("a"));
        assert_send(locks.once("a", run));
        assert_send(guard.lost());
        assert_send(guard.release());
    };
}

/// A `BoxFuture` is not `Sync`, so boxing one of these futures with it would break applications.
#[test]
fn the_futures_of_server_backends_are_sync() {
    macro_rules! check {
        ($locker:ty, $target:ty) => {
            assert_shared::<$locker>();
            let _ = |locks: &$locker, target: $target| {
                assert_sync(<$locker>::connect(target, Options::default()));
                assert_sync(locks.lock("a"));
                assert_sync(locks.try_lock("a"));
                assert_sync(locks.lock_timeout("a", Duration::ZERO));
                assert_sync(locks.lock_shared("a"));
                assert_sync(locks.try_lock_shared("a"));
                assert_sync(locks.last_run("a"));
                assert_sync(locks.close());
            };
        };
    }
    check!(lock_etcd::EtcdLocker, &str);
    check!(lock_kube::KubeLocker, &str);
    check!(lock_mysql::MysqlLocker, &str);
    check!(lock_object::ObjectLocker, &str);
    check!(lock_postgres::PostgresLocker, &str);
    check!(lock_redlock::RedlockLocker, [&str; 3]);
    check!(lock_setnx::SetnxLocker, &str);
    check!(ShardedLocker, ShardMap);
    check!(lock_zk::ZkLocker, &str);
}
