//! Resolves the URL, password, prefix and TTL from the command line, the environment and the configuration file.

mod also;

use std::{
    collections::BTreeMap,
    env,
    fs::{File, Metadata},
    io, iter,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::Duration,
};

use encoding_rs::UTF_8;
use lock_any::{
    Address, Options,
    lock_core::__private::{is_wrapping, read_small},
};
use rustix::process::geteuid;
use serde::{Deserialize, Serialize};

pub(super) use self::also::Also;
use super::{
    cli::{AlsoArgs, ServerArgs, duration, url_examples},
    output::{
        exit::{ExitReason, code},
        redact::has_password,
    },
    password::{Login, PasswordSource, check_private},
};

/// The environment variable that contains the URL or the profile name.
pub(super) const URL_ENV: &str = "LOCKCTL_AT";

/// Unless the whole machine fails, a crash releases the lock immediately. The TTL can therefore be long enough to
/// outlast a Redis restart or an etcd leader election.
const LONG_TTL: Duration = Duration::from_secs(60);

/// The default TTL on Redis, which is the library's. A server that has lost all of its data only pauses for the TTL of
/// the next client, so a longer lease could outlast that pause.
pub(super) const SHORT_TTL: Duration = Duration::from_secs(10);

/// The longest grace period that fits into [`SHORT_TTL`].
const MAX_SHORT_GRACE: Duration = Duration::from_secs(2);

/// A shorter TTL leaves no time to kill a command on a busy machine.
const MIN_TTL: Duration = Duration::from_secs(5);

/// Doesn't implement `Debug`, because it contains the password.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Settings {
    /// The URL, which may contain a password.
    pub(super) address: String,
    pub(super) password: Option<PasswordSource>,
    /// The URL without its password, for messages.
    pub(super) display_url: String,
    /// The lock directory, for file locks. It is not sent to the keeper, because it may not be UTF-8.
    #[serde(skip)]
    pub(super) directory: Option<PathBuf>,
    pub(super) is_postgres: bool,
    pub(super) prefix: String,
    pub(super) ttl: Duration,
    /// The `max_ttl` of each Redis server that stores lockctl's own locks. It is empty for other backends.
    max_ttls: Vec<Option<Duration>>,
    pub(super) has_recovery_pause: bool,
    pub(super) also: Option<Box<Also>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
