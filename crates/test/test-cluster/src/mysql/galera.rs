//! A Galera cluster of two MariaDB servers.

use std::{env, fs, os::unix::fs::PermissionsExt, path::Path};

use anyhow::{Context, Result, ensure};

use super::{Mysql, Programs, TIMEOUT};
use crate::{
    eventually,
    needs::{Lookup, Need, Packages},
    ports,
    process::{self, DATA},
    tools,
};

pub(super) const NEED: Need = Need {
    what: "Galera",
    find: || match library() {
        Ok(path) => Lookup::Found(path.unwrap_or_else(|| "only used on Debian and Ubuntu".to_owned())),
        Err(error) => Lookup::Missing(error),
    },
    packages: Packages::Debian(&["galera-4"]),
    instead: "GALERA_LIB to the path of libgalera_smm.so",
};

/// The second node starts from a copy of the first, so its state transfer only has to pass on the position.
const TRANSFER: &str = r#"#!/bin/sh
for word; do [ "$last" = --gtid ] && gtid=$word; last=$word; done
if [ "$gtid" ]; then echo continue; echo "$gtid 0" >"$0.gtid"; echo "done $gtid"; exit; fi
echo ready 127.0.0.1
while [ -e "$0" ] && [ ! -s "$0.gtid" ]; do sleep 0.1; done
cat "$0.gtid"; rm "$0.gtid""#;

/// Returns `None` on a system where `cargo xtask setup` can't download the library.
fn library() -> Result<Option<String>> {
    let packaged = ["/".into(), tools::tools_root()].map(|root| root.join("usr/lib/libgalera_smm.so"));
    let found =
        env::var_os("GALERA_LIB").map(Into::into).into_iter().chain(packaged).find(|path| path.exists());
    let is_debian = Path::new("/etc/debian_version").exists();
    ensure!(found.is_some() || !is_debian, "Galera is not installed; run `cargo xtask setup mysql`");
    Ok(found.map(|path| path.display().to_string()))
}

impl Mysql {
    /// Shuts the server down cleanly, so that a node leaves its cluster and stores its position.
    pub fn stop(&self) -> Result<()> {
        let pid = self.pid().context("the server is not running")?;
        process::signal(pid, rustix::process::Signal::TERM)?;
        eventually("the server to exit", TIMEOUT.get(), || {
            ensure!(!process::is_running(pid), "it is still running");
            Ok(())
        })
    }

    /// Starts two writable nodes. Returns `None` if the server isn't MariaDB, or this system has no Galera package.
    pub fn galera() -> Result<Option<[Self; 2]>> {
        let programs = Programs::find()?;
        let Some(library) = tools::find_or_download(library)?.filter(|_| programs.is_mariadb()) else {
            return Ok(None);
        };
        let scripts = process::directory("galera")?;
        let script = scripts.path().join("wsrep_sst_copy");
        fs::write(&script, TRANSFER)?;
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
        let path = format!("PATH={}:{}", scripts.path().display(), env::var("PATH")?);
        let start = |port: u16, peer: &str, data: Option<&Path>| {
            let options = format!(
                "--wsrep-on --binlog-format=ROW --wsrep-sst-method=copy --wsrep-cluster-address=gcomm://{peer} \
                 --wsrep-node-address=127.0.0.1:{port} --wsrep-provider-options=gcache.size=4M;\
                 gmcast.listen_addr=tcp://127.0.0.1:{port};ist.recv_addr=127.0.0.1:{}",
                ports::free()?
            );
            let provider = format!("--wsrep-provider={library}");
            Self::launch(&options.split(' ').chain([&*provider]).collect::<Vec<_>>(), &[&path], data)
        };
        // The seed only gives both nodes the same cluster ID and position.
        let seed = start(ports::free()?, "", None)?;
        seed.stop()?;
        let (data, port) = (seed.server.directory().join(DATA), ports::free()?);
        let mut nodes = [
            start(port, "", Some(&data))?,
            start(ports::free()?, &format!("127.0.0.1:{port}"), Some(&data))?,
        ];
        eventually("the second node to join", TIMEOUT.get(), || nodes[1].sql("SELECT * FROM mysql.db"))?;
        nodes[1].transfer_scripts = Some(scripts);
        Ok(Some(nodes))
    }
}
