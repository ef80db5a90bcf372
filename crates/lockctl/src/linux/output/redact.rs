//! Finds passwords in what the user has typed, and keeps them out of messages.

use std::env;

#[cfg(feature = "postgres")]
use lock_any::Address;

/// The suffixes of parameter names whose values are secret, whether or not a backend accepts them.
const SECRET_PARAMETERS: [&str; 7] =
    ["pass=", "password=", "pwd=", "token=", "secret=", "secret_key=", "access_key="];

/// Returns whether `address` may contain a password. The address doesn't have to be valid.
pub(crate) fn has_password(address: &str) -> bool {
    #[cfg(feature = "postgres")]
    if let Ok(Address::Postgres(target)) = Address::new(address.trim_start_matches("advisory+")) {
        return target.has_password();
    }
    let address = address.to_ascii_lowercase().replace(char::is_whitespace, "");
    let (scheme, rest) = address.split_once(':').unwrap_or_default();
    let servers: Vec<_> = if scheme.ends_with("redlock") {
        // Each server has its own credentials.
        rest.split("://").collect()
    } else {
        let rest = rest.trim_start_matches('/');
        vec![rest.strip_prefix("http://").or_else(|| rest.strip_prefix("https://")).unwrap_or(rest)]
    };
    let has_credentials =
        |server: &&str| server.rsplit_once('@').is_some_and(|(credentials, _)| credentials.contains(':'));
    SECRET_PARAMETERS.iter().any(|key| address.contains(key)) || servers.iter().any(has_credentials)
}

/// Removes from `message` every command-line argument that looks like a connection string with a password. Such a
/// string ends up in the wrong place when quotes are missing, or a shell variable is empty.
pub(crate) fn redacted(mut message: String) -> String {
    for argument in env::args_os().filter_map(|argument| argument.into_string().ok()) {
        let value: &str = argument
            .split_once('=')
            .filter(|_| argument.starts_with("--"))
            .map_or(&argument, |(_, value)| value);
        if value.contains("://") && has_password(value) || value.to_ascii_lowercase().contains("password=") {
            message = message.replace(value, "(hidden, because it may contain a password)");
        }
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_passwords_in_every_url_format() {
        for address in [
            "redis://:secret@a",
            "redis://ann:sec/ret@a/2",
            "redis+sentinel://a,b/jobs?sentinel_password=secret",
            "rediss+cluster://:secret@a:1,b?ca=/run/ca",
            "REDIS://ann:sec://r/e@t@a",
            "unix:///run/redis.sock?pass=secret",
            "redlock:redis://a:1,redis://:sec/ret@b:2,redis://c",
            "etcd:http://ann:sec/ret@a:2379,http://b:2379",
            "etcd://ann:secret@a:2379",
            "zk://ann:sec/ret@a:1,b/chroot",
            "postgres://ann:sec/ret@a/shop",
            "postgres://a/shop?user=ann&password=secret",
            "postgres://a:port/shop?password=secret",
            "host=a password = 'secret'",
            "Host=a;Password=secret",
            "s3://id:sec/ret@jobs?endpoint=http://a:1",
            "s3://jobs?aws_secret_access_key=secret",
            "kube:https://a:1/jobs?token=secret",
        ] {
            assert!(has_password(address), "{address}");
        }
        for address in [
            "redis://a:1/2",
            "rediss://a:1?cert=/run/job%401/cert&key=/run/key",
            "redis://ann@a:1",
            "unix:///run/redis.sock?db=2",
            "redlock:redis://a:1,redis://ann@b:2",
            "etcd:https://ann@a:2379,https://b:2379",
            "zk://ann@a:1,b:2/chroot",
            "postgres://ann@a:1/shop",
            "host=a passfile=/run/secrets/pgpass",
            "s3://id@jobs?endpoint=http://a:1",
            "kube:https://a:1/jobs?ca=/run/ca&token-file=/run/token",
            "file:/run/lock/jobs",
            "prod",
        ] {
            assert!(!has_password(address), "{address}");
        }
        #[cfg(feature = "postgres")]
        assert!(!has_password("postgres://ann@a:1/shop?application_name=ann@b"));
    }
}
