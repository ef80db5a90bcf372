//! The contents of a fixture file, and how it is recorded.

use std::{collections::BTreeMap, fs, path::Path, process::Command, time::Duration};

use anyhow::Result;
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use crate::server::{Data, Server, output};

/// What precedes the number of a shard slot in a name.
const BEFORE_SLOT: [&str; 5] = ["{slot:", "//slot/", ".markers/", ".slots/", "#slots -> "];

/// What one version stored on the servers of one backend.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Fixture {
    #[serde(default)]
    pub(crate) has_runs: bool,
    /// The shard map, with placeholders such as `<url 0>` for the clusters.
    pub(crate) map: Option<String>,
    /// The last token of each key.
    pub(crate) tokens: BTreeMap<String, u64>,
    #[serde(default)]
    pub(crate) servers: Vec<Data>,
}

/// Starts the servers of `backend`, and returns them with one URL for each cluster.
pub(crate) fn start(backend: &str) -> Result<(Vec<Server>, Vec<String>)> {
    let clusters = if backend == "sharded" { vec!["redis", "etcd", "zk", "redlock"] } else { vec![backend] };
    let (mut servers, mut urls) = (Vec::new(), Vec::new());
    for cluster in clusters {
        let (kind, count, scheme) =
            if cluster == "redlock" { ("redis", 3, "redlock:") } else { (cluster, 1, "") };
        let started: Vec<Server> = (0..count).map(|_| Server::start(kind)).collect::<Result<_>>()?;
        urls.push(scheme.to_owned() + &started.iter().map(Server::url).collect::<Vec<_>>().join(","));
        servers.extend(started);
    }
    Ok((servers, urls))
}

/// Runs `writer`, a build of `bin/write.rs`, against new servers of `backend`. Returns the text of the fixture.
pub async fn record(backend: &str, writer: &Path) -> Result<String> {
    let (servers, urls) = start(backend)?;
    for server in &servers {
        // ZooKeeper's first session takes longer than the writer's short TTL allows.
        server.dump().await?;
    }
    let directory = TempDir::new()?;
    let map = (backend == "sharded").then(|| directory.path().join("shards.json"));
    let mut command = Command::new(writer);
    command.env_clear().envs(test_cluster::minio::ENVIRONMENT).args(&map).args(&urls);
    let mut fixture: Fixture = toml::from_str(&output(&mut command)?)?;
    // why: the writer's leases and sessions have to expire, which takes 2 seconds and the server's next check.
    tokio::time::sleep(Duration::from_secs(5)).await;
    for server in &servers {
        fixture.servers.push(collapse(server.dump().await?));
    }
    let hide_urls = |map: String| {
        urls.iter().enumerate().fold(map, |map, (i, url)| map.replace(url, &format!("<url {i}>")))
    };
    fixture.map = map.map(fs::read_to_string).transpose()?.map(hide_urls);
    Ok(toml::to_string(&fixture)?)
}

/// Merges the entries of consecutive shard slots that have the same value into one, whose name has a range: `<00-3f>`.
fn collapse(mut data: Data) -> Data {
    // `init` leaves each Redlock slot with a random ballot of round 1 or 2, which would keep all 256 slots apart.
    for value in
        data.values_mut().filter(|value| matches!(value.get(..11), Some("0000000001." | "0000000002.")))
    {
        value.replace_range(..31, "0000000002.11111111111111111111");
    }
    for (name, value) in data.clone() {
        let at = BEFORE_SLOT.iter().find_map(|text| Some(name.find(text)? + text.len()));
        let parts = at.and_then(|at| Some((&name[..at], hex(name.get(at..at + 2)?)?, &name[at + 2..])));
        let Some((head, first, tail)) = parts.filter(|_| data.contains_key(&name)) else { continue };
        let name_of = |slot: u16| format!("{head}{slot:02x}{tail}");
        if let Some(last) = (first + 1..).take_while(|slot| data.get(&name_of(*slot)) == Some(&value)).last()
        {
            (first..=last).for_each(|slot| drop(data.remove(&name_of(slot))));
            data.insert(format!("{head}<{first:02x}-{last:02x}>{tail}"), value);
        }
    }
    data
}

/// Reverses [`collapse`].
pub(crate) fn expand(data: &Data) -> Data {
    let names = |name: &str| -> Option<Vec<String>> {
        let (head, rest) = name.split_once('<')?;
        let slots = hex(rest.get(..2)?)?..=hex(rest.get(3..5)?)?;
        Some(slots.map(|slot| format!("{head}{slot:02x}{}", &rest[6..])).collect())
    };
    let mut expanded = Data::new();
    for (name, value) in data {
        expanded
            .extend(names(name).unwrap_or(vec![name.clone()]).into_iter().map(|name| (name, value.clone())));
    }
    expanded
}

fn hex(digits: &str) -> Option<u16> {
    u16::from_str_radix(digits, 16).ok()
}
