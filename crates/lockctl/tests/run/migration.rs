//! The recipe for migrations in docs/jobs.md, as it stands there.

use anyhow::{Context, Result};
use test_cluster::Postgres;

use crate::fixture::{Place, end, run};

/// Fails if another one runs.
const MIGRATION: &str =
    r#"mkdir "$DIR/running" && sleep 0.2 && rmdir "$DIR/running" && echo done >>"$DIR/log""#;

#[test]
fn the_migration_recipe_runs_one_job() -> Result<()> {
    let page = include_str!("../../../../docs/jobs.md");
    let recipe = page.lines().find_map(|line| line.strip_prefix("lockctl run --at 'postgres://"));
    let (options, _) =
        recipe.and_then(|recipe| recipe.split_once(" -- ")).context("the page has a recipe")?;
    let (address, options) = options.split_once(' ').context("the address ends")?;

    let postgres = Postgres::start()?;
    let parameters: &str = address.find('?').map_or("", |start| &address[start..]).trim_end_matches('\'');
    let place = Place::new("migration", postgres.url() + parameters)?;
    let words = ["run", "--at", &place.url].into_iter().chain(options.split(' '));
    let words: Vec<_> = words.chain(["--", "sh", "-c", MIGRATION]).collect();
    let jobs = (0..3).map(|_| place.lockctl(&words).spawn()).collect::<Result<Vec<_>, _>>()?;
    for job in jobs {
        assert_eq!(end(job)?, Some(0));
    }
    assert_eq!(place.read("log"), "done\n".repeat(3));
    let in_public: &str = "SELECT count(*) FROM pg_class WHERE relnamespace = 'public'::regnamespace";
    assert_eq!(postgres.sql(in_public)?, "0", "migration tools expect this schema to be theirs");
    Ok(())
}

#[test]
fn an_administrator_may_make_the_table() -> Result<()> {
    let postgres = Postgres::start()?;
    postgres.sql("CREATE SCHEMA locks; CREATE ROLE program LOGIN; GRANT USAGE ON SCHEMA locks TO program")?;
    let address = format!("postgres://program@127.0.0.1:{}/postgres?schema=locks", postgres.port());
    let place = Place::new("rights", address)?;
    let (code, _, said) = run(&mut place.lockctl(["run", &place.key, "true"]))?;
    assert!(code == 77 && said.contains("lockctl sql"), "{code}: {said}");

    let (sql, _) = place.ends(0, ["sql", "--schema", "locks"])?;
    // The rights are for people to read, and to give to whom they want.
    let rights = sql.lines().filter_map(|line| line.strip_prefix("--   GRANT "));
    let rights: String = rights.map(|right| format!("GRANT {right}\n")).collect();
    postgres.sql(&format!("{sql}\n{rights}"))?;
    place.ends(0, ["run", &place.key, "true"])?;
    Ok(())
}
