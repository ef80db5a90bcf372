//! Starts an empty server of each kind, and copies data into and out of it.

use std::{collections::BTreeMap, fs, process::Command, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;
use test_cluster::{EtcdCluster, Kube, Minio, Mysql, Persistence, Postgres, Redis, ZooKeeper, minio, resp};
use zookeeper_client::{Acls, CreateMode};

/// Names and their values. A field of a Redis hash is named `<key> -> <field>`, and a database is the one entry `sql`.
pub(crate) type Data = BTreeMap<String, String>;

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";

/// One server, or the directory of `lock-file`.
#[derive(Debug)]
pub(crate) enum Server {
    Redis(Box<Redis>),
    Etcd(EtcdCluster),
    Zk(ZooKeeper),
    Postgres(Postgres),
    Mysql(Mysql),
    Kube(Box<Kube>),
    S3(Minio),
    File(TempDir),
}

impl Server {
    pub(crate) fn start(kind: &str) -> Result<Self> {
        Ok(match kind {
            // Without an append-only file, the other run ID in a dump would count as a loss of data.
            "redis" => Self::Redis(Redis::builder().persistence(Persistence::Aof).start()?.into()),
            "etcd" => Self::Etcd(EtcdCluster::start(1)?),
            "zk" => Self::Zk(ZooKeeper::start()?),
            "postgres" => Self::Postgres(Postgres::start()?),
            "mysql" => Self::Mysql(Mysql::start()?),
            "kube" => Self::Kube(Kube::start()?.into()),
            "s3" => Self::S3(Minio::start()?),
            "file" => Self::File(TempDir::new()?),
            _ => bail!("{kind} is not a backend"),
        })
    }

    pub(crate) fn url(&self) -> String {
        match self {
            Self::Redis(redis) => redis.url(),
            Self::Etcd(etcd) => format!("etcd:{}", etcd.urls()),
            Self::Zk(zk) => format!("zk://{}", zk.address()),
            Self::Postgres(postgres) => postgres.url(),
            Self::Mysql(mysql) => mysql.url(),
            Self::Kube(kube) => kube.url_in("default"),
            Self::S3(minio) => minio.url(),
            Self::File(directory) => format!("file:{}", directory.path().display()),
        }
    }

    /// Stores `data`. Where tokens come from the server's own counter of writes, this also advances it past `counter`.
    pub(crate) async fn load(&self, data: &Data, counter: i64) -> Result<()> {
        match self {
            Self::Redis(redis) => {
                let mut connection = redis.connect(test_cluster::scaled(Duration::from_secs(20)))?;
                for (name, value) in data {
                    let response = match name.split_once(" -> ") {
                        Some((key, field)) => connection.call(&["HSET", key, field, value])?,
                        None => connection.call(&["SET", name, value])?,
                    };
                    ensure!(!matches!(response, resp::Value::Error(_)), "{response:?}");
                }
            }
            Self::Etcd(etcd) => {
                let mut client = etcd_client::Client::connect([etcd.urls()], None).await?;
                for (name, value) in data {
                    client.put(name.as_str(), value.as_str(), None).await?;
                }
                while client.put("filler", "", None).await?.header().context("no header")?.revision()
                    < counter
                {}
            }
            Self::Zk(zk) => {
                let client = zookeeper_client::Client::connect(&zk.address().to_string()).await?;
                let mode = CreateMode::Persistent.with_acls(Acls::anyone_all());
                for (path, value) in data {
                    client.create(path, value.as_bytes(), &mode).await?;
                }
                while client.set_data("/", b"", None).await?.mzxid < counter {}
            }
            Self::Postgres(postgres) => drop(postgres.sql(&data["sql"])?),
            Self::Mysql(mysql) => drop(mysql.sql(&data["sql"])?),
            Self::Kube(kube) => {
                data.values().try_for_each(|lease| kube.call("POST", LEASES, lease).map(drop))?;
                let mut client = etcd_client::Client::connect([kube.etcd().url()], None).await?;
                while client.put("filler", "", None).await?.header().context("no header")?.revision()
                    < counter
                {}
            }
            Self::S3(minio) => {
                for (name, value) in data {
                    s3(minio, name, &["--request", "PUT", "--data-raw", value])?;
                }
            }
            Self::File(directory) => {
                data.iter().try_for_each(|(name, value)| fs::write(directory.path().join(name), value))?;
            }
        }
        Ok(())
    }

    /// Returns everything that is stored, without expiry times.
    pub(crate) async fn dump(&self) -> Result<Data> {
        let mut data = Data::new();
        match self {
            Self::Redis(redis) => {
                for key in redis.command(&["KEYS", "*"])?.texts() {
                    if redis.command(&["TYPE", &key])?.text() == "hash" {
                        let fields = redis.command(&["HGETALL", &key])?.texts();
                        data.extend(
                            fields.chunks(2).map(|pair| (format!("{key} -> {}", pair[0]), pair[1].clone())),
                        );
                    } else {
                        data.insert(key.clone(), redis.command(&["GET", &key])?.text());
                    }
                }
            }
            Self::Etcd(etcd) => {
                let mut client = etcd_client::Client::connect([etcd.urls()], None).await?;
                for entry in client.get("", Some(etcd_client::GetOptions::new().with_all_keys())).await?.kvs()
                {
                    data.insert(entry.key_str()?.to_owned(), entry.value_str()?.to_owned());
                }
            }
            Self::Zk(zk) => {
                let client = zookeeper_client::Client::connect(&zk.address().to_string()).await?;
                let mut paths = vec!["/".to_owned()];
                while let Some(path) = paths.pop() {
                    let parent = path.trim_end_matches('/');
                    for child in client.list_children(&path).await?.iter().filter(|name| *name != "zookeeper")
                    {
                        let child = format!("{parent}/{child}");
                        data.insert(child.clone(), String::from_utf8(client.get_data(&child).await?.0)?);
                        paths.push(child);
                    }
                }
            }
            Self::Postgres(postgres) => {
                let dump =
                    output(Command::new("pg_dump").args(["--no-owner", "--inserts", &postgres.url()]))?;
                let is_code = |line: &&str| {
                    !line.is_empty() && !line.trim().starts_with("--") && !line.starts_with('\\')
                };
                data.insert(
                    "sql".into(),
                    dump.lines().filter(is_code).flat_map(|line| [line, "\n"]).collect(),
                );
            }
            Self::Mysql(mysql) => {
                let mut sql = String::new();
                for table in ["lock_fence", "lock_lease"] {
                    let create = mysql.sql(&format!("SHOW CREATE TABLE {table}"))?.replace("\\n", "\n");
                    sql += &format!("{};\n", create.trim_start_matches(table).trim());
                    let columns = mysql.sql(&format!("SHOW COLUMNS FROM {table}"))?;
                    let others = columns.lines().skip(1).filter_map(|line| line.split('\t').next());
                    let others: String = others.map(|name| format!(", QUOTE({name})")).collect();
                    let rows = mysql.sql(&format!("SELECT CONCAT('0x', HEX(id)){others} FROM {table}"))?;
                    sql.extend(
                        rows.lines().map(|row| {
                            format!("INSERT INTO {table} VALUES ({});\n", row.replace('\t', ", "))
                        }),
                    );
                }
                data.insert("sql".into(), sql);
            }
            Self::Kube(kube) => {
                let list: Value = serde_json::from_str(&kube.call("GET", LEASES, "")?)?;
                for lease in list["items"].as_array().context("no list of Leases")? {
                    // The server assigns the rest of the metadata.
                    let [name, labels, annotations] =
                        ["name", "labels", "annotations"].map(|field| &lease["metadata"][field]);
                    let metadata = json!({"name": name, "labels": labels, "annotations": annotations});
                    let text = format!("{:#}", json!({"metadata": metadata, "spec": lease["spec"]}));
                    data.insert(name.as_str().context("a Lease has no name")?.to_owned(), text);
                }
            }
            Self::S3(minio) => {
                for name in
                    s3(minio, "", &[])?.split("<Key>").skip(1).filter_map(|rest| rest.split('<').next())
                {
                    data.insert(name.to_owned(), s3(minio, name, &[])?);
                }
            }
            Self::File(directory) => {
                for entry in fs::read_dir(directory)? {
                    let entry = entry?;
                    data.insert(entry.file_name().display().to_string(), fs::read_to_string(entry.path())?);
                }
            }
        }
        Ok(data)
    }
}

/// Sends a request for the object `name`, and returns the response body.
fn s3(minio: &Minio, name: &str, flags: &[&str]) -> Result<String> {
    let mut curl = Command::new("curl");
    curl.args(["-fsS", "--noproxy", "*", "--aws-sigv4", "aws:amz:us-east-1:s3", "--user"]);
    curl.arg(format!("{}:{}", minio::ACCESS_KEY_ID, minio::SECRET_ACCESS_KEY));
    curl.args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]).args(flags);
    output(curl.arg(format!("{}/{}/{name}", minio.endpoint(), minio::BUCKET)))
}

/// Runs `command` to completion, and returns its stdout.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
    ensure!(output.status.success(), "{command:?} failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}
