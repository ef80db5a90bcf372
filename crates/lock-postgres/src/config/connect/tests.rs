//! Tests of the path from a connection string and an environment to the settings.

use lock_core::{ErrorKind, Result};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use tokio_postgres::Config;

use super::{AmbiguousAt, Environment, Settings, hosts, passfile, tls::Mode};
use crate::Target;

fn parse_in(text: &str, variables: &[(&'static str, &str)]) -> Result<Settings> {
    let variables = variables.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
    Settings::parse(text, AmbiguousAt::InDatabase, &Environment { variables, home: None })
}

fn parse(text: &str) -> Settings {
    parse_in(text, &[]).unwrap_or_else(|error| panic!("{text}: {error}"))
}

/// Returns `user|password|hosts|database`.
fn summary(settings: &Settings) -> String {
    let config: &Config = &settings.config;
    let password = String::from_utf8_lossy(config.get_password().unwrap_or_default());
    let user = config.get_user().unwrap_or_default();
    let database = config.get_dbname().unwrap_or_default();
    format!("{user}|{password}|{}|{database}", settings.server())
}

#[test]
fn urls_and_key_value_strings_are_parsed_leniently() {
    for (text, expected) in [
        ("\u{feff} \"POSTGRES://ann:pw@a/shop\"\r\n", "ann|pw|a:5432|shop"),
        ("postgresql+psycopg://ann@[::1]:1,b/my%20shop", "ann||[::1]:1,b:5432|my shop"),
        ("jdbc:postgresql://a/shop?user=ann&password=p@w", "ann|p@w|a:5432|shop"),
        ("postgres://ann:p/w?,@#%@a/shop?application_name=me@b", "ann|p/w?,@#%|a:5432|shop"),
        ("postgres://ann@corp:pw@a", "ann@corp|pw|a:5432|"),
        ("postgres://a:1/shop?user=ann@corp", "ann@corp||a:1|shop"),
        ("postgres://ann:pw@a/ann@corp", "ann|pw|a:5432|ann@corp"),
        ("postgres://a/shop?port=1&pgbouncer=true&connection_limit=5", "||a:1|shop"),
        ("postgres://:1/shop?host=/run/pg", "||/run/pg:1|shop"),
        ("postgres:///shop?host=a,b&port=1,2", "||a:1,b:2|shop"),
        ("'host = a,b port=1\n dbname=my\\ shop'", "||a:1,b:1|my shop"),
        (r"hostaddr=127.0.0.1 user='' password='p \'w'", "|p 'w|127.0.0.1:5432|"),
    ] {
        assert_eq!(summary(&parse(text)), expected, "{text}");
    }
}

#[test]
fn strings_that_tokio_postgres_accepts_keep_their_meaning() {
    for text in [
        "postgres://ann:%FF@a/shop?host=b",
        "postgres://a:1/shop?host=b&port=2&target_session_attrs=read-only&load_balance_hosts=random",
        "postgres://%2Frun%2Fpg:1?options=-c%20a%3Db+c&application_name=x&channel_binding=disable",
        "host=a host=b hostaddr=127.0.0.1,::1 port=,2 user=x user=y sslmode=require sslnegotiation=direct",
        "host=a connect_timeout=9 tcp_user_timeout=8 keepalives=0 keepalives_idle=7 keepalives_interval=6",
        "host=a connect_timeout=-1 keepalives_retries=5",
    ] {
        let ours = parse(text);
        let theirs = Settings::from_config(&text.parse().unwrap());
        assert_eq!((ours.endpoints, ours.config), (theirs.endpoints, theirs.config), "{text}");
    }
}

#[test]
fn the_spellings_of_sqlx_mean_the_same_as_those_of_libpq() {
    for (sqlx, libpq) in [
        ("ssl-mode=Verify-CA&ssl-root-cert=/ca", "sslmode=verify-ca sslrootcert=/ca"),
        ("ssl-ca=/me@ca&ssl-cert=/cert&ssl-key=/key", "sslrootcert=/me@ca sslcert=/cert sslkey=/key"),
        ("sslmode=disable&ssl-mode=require", "sslmode=require"),
        ("options[role]=ann@corp", "options='-c role=ann@corp'"),
        ("options%5Bsearch_path%5D=app,+public", r"options='-c search_path=app,\\ public'"),
        (r"options[a.b]=1%2B\&options=-cc=2&options[d]=", r"options='-cc=2 -c a.b=1+\\\\ -c d='"),
    ] {
        let [sqlx, libpq] = [format!("postgres://a?{sqlx}"), format!("host=a {libpq}")].map(|text| {
            let Settings { endpoints, config, tls, has_custom_search_path, .. } = parse(&text);
            (endpoints, config, format!("{tls:?}"), has_custom_search_path)
        });
        assert_eq!(sqlx, libpq);
    }
    let settings = parse_in("postgres://a?options[b]=2", &[("PGOPTIONS", "-c a=1")]).unwrap();
    assert_eq!(settings.config.get_options(), Some("-c a=1 -c b=2"));
}

#[test]
fn errors_name_the_problem_but_not_the_password() {
    for (text, problem) in [
        ("", "expected postgres://"),
        ("mysql://ann:secret@a", "the scheme must be"),
        ("postgres:/ann:secret@a", "a scheme and `://`"),
        ("postgres://ann:secret", "numeric port"),
        ("postgres://ann:secret@a?sslmod=require", "unknown parameter `sslmod`"),
        ("postgres://ann:secret@a/shop?owner=me@b", "cannot tell whether"),
        ("postgres://a/shop?password=x&secret=y", "unknown parameter after `password`"),
        ("postgres://a/shop?password=x&secret", "has no `=`"),
        ("postgres://a/shop&password=secret", "`dbname` contains another parameter"),
        ("postgres+ssl://a", "add sslmode="),
        ("postgres://a?sslmode=", "`sslmode` must be one of"),
        ("postgres://a?options[]=1", "unknown parameter `options[]`"),
        ("postgres://a?sslaccept=strict", "`sslaccept`"),
        ("host=a user= password=secret", "`user` contains another parameter"),
        ("host=ann:secret@a", "`host` must be"),
        ("dbname=postgres://ann:secret@a", "or a URL"),
        ("host=a password=my secret", "single quotes"),
        ("host=a password='secret", "closing quote"),
        ("Server=a;Password=secret", ".NET format"),
        ("host=a,b,c port=1,2", "don't match"),
        ("host=a require_auth=scram-sha-256", "`require_auth` is not supported"),
        ("host=a service=billing", "replace it with the parameters from the service file"),
        ("host=a gssencmode=require", "`gssencmode` must be"),
        ("host=a sslrootcert=system sslmode=require", "`sslmode` must be verify-full"),
    ] {
        let error = parse_in(text, &[]).err().unwrap_or_else(|| panic!("{text} is accepted"));
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
        assert!(error.to_string().contains(problem), "{text}: {error}");
        assert!(!format!("{error:?}").contains("secret"), "{error:?}");
    }
}

#[test]
fn variables_provide_defaults_but_never_redirect_a_string_with_a_host() {
    let variables =
        [("PGHOST", "e"), ("PGPORT", "9"), ("PGDATABASE", "env"), ("PGUSER", "eve"), ("PGPASSWORD", "pw")];
    for (text, expected, ignored) in [
        ("postgres://", "eve|pw|e:9|env", &[][..]),
        ("postgres://ann:own@/shop", "ann|own|e:9|shop", &[]),
        ("postgres://a:1/shop", "eve|pw|a:1|shop", &[]),
        ("postgres://a/shop", "eve|pw|a:5432|shop", &["PGPORT"]),
        ("host=a port=1", "|pw|a:1|", &["PGDATABASE", "PGUSER"]),
    ] {
        let settings = parse_in(text, &variables).unwrap();
        let warned: Vec<&str> = settings.warnings.iter().filter_map(|text| text.split(' ').next()).collect();
        assert_eq!((&*summary(&settings), &*warned), (expected, ignored), "{text}");
    }
    assert_eq!(parse("dbname=shop").server(), format!("{}:5432", hosts::default_host()));
    let error = parse_in("host=a", &[("PGSSLCRL", "/crl")]).err().unwrap();
    assert!(error.to_string().contains("PGSSLCRL"), "{error}");
}

#[test]
fn the_tls_mode_comes_from_the_string_then_from_the_environment() {
    for (text, variable, expected) in [
        ("host=a", ("PGSSLMODE", ""), Mode::Prefer),
        ("host=a", ("PGSSLMODE", "verify-ca"), Mode::VerifyCa),
        ("host=a", ("PGREQUIRESSL", "1"), Mode::Require),
        ("host=a", ("PGSSLROOTCERT", "system"), Mode::VerifyFull),
        ("host=a sslmode=disable", ("PGSSLMODE", "require"), Mode::Disable),
        ("host=a sslmode=disable", ("PGREQUIRESSL", "1"), Mode::Disable),
        ("postgres://a?ssl=true", ("PGSSLMODE", "disable"), Mode::Require),
        ("jdbc:postgresql://a?ssl=true", ("PGSSLMODE", ""), Mode::VerifyFull),
        ("jdbc:postgresql://a?ssl=TRUE", ("PGSSLMODE", ""), Mode::VerifyFull),
        ("jdbc:postgresql://a?ssl=true&sslmode=require", ("PGSSLMODE", ""), Mode::Require),
    ] {
        assert_eq!(parse_in(text, &[variable]).unwrap().tls.mode, expected, "{text} {variable:?}");
    }
}

#[test]
fn the_first_matching_line_of_a_password_file_applies() {
    let text: &[u8] =
        b"#a:1:shop:ann:comment\na:1:shop\n\\*:*:*:*:star\n\\:\\:1:*:*:ann:p\\:w\\\\\r\n*:1:*:*:any\n";
    assert_eq!(passfile::find(text, ["::1", "1", "shop", "ann"]).unwrap(), b"p:w\\");
    assert_eq!(passfile::find(text, ["a", "1", "shop", "ann"]).unwrap(), b"any");
    assert_eq!(passfile::find(text, ["a", "2", "shop", "ann"]), None);
}

/// Returns up to `max_pieces` pieces, most of which mean something to one of the formats.
fn noise(rng: &mut StdRng, max_pieces: usize) -> String {
    const PIECES: [&str; 26] = [
        "@", ":", "/", "?", "&", "=", ",", ";", "#", "%", "%40", "[", "]", "'", "\"", "\\", " ", "\n", "+",
        "é", "a", "b", "1", "://", "x=", "-",
    ];
    (0..rng.random_range(0..=max_pieces)).map(|_| *PIECES.choose(rng).unwrap()).collect()
}

#[test]
fn no_password_is_shown_however_badly_it_is_escaped() {
    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..3_000 {
        let password =
            format!("{}secret{}secret{}", noise(&mut rng, 3), noise(&mut rng, 3), noise(&mut rng, 3));
        let tail = noise(&mut rng, 2);
        for text in [
            format!("postgres://ann:{password}@a/shop?sslmode=prefer{tail}"),
            format!("postgres://a/shop?password={password}&user=ann{tail}"),
            format!("host=a password={password} user=ann{tail}"),
            format!("password='{password}' host=a{tail}"),
            format!("Host=a;Password={password}{tail}"),
        ] {
            let shown = match Settings::parse(&text, AmbiguousAt::InPassword, &Environment::default()) {
                // The server quotes the user and the database in its errors.
                Ok(settings) => {
                    format!(
                        "{} {:?} {:?} {:?}",
                        settings.server(),
                        settings.config,
                        settings.schema,
                        settings.warnings
                    )
                }
                Err(error) => format!("{error:?}"),
            };
            assert!(!shown.contains("secret"), "{text:?} shows {shown}");
        }
    }
}

#[test]
fn arbitrary_text_causes_no_panic() {
    let mut rng = StdRng::seed_from_u64(2);
    for _ in 0..5_000 {
        for start in ["", "postgres://", "host="] {
            let _ = parse_in(&format!("{start}{}", noise(&mut rng, 10)), &[]);
        }
    }
}

#[test]
fn escaped_values_survive_a_round_trip() {
    let mut rng = StdRng::seed_from_u64(3);
    let encoded = |value: &str| utf8_percent_encode(value, NON_ALPHANUMERIC).to_string();
    let quoted = |value: &str| format!("'{}'", value.replace('\\', r"\\").replace('\'', r"\'"));
    for _ in 0..1_000 {
        let [user, database, schema] = [(); 3].map(|()| format!("n{}", noise(&mut rng, 5).replace('/', "")));
        let password = noise(&mut rng, 8);
        let host: &str = ["a", "::1", "fe80::1%eth0", "/run/my pg"].choose(&mut rng).unwrap();
        let values: [&str; 5] = [&user, &password, host, &database, &schema];
        let [u, p, h, d, s] = values.map(encoded);
        let url = format!("postgres://{u}:{p}@{h}:1/{d}?schema={s}");
        let [u, p, h, d, s] = values.map(quoted);
        let pairs = format!("user={u} password={p} host={h} port=1 dbname={d} schema={s}");
        let shown = parse(&Target::url(&url).unwrap().address());
        for settings in [&parse(&url), &parse(&pairs), &shown] {
            assert_eq!(settings.endpoints[0].name(), host, "{url}");
            assert_eq!(settings.config.get_dbname(), Some(&*database), "{url}");
            assert_eq!(settings.schema.as_deref(), Some(&*schema), "{url}");
        }
        for text in [&url, &pairs] {
            assert!(summary(&parse(text)).starts_with(&format!("{user}|{password}|")), "{text}");
        }
    }
}

#[test]
fn the_connection_of_an_advisory_lock_outlasts_its_lease() {
    let ttl = std::time::Duration::from_secs(10);
    for text in ["host=a", "host=a tcp_user_timeout=8"] {
        let target = Target::new(parse(text)).for_advisory_locks(ttl);
        assert_eq!(target.dialer.settings.config.get_tcp_user_timeout(), Some(&ttl), "{text}");
    }
}
