//! The TLS parameters of a connection string.

use std::path::{self, Path, PathBuf};

use lock_core::Result;

use super::{errors::invalid, parameters::Parameters};

/// libpq's `sslmode`, from the weakest to the strongest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Mode {
    Disable,
    Allow,
    #[default]
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

const MODES: [(&str, Mode); 6] = [
    ("disable", Mode::Disable),
    ("allow", Mode::Allow),
    ("prefer", Mode::Prefer),
    ("require", Mode::Require),
    ("verify-ca", Mode::VerifyCa),
    ("verify-full", Mode::VerifyFull),
];

#[derive(Clone, Debug, Default)]
#[cfg_attr(
    not(feature = "tls-no-provider"),
    allow(dead_code, reason = "the parameters are validated in every build")
)]
pub(super) struct TlsSettings {
    pub(super) mode: Mode,
    pub(super) root_file: Option<PathBuf>,
    /// Whether `sslrootcert=system` was specified.
    pub(super) system_roots_only: bool,
    pub(super) certificate_file: Option<PathBuf>,
    pub(super) key_file: Option<PathBuf>,
    /// `~/.postgresql`, which has the defaults for the three files.
    pub(super) directory: Option<PathBuf>,
    pub(super) no_client_certificate: bool,
    pub(super) no_sni: bool,
    pub(super) no_tls12: bool,
    pub(super) no_tls13: bool,
    /// Whether the TLS handshake starts without PostgreSQL's negotiation.
    pub(super) direct: bool,
}

impl TlsSettings {
    pub(super) fn new(parameters: &Parameters, home: Option<&Path>) -> Result<Self> {
        let system_roots_only: bool = parameters.get("sslrootcert") == Some("system");
        let root_file: Option<PathBuf> = file(parameters, "sslrootcert").filter(|_| !system_roots_only);
        let mode: Mode = match mode(parameters)? {
            None if system_roots_only => Mode::VerifyFull,
            // An attacker who can avoid TLS wouldn't need a certificate from the user's CA.
            None | Some(Mode::Allow | Mode::Prefer) if root_file.is_some() => Mode::VerifyCa,
            mode => mode.unwrap_or_default(),
        };
        if system_roots_only && mode != Mode::VerifyFull {
            return Err(parameters.invalid("sslmode", "verify-full when `sslrootcert` is `system`"));
        }
        let direct: Option<bool> =
            parameters.choice("sslnegotiation", &[("postgres", false), ("direct", true)])?;
        if direct == Some(true) && matches!(mode, Mode::Allow | Mode::Prefer) {
            return Err(parameters.invalid("sslmode", "at least `require` when `sslnegotiation` is `direct`"));
        }
        let minimums = [("TLSv1", false), ("TLSv1.1", false), ("TLSv1.2", false), ("TLSv1.3", true)];
        let no_tls12: Option<bool> = parameters.choice("ssl_min_protocol_version", &minimums)?;
        let no_tls13: Option<bool> =
            parameters.choice("ssl_max_protocol_version", &[("TLSv1.2", true), ("TLSv1.3", false)])?;
        if no_tls12 == Some(true) && no_tls13 == Some(true) {
            return Err(invalid("`ssl_min_protocol_version` is greater than `ssl_max_protocol_version`"));
        }
        // GSSAPI is not implemented, so it must not be required.
        parameters.choice("gssencmode", &[("disable", ()), ("prefer", ())])?;
        Ok(Self {
            mode,
            root_file,
            system_roots_only,
            certificate_file: file(parameters, "sslcert"),
            key_file: file(parameters, "sslkey"),
            directory: home.map(|home| home.join(".postgresql")),
            no_client_certificate: parameters
                .choice("sslcertmode", &[("disable", true), ("allow", false)])?
                == Some(true),
            no_sni: parameters.choice("sslsni", &[("0", true), ("1", false)])? == Some(true),
            no_tls12: no_tls12 == Some(true),
            no_tls13: no_tls13 == Some(true),
            direct: direct == Some(true),
        })
    }
}

/// Reads `sslmode` and its two aliases. An alias in the connection string is never weakened by the environment.
fn mode(parameters: &Parameters) -> Result<Option<Mode>> {
    let mode: Option<Mode> = parameters.choice("sslmode", &MODES)?;
    let switches = [("true", Mode::Require), ("false", Mode::Disable)];
    let ssl: Option<Mode> = parameters.choice("ssl", &[&switches[..], &MODES[..]].concat())?;
    let required: Option<Mode> =
        parameters.choice("requiressl", &[("1", Mode::Require), ("0", Mode::Prefer)])?;
    Ok(match mode {
        // JDBC URLs combine `ssl=true` with an `sslmode` that specifies how much to verify.
        Some(mode) if mode >= Mode::Require && !parameters.is_from_variable("sslmode") => Some(mode),
        // As in libpq, PGREQUIRESSL only applies if there is no `sslmode`.
        Some(mode) if parameters.is_from_variable("requiressl") => Some(mode).max(ssl),
        _ => mode.max(ssl).max(required.filter(|required| *required == Mode::Require)),
    })
}

/// Returns an absolute path, because the file is read again on every reconnect, possibly from another directory.
pub(super) fn file(parameters: &Parameters, name: &str) -> Option<PathBuf> {
    parameters.get(name).map(|file| path::absolute(file).unwrap_or_else(|_| file.into()))
}
