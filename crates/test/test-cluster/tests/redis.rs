//! Tests the password handling and the startup errors of a Redis server.

use std::time::Duration;

use anyhow::Result;
use test_cluster::{Redis, resp::Connection};

#[test]
fn a_password_is_encoded_and_not_shown() -> Result<()> {
    let redis = Redis::builder().password(r#"p@ss "1\"#).start()?;
    assert_eq!(redis.url(), format!("redis://:p%40ss%20%221%5C@127.0.0.1:{}/", redis.port()));
    assert_eq!(redis.command(&["PING"])?.text(), "PONG");
    let response = Connection::open(redis.address(), Duration::from_secs(5))?.call(&["PING"])?;
    assert!(response.text().starts_with("NOAUTH"), "{response:?}");
    assert!(!format!("{redis:?}").contains("p@ss"), "a password is in {redis:?}");
    Ok(())
}

#[test]
fn a_failed_start_shows_the_log() {
    let error = format!("{:#}", Redis::builder().config("no-such-setting", "1").start().unwrap_err());
    assert!(error.contains("the process exited") && error.contains("Bad directive"), "{error}");
    assert!(!test_cluster::timing::is_timeout(&error), "{error}");
}
