//! Tests how the proxy forwards, counts and disrupts traffic.

use std::{
    io::{ErrorKind, Read, Write},
    net::TcpStream,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use test_cluster::{
    Behaviour::{self, Delay, Pass, Stall, Swallow},
    Direction::{self, ToClient, ToServer},
    Proxy, Redis, eventually,
    resp::Connection,
};

const TIMEOUT: Duration = Duration::from_secs(20);
const SHORT: Duration = Duration::from_millis(200);

fn redis_behind_proxy() -> Result<(Redis, Proxy)> {
    let redis = Redis::start()?;
    let proxy = Proxy::start(redis.address())?;
    Ok((redis, proxy))
}

fn wait_for_one_visit(redis: &Redis) -> Result<()> {
    eventually("the server to get the request", TIMEOUT, || {
        let visits = redis.command(&["GET", "visits"])?.text();
        ensure!(visits == "1", "there were {visits:?} visits");
        Ok(())
    })
}

#[test]
fn bytes_pass_and_are_counted() -> Result<()> {
    let (_redis, proxy) = redis_behind_proxy()?;
    let mut client = Connection::open(proxy.address(), TIMEOUT)?;
    assert_eq!(client.call(&["PING"])?.text(), "PONG");
    assert_eq!(client.call(&["ECHO", "hello"])?.text(), "hello");

    assert_eq!((proxy.connections(), proxy.open_connections(), proxy.requests()), (1, 1, 2));
    assert_eq!(proxy.bytes(ToServer), "*1\r\n$4\r\nPING\r\n*2\r\n$4\r\nECHO\r\n$5\r\nhello\r\n".len() as u64);
    assert_eq!(proxy.bytes(ToClient), "+PONG\r\n$5\r\nhello\r\n".len() as u64);
    assert_eq!((proxy.chunks(ToServer), proxy.chunks(ToClient)), (2, 2));
    drop(client);
    eventually("the connection to close", TIMEOUT, || {
        ensure!(proxy.open_connections() == 0, "it is open");
        Ok(())
    })
}

/// Sends a request that times out because of `behaviour`, and then heals the network. Returns whether the server
/// executed the request before that, and whether the response arrived afterwards.
fn send_during_fault(direction: Direction, behaviour: Behaviour) -> Result<(bool, bool)> {
    let (redis, proxy) = redis_behind_proxy()?;
    let mut client = Connection::open(proxy.address(), SHORT)?;
    proxy.set(direction, behaviour);
    client.call(&["INCR", "visits"]).unwrap_err();
    eventually("the bytes to reach the proxy", TIMEOUT, || {
        ensure!(proxy.bytes(direction) > 0, "no bytes have arrived");
        Ok(())
    })?;
    let was_executed = redis.command(&["GET", "visits"])?.text() == "1";
    proxy.set(direction, Pass);
    let got_response = eventually("the reply", SHORT * 5, || client.read()).is_ok();
    Ok((was_executed, got_response))
}

#[test]
fn stalled_bytes_arrive_later_and_swallowed_bytes_are_lost() -> Result<()> {
    assert_eq!(send_during_fault(ToServer, Stall)?, (false, true));
    assert_eq!(send_during_fault(ToClient, Stall)?, (true, true));
    assert_eq!(send_during_fault(ToClient, Delay(Duration::from_secs(3600)))?, (true, true));
    assert_eq!(send_during_fault(ToServer, Swallow)?, (false, false));
    assert_eq!(send_during_fault(ToClient, Swallow)?, (true, false));
    Ok(())
}

#[test]
fn stall_delays_the_close_of_a_connection() -> Result<()> {
    let (redis, proxy) = redis_behind_proxy()?;
    let mut client = TcpStream::connect(proxy.address())?;
    client.write_all(b"PING\r\n")?;
    client.read_exact(&mut [0; 7])?;

    proxy.set(ToClient, Stall);
    redis.kill()?;
    client.set_read_timeout(Some(SHORT))?;
    let kind = client.read(&mut [0]).unwrap_err().kind();
    assert!(matches!(kind, ErrorKind::WouldBlock | ErrorKind::TimedOut), "{kind:?}");

    proxy.set(ToClient, Pass);
    client.set_read_timeout(Some(TIMEOUT))?;
    assert_eq!(client.read(&mut [0])?, 0);
    Ok(())
}

#[test]
fn reply_arrives_after_the_configured_delay() -> Result<()> {
    let (_redis, proxy) = redis_behind_proxy()?;
    let mut client = Connection::open(proxy.address(), TIMEOUT)?;
    proxy.set(ToClient, Delay(SHORT));
    let start = Instant::now();
    assert_eq!(client.call(&["PING"])?.text(), "PONG");
    assert!(start.elapsed() >= SHORT, "it took only {:?}", start.elapsed());
    Ok(())
}

#[test]
fn a_reset_reaches_every_client() -> Result<()> {
    let (redis, proxy) = redis_behind_proxy()?;
    redis.command(&["SET", "large", &"x".repeat(32 << 20)])?;
    let mut clients = [TcpStream::connect(proxy.address())?, TcpStream::connect(proxy.address())?];
    // This client never reads its response.
    let mut blocked_client = TcpStream::connect(proxy.address())?;
    blocked_client.write_all(b"GET large\r\n")?;
    eventually("all connections, and the reply", TIMEOUT, || {
        ensure!(proxy.open_connections() == 3, "{} are open", proxy.open_connections());
        ensure!(proxy.bytes(ToClient) > 32 << 20, "the proxy has {} bytes", proxy.bytes(ToClient));
        Ok(())
    })?;
    proxy.set(ToServer, Stall);
    proxy.reset_all();
    assert_eq!(proxy.open_connections(), 0);
    for client in &mut clients {
        assert_eq!(client.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    }
    Ok(())
}

#[test]
fn one_reply_is_dropped_after_the_server_acted() -> Result<()> {
    let (redis, proxy) = redis_behind_proxy()?;
    let mut client = Connection::open(proxy.address(), TIMEOUT)?;
    proxy.drop_next_reply();
    let error = client.call(&["INCR", "visits"]).unwrap_err();
    assert!(format!("{error:#}").contains("reset"), "{error:#}");
    wait_for_one_visit(&redis)?;
    let mut next = Connection::open(proxy.address(), TIMEOUT)?;
    assert_eq!(next.call(&["INCR", "visits"])?.as_int(), Some(2), "more than one reply was dropped");
    Ok(())
}

#[test]
fn rejecting_and_retargeting_do_not_affect_open_connections() -> Result<()> {
    let (_redis, proxy) = redis_behind_proxy()?;
    let call = |name| Connection::open(proxy.address(), TIMEOUT)?.call(&["GET", name]);
    let mut open = Connection::open(proxy.address(), TIMEOUT)?;
    open.call(&["SET", "name", "first"])?;
    proxy.reject_connections(true);
    call("name").unwrap_err();
    proxy.reject_connections(false);
    assert_eq!(call("name")?.text(), "first");

    let second = Redis::start()?;
    second.command(&["SET", "name", "second"])?;
    proxy.retarget(second.address());
    assert_eq!(call("name")?.text(), "second");
    assert_eq!(open.call(&["GET", "name"])?.text(), "first");
    Ok(())
}

#[test]
fn blackholed_connection_delivers_requests_but_no_responses() -> Result<()> {
    let (redis, proxy) = redis_behind_proxy()?;
    let mut client = Connection::open(proxy.address(), 10 * SHORT)?;
    assert_eq!(client.call(&["PING"])?.text(), "PONG");
    assert_eq!(proxy.blackhole_responses(), 1);
    assert!(client.call(&["INCR", "visits"]).is_err());
    wait_for_one_visit(&redis)?;
    assert_eq!(Connection::open(proxy.address(), TIMEOUT)?.call(&["PING"])?.text(), "PONG");
    Ok(())
}
