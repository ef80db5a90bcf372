//! [`Target`], which specifies the server. This translates the URLs of sqlx into the options of `mysql_async`.

#[cfg(test)]
mod tests;
pub(crate) mod tls;

use std::{fmt, time::Duration};

use lock_core::{
    __private::{is_wrapping, misspelled_name},
    Credential, CredentialProvider, Result,
};
use mysql_async::{Opts, OptsBuilder};
use url::Url;

use crate::{config::tls::Tls, error::invalid_url};

const SYNTAX: &str = "expected mysql://USER:PASSWORD@HOST:PORT/DATABASE, with one host";

/// A parameter whose name contains one of these is about TLS, so it is never ignored.
const TLS_WORDS: [&str; 7] = ["ssl", "tls", "verify", "keystore", "cacert", "cafile", "capath"];

/// The database that stores the locks, and how to connect to it. Neither `Debug` nor `Display` shows the password.
///
/// # TLS
///
/// `ssl-mode=verify_ca` doesn't send the real host name, so it doesn't work with a proxy that routes by SNI.
///
/// An encrypted connection installs a rustls crypto provider if you haven't, so install your own before you connect. If
/// both ring and aws-lc are enabled, or neither, a connection with the default `ssl-mode` also counts as encrypted.
///
/// If your application uses mysql_async 0.37 with the feature `native-tls-tls`, change that to `rustls-tls`. Otherwise
/// mysql_async fails to compile with this crate's TLS features.
///
/// # Examples
///
/// ```
/// let target = lock_mysql::Target::new("mysql://app:secret@db/shop?charset=utf8mb4")?;
/// assert_eq!(target.to_string(), "mysql://db:3306/shop");
/// # Ok::<(), lock_mysql::Error>(())
/// ```
#[derive(Clone)]
pub struct Target {
    opts: Opts,
    /// The URL without its credentials, and without the parameters that have no effect.
    address: Url,
    pub(crate) tls: Tls,
    pub(crate) credentials: Option<CredentialProvider>,
}

impl Target {
    /// Parses a [URL](crate#urls-and-features). This neither connects nor reads any file.
    ///
    /// For `ssl-ca`, `ssl-cert` and `ssl-key`, you can also write `ca`, `cert` and `key`, as on other backends. The
    /// other parameters of sqlx, such as `charset`, have no effect, and unknown ones are ignored with a warning. A URL
    /// is rejected if it has a TLS parameter of another client, such as `useSSL`, a typo such as `sl-ca`, or a
    /// parameter that contradicts the rest of it, such as `database`.
    ///
    /// # Errors
    ///
    /// [`InvalidInput`](lock_core::ErrorKind::InvalidInput): the URL is malformed, has no database, or requires TLS
    /// although the `tls` feature is off.
    pub fn new(url: &str) -> Result<Self> {
        let scheme = url.split(':').next().unwrap_or_default().to_ascii_lowercase();
        if scheme.ends_with("+ssl") || scheme.ends_with("+tls") {
            return Err(invalid_url(
                "the scheme can't select TLS; write mysql://, and add ssl-mode=verify_identity",
            ));
        }
        let mut url = parse(url.trim_matches(is_wrapping)).ok_or_else(|| invalid_url(SYNTAX))?;
        // `Url` reads and writes a space as `+`, but paths can contain a plus.
        url.set_query(url.query().map(|query| query.replace('+', "%2B")).as_deref());
        let mut address = url.clone();
        address.set_query(None);
        let (mut native, mut tls) = (address.clone(), Tls::default());
        for (original, value) in url.query_pairs() {
            let name = original.to_ascii_lowercase().replace(['-', '_'], "");
            match &*name {
                "socket" | "unixsocket" => _ = native.query_pairs_mut().append_pair("socket", &value),
                "enablecleartextplugin" => {
                    _ = native.query_pairs_mut().append_pair("enable_cleartext_plugin", &value)
                }
                "ca" => tls.set("sslca", &value)?,
                "cert" | "key" if !value.is_empty() => tls.set(&format!("ssl{name}"), &value)?,
                _ if TLS_WORDS.iter().any(|word| name.contains(word)) => tls.set(&name, &value)?,
                _ => {
                    check_unused(&url, &name, &value)?;
                    continue;
                }
            }
            address.query_pairs_mut().append_pair(&original, &value);
        }
        address.set_query(address.query().map(|query| query.replace('+', "%20")).as_deref());
        let opts = Opts::from_url(native.as_str()).map_err(|error| invalid_url(&error.to_string()))?;
        tls.sends_password = opts.enable_cleartext_plugin() && opts.socket().is_none();
        tls.check()?;
        if opts.db_name().is_none() {
            return Err(invalid_url("it has no database; add one, as in mysql://USER@HOST/DATABASE"));
        }
        let _ =
            (address.set_username(""), address.set_password(None), address.set_port(Some(opts.tcp_port())));
        Ok(Self { opts, address, tls, credentials: None })
    }

