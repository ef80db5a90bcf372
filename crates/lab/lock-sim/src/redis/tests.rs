//! Checks that the simulated Redis responds like a real one.

use std::{
    collections::BTreeMap,
    thread,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Result, ensure};
use test_cluster::{Redis, resp::Connection};

use super::{
    client,
    reply::{Bytes, Reply, display},
    server::Server,
};
use crate::{
    checker,
    locks::{Lock, Scenario},
    machine,
    network::{self, Executed},
    rng::Rng,
    world::World,
};

/// How long the simulation of a few seconds may take.
const TIME_TO_SIMULATE: Duration = Duration::from_secs(4);

/// Simulates the first seconds of a run that starts in the near future. Returns the first server's initial time and the
/// commands that it executed.
fn executed(lock: Lock, seed: u64) -> (Duration, Vec<Executed>) {
    let soon = (UNIX_EPOCH.elapsed().expect("the clock is after 1970") + TIME_TO_SIMULATE).as_micros() as u64;
    let run = move || {
        let mut rng = Rng::new(seed);
        machine::simulate(rng.fork());
        let mut scenario = Scenario { epoch: soon, operator: None, ..Scenario::choose(lock, &mut rng) };
        (scenario.processes, scenario.workers, scenario.keys) = (3, 3, 1);
        let mut world = World::new(scenario, rng);
        network::with(|network| network.executed = Some(Vec::new()));
        // No connection is closed, so that both servers have the same subscribers.
        checker::with(|checker| checker.calm_since = Some(0));
        let _ = world.advance(3000);
        network::with(|network| {
            let epoch = Duration::from_micros(network.hosts[0].epoch);
            (epoch, network.executed.take().expect("recording was enabled"))
        })
    };
    thread::spawn(run).join().expect("the run doesn't panic")
}

/// Formats a reply without the server's ID, and the values that depend on the time: tokens and remaining TTLs.
fn without_times(reply: &Reply) -> String {
    let text = display(&with_sorted_fields(reply.clone()));
    let text = if text.starts_with("[@") { text.rsplit(' ').next().unwrap_or_default() } else { &text };
    let parts = text.split_inclusive(|letter: char| !letter.is_ascii_digit());
    let parts = parts.map(|part| match part.trim_end_matches(|letter: char| !letter.is_ascii_digit()) {
        digits if digits.len() > 2 => part.replace(digits, "<time>"),
        _ => part.to_owned(),
    });
    parts.collect()
}

/// Sorts the names and values at the end of a Redlock survey. They come from `HGETALL`, whose order depends on a seed
/// that each real server chooses at random.
fn with_sorted_fields(mut reply: Reply) -> Reply {
    if let Reply::Array(parts) = &mut reply
        && let [_, _, _, Reply::Bulk(_), Reply::Array(_), Reply::Array(fields)] = &mut parts[..]
    {
        fields.as_chunks_mut::<2>().0.sort_by_key(|[name, _]| display(name));
    }
    reply
}

/// Returns the loss mark in the response to a Redlock survey. It ends with the server's time in microseconds, so the
/// simulated and the real server choose different ones.
fn loss_mark(reply: &Reply) -> Option<Bytes> {
    let Reply::Array(fields) = reply else { return None };
    match &fields[..] {
        [_, _, _, Reply::Bulk(mark), Reply::Array(_), _] => Some(mark.clone()),
        _ => None,
    }
}

