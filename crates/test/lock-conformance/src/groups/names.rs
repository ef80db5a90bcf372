//! Key names: different keys are different locks, however similar they are. Invalid keys are rejected before any I/O.

use lock_core::{AnyLocker, ErrorKind, Key, backend::Effect, inspect::Waiting};

use crate::{AnyFixture, steps::*};

properties! {
    different_names_are_different_locks,
    the_shortest_and_longest_names_work,
    invalid_names_are_rejected,
    invalid_names_are_rejected_without_a_request [Servers, PausedServers],
}

/// Names that an encoding might confuse. Appended to the same prefix, each must be a separate lock. They include a
/// precomposed and a decomposed letter, and letters that are equal after case folding.
const SIMILAR: &[&str] = &[
    "a", "A", "ab", "a/b", "a/b/", "a//b", "/a", "//a", "a/", "/", "//", ".", "..", "a/.", "a/..", "a/../b",
    "./a", "../a", "a%2Fb", "a%2fb", "%", "%%", "%25", "a b", " a", "a ", "a\0", "a\0b", "\0", "a\r\n",
    "a\n", "a\r", "*", "?", "[a]", "{}", "{", "}", "{a}", "{a}b", "{ab}", "}{", ":", "a:b", "a_b", "a-b",
    "a.b", "a,b", "a;b", "a=b", "'", "\"", "\\", "$", "`", "#", "~", "+", "@", "!", "lock", "\u{e9}",
    "e\u{301}", "\u{fb01}", "fi", "\u{df}", "ss", "\u{130}", "i", "I", "\u{131}", "\u{212a}", "k", "K",
    "\u{ffff}", "\u{fffd}",
];

/// More such names, with right-to-left text, directional and zero-width characters, and a character outside the Basic
/// Multilingual Plane.
const LONGER: &[&str] = &[
    "\r\nDEL x\r\n",
    "zookeeper",
    "\u{5d0}\u{5d1}",
    "\u{202e}ab",
    "ab\u{202c}",
    "a\u{200b}b",
    "\u{feff}a",
    "\u{1f512}",
];

/// Easily confused names can all be held at the same time, and each only blocks attempts on the same name.
async fn different_names_are_different_locks(fx: &AnyFixture) {
    let prefix = fresh_key();
    let holder = client(fx).await;
    let other = client(fx).await;
    let key = |name: &str| Key::new(&format!("{}{name}", prefix.as_str())).expect("a short name");
    let names = [SIMILAR, LONGER].concat();
    let mut guards = Vec::new();
    for name in &names {
        guards.push(take(&holder, &key(name)).await);
    }
    for guard in &guards {
        assert_held(&other, guard.key()).await;
    }
    for (guard, name) in guards.into_iter().zip(&names) {
        assert_eq!(guard.key(), &key(name), "a guard must have the requested key");
        release(guard).await;
        // The remaining names are still held, so this shows that the name doesn't collide with any of them.
        release(take(&other, &key(name)).await).await;
    }
    for name in &names {
        assert_no_traces(fx, &key(name), SOON.get()).await;
    }
}

/// The shortest and the longest name are locks like any other.
async fn the_shortest_and_longest_names_work(fx: &AnyFixture) {
    let (holder, other) = (client(fx).await, client(fx).await);
    let long = fresh_key().as_str().repeat(Key::MAX_LEN)[..Key::MAX_LEN].to_owned();
    let almost = format!("{}x", &long[..Key::MAX_LEN - 1]);
    let names = ["x", "/", "\0", "*", &long, &almost];
    let mut guards = Vec::new();
    for name in names {
        let key = Key::new(name).expect("at most as long as allowed");
        // Another run of the suite on the same servers may be using the same short name.
        guards.push(take_within(SOON.get(), &holder, &key).await);
        assert_held(&other, &key).await;
    }
    for guard in guards {
        release(guard).await;
    }
}

/// An empty or overlong name is rejected as invalid input, without any effect.
async fn invalid_names_are_rejected(fx: &AnyFixture) {
    assert_invalid_names_rejected(&client(fx).await).await;
}

/// Invalid names are rejected even if the servers don't respond.
async fn invalid_names_are_rejected_without_a_request(fx: &AnyFixture) {
    let locker = client(fx).await;
    fx.pause().await.expect("the fixture pauses its servers");
    assert_invalid_names_rejected(&locker).await;
    fx.resume().await.expect("the fixture resumes its servers");
}

async fn assert_invalid_names_rejected(locker: &AnyLocker) {
    for name in [String::new(), "x".repeat(Key::MAX_LEN + 1), "\u{e9}".repeat(1 << 20)] {
        let what = format!("an attempt on a name of {} bytes", name.len());
        let attempt = within(&what, SOON.get(), locker.try_lock(&name)).await;
        let error = assert_fails(&what, attempt, ErrorKind::InvalidInput);
        assert_eq!(error.effect(), Effect::None, "{what} must report that it had no effect: {error:?}");
        assert!(error.to_string().len() < 500, "the message must not repeat a name of {} bytes", name.len());
        if locker.capabilities().waiting != Waiting::Never {
            let waited = within(&what, SOON.get(), locker.lock(&name)).await;
            assert_fails(&what, waited, ErrorKind::InvalidInput);
            let waited = within(&what, SOON.get(), locker.lock_timeout(&name, SOON.get())).await;
            assert_fails(&what, waited, ErrorKind::InvalidInput);
        }
    }
}
