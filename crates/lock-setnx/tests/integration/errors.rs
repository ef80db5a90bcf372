//! Servers, addresses, logins and settings that cannot work are refused in words; what others keep is left alone.

use std::{
    io::{Read, Write},
    net::{Shutdown, SocketAddr},
    thread,
};

use lock_core::backend::Effect;

use crate::common::*;

/// Connects, and expects an error with these words.
async fn refused(target: impl TryInto<Target, Error: Into<lock_setnx::Error>>, kind: ErrorKind, words: &str) {
    let connected = match target.try_into() {
        Ok(target) => soon("a refusal", SetnxLocker::connect(target, Options::default())).await,
        Err(error) => Err(error.into()),
    };
    let error = assert_rejected(connected, kind, words);
    assert_eq!(error.effect(), Effect::None, "nothing can have been locked: {error:?}");
}

/// Starts what says the same to everybody.
fn parrot(words: &'static str) -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            // Whatever fails here is a client that is gone.
            let _ = client.write_all(words.as_bytes()).and_then(|()| client.shutdown(Shutdown::Write));
            let _ = client.read_to_end(&mut Vec::new());
        }
    });
    Ok(address)
}

#[tokio::test]
async fn addresses_work_as_they_are_pasted() -> Result<()> {
    let redis = Redis::start()?;
    let url = redis.url();
    for pasted in [
        format!(" {url}\r\n"),
        format!("\"{url}\""),
        format!("'{url}'\n"),
        format!("\u{feff}{url}"),
        url.replace("redis://", "REDIS://"),
        url.trim_end_matches('/').to_owned(),
    ] {
        let locks = SetnxLocker::connect(&pasted, Options::default()).await;
        locks.with_context(|| format!("{pasted:?}"))?.lock(KEY).await?.release().await?;
    }
    SetnxLocker::connect(&lock_setnx::redis::Client::open(&*url)?, Options::default()).await?;
    for password in ["a/b#c?d", "123#4", "1/2", "a@b:c", "50%", "x?y=z&", "p%q r+s"] {
        redis.command(&[
            "ACL",
            "SETUSER",
            "ann",
            "reset",
            "on",
            &format!(">{password}"),
            "~*",
            "&*",
            "+@all",
        ])?;
        let locks = connect(format!("ann:{password}@{}/1", redis.address()), Options::default()).await;
        locks.with_context(|| password.to_owned())?.lock(KEY).await?.release().await?;
    }
    Ok(())
}

#[tokio::test]
async fn what_cannot_work_is_named() -> Result<()> {
    let redis = Redis::start()?;
    let (address, url) = (redis.address(), redis.url());
    for (pasted, words) in [
        (" ".to_owned(), "the URL is empty"),
        ("\"\"\n".to_owned(), "the URL is empty"),
        (format!("redis://{address},{address}"), "a list of URLs"),
        (format!("redis://:secret@{address},redis://:secret@{address}"), "a list of URLs"),
        (format!("{address},{address}"), "a list of URLs"),
        (format!("{url};{url}"), "a list of URLs"),
        (address.to_string(), "the scheme is missing"),
        (format!("ann:secret@{address}"), "the scheme is missing"),
        (format!("http://user:secret@{address}/"), "the scheme must be redis"),
        (format!("reddis://{address}"), "the scheme must be redis"),
        (format!("redis:/{address}"), "followed by `://`"),
        ("redis://:secret@".to_owned(), "the host is missing"),
        ("redis://:secret@127.0.0.1:63x9".to_owned(), "the port must be"),
        ("redis://ann:secret".to_owned(), "the port must be"),
        ("redis://::1:6379".to_owned(), "in brackets"),
        ("redis://[secret]".to_owned(), "the host is not a valid"),
        (format!("redis://:secret@{address}/locks"), "the database must be a number"),
        (format!("redis://{address}?protocol=secret"), "resp2 or resp3"),
        ("unix://run/redis.sock".to_owned(), "the socket path"),
        (format!("{url}99"), "no database with this number"),
    ] {
        refused(&*pasted, ErrorKind::InvalidInput, words).await;
    }
    for (options, words) in [
        (Options::default().with_prefix("{x}"), "prefix"),
        (Options::default().with_renew_every(Duration::from_secs(9)), "renew earlier"),
    ] {
        assert_rejected(SetnxLocker::connect(&*url, options).await, ErrorKind::InvalidInput, words);
    }
    Ok(())
}

#[tokio::test]
async fn what_is_no_server_is_named() -> Result<()> {
    // The port of a client, which nobody can listen at.
    let (silent, server) = (TcpListener::bind("127.0.0.1:0")?, TcpListener::bind("127.0.0.1:0")?);
    let client = std::net::TcpStream::connect(server.local_addr()?)?;
    let denied = "-DENIED Redis is running in protected mode because protected mode is enabled and no password is set \
                  for the default user. In this mode connections are only accepted from the loopback interface.\r\n";
    let web = "HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n";
    let replica = Redis::builder().replica_of(Redis::start()?.port()).start()?;
    for (address, kind, words) in [
        (client.local_addr()?, ErrorKind::Unavailable, "cannot connect to Redis: connection refused"),
        (silent.local_addr()?, ErrorKind::Unavailable, "cannot connect to Redis: timed out"),
        (parrot(web)?, ErrorKind::Unexpected, "does not speak"),
        // A Redis in this mode takes clients of its own machine, as all are here. So this one says what it would.
        (parrot(denied)?, ErrorKind::Auth, "protected mode"),
        (replica.address(), ErrorKind::Unavailable, "replica"),
    ] {
        refused(&*format!("redis://{address}"), kind, words).await;
    }
    // So long a name is never asked for.
    let nowhere = format!("redis://{}.invalid", "x".repeat(64));
    refused(&*nowhere, ErrorKind::Unavailable, "cannot be resolved").await;
    Ok(())
}