/// Sends the same commands to a real server at the same times. Returns the number of matching replies.
fn compare(redis: &Redis, (epoch, executed): &(Duration, Vec<Executed>)) -> Result<usize> {
    // The simulated server starts without data or cached scripts, also in a retry.
    redis.command(&["FLUSHALL"])?;
    redis.command(&["SCRIPT", "FLUSH"])?;
    redis.command(&["CONFIG", "RESETSTAT"])?;
    redis.mark_as_new()?;
    let mut connections = BTreeMap::<usize, Connection>::new();
    let mut real_marks = BTreeMap::<Bytes, Bytes>::new();
    let mut compared = 0;
    for Executed { at, client, args, reply } in executed {
        // The scripts read the server's clock.
        let at = *epoch + Duration::from_micros(*at);
        // why: leases expire by the clock.
        thread::sleep(at.saturating_sub(UNIX_EPOCH.elapsed()?));
        let connection = match connections.remove(client) {
            Some(connection) => connection,
            None => redis.connect(Duration::from_secs(5))?,
        };
        let connection = connections.entry(*client).or_insert(connection);
        let sent: Vec<_> = args.iter().map(|arg| real_marks.get(arg).unwrap_or(arg)).collect();
        let mut real = connection.call(&sent)?;
        while display(&real).starts_with("[message") {
            real = connection.read()?;
        }
        real_marks.extend(loss_mark(reply).zip(loss_mark(&real)));
        if !matches!(&*args[0], b"INFO" | b"CLIENT") {
            let command = client::display(args);
            let reply = without_times(reply);
            let real = without_times(&real);
            let late = UNIX_EPOCH.elapsed()?.saturating_sub(at);
            ensure!(
                reply == real,
                "{command}: {reply} in the simulation, and {real} from a real server, {late:?} late"
            );
            compared += 1;
        }
    }
    Ok(compared)
}

#[test]
fn simulated_run_matches_real_redis() -> Result<()> {
    let redis = Redis::start()?;
    for lock in [Lock::Setnx, Lock::Redlock] {
        // On a busy machine, a command can arrive after a lease has expired. A real mismatch fails every attempt.
        let attempt = || compare(&redis, &executed(lock, 1));
        let compared = (0..20).fold(attempt(), |compared, _| compared.or_else(|_| attempt()))?;
        assert!(compared > 100, "{compared}");
    }
    Ok(())
}

/// Command templates, with placeholders for a key (`k`), a string (`t`) and a number (`n`).
const COMMANDS: &str = "GET k, MGET k k, SET k t, SET k t NX PX 90000, MSET k t k t, APPEND k t, DEL k k, EXISTS k k, \
    PEXPIRE k 90000, PTTL k, ZADD k n t, ZADD k n t n t, ZREM k t t, ZCARD k, ZSCORE k t, ZRANGE k n n, \
    ZRANGE k n n WITHSCORES, ZREVRANGE k n n WITHSCORES, HSET k t t, HDEL k t, HMGET k t t";

/// Runs two commands that are separated by `;`. If the first one writes, the second can't fail for lack of memory.
const SCRIPT: &str = "-- script: lock-sim/pair\nlocal at = 1 while ARGV[at] ~= ';' do at = at + 1 end \
    local function run(...) local reply = redis.pcall(...) \
    return type(reply) == 'table' and reply.err and string.match(reply.err, 'OOM') or reply end \
    return {run(unpack(ARGV, 1, at - 1)), run(unpack(ARGV, at + 1))}";

#[test]
fn random_commands_match_real_redis() -> Result<()> {
    let redis = Redis::start()?;
    let mut server = Server::new(1, false);
    let mut rng = Rng::new(1);
    let mut real = redis.connect(Duration::from_secs(20))?;
    let commands = COMMANDS.split(", ").collect::<Vec<_>>();
    for round in 0..5000 {
        server.is_full = round / 50 % 2 == 1;
        real.call(&["CONFIG", "SET", "maxmemory", if server.is_full { "1" } else { "0" }])?;
        let mut args = vec![rng.one_of(&commands)];
        if rng.one_in(2) {
            args = vec!["EVAL", "script", "0", args[0], ";", rng.one_of(&commands)];
        }
        let args = args.iter().flat_map(|part| part.split(' ')).map(|arg| match arg {
            "script" => SCRIPT,
            "k" => rng.one_of(&["a", "b", "c", "d"]),
            "t" => rng.one_of(&["x", "y", "z", ""]),
            "n" => rng.one_of(&["-2", "-1", "0", "1", "2"]),
            arg => arg,
        });
        let args: Vec<_> = args.map(|arg| arg.as_bytes().to_vec()).collect();
        let simulated = without_times(&client::run(&mut server, 0, &args));
        let expected = without_times(&real.call(&args)?);
        ensure!(
            simulated == expected,
            "{round}: {}: {simulated} in the simulation, {expected} from a real server",
            client::display(&args)
        );
    }
    Ok(())
}
