//! The test that every backend with a credential provider runs on its own servers.

use std::{
    future,
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use lock_core::{Credential, CredentialProvider, Locker, OptionalExt, Options, backend::WaitingBackend};
use test_cluster::scaled;
use tokio::{sync::mpsc, time};

use crate::common::{HANG_TIMEOUT, eventually, options_with_ttl, served, soon, wait};

const KEY: &str = "rotation";

#[derive(Clone)]
enum Response {
    Return(Credential),
    Fail,
    Block,
}

/// What happens to the request with which a locker finds out that its user has lost its permissions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeniedRequest {
    /// The backend retries it as the next user.
    IsRetried,
    /// It fails, so only calls that wait are unaffected.
    Fails,
}

/// Checks that a leader keeps its lock through four rotations, and while its provider fails or blocks.
///
/// - `rotate(n)` makes the servers accept only a new credential, and returns it. Number 0 is the first one. Put the
///   word `secret` into it if you can, which no error may contain.
/// - `replace_user` removes the permissions of the last user without closing its connections, and returns a new user.
/// - `connect` creates a locker with the given provider and options.
/// - `disconnect` breaks all connections of those lockers.
pub async fn assert_survives_rotations<B: WaitingBackend>(
    mut rotate: impl AsyncFnMut(u32) -> Credential,
    replace_user: impl AsyncFnOnce() -> Credential,
    denied_request: DeniedRequest,
    connect: impl AsyncFn(CredentialProvider, Options) -> Locker<B>,
    disconnect: impl Fn(),
) {
    let ttl = scaled(Duration::from_secs(6));
    let response = Arc::new(Mutex::new(Response::Return(rotate(0).await)));
    let respond = |next: Response| *response.lock().expect("no panic") = next;
    let leader = connect(provider(&response, ttl), options_with_ttl(ttl)).await;
    let standby = connect(provider(&response, ttl), options_with_ttl(ttl)).await;

    let (sender, mut terms) = mpsc::unbounded_channel();
    let mut election = Box::pin(leader.lead(KEY, |term| {
        sender.send(term).expect("the test is running");
        future::pending::<()>()
    }));
    let term = tokio::select! {
        result = &mut election => panic!("the election ended with {result:?}"),
        term = soon("the first term", terms.recv()) => term.expect("a term"),
    };
    let waiter = wait(&standby, KEY);
    let steps = async {
        let reconnect = async |after: &str| {
            disconnect();
            assert_recovers(&leader, after).await;
            assert_recovers(&standby, after).await;
            assert!(term.is_held(), "the leader lost its lock after {after}");
        };
        for number in 1..=3 {
            respond(Response::Return(rotate(number).await));
            reconnect("a rotation").await;
            time::sleep(ttl / 4).await; // why: lets a renewal use each credential
        }
        respond(Response::Return(replace_user().await));
        if denied_request == DeniedRequest::IsRetried {
            assert_recovers(&standby, "its user was replaced").await;
        }
        // why: on most backends, this leaves it to a renewal to find out
        time::sleep(ttl / 2).await;
        for (locker, key) in [(&leader, "first"), (&standby, "second")] {
            let guard =
                soon("a lock as the new user", locker.lock(key)).await.expect("the new user has access");
            guard.release().await.expect("the new user has access");
        }
        respond(Response::Fail);
        reconnect("a failure of the provider").await;
        respond(Response::Block);
        reconnect("the provider blocked").await;
        time::sleep(ttl).await; // why: only a lock that outlasts its lease proves that renewals work
        assert!(
            term.is_held() && !waiter.is_finished(),
            "the leader must keep its lock, and the standby must wait"
        );
    };
    tokio::select! {
        result = &mut election => panic!("the election ended with {result:?}"),
        () = steps => {}
    }
    drop(election);
    served(waiter).await.release().await.expect("the standby holds the lock");
}

fn provider(response: &Arc<Mutex<Response>>, ttl: Duration) -> CredentialProvider {
    let response = Arc::clone(response);
    CredentialProvider::new(move || {
        let response = response.lock().expect("no panic").clone();
        future::ready(match response {
            Response::Return(credential) => Ok(credential),
            Response::Fail => Err("the vault is sealed"),
            Response::Block => {
                thread::sleep(2 * ttl); // why: models blocking I/O that outlasts a lease
                Err("the vault is unresponsive")
            }
        })
    })
}

async fn assert_recovers<B: WaitingBackend>(locker: &Locker<B>, after: &str) {
    eventually(&format!("a request to succeed after {after}"), HANG_TIMEOUT.get(), || async {
        let guard = locker.try_lock(KEY).await.optional().inspect_err(|error| {
            assert!(error.is_transient(), "a permanent error after {after}: {error:?}");
            assert!(!format!("{error:?}").contains("secret"), "the error reveals a password: {error:?}");
        });
        guard.map(|guard| assert!(guard.is_none(), "the key was free after {after}"))
    })
    .await;
}