struct Config {
    default: Option<String>,
    #[serde(default)]
    at: BTreeMap<String, Profile>,
    /// The path of the file, if a user other than this one and root can change it.
    #[serde(skip)]
    untrusted_file: Option<PathBuf>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
struct Profile {
    address: String,
    password_file: Option<PathBuf>,
    password_command: Option<String>,
    prefix: Option<String>,
    ttl: Option<String>,
}

/// Returns the `max_ttl` of each Redis server in `address`.
fn max_ttls(address: &Address) -> Vec<Option<Duration>> {
    match address {
        #[cfg(feature = "setnx")]
        Address::Redis(target) => vec![target.max_ttl()],
        #[cfg(feature = "redlock")]
        Address::Redlock(targets) => targets.iter().map(lock_redlock::Target::max_ttl).collect(),
        _ => Vec::new(),
    }
}

pub(super) fn is_redis(address: &Address) -> bool {
    !max_ttls(address).is_empty()
}

impl Settings {
    /// Resolves and validates the settings for `keys`. `ttl` overrides the TTL in the configuration file. If there is
    /// neither, the TTL depends on the backends and on `grace`.
    pub(super) fn resolve(
        server: &ServerArgs,
        also: &AlsoArgs,
        keys: &[String],
        ttl: Option<Duration>,
        grace: Option<Duration>,
    ) -> Result<Self, ExitReason> {
        let config = read_config(server.config.as_deref())?;
        let explicit = server.at.clone().or_else(|| env::var(URL_ENV).ok().filter(|at| !at.is_empty()));
        let profile = match explicit.or_else(|| config.default.clone()) {
            Some(at) if !at.trim().is_empty() => find_profile(&at, &config)?,
            _ => return Err(ExitReason::new(code::USAGE, missing_url_message())),
        };
        let password = match &server.password_command {
            Some(script) => Some(PasswordSource::Command(script.clone())),
            None => password_source(&server.password_file, &profile, &config)?,
        };
        let address = Login::new(&profile.address, password.clone())?.address;
        let display_url = address.to_string();
        if password.is_some() && !display_url.starts_with("kube:") {
            // Unlike a provider, this rejects a URL that has its own password or lacks a required username.
            Address::with_password(&profile.address, "placeholder")?;
        }
        let configured = profile.ttl.map(|ttl| duration::parse(&ttl)).transpose();
        let configured = configured
            .map_err(|message| config_error(format!("invalid ttl in the configuration file: {message}")))?;
        let requested_ttl = ttl.or(configured);
        let ttl = requested_ttl.unwrap_or(LONG_TTL);
        let max_ttls = max_ttls(&address);
        if ttl < MIN_TTL {
            return Err(ExitReason::new(
                code::USAGE,
                format!("a TTL of {ttl:?} is too short; the minimum is 5s"),
            ));
        }
        if ttl > Options::MAX_TTL {
            let message = "the TTL must be from 5s to 24h; it doesn't limit how long you can hold the lock";
            return Err(ExitReason::new(code::USAGE, message));
        }
        #[cfg(feature = "postgres")]
        let is_postgres = matches!(address, Address::Postgres(_));
        #[cfg(not(feature = "postgres"))]
        let is_postgres = false;
        let directory = if let Address::File(directory) = address { Some(directory) } else { None };
        let prefix = server.prefix.clone().or(profile.prefix);
        if directory.is_some() && prefix.is_some() {
            let message = "--prefix does not apply to file locks; use a different directory instead";
            return Err(ExitReason::new(code::USAGE, message));
        }
        let prefix = prefix.unwrap_or_else(|| "lock".to_owned());
        Options::default().with_prefix(&prefix).with_ttl(ttl).check()?;
        let address = profile.address;
        let mut settings = Self {
            address,
            password,
            display_url,
            directory,
            is_postgres,
            prefix,
            ttl,
            max_ttls,
            has_recovery_pause: !server.no_recovery_pause,
            also: None,
        };
        if let Some(at) = &also.also {
            let in_context =
                |reason: ExitReason| ExitReason::new(reason.code, format!("--also: {}", reason.message));
            let also = Also::resolve(at, also, server, &settings, &config).map_err(in_context)?;
            also.check_names(&settings, keys).map_err(in_context)?;
            settings.also = Some(Box::new(also));
        }
        let on_redis = if grace > Some(MAX_SHORT_GRACE) { LONG_TTL } else { SHORT_TTL };
        let max_ttls = settings.sides().flat_map(|side| &side.max_ttls);
        let default_ttl = max_ttls.map(|max_ttl| max_ttl.unwrap_or(on_redis)).fold(LONG_TTL, Ord::min);
        if default_ttl < MIN_TTL {
            return Err(ExitReason::new(code::USAGE, "lockctl requires a max_ttl of at least 5s"));
        }
        settings.ttl = requested_ttl.unwrap_or(default_ttl);
        if let Some(also) = &mut settings.also {
            also.settings.ttl = settings.ttl;
        }
        Ok(settings)
    }

    /// Returns the settings of the primary lock, and then those of the secondary one.
    pub(super) fn sides(&self) -> impl Iterator<Item = &Self> {
        iter::once(self).chain(self.also.as_ref().map(|also| &also.settings))
    }

    /// Returns the longest TTL that the URL allows.
    pub(super) fn max_ttl(&self) -> Duration {
        self.max_ttls.iter().flatten().copied().fold(Options::MAX_TTL, Ord::min)
    }

