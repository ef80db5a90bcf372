//! The validated settings of a connection.

use std::{path::PathBuf, time::Duration};

use lock_core::{Credential, CredentialProvider, Result};
use tokio_postgres::{
    Config,
    config::{ChannelBinding, LoadBalanceHosts, SslMode, SslNegotiation},
};

use super::{
    environment::Environment,
    errors::invalid,
    hosts::{self, Endpoint},
    parameters::Parameters,
    syntax::{self, AmbiguousAt},
    tls::{self, Mode, TlsSettings},
};

/// The longest idle time before the first TCP keepalive. Firewalls drop connections after a few idle minutes.
const KEEPALIVE: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub(crate) struct Settings {
    /// The servers to try. Empty only if `from_config`, which can't return an error, was given invalid hosts.
    pub(crate) endpoints: Vec<Endpoint>,
    /// The settings that are the same for every host. It has no hosts, ports or TLS mode.
    pub(crate) config: Config,
    pub(crate) schema: Option<String>,
    /// Whether a connection keeps its server session, if `pool_mode` specifies that.
    pub(crate) owns_session: Option<bool>,
    /// Whether the password was specified directly, rather than through the environment.
    pub(crate) has_own_password: bool,
    pub(crate) provider: Option<CredentialProvider>,
    /// Whether the user has set a search path that doesn't start with `public`.
    pub(crate) has_custom_search_path: bool,
    pub(super) tls: TlsSettings,
    pub(super) passfile: Option<PathBuf>,
    /// Logged when connecting, because an application may parse a string before it has set up logging.
    pub(super) warnings: Vec<String>,
}

impl Settings {
    pub(crate) fn parse(text: &str, ambiguous: AmbiguousAt, environment: &Environment) -> Result<Self> {
        let mut parameters = syntax::parse(text, ambiguous)?;
        parameters.check()?;
        let has_own_password = parameters.password().is_some();
        let mut warnings: Vec<String> = environment.apply(&mut parameters);
        parameters.append_server_settings();
        parameters.check()?;
        let search_path: Option<&str> = (parameters.get("search_path").or(parameters.get("currentSchema")))
            .or_else(|| search_path(parameters.get("options")?));
        Ok(Self {
            endpoints: hosts::from_parameters(&parameters, &mut warnings)?,
            config: config(&parameters)?,
            schema: parameters.get("schema").map(str::to_owned),
            owns_session: parameters
                .choice("pool_mode", &[("session", true), ("transaction", false), ("statement", false)])?,
            has_own_password,
            provider: None,
            has_custom_search_path: search_path.is_some_and(is_custom),
            tls: TlsSettings::new(&parameters, environment.home.as_deref())?,
            passfile: tls::file(&parameters, "passfile")
                .or_else(|| Some(environment.home.as_ref()?.join(".pgpass"))),
            warnings,
        })
    }

    pub(crate) fn from_config(source: &Config) -> Self {
        let mode: Mode = match source.get_ssl_mode() {
            SslMode::Disable => Mode::Disable,
            SslMode::Prefer => Mode::Prefer,
            // A `Config` has no other way to request verification.
            _ => Mode::VerifyFull,
        };
        let direct = source.get_ssl_negotiation() == SslNegotiation::Direct;
        Self {
            endpoints: hosts::from_config(source).unwrap_or_default(),
            config: shared(source),
            schema: None,
            owns_session: None,
            has_own_password: source.get_password().is_some(),
            provider: None,
            has_custom_search_path: source.get_options().and_then(search_path).is_some_and(is_custom),
            tls: TlsSettings { mode, direct, ..TlsSettings::default() },
            passfile: None,
            warnings: Vec::new(),
        }
    }

    /// Returns the configuration for logging in with `credential`.
    pub(super) fn config_for(&self, credential: &Credential) -> Result<Config> {
        let mut config = self.config.clone();
        config.password(credential.secret());
        if let Some(user) = credential.username() {
            // The server would default to the database that is named after this user, which has different locks.
            let database = self.config.get_dbname().filter(|name| !name.is_empty());
            let database = database.or(self.config.get_user()).ok_or_else(|| {
                invalid("a database is required if the username can change; use postgres://HOST/DATABASE")
            })?;
            config.user(user).dbname(database);
        }
        Ok(config)
    }

