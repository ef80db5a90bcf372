//! Where the lock is, and how it is held: from the command line, the environment, and the configuration.

use std::{
    collections::BTreeMap,
    env, fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use lock_any::{Address, Options, text_of};
use serde::Deserialize;

use super::{
    cli::{PlaceArgs, duration, url_examples},
    output::{
        exit::{ExitReason, Voice, code},
        redact::has_password,
    },
};

/// The variable that names the address or the profile.
pub(super) const AT: &str = "LOCKCTL_AT";

/// Every death but that of the whole machine frees the lock at once, so this can be long enough for a restart of Redis
/// or an election of etcd.
const TTL: Duration = Duration::from_secs(60);

/// What is shorter leaves no time to end a command on a machine that is busy.
const LEAST_TTL: Duration = Duration::from_secs(5);

/// Doesn't implement `Debug`, because it contains the password.
pub(super) struct Settings {
    /// With a password, if it has one.
    pub(super) address: String,
    pub(super) password: Option<String>,
    /// The same for people, without any.
    pub(super) shown: String,
    /// Where the files are, if it is a lock on files.
    pub(super) directory: Option<PathBuf>,
    pub(super) is_postgres: bool,
    pub(super) prefix: String,
    pub(super) ttl: Duration,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
struct Config {
    default: Option<String>,
    #[serde(default)]
    at: BTreeMap<String, Profile>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
struct Profile {
    address: String,
    password_file: Option<PathBuf>,
    prefix: Option<String>,
    ttl: Option<String>,
}

impl Settings {
    /// Looks for the address, and takes `ttl` before what is configured.
    pub(super) fn find(place: &PlaceArgs, ttl: Option<Duration>) -> Result<Self, ExitReason> {
        let config = config(place.config.as_deref())?;
        let named = place.at.clone().or_else(|| env::var(AT).ok().filter(|at| !at.is_empty()));
        let profile = match named.or_else(|| config.default.clone()) {
            None => return Err(ExitReason::new(code::USAGE, nowhere())),
            Some(address) if is_address(&address, &config) => Profile { address, ..Profile::default() },
            Some(name) if name.trim().is_empty() => return Err(ExitReason::new(code::USAGE, nowhere())),
            Some(name) => config.at.get(&name).cloned().ok_or_else(|| unknown(&name, &config))?,
        };
        let file = place.password_file.as_ref().or(profile.password_file.as_ref());
        let password = file.map(|file| password(file)).transpose()?;
        let address = address(&profile.address, password.as_deref())?;
        let configured = profile.ttl.map(|ttl| duration::parse(&ttl)).transpose();
        let configured = configured.map_err(|why| {
            ExitReason::new(code::CONFIG, format!("invalid ttl in the configuration file: {why}"))
        })?;
        let ttl = ttl.or(configured).unwrap_or(TTL);
        if ttl < LEAST_TTL {
            return Err(ExitReason::new(
                code::USAGE,
                format!("a TTL of {ttl:?} is too short; the minimum is 5s"),
            ));
        }
        let shown = address.to_string();
        #[cfg(feature = "postgres")]
        let is_postgres: bool = matches!(address, Address::Postgres(_));
        #[cfg(not(feature = "postgres"))]
        let is_postgres: bool = false;
        let directory = if let Address::File(directory) = address { Some(directory) } else { None };
        let prefix = place.prefix.clone().or(profile.prefix);
        if directory.is_some() && prefix.is_some() {
            let why = "--prefix does not apply to file locks; use a different directory instead";
            return Err(ExitReason::new(code::USAGE, why));
        }
        let prefix = prefix.unwrap_or_else(|| "lock".to_owned());
        Options::default().with_prefix(&prefix).with_ttl(ttl).check()?;
        Ok(Self { address: profile.address, password, shown, directory, is_postgres, prefix, ttl })
    }

    /// Returns where the locks are stored, so that an empty result shows a wrong URL or prefix.
    pub(super) fn place(&self) -> String {
        let Self { shown, prefix, .. } = self;
        if prefix == Options::default().prefix() {
            shown.clone()
        } else {
            format!("{shown} with prefix {prefix:?}")
        }
    }
}

/// Returns whether `text` is a URL or a PostgreSQL `key=value` string, rather than the name of a profile.
fn is_address(text: &str, config: &Config) -> bool {
    text.contains(':') || text.contains('=') && !config.at.contains_key(text)
}

/// Reads an address, and adds the password that was kept in a place of its own.
pub(super) fn address(text: &str, password: Option<&str>) -> lock_any::Result<Address> {
    password.map_or_else(|| Address::new(text), |password| Address::with_password(text, password))
}

/// Tells if others can read a password in the list of processes.
pub(super) fn warn_of_password(place: &PlaceArgs, voice: Voice) {
    if place.at.as_deref().is_some_and(has_password) {
        voice.say(
            "warning: other users can see the password in the process list; use --password-file or $LOCKCTL_AT",
        );
    }
}

fn nowhere() -> String {
    format!(
        "no lock URL was given; pass --at URL, set ${AT}, or set a default in the configuration file; use \
         file:/run/lock/jobs for a single machine, or a server URL for several: {}",
        url_examples::of_servers()
    )
}

fn unknown(name: &str, config: &Config) -> ExitReason {
    let known: Vec<_> = config.at.keys().map(String::as_str).collect();
    let known = if known.is_empty() {
        "no profiles are configured".to_owned()
    } else {
        format!("profiles: {}", known.join(", "))
    };
    let scheme = if name.starts_with('/') { "file:" } else { "redis://" };
    // Anything but a plain name or path may be a malformed connection string that contains a password.
    let is_plain: bool = name.chars().all(|c| c.is_alphanumeric() || "-._/~@".contains(c));
    // So may the text before an "@".
    let name: &str = name.rsplit('@').next().filter(|_| is_plain).unwrap_or("…");
    let why = format!("{name:?} is not a URL or a profile name ({known}); use a URL such as {scheme}{name}");
    ExitReason::new(code::USAGE, why)
}

/// Reads the file that was named, or the first that there is.
fn config(named: Option<&Path>) -> Result<Config, ExitReason> {
    let home = || Some(PathBuf::from(env::var_os("HOME")?).join(".config"));
    let user =
        env::var_os("XDG_CONFIG_HOME").map(PathBuf::from).filter(|path| path.is_absolute()).or_else(home);
    let usual = [user.map(|path| path.join("lockctl.toml")), Some("/etc/lockctl.toml".into())];
    let Some(file) =
        named.map(Path::to_owned).or_else(|| usual.into_iter().flatten().find(|path| path.exists()))
    else {
        return Ok(Config::default());
    };
    let refused = |why: String| ExitReason::new(code::CONFIG, format!("{}: {why}", file.display()));
    let text = text(&file)?;
    // The parser repeats the line, and its message the value in quotes. Both may have a password.
    let config: Config = toml::from_str(&text).map_err(|error| {
        let line = error.span().map_or(1, |span| text[..span.start].matches('\n').count() + 1);
        refused(format!("line {line}: {}", without_value(error.message())))
    })?;
    if config.at.values().any(|profile| has_password(&profile.address)) {
        check_private(&file)?;
    }
    Ok(config)
}

fn without_value(message: &str) -> String {
    match (message.find('"'), message.rfind('"')) {
        (Some(first), Some(last)) => format!("{}…{}", &message[..first], &message[last + 1..]),
        _ => message.to_owned(),
    }
}

fn password(file: &Path) -> Result<String, ExitReason> {
    let refused = |why: String| ExitReason::new(code::CONFIG, format!("{}: {why}", file.display()));
    let text = text(file)?;
    check_private(file)?;
    let password = text.trim_end_matches(['\r', '\n']);
    if password.is_empty() {
        return Err(refused("the password file is empty".to_owned()));
    }
    if password.contains('\n') {
        return Err(refused(
            "the password file has several lines; it must contain only the password".to_owned(),
        ));
    }
    Ok(password.to_owned())
}

fn text(file: &Path) -> Result<String, ExitReason> {
    let refused = |why: &str| ExitReason::new(code::CONFIG, format!("{}: {why}", file.display()));
    let bytes = fs::read(file).map_err(|error| refused(&format!("cannot read the file: {error}")))?;
    text_of(&bytes).ok_or_else(|| refused("the file is not valid text; save it as UTF-8"))
}

fn check_private(file: &Path) -> Result<(), ExitReason> {
    let is_private = fs::metadata(file).is_ok_and(|file| file.permissions().mode() & 0o007 == 0);
    let file = file.display();
    let why = || {
        format!(
            "{file} contains a password and is accessible to all users; run `chmod o= {file}` (for a Kubernetes \
             secret, set defaultMode: 0440, and also fsGroup if the container does not run as root)"
        )
    };
    is_private.then_some(()).ok_or_else(|| ExitReason::new(code::CONFIG, why()))
}
