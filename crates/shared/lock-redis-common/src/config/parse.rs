//! Parses Redis URLs.

use lock_core::{__private::is_wrapping, Result};
use redis::Client;

use crate::{
    config::{
        Target, TargetKind,
        failover::FailoverSettings,
        foreign,
        parameters::{Parameter, Parameters},
        syntax::{Parts, open},
        topology::{self, Scheme},
    },
    error::{invalid_input, invalid_url},
};

/// Parses a URL. Surrounding quotes and whitespace are ignored, and the password can contain any character.
pub(super) fn parse_url(input: &str) -> Result<Target> {
    let url = input.trim_matches(is_wrapping);
    let mut parameters = Parameters::default();
    let kind = match Scheme::of(url) {
        Some(scheme) => topology::parse(url, scheme, &mut parameters)?,
        None => TargetKind::Single(Box::new(parse_server(url, &mut parameters)?)),
    };
    // Sentinel and cluster URLs have already consumed these parameters.
    if parameters
        .unused()
        .any(|(name, _)| matches!(Parameter::named(name), Some(Parameter::Node | Parameter::PrimaryName)))
    {
        return Err(invalid_input(
            "invalid Redis URL: a parameter is for Sentinel or Redis Cluster; start the URL with \
             redis+sentinel:// or redis+cluster://",
        ));
    }
    configure(kind, parameters)
}

/// Parses the URL of a single server, and adds the parameters that the client library doesn't use to `parameters`.
pub(super) fn parse_server<'a>(input: &'a str, parameters: &mut Parameters<'a>) -> Result<Client> {
    let url = input.trim_matches(is_wrapping);
    if url.is_empty() {
        return Err(invalid_url("the URL is empty"));
    }
    if Scheme::of(url).is_some() {
        return Err(invalid_url("each URL in a list must specify a single server"));
    }
    let servers = url.rsplit_once('@').map_or(url, |(_, servers)| servers);
    let separators = |separator: char| separator.is_whitespace() || matches!(separator, ',' | ';');
    if servers.contains(separators) || url.split(separators).skip(1).any(|next| next.contains("://")) {
        let message = "expected one Redis URL, but got a list of URLs; use redis+cluster://a,b for a Redis \
                       Cluster, redis+sentinel://a,b/name for Sentinel, or Redlock for independent servers";
        return Err(invalid_input(message));
    }
    let parts = Parts::of(url);
    parts.reject_at_sign_in_query()?;
    let mut own = Parameters::default();
    own.add(parts.query, if parts.is_socket { &["protocol", "db", "user", "pass"] } else { &["protocol"] });
    let client = open(url, invalid_url)?;
    foreign::check(&own, &client)?;
    parameters.append(own);
    Ok(client)
}

/// Creates a target with the parameters that apply to every topology, and checks the rest.
pub(super) fn configure(kind: TargetKind, mut parameters: Parameters<'_>) -> Result<Target> {
    let mut target = Target::from_kind(kind);
    target.accepts_eviction = parameters.take_flag(Parameter::AcceptEviction)?.unwrap_or(false);
    target = target.with_failover(FailoverSettings::take_from(&mut parameters)?)?;
    let [ca, cert, key] = [Parameter::Ca, Parameter::Cert, Parameter::Key].map(|file| parameters.take(file));
    let (ca, cert, key) = (ca?, cert?, key?);
    if !target.uses_tls() && (ca.is_some() || cert.is_some() || key.is_some()) {
        return Err(invalid_input(&format!("invalid Redis URL: {}", foreign::NEEDS_TLS)));
    }
    if [&ca, &cert, &key].into_iter().flatten().any(|path| path.contains("-----BEGIN")) {
        return Err(invalid_input("invalid Redis URL: ca, cert and key must be the paths of files"));
    }
    if key.is_some() && cert.is_none() {
        return Err(invalid_input("invalid Redis URL: it has a key but no certificate; add cert=FILE"));
    }
    if ca.is_some() || cert.is_some() {
        // The application may have enabled TLS in the client library, which would trust the system's roots instead.
        if !cfg!(feature = "tls-no-provider") {
            return Err(invalid_input(
                "invalid Redis URL: ca, cert and key require the `tls` or `tls-no-provider` feature of \
                 lock-setnx, lock-redlock or lock-any",
            ));
        }
        let files = super::TlsFiles {
            ca,
            cert,
            key,
            #[cfg(feature = "tls-no-provider")]
            reloader: Default::default(),
        };
        target.tls_files = Some(files.into());
    }
    parameters.check_unused(&target.server())?;
    Ok(target)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(not(feature = "tls-no-provider"))]
    fn a_missing_tls_feature_names_the_crate() {
        let error = parse_url("rediss://a").unwrap_err();
        assert!(error.to_string().contains("`tls` feature of lock-setnx"), "{error}");
    }

    #[test]
    fn socket_path_can_contain_an_at_sign() {
        assert_eq!(parse_url("unix:///run/a@b/redis.sock").unwrap().server(), "/run/a@b/redis.sock");
    }
}