    /// Adds a password that is stored separately from the URL.
    ///
    /// # Errors
    ///
    /// [`InvalidInput`](lock_core::ErrorKind::InvalidInput): the URL already has a password.
    pub fn with_password(self, password: &str) -> Result<Self> {
        if self.opts.pass().is_some() {
            return Err(invalid_url("there are two passwords; remove the one in the URL"));
        }
        Ok(Self { opts: OptsBuilder::from_opts(self.opts).pass(Some(password)).into(), ..self })
    }

    /// Gets the password from `provider` for each new connection. If it also returns a username, that replaces the
    /// URL's.
    #[must_use]
    pub fn with_credential_provider(self, provider: CredentialProvider) -> Self {
        Self { credentials: Some(provider), ..self }
    }

    pub(crate) fn server(&self) -> &str {
        self.opts.socket().unwrap_or(self.address.authority())
    }

    pub(crate) fn is_socket(&self) -> bool {
        self.opts.socket().is_some()
    }

    /// Returns the options for a connection without TLS.
    pub(crate) fn opts(&self, credential: Option<&Credential>) -> OptsBuilder {
        OptsBuilder::from_opts(self.opts.clone())
            .ip_or_hostname(self.opts.ip_or_hostname().trim_matches(['[', ']']))
            .user(credential.and_then(Credential::username).or(self.opts.user()).or(Some("root")))
            .pass(credential.map(Credential::secret).or(self.opts.pass()))
            .prefer_socket(false)
            .tcp_keepalive(Some(Duration::from_secs(30)))
            // The client would otherwise spend a round trip on reading these two from the server.
            .max_allowed_packet(Some(16 << 20))
            .wait_timeout(Some(28_800))
    }
}

/// Rejects a parameter with which another client would connect differently, and warns about an unknown one.
fn check_unused(url: &Url, name: &str, value: &str) -> Result<()> {
    let agrees = match name {
        "user" | "username" | "uid" | "pass" | "password" | "passwd" | "pwd" => {
            return Err(invalid_url(SYNTAX));
        }
        "host" => url.host_str() == Some(value),
        "port" => value.parse() == Ok(url.port().unwrap_or(3306)),
        "database" | "db" | "dbname" => url.path().strip_prefix('/') == Some(value),
        "socketpath" => return Err(invalid_url("write the path of a Unix socket as socket=PATH")),
        // sqlx knows these, and they don't affect our statements.
        "charset" | "collation" | "timezone" | "statementcachecapacity" => true,
        // Other clients have this parameter, so it isn't a typo for `ssl-mode`.
        "sqlmode" => true,
        _ => {
            if let Some(name) =
                misspelled_name(name, &["ssl-mode", "ssl-ca", "ssl-cert", "ssl-key", "socket"])
            {
                return Err(invalid_url(&format!("a parameter is misspelled; write {name}=")));
            }
            // Anything else may be a part of the password.
            let parameter =
                Some(name).filter(|name| !value.is_empty() && name.chars().all(char::is_alphanumeric));
            tracing::warn!(parameter, "ignoring an unknown parameter of the MySQL URL");
            true
        }
    };
    if agrees {
        Ok(())
    } else {
        Err(invalid_url(&format!("the parameter `{name}` contradicts the rest of it; {SYNTAX}")))
    }
}

/// Unlike a standard URL, the password can contain `/`, `?` and `#`.
fn parse(text: &str) -> Option<Url> {
    let (scheme, rest) = text.split_once("://")?;
    let find = |delimiter: char, start: usize| Some(start + rest[start..].find(delimiter)?);
    let query = find('@', 0).and_then(|at| find('?', find('/', at)?)).unwrap_or(rest.len());
    let (credentials, server) = rest.split_at(rest[..query].rfind('@').unwrap_or(0));
    let credentials = credentials.replace('/', "%2F").replace('?', "%3F").replace('#', "%23");
    let url = Url::parse(&format!("mysql://{credentials}{server}")).ok()?;
    // Anything else may be a part of the password, which messages must not show.
    let is_valid = matches!(scheme.to_ascii_lowercase().split('+').next(), Some("mysql" | "mariadb"))
        && !url.host_str()?.contains([',', '=', '('])
        && !url.path().contains('=')
        && url.fragment().is_none()
        && !url.query_pairs().any(|(name, _)| name.contains('@'));
    is_valid.then_some(url)
}

lock_core::target_from_text!(Target, Target::new);

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address.as_str().replace("%2F", "/"))
    }
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Target({self})")
    }
}