    /// Returns where the locks are stored, so that an empty result shows a wrong URL or prefix.
    pub(super) fn location(&self) -> String {
        let Self { display_url, prefix, .. } = self;
        if prefix == Options::default().prefix() {
            display_url.clone()
        } else {
            format!("{display_url} with prefix {prefix:?}")
        }
    }
}

/// Returns the profile with the name `at`, or a profile that only has the URL `at`.
fn find_profile(at: &str, config: &Config) -> Result<Profile, ExitReason> {
    let profile = if is_address(at, config) {
        Profile { address: at.to_owned(), ..Profile::default() }
    } else {
        config.at.get(at).cloned().ok_or_else(|| unknown_profile_error(at, config))?
    };
    if profile.address.trim_start_matches(is_wrapping).to_ascii_lowercase().starts_with("local:") {
        let message = "local: locks exist only within one process; for one machine, use file:/run/lock/jobs";
        return Err(ExitReason::new(code::USAGE, message));
    }
    Ok(profile)
}

/// Returns whether `text` is a URL or a PostgreSQL `key=value` string, rather than the name of a profile.
fn is_address(text: &str, config: &Config) -> bool {
    text.contains(':') || text.contains('=') && !config.at.contains_key(text)
}

/// Selects the source of the password. `file` overrides both of the profile's settings.
fn password_source(
    file: &Option<PathBuf>,
    profile: &Profile,
    config: &Config,
) -> Result<Option<PasswordSource>, ExitReason> {
    let source = match (file, &profile.password_file, &profile.password_command) {
        (None, None, None) => return Ok(None),
        (Some(file), _, _) | (None, Some(file), None) => PasswordSource::file(file),
        (None, Some(_), Some(_)) => {
            Err("the profile has both password-file and password-command; remove one of them".to_owned())
        }
        (None, None, Some(script)) => match config.untrusted_file.as_deref().map(Path::display) {
            None => Ok(PasswordSource::Command(script.into())),
            Some(file) => Err(format!(
                "{file} contains a password-command, but other users can change it; make yourself or root \
                 its owner, and run `chmod go-w {file}`"
            )),
        },
    };
    source.map(Some).map_err(config_error)
}

fn missing_url_message() -> String {
    format!(
        "no lock URL was given; pass --at URL, set ${URL_ENV}, or set a default in the configuration file; use \
         file:/run/lock/jobs for a single machine, or a server URL for several: {}",
        url_examples::server_urls()
    )
}

fn unknown_profile_error(name: &str, config: &Config) -> ExitReason {
    let known: Vec<_> = config.at.keys().map(String::as_str).collect();
    let known = if known.is_empty() {
        "no profiles are configured".to_owned()
    } else {
        format!("profiles: {}", known.join(", "))
    };
    let scheme = if name.starts_with('/') { "file:" } else { "redis://" };
    // Anything but a plain name or path may be a malformed connection string that contains a password.
    let is_plain = name.chars().all(|c| c.is_alphanumeric() || "-._/~@".contains(c));
    // So may the text before an "@".
    let name: &str = name.rsplit('@').next().filter(|_| is_plain).unwrap_or("…");
    let message =
        format!("{name:?} is not a URL or a profile name ({known}); use a URL such as {scheme}{name}");
    ExitReason::new(code::USAGE, message)
}

/// Reads the given configuration file, or else the first default one that exists.
fn read_config(explicit: Option<&Path>) -> Result<Config, ExitReason> {
    let home = || Some(PathBuf::from(env::var_os("HOME")?).join(".config"));
    let user =
        env::var_os("XDG_CONFIG_HOME").map(PathBuf::from).filter(|path| path.is_absolute()).or_else(home);
    let defaults = [user.map(|path| path.join("lockctl.toml")), Some("/etc/lockctl.toml".into())];
    let Some(file) =
        explicit.map(Path::to_owned).or_else(|| defaults.into_iter().flatten().find(|path| path.exists()))
    else {
        return Ok(Config::default());
    };
    let invalid = |message: String| config_error(format!("{}: {message}", file.display()));
    let (bytes, metadata) =
        read_file(&file).map_err(|error| invalid(format!("cannot read the file: {error}")))?;
    let (text, _, false) = UTF_8.decode(&bytes) else {
        return Err(invalid("the file is not valid text; save it as UTF-8".to_owned()));
    };
    // The parser's error includes the line, and its message quotes the value. Both may contain a password.
    let config: Config = toml::from_str(&text).map_err(|error| {
        let line = error.span().map_or(1, |span| text[..span.start].matches('\n').count() + 1);
        invalid(format!("line {line}: {}", without_value(error.message())))
    })?;
    if config.at.values().any(|profile| has_password(&profile.address)) {
        check_private(&file).map_err(config_error)?;
    }
    let is_trusted = [0, geteuid().as_raw()].contains(&metadata.uid()) && metadata.mode() & 0o022 == 0;
    Ok(Config { untrusted_file: (!is_trusted).then_some(file), ..config })
}

fn without_value(message: &str) -> String {
    match (message.find('"'), message.rfind('"')) {
        (Some(first), Some(last)) => format!("{}…{}", &message[..first], &message[last + 1..]),
        _ => message.to_owned(),
    }
}

/// Returns the file's contents, and the metadata of the same file, even if it is being replaced.
fn read_file(file: &Path) -> io::Result<(Vec<u8>, Metadata)> {
    let file = File::open(file)?;
    Ok((read_small(&file)?, file.metadata()?))
}

fn config_error(message: String) -> ExitReason {
    ExitReason::new(code::CONFIG, message)
}
