//! Changing the count of a semaphore while callers are waiting.

use lock_core::Permits;

use super::*;

async fn start_acquiring(permits: &Permits) -> JoinHandle<Result<Permit>> {
    let permits = permits.clone();
    start_waiting(async move { permits.acquire().await }).await
}

/// Waiters obey a pause, a higher count and a lower count, and are served in order of arrival throughout. A caller that
/// has its own value for the same semaphore keeps its count.
pub(super) async fn a_backlog_follows_the_count_and_keeps_its_order(fx: &AnyFixture) {
    let (name, locker) = (fresh_key(), client(fx).await);
    let permits = locker.permits(&name, 4);
    let set_count = |count| permits.set_count(count).expect("the count is valid");
    set_count(0);
    assert_fails("an attempt during a pause", permits.try_acquire().await, ErrorKind::Busy);
    let mut backlog = Vec::new();
    for _ in 0..5 {
        backlog.push(start_acquiring(&permits).await);
    }
    let mut backlog = backlog.into_iter();
    let mut next = || granted(backlog.next().expect("there are enough waiters"));

    // A waiter that overtook an earlier one would keep the permit that the earlier one is expected to get.
    set_count(1);
    let first = next().await;
    let separate = start_acquiring(&locker.permits(&name, 1)).await;
    set_count(3);
    let extra = [next().await, next().await];
    assert_eq!(first.slot(), 0);

    set_count(1);
    if fx.capabilities.holders {
        assert_eq!(permits.holders().await.expect("the servers respond").len(), 3, "running jobs are listed");
    }
    join_all(extra.map(release)).await;
    release(first).await;
    for _ in 0..2 {
        let permit = next().await;
        assert_eq!(permit.slot(), 0, "only one permit is left");
        release(permit).await;
    }
    release(granted(separate).await).await;

    set_count(0);
    let paused = start_acquiring(&permits).await;
    locker.close().await;
    assert_fails(
        "a wait during a pause",
        soon("the closing", paused).await.expect("no panic"),
        ErrorKind::Closed,
    );
    assert_fails("an attempt during a pause, after `close`", permits.try_acquire().await, ErrorKind::Closed);
}

/// A waiter keeps its position for the permits that it could use throughout. It would otherwise starve if the count
/// changed more often than the queue is served.
pub(super) async fn raising_the_count_keeps_a_waiter_ahead_of_other_clients(fx: &AnyFixture) {
    // Permit 0 tests the position with the original count, and permit 1 the position after the first change.
    for slot in 0..2 {
        let name = fresh_key();
        let mut held: Vec<Permit> = take_all(&client(fx).await, &name, 4).await;
        held.sort_by_key(Permit::slot);
        let (spy, other) = (Spy::new(client(fx).await), Spy::new(client(fx).await));
        let permits = spy.permits(&name, 1);
        let first = spy.enqueue_for(permits.clone()).await;
        if slot == 1 {
            spy.set_count(&permits, 2).await;
        }
        let later = other.enqueue(&name, slot + 1).await;
        for count in [4, 3] {
            spy.set_count(&permits, count).await;
        }
        // If the later waiter got this permit, it would keep it.
        release(held.remove(slot)).await;
        release(granted(first).await).await;
        release(granted(later).await).await;
        join_all(held.into_iter().map(release)).await;
    }
}

/// `acquire_many` waits during a pause without blocking other clients, and fails if the count becomes too small for it.
pub(super) async fn a_request_for_several_permits_follows_the_count(fx: &AnyFixture) {
    let (name, other) = (fresh_key(), client(fx).await);
    let permits = client(fx).await.permits(&name, 3);
    let set_count = |count| permits.set_count(count).expect("the count is valid");
    let request = |n| {
        let permits = permits.clone();
        start_waiting(async move { permits.acquire_many(n).await })
    };
    let held = take(&other, &name, 1).await;
    let waiter = request(3).await;
    time::sleep(Duration::from_millis(100)).await; // why: the call should have collected some permits
    set_count(0);
    release(held).await;
    let all =
        within("another client's request", HANG_TIMEOUT.get(), other.permits(&name, 3).acquire_many(3)).await;
    all.expect("a paused call holds nothing").release().await.expect("the permits are held");
    set_count(3);
    let all = within("the end of the pause", HANG_TIMEOUT.get(), waiter).await.expect("no panic");
    let all = all.expect("all permits are free");

    let waiter = request(3).await;
    set_count(2);
    assert_rejected(soon("the lowering", waiter).await.expect("no panic"), ErrorKind::InvalidInput, "has 2");
    assert_eq!(all.slots(), [0, 1, 2]);
    all.release().await.expect("running jobs keep their permits");
}
