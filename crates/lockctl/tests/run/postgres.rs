//! What `lockctl` does differently on PostgreSQL.

use std::process::Child;

use anyhow::{Result, ensure};
use test_cluster::Postgres;

use crate::fixture::{Place, Run, end, until};

fn url_of(postgres: &Postgres, user: &str) -> String {
    postgres.url().replace("//postgres@", &format!("//{user}@"))
}

#[test]
fn warnings_reach_standard_error() -> Result<()> {
    let postgres: Postgres = Postgres::durable()?;
    let place: Place = Place::new("warnings", postgres.url())?;
    let (_, first) = place.ends(0, ["run", &place.key, "true"])?;
    ensure!(first.contains("warning: created the table lock_lease in schema \"public\""), "{first}");
    assert_eq!(place.ends(0, ["run", &place.key, "true"])?.1, "");

    postgres.sql("CREATE ROLE program LOGIN; GRANT ALL ON lock_lease TO program")?;
    postgres.sql("UPDATE lock_lease SET ttl = 3 WHERE name = ''")?;
    let url: String = url_of(&postgres, "program");
    for words in [&["run", "--at", &url, &place.key, "true"][..], &["ls", "--at", &url]] {
        let (_, said) = place.ends(0, words)?;
        assert_eq!(said.matches("are outdated").count(), 1, "{said}");
    }
    assert_eq!(place.ends(0, ["run", "-q", "--at", &url, &place.key, "true"])?.1, "");
    Ok(())
}

#[test]
fn verbose_prints_the_database_and_unsafe_settings_cause_warnings() -> Result<()> {
    let postgres: Postgres = Postgres::start()?;
    let place: Place = Place::new("verbose", format!("postgres://postgres@{}", postgres.address()))?;
    place.ends(0, ["run", &place.key, "true"])?;
    postgres.sql("ALTER TABLE lock_lease SET UNLOGGED")?;
    let (_, said) = place.ends(0, ["run", "-v", &place.key, "true"])?;
    for expected in ["/postgres?schema=public with prefix", "set fsync to on", "SET LOGGED"] {
        assert_eq!(said.matches(expected).count(), 1, "{expected}: {said}");
    }
    Ok(())
}

#[test]
fn queries_only_read() -> Result<()> {
    let postgres: Postgres = Postgres::start()?;
    let place: Place = Place::new("reading", postgres.url() + "?schema=locks")?;
    for (code, words) in [(0, &["ls"][..]), (1, &["show", "k"]), (1, &["runs", "k"]), (1, &["break", "k"])] {
        let (_, said) = place.ends(code, words)?;
        ensure!(said.contains("has no lock table"), "{words:?}: {said}");
    }
    assert_eq!(postgres.sql("SELECT to_regnamespace('locks')")?, "");

    place.ends(0, ["once", "--run", "1", "job", "true"])?;
    let _held: Run = place.run("1m", r#"touch "$DIR/ready"; sleep 60"#)?;
    postgres.sql("CREATE ROLE viewer LOGIN IN ROLE pg_read_all_data")?;
    postgres.sql("ALTER ROLE viewer SET default_transaction_read_only = on")?;
    let url: String = url_of(&postgres, "viewer") + "?schema=locks";
    for (words, expected) in
        [(&["ls"][..], &*place.key), (&["show", &place.key], "is held"), (&["runs", "job"], "job")]
    {
        let (out, _) = place.ends(0, [words, &["--at", &url]].concat())?;
        ensure!(out.contains(expected), "{words:?}: {out}");
    }
    Ok(())
}

#[test]
fn a_fenced_key_is_not_reported_as_free() -> Result<()> {
    let postgres: Postgres = Postgres::start()?;
    let place: Place = Place::new("fenced", postgres.url())?;
    let _held: Run = place.run("1m", r#"touch "$DIR/ready"; sleep 60"#)?;
    let token: String = postgres.sql("SELECT token FROM lock_lease WHERE owner IS NOT NULL")?;
    let fence: String = format!("SELECT lock_fence('{}', {token}); SELECT pg_sleep(60)", place.key);
    let url: String = postgres.url();
    let transaction = std::thread::spawn(move || test_cluster::postgres::sql(&url, &fence));
    let sleeper: &str = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    until("the fenced transaction", || Ok(!postgres.sql(sleeper)?.is_empty()))?;

    let advice: String = format!("SELECT pg_terminate_backend({})", postgres.sql(sleeper)?);
    let order: [&str; 5] = ["break", "--now", "--token", &token, &place.key];
    for (code, words) in
        [(0, &order[..]), (1, &["show", &place.key]), (1, &["show", "--json", &place.key]), (1, &order)]
    {
        let (out, said) = place.ends(code, words)?;
        let text: String = out + &said;
        ensure!(text.contains(&advice) && !text.contains("is free"), "{words:?}: {text}");
    }
    let (_, said) = place.ends(75, ["run", "-n", &place.key, "true"])?;
    ensure!(said.contains("lock_fence") && !said.contains("held by"), "{said}");
    postgres.sql(&advice)?;
    ensure!(transaction.join().is_ok_and(|ended| ended.is_err()), "the transaction was terminated");
    place.ends(0, ["run", "--wait", "30s", &place.key, "true"]).map(drop)
}

#[test]
fn a_command_can_fence_with_its_environment() -> Result<()> {
    let postgres: Postgres = Postgres::start()?;
    let place: Place = Place::new("fencing", postgres.url())?;
    let script: &str = r#"echo "SELECT lock_fence('$LOCK_FENCING_KEY', $LOCK_FENCING_TOKEN, '$LOCK_PREFIX')" >"$DIR/new"
        mv "$DIR/new" "$DIR/ready"; exec sleep 1000"#;
    for options in [&[][..], &["--slots", "100", "--prefix", "jobs"], &["--shared", "--prefix", "reports"]] {
        let _held: Run = place.begin(&[&["run"], options, &[&place.key, "-c", script]].concat())?;
        postgres.sql(&place.read("ready"))?;
        std::fs::remove_file(place.dir.path().join("ready"))?;
    }
    Ok(())
}

#[test]
fn a_wait_outlasts_a_full_server() -> Result<()> {
    let postgres: Postgres = Postgres::start()?;
    postgres
        .sql("CREATE ROLE program LOGIN CONNECTION LIMIT 0; GRANT CREATE ON DATABASE postgres TO program")?;
    let place: Place = Place::new("full", url_of(&postgres, "program") + "?schema=locks")?;
    for option in ["--no-wait", "--wait=1s"] {
        let (_, said) = place.ends(69, ["run", option, &place.key, "true"])?;
        ensure!(said.contains("too many connections"), "{said}");
    }
    let rejections = || postgres.log().matches("too many connections").count();
    let before: usize = rejections();
    let job: Child = place.lockctl(["run", "--wait", "1m", &place.key, "true"]).spawn()?;
    until("a second attempt", || Ok(rejections() >= before + 2))?;
    postgres.sql("ALTER ROLE program CONNECTION LIMIT 1")?;
    assert_eq!(end(job)?, Some(0));
    Ok(())
}
