//! The recipe for database migrations, exactly as it appears in docs/jobs.md.

use anyhow::{Context, Result};
use test_cluster::Postgres;

use crate::fixture::{Fixture, run, wait_for_exit};

/// Fails if another migration is running.
const MIGRATION: &str =
    r#"mkdir "$DIR/running" && sleep 0.2 && rmdir "$DIR/running" && echo done >>"$DIR/log""#;

#[test]
fn migration_recipe_runs_one_job_at_a_time() -> Result<()> {
    let page = include_str!("../../../../docs/jobs.md");
    let recipe = page.lines().find_map(|line| line.strip_prefix("lockctl run --at 'postgres://"));
    let (options, _) =
        recipe.and_then(|recipe| recipe.split_once(" -- ")).context("the recipe is missing")?;
    let (address, options) = options.split_once(' ').context("no options follow the URL")?;

    let postgres = Postgres::start()?;
    let parameters: &str = address.find('?').map_or("", |start| &address[start..]).trim_end_matches('\'');
    let fixture = Fixture::new("migration", postgres.url() + parameters)?;
    let args = ["run", "--at", &fixture.url].into_iter().chain(options.split(' '));
    let args: Vec<_> = args.chain(["--", "sh", "-c", MIGRATION]).collect();
    let jobs = (0..3).map(|_| fixture.lockctl(&args).spawn()).collect::<Result<Vec<_>, _>>()?;
    for job in jobs {
        assert_eq!(wait_for_exit(job)?, Some(0));
    }
    assert_eq!(fixture.read("log"), "done\n".repeat(3));
    let in_public = "SELECT count(*) FROM pg_class WHERE relnamespace = 'public'::regnamespace";
    assert_eq!(postgres.sql(in_public)?, "0", "migration tools expect this schema to be theirs");
    Ok(())
}

#[test]
fn administrator_can_create_the_table() -> Result<()> {
    let postgres = Postgres::start()?;
    postgres.sql("CREATE SCHEMA locks; CREATE ROLE program LOGIN; GRANT USAGE ON SCHEMA locks TO program")?;
    let address = format!("postgres://program@127.0.0.1:{}/postgres?schema=locks", postgres.port());
    let fixture = Fixture::new("rights", address)?;
    let (code, _, stderr) = run(&mut fixture.lockctl(["run", &fixture.key, "true"]))?;
    assert!(code == 77 && stderr.contains("lockctl sql"), "{code}: {stderr}");

    let (sql, _) = fixture.assert_exit(0, ["sql", "--schema", "locks"])?;
    // The GRANT statements are commented out, so that an administrator can review them and choose the role.
    let grants = sql.lines().filter_map(|line| line.strip_prefix("--   GRANT "));
    let grants: String = grants.map(|grant| format!("GRANT {grant}\n")).collect();
    postgres.sql(&format!("{sql}\n{grants}"))?;
    fixture.assert_exit(0, ["run", &fixture.key, "true"])?;
    Ok(())
}
