//! The simulated Redis answers like a real one.

use std::{
    collections::BTreeMap,
    thread,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Result, ensure};
use test_cluster::{Redis, resp::Connection};

use super::{
    client,
    reply::{Bytes, Reply, shown},
    server::Server,
};
use crate::{
    checker,
    locks::{Lock, Setting},
    machine,
    network::{self, Executed},
    rng::Dice,
    world::World,
};

/// How long the simulation of a few seconds may take.
const TIME_TO_SIMULATE: Duration = Duration::from_secs(4);

/// Simulates the first seconds of a run that begins soon. Returns what the first server executes, and what its clock
/// says at the beginning.
fn executed(lock: Lock, seed: u64) -> (Duration, Vec<Executed>) {
    let soon = (UNIX_EPOCH.elapsed().expect("it is later") + TIME_TO_SIMULATE).as_micros() as u64;
    let run = move || {
        let mut dice = Dice::new(seed);
        machine::simulate(dice.fork());
        let mut setting = Setting { epoch: soon, operator: None, ..Setting::choose(lock, &mut dice) };
        (setting.processes, setting.workers, setting.keys) = (3, 3, 1);
        let mut world = World::new(setting, dice);
        network::with(|network| network.executed = Some(Vec::new()));
        // No connection is closed, so that both servers have the same listeners.
        checker::with(|checker| checker.calm_since = Some(0));
        let _ = world.pass(3000);
        network::with(|network| {
            let epoch = Duration::from_micros(network.hosts[0].epoch);
            (epoch, network.executed.take().expect("it was asked for"))
        })
    };
    thread::spawn(run).join().expect("the run ends")
}

/// Returns an answer without what depends on the moment: tokens, and the rest of a lease.
fn timeless(reply: &Reply) -> String {
    let text = shown(reply);
    let parts = text.split_inclusive(|letter: char| !letter.is_ascii_digit());
    let parts = parts.map(|part| match part.trim_end_matches(|letter: char| !letter.is_ascii_digit()) {
        digits if digits.len() > 2 => part.replace(digits, "<time>"),
        _ => part.to_owned(),
    });
    parts.collect()
}

/// Returns the loss mark in the response to a Redlock survey. It ends with the server's time in microseconds, so the
/// simulated and the real server choose different ones.
fn loss_mark(reply: &Reply) -> Option<Bytes> {
    let Reply::Array(fields) = reply else { return None };
    match &fields[..] {
        [_, _, _, Reply::Bulk(mark), Reply::Array(_)] => Some(mark.clone()),
        _ => None,
    }
}

/// Sends the same commands to a real server, at the same times. Returns how many answers are the same.
fn compare(redis: &Redis, (epoch, executed): &(Duration, Vec<Executed>)) -> Result<usize> {
    // The simulated server starts without data or cached scripts, also in a retry.
    redis.command(&["FLUSHALL"])?;
    redis.command(&["SCRIPT", "FLUSH"])?;
    let mut connections = BTreeMap::<usize, Connection>::new();
    let mut real_marks = BTreeMap::<Bytes, Bytes>::new();
    let mut compared = 0;
    for Executed { at, client, words, reply } in executed {
        // The scripts look at the server's clock.
        let at = *epoch + Duration::from_micros(*at);
        // why: leases end by the clock.
        thread::sleep(at.saturating_sub(UNIX_EPOCH.elapsed()?));
        let connection = match connections.remove(client) {
            Some(connection) => connection,
            None => redis.connect(Duration::from_secs(5))?,
        };
        let connection = connections.entry(*client).or_insert(connection);
        let sent: Vec<_> = words.iter().map(|word| real_marks.get(word).unwrap_or(word)).collect();
        let mut real = connection.call(&sent)?;
        while shown(&real).starts_with("[message") {
            real = connection.read()?;
        }
        real_marks.extend(loss_mark(reply).zip(loss_mark(&real)));
        if !matches!(&*words[0], b"INFO" | b"CONFIG" | b"CLIENT") {
            let (command, reply, real) = (client::shown(words), timeless(reply), timeless(&real));
            let late = UNIX_EPOCH.elapsed()?.saturating_sub(at);
            ensure!(reply == real, "{command}: {reply} here, and {real} from a real server, {late:?} late");
            compared += 1;
        }
    }
    Ok(compared)
}

#[test]
fn a_real_redis_gives_the_same_answers() -> Result<()> {
    let redis = Redis::start()?;
    for lock in [Lock::Setnx, Lock::Redlock] {
        // On a busy machine a command may come after the end of a lease. A wrong answer is wrong each time.
        let attempt = || compare(&redis, &executed(lock, 1));
        let compared = (0..20).fold(attempt(), |compared, _| compared.or_else(|_| attempt()))?;
        assert!(compared > 100, "{compared}");
    }
    Ok(())
}

/// Commands with places for a key, a text and a number.
const COMMANDS: &str = "GET k, MGET k k, SET k t, SET k t NX PX 90000, MSET k t k t, APPEND k t, DEL k k, EXISTS k k, \
    PEXPIRE k 90000, PTTL k, ZADD k n t, ZADD k n t n t, ZREM k t t, ZCARD k, ZSCORE k t, ZRANGE k n n, \
    ZRANGE k n n WITHSCORES, ZREVRANGE k n n WITHSCORES, HSET k t t, HDEL k t, HMGET k t t";

/// Runs the two commands that `;` parts. After a first that writes, a full memory refuses nothing.
const SCRIPT: &str = "-- script: lock-sim/pair\nlocal at = 1 while ARGV[at] ~= ';' do at = at + 1 end \
    local function run(...) local told = redis.pcall(...) \
    return type(told) == 'table' and told.err and string.match(told.err, 'OOM') or told end \
    return {run(unpack(ARGV, 1, at - 1)), run(unpack(ARGV, at + 1))}";

#[test]
fn random_commands_get_the_same_answers() -> Result<()> {
    let (redis, mut server, mut dice) = (Redis::start()?, Server::new(1, false), Dice::new(1));
    let (mut real, commands) =
        (redis.connect(Duration::from_secs(20))?, COMMANDS.split(", ").collect::<Vec<_>>());
    for round in 0..5000 {
        server.is_full = round / 50 % 2 == 1;
        real.call(&["CONFIG", "SET", "maxmemory", if server.is_full { "1" } else { "0" }])?;
        let mut words = vec![dice.one_of(&commands)];
        if dice.one_in(2) {
            words = vec!["EVAL", "script", "0", words[0], ";", dice.one_of(&commands)];
        }
        let words = words.iter().flat_map(|part| part.split(' ')).map(|word| match word {
            "script" => SCRIPT,
            "k" => dice.one_of(&["a", "b", "c", "d"]),
            "t" => dice.one_of(&["x", "y", "z", ""]),
            "n" => dice.one_of(&["-2", "-1", "0", "1", "2"]),
            word => word,
        });
        let words: Vec<_> = words.map(|word| word.as_bytes().to_vec()).collect();
        let (here, there) = (timeless(&client::run(&mut server, 0, &words)), timeless(&real.call(&words)?));
        ensure!(here == there, "{round}: {}: {here} here, {there} there", client::shown(&words));
    }
    Ok(())
}
