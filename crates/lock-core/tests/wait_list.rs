//! A race between the waiters of one locker that the simulation rarely reaches.

use std::{cell::Cell, future, sync::Arc};

use lock_core::{__private::LocalWaiters, Key, Result};
use tokio::runtime::Handle;

/// While the first caller's request is in flight, another caller's contender can consume its notification and exit. A
/// new contender that continued from that request would wait for a notification that never comes.
#[tokio::test]
async fn first_attempt_is_discarded_if_its_caller_was_overtaken() -> Result<()> {
    let key = Key::new("orders/42")?;
    let runtime = Handle::current();
    for (is_overtaken, expected) in [(false, Some("queued")), (true, None)] {
        let waiters = Arc::new(LocalWaiters::default());
        let forwarded = Cell::new(None);
        // Dropping the contender removes its wait list, and fails the waiter.
        let contend = |_contender, attempt| {
            forwarded.set(attempt);
            future::ready(())
        };
        let first = waiters.come_first(&key).expect("there is no other caller");
        if is_overtaken {
            waiters.wait(&key, &runtime, None, contend).await.unwrap_err();
        }
        waiters.wait(&key, &runtime, Some((first, "queued")), contend).await.unwrap_err();
        assert_eq!(forwarded.get(), expected, "overtaken: {is_overtaken}");
    }
    Ok(())
}