    /// Returns the hosts and ports, separated by commas.
    pub(crate) fn server(&self) -> String {
        self.endpoints.iter().map(Endpoint::to_string).collect::<Vec<String>>().join(",")
    }
}

/// Returns everything after the last `search_path=` in `options`, including any later options.
fn search_path(options: &str) -> Option<&str> {
    Some(options.rsplit_once("search_path=")?.1)
}

fn is_custom(search_path: &str) -> bool {
    search_path.split([',', ' ']).next() != Some("public")
}

fn config(parameters: &Parameters) -> Result<Config> {
    let mut config = Config::new();
    let positive = |name: &str| -> Result<Option<u64>> {
        Ok(parameters.number::<i64>(name)?.filter(|number| *number > 0).map(i64::unsigned_abs))
    };
    let bindings = [
        ("disable", ChannelBinding::Disable),
        ("prefer", ChannelBinding::Prefer),
        ("require", ChannelBinding::Require),
    ];
    let orders = [("disable", LoadBalanceHosts::Disable), ("random", LoadBalanceHosts::Random)];
    let name: Option<&str> =
        parameters.get("application_name").or(parameters.get("fallback_application_name"));
    let retries: Option<u32> =
        parameters.number("keepalives_retries")?.or(parameters.number("keepalives_count")?);

    set(&mut config, Config::user, parameters.get("user"));
    set(&mut config, Config::password, parameters.password());
    set(&mut config, Config::dbname, parameters.get("dbname"));
    set(&mut config, Config::options, parameters.get("options"));
    set(&mut config, Config::application_name, name);
    set(&mut config, Config::channel_binding, parameters.choice("channel_binding", &bindings)?);
    set(&mut config, Config::load_balance_hosts, parameters.choice("load_balance_hosts", &orders)?);
    set(&mut config, Config::connect_timeout, positive("connect_timeout")?.map(Duration::from_secs));
    set(&mut config, Config::tcp_user_timeout, positive("tcp_user_timeout")?.map(Duration::from_millis));
    set(&mut config, Config::keepalives, parameters.number::<i64>("keepalives")?.map(|number| number != 0));
    set(&mut config, Config::keepalives_idle, positive("keepalives_idle")?.map(Duration::from_secs));
    set(&mut config, Config::keepalives_interval, positive("keepalives_interval")?.map(Duration::from_secs));
    set(&mut config, Config::keepalives_retries, retries.filter(|retries| *retries > 0));

    // Only validated: locks are always on the primary, wherever the application sends its own queries.
    let sessions = ["any", "read-write", "read-only", "primary", "standby", "prefer-standby"];
    parameters.choice("target_session_attrs", &sessions.map(|session| (session, ())))?;
    Ok(shared(&config))
}

/// Copies the settings that apply to every host, and adds this crate's defaults.
fn shared(source: &Config) -> Config {
    let mut config = Config::new();
    config
        .application_name(source.get_application_name().unwrap_or("lock-postgres"))
        .channel_binding(source.get_channel_binding())
        .load_balance_hosts(source.get_load_balance_hosts())
        .keepalives(source.get_keepalives())
        .keepalives_idle(source.get_keepalives_idle().min(KEEPALIVE))
        .keepalives_interval(source.get_keepalives_interval().unwrap_or(Duration::MAX).min(KEEPALIVE / 6));
    set(&mut config, Config::user, source.get_user());
    set(&mut config, Config::password, source.get_password());
    set(&mut config, Config::dbname, source.get_dbname());
    set(&mut config, Config::options, source.get_options());
    set(&mut config, Config::connect_timeout, source.get_connect_timeout().copied());
    set(&mut config, Config::tcp_user_timeout, source.get_tcp_user_timeout().copied());
    set(&mut config, Config::keepalives_retries, source.get_keepalives_retries());
    config
}

fn set<T>(config: &mut Config, setter: fn(&mut Config, T) -> &mut Config, value: Option<T>) {
    if let Some(value) = value {
        setter(config, value);
    }
}