#[tokio::test]
async fn logins_without_rights_are_told_which() -> Result<()> {
    let redis = Redis::builder().password("correct").start()?;
    for (login, database, words) in [
        (":secret@", 0, "wrong username or password"),
        ("nobody:secret@", 0, "wrong username or password"),
        ("", 0, "requires a password"),
        ("", 1, "requires a password"),
    ] {
        refused(&*format!("redis://{login}{}/{database}", redis.address()), ErrorKind::Auth, words).await;
    }
    let redis = Redis::start()?;
    for (login, words) in [(":secret@", "doesn't use one"), ("nobody:secret@", "wrong username or password")]
    {
        refused(&*format!("redis://{login}{}", redis.address()), ErrorKind::Auth, words).await;
    }
    let clerk = with_user(&redis, &["-select"])?;
    refused(&*format!("redis://{clerk}/1"), ErrorKind::Auth, "SELECT").await;
    let locks = connect(with_user(&redis, &["-@all", "+@connection", "+info"])?, long()).await?;
    assert_rejected(locks.try_lock(KEY).await, ErrorKind::Auth, "EVALSHA");
    // Nobody could tell a waiter without these of a release, and it can still try.
    for missing in ["append", "zadd", "zscore"] {
        let locks = connect(with_user(&redis, &["-script", &format!("-{missing}")])?, long()).await?;
        let guard = locks.lock(KEY).await?;
        ensure!(locks.try_lock(KEY).await?.is_none());
        assert_rejected(locks.lock(KEY).await, ErrorKind::Auth, &missing.to_uppercase());
        guard.release().await?;
        locks.lock(KEY).await?.release().await?;
    }
    log::capture();
    for (rights, is_warned_of) in [(&["resetchannels"][..], true), (&["resetchannels", "&lock:*"], false)] {
        let redis = Redis::start()?;
        connect(with_user(&redis, rights)?, long()).await?;
        let warned = log::warnings_containing(&redis.address().to_string()).concat();
        assert_eq!(warned.contains("allowed to use Pub/Sub channels"), is_warned_of, "{warned}");
    }
    Ok(())
}

#[tokio::test]
async fn a_server_that_evicts_is_refused() -> Result<()> {
    let redis = Redis::builder().config("maxmemory-policy", "allkeys-lru").start()?;
    refused(&*redis.url(), ErrorKind::UnsafeConfig, "allkeys-lru").await;
    let told_otherwise = Target::url(&redis.url())?.accepting_eviction();
    SetnxLocker::connect(told_otherwise, long()).await?.lock(KEY).await?.release().await?;
    Ok(())
}

#[tokio::test]
async fn what_others_keep_is_left_alone() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), long()).await?;
    redis.command(&["HSET", NAME, "field", "value"])?;
    assert_rejected(locks.try_lock(KEY).await, ErrorKind::UnsafeConfig, "another application");
    assert_eq!(redis.command(&["HGET", NAME, "field"])?.text(), "value");
    redis.command(&["DEL", NAME])?;
    // The last but one is as long as an owner id, and the last has a colon where a lock has it.
    let owner = "0123456789abcdef".repeat(2);
    for foreign in ["", "paid", "7", &owner, "{\"order\": 42, \"paid\": \"yes\"}: so"] {
        redis.command(&["SET", NAME, foreign])?;
        for met in [
            locks.try_lock(KEY).await.map(drop),
            locks.lock(KEY).await.map(drop),
            locks.inspect(KEY).await.map(drop),
        ] {
            assert_rejected(met, ErrorKind::UnsafeConfig, "another application");
        }
        assert_eq!(redis.command(&["GET", NAME])?.text(), foreign);
    }
    redis.command(&["DEL", NAME])?;
    let guard = locks.lock(KEY).await?;
    redis.command(&["SET", NAME, "paid"])?;
    assert_rejected(guard.verify().await, ErrorKind::Lost, "");
    Ok(())
}

#[tokio::test]
async fn a_server_that_can_lose_writes_causes_one_warning() -> Result<()> {
    log::capture();
    for (persistence, warnings) in
        [(Persistence::None, 1), (Persistence::Aof, 1), (Persistence::AofAlways, 0)]
    {
        let redis = Redis::builder().persistence(persistence).start()?;
        connect(redis.address(), long()).await?.lock(KEY).await?.release().await?;
        let warned = log::warnings_containing(&redis.address().to_string()).concat();
        assert_eq!(warned.matches("appendfsync to always").count(), warnings, "{warned}");
    }
    Ok(())
}
