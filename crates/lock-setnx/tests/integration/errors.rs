//! The errors for unusable servers, URLs, credentials and options, and for keys that another application uses.

use std::{
    io::{Read, Write},
    net::{Shutdown, SocketAddr},
    thread,
};

use lock_core::backend::Effect;

use crate::common::*;

/// Asserts that connecting fails with an error that contains `message`.
async fn assert_connect_fails(
    target: impl TryInto<Target, Error: Into<lock_setnx::Error>>,
    kind: ErrorKind,
    message: &str,
) {
    let connected = match target.try_into() {
        Ok(target) => soon("an error", SetnxLocker::connect(target, Options::default())).await,
        Err(error) => Err(error.into()),
    };
    let error = assert_rejected(connected, kind, message);
    assert_eq!(error.effect(), Effect::None, "nothing can have been locked: {error:?}");
}

/// Starts a server that sends `message` to every client.
fn fake_server(message: &'static str) -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            // An error only means that the client has disconnected.
            let _ = client.write_all(message.as_bytes()).and_then(|()| client.shutdown(Shutdown::Write));
            let _ = client.read_to_end(&mut Vec::new());
        }
    });
    Ok(address)
}

#[tokio::test]
async fn urls_tolerate_quotes_whitespace_and_special_passwords() -> Result<()> {
    let redis = Redis::start()?;
    let url = redis.url();
    for input in [
        format!(" {url}\r\n"),
        format!("\"{url}\""),
        format!("'{url}'\n"),
        format!("\u{feff}{url}"),
        url.replace("redis://", "REDIS://"),
        url.trim_end_matches('/').to_owned(),
    ] {
        let locks = SetnxLocker::connect(&input, Options::default()).await;
        locks.with_context(|| format!("{input:?}"))?.lock(KEY).await?.release().await?;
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
async fn invalid_urls_and_options_are_explained() -> Result<()> {
    let redis = Redis::start()?;
    let address = redis.address();
    let url = redis.url();
    for (input, message) in [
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
        assert_connect_fails(&*input, ErrorKind::InvalidInput, message).await;
    }
    for (options, message) in [
        (Options::default().with_prefix("{x}"), "prefix"),
        (Options::default().with_renew_every(Duration::from_secs(9)), "renew earlier"),
    ] {
        assert_rejected(SetnxLocker::connect(&*url, options).await, ErrorKind::InvalidInput, message);
    }
    Ok(())
}

#[tokio::test]
async fn unusable_servers_are_explained() -> Result<()> {
    // No process can listen on the port of `client`, so connecting to it fails.
    let unresponsive = TcpListener::bind("127.0.0.1:0")?;
    let server = TcpListener::bind("127.0.0.1:0")?;
    let client = std::net::TcpStream::connect(server.local_addr()?)?;
    let denied = "-DENIED Redis is running in protected mode because protected mode is enabled and no password is set \
                  for the default user. In this mode connections are only accepted from the loopback interface.\r\n";
    let web = "HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n";
    let replica = Redis::builder().replica_of(Redis::start()?.port()).start()?;
    for (address, kind, message) in [
        (client.local_addr()?, ErrorKind::Unavailable, "cannot connect to Redis: connection refused"),
        (unresponsive.local_addr()?, ErrorKind::Unavailable, "cannot connect to Redis: timed out"),
        (fake_server(web)?, ErrorKind::Unexpected, "does not speak"),
        // A real server in protected mode would accept this local client, so its response is faked.
        (fake_server(denied)?, ErrorKind::Auth, "protected mode"),
        (replica.address(), ErrorKind::Unavailable, "replica"),
    ] {
        assert_connect_fails(&*format!("redis://{address}"), kind, message).await;
    }
    // The label is too long for DNS, so no query is sent.
    let unresolvable = format!("redis://{}.invalid", "x".repeat(64));
    assert_connect_fails(&*unresolvable, ErrorKind::Unavailable, "cannot be resolved").await;
    Ok(())
}

#[tokio::test]
async fn wrong_credentials_and_missing_permissions_are_explained() -> Result<()> {
    let redis = Redis::builder().password("correct").start()?;
    for (credentials, database, message) in [
        (":secret@", 0, "wrong username or password"),
        ("nobody:secret@", 0, "wrong username or password"),
        ("", 0, "requires a password"),
        ("", 1, "requires a password"),
    ] {
        assert_connect_fails(
            &*format!("redis://{credentials}{}/{database}", redis.address()),
            ErrorKind::Auth,
            message,
        )
        .await;
    }
    let redis = Redis::start()?;
    for (credentials, message) in
        [(":secret@", "doesn't use one"), ("nobody:secret@", "wrong username or password")]
    {
        assert_connect_fails(&*format!("redis://{credentials}{}", redis.address()), ErrorKind::Auth, message)
            .await;
    }
    let user = with_user(&redis, &["-select"])?;
    assert_connect_fails(&*format!("redis://{user}/1"), ErrorKind::Auth, "SELECT").await;
    let locks = connect(with_user(&redis, &["-@all", "+@connection", "+info"])?, long_ttl()).await?;
    assert_rejected(locks.try_lock(KEY).await, ErrorKind::Auth, "EVALSHA");
    // Without these commands, a waiter could never be notified, so `lock` fails. `try_lock` still works.
    for missing in ["append", "zadd", "zscore"] {
        let locks = connect(with_user(&redis, &["-script", &format!("-{missing}")])?, long_ttl()).await?;
        let guard = locks.lock(KEY).await?;
        ensure!(locks.try_lock(KEY).await.optional()?.is_none());
        assert_rejected(locks.lock(KEY).await, ErrorKind::Auth, &missing.to_uppercase());
        guard.release().await?;
        locks.lock(KEY).await?.release().await?;
    }
    log::capture();
    for (permissions, expects_warning) in
        [(&["resetchannels"][..], true), (&["resetchannels", "&lock:*"], false)]
    {
        let redis = Redis::start()?;
        connect(with_user(&redis, permissions)?, long_ttl()).await?;
        let warned = log::warnings_containing(&redis.address().to_string()).concat();
        assert_eq!(warned.contains("allowed to use Pub/Sub channels"), expects_warning, "{warned}");
    }
    Ok(())
}

#[tokio::test]
async fn server_that_evicts_keys_is_rejected() -> Result<()> {
    let redis = Redis::builder().config("maxmemory-policy", "allkeys-lru").start()?;
    assert_connect_fails(&*redis.url(), ErrorKind::UnsafeConfig, "allkeys-lru").await;
    let target = Target::url(&redis.url())?.accepting_eviction();
    SetnxLocker::connect(target, long_ttl()).await?.lock(KEY).await?.release().await?;
    Ok(())
}

/// Like ElastiCache, this server evicts keys and has no administrative commands.
#[tokio::test]
async fn managed_server_only_needs_a_url_parameter() -> Result<()> {
    log::capture();
    let mut redis = Redis::builder().persistence(Persistence::Aof).config("maxmemory-policy", "volatile-lru");
    for command in ["ACL", "BGREWRITEAOF", "BGSAVE", "CLIENT", "CONFIG", "DEBUG", "REPLICAOF", "SAVE"] {
        redis = redis.config("rename-command", format!("{command} \"\""));
    }
    let redis = redis.start()?;
    let misspelled = format!("{}?acept_eviction=hunter2", redis.url());
    assert_connect_fails(&*misspelled, ErrorKind::UnsafeConfig, "?accept_eviction=true").await;
    let warnings = log::warnings_containing("acept_eviction");
    ensure!(warnings.len() == 1 && !warnings[0].contains("hunter2"), "{warnings:?}");
    let address = format!("{}?accept_eviction=true", redis.address());
    let [locks, others] = [connect(&address, long_ttl()).await?, connect(&address, long_ttl()).await?];
    lock_conformance::assert_handoff(&locks, &others, KEY).await;
    Ok(())
}

#[tokio::test]
async fn data_of_other_applications_is_not_overwritten() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), long_ttl()).await?;
    redis.command(&["HSET", NAME, "field", "value"])?;
    assert_rejected(locks.try_lock(KEY).await, ErrorKind::UnsafeConfig, "another application");
    assert_eq!(redis.command(&["HGET", NAME, "field"])?.text(), "value");
    redis.command(&["DEL", NAME])?;
    // The fourth value is as long as an owner ID, and the fifth has a colon where a lock has one.
    let owner = "0123456789abcdef".repeat(2);
    for foreign in ["", "paid", "7", &owner, "{\"order\": 42, \"paid\": \"yes\"}: so"] {
        redis.command(&["SET", NAME, foreign])?;
        for result in [locks.try_lock(KEY).await, locks.lock(KEY).await] {
            assert_rejected(result, ErrorKind::UnsafeConfig, "another application");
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
async fn an_overrun_does_not_undo_a_run_whose_confirmation_was_lost() -> Result<()> {
    let limit = test_cluster::scaled(Duration::from_secs(2));
    let (redis, proxy, locks) = proxied(long_ttl().with_max_hold(limit)).await?;
    let other = connect(redis.address(), long_ttl()).await?;
    lock_conformance::do_run(&locks, "loads the scripts", "1").await;
    let lock_setnx::Once::Mine(job) = locks.once(KEY, &lock_setnx::Run::named("1")).await? else {
        panic!("the run is pending")
    };
    proxy.set(ToClient, Stall);
    assert_rejected(job.run(job.mark_done("")).await, ErrorKind::Lost, "maximum hold time");
    proxy.set(ToClient, Pass);
    assert_rejected(job.done().await, ErrorKind::Lost, "maximum hold time");
    assert!(other.last_run(KEY).await?.is_some());
    Ok(())
}
