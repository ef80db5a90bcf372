//! `lockctl servers` while a Redlock server is replaced.

use anyhow::{Result, ensure};
use serde_json::Value;
use test_cluster::Redis;

use crate::{
    files,
    fixture::{Place, until},
};

#[test]
fn the_exit_code_shows_whether_every_server_votes() -> Result<()> {
    let servers: [Redis; 3] = [Redis::start()?, Redis::start()?, Redis::start()?];
    let place = Place::new("servers", format!("redlock:{}", servers.each_ref().map(Redis::url).join(",")))?;
    let job = || place.ends(0, ["run", "--ttl", "1h", "job", "true"]);
    let first = |code: i32| -> Result<Value> {
        let (out, _) = place.ends(code, ["servers", "--json"])?;
        Ok(serde_json::from_str(out.lines().next().unwrap_or_default())?)
    };
    job()?;
    assert_eq!(first(0)?["state"], "voting");
    servers[0].kill()?;
    assert_eq!(first(1)?["state"], "unavailable");
    servers[0].restart_without_data()?;
    assert_eq!(first(1)?["state"], "not-voting");
    assert_eq!(servers[0].command(&["DBSIZE"])?.as_int(), Some(0));
    until("a job warns and starts the wait", || {
        Ok(job()?.1.contains("cannot vote yet") && first(1)?["remaining_wait_seconds"].is_number())
    })?;
    let (table, _) = place.ends(1, ["servers"])?;
    ensure!(table.contains("can restore its vote in"), "{table}");

    let (_directory, other_backend) = files::place("servers")?;
    other_backend.ends(64, ["servers"]).map(drop)
}
