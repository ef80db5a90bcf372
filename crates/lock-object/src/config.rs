//! The URL of a bucket, and the credentials for it.

use std::{fmt, str::FromStr};

use lock_core::{Error, ErrorKind, Result, backend::is_wrapping};
use percent_encoding::percent_decode_str;
use reqwest::Url;

use crate::protocol::parse_path;

/// A path in an S3 bucket, and the settings for connecting to it.
///
/// The URL is `s3://bucket` or `s3://bucket/path`, with these optional parameters:
///
/// | Parameter | Meaning | Default |
/// |---|---|---|
/// | `region` | The bucket's region | `AWS_REGION`, `AWS_DEFAULT_REGION`, or `us-east-1` |
/// | `endpoint` | The `http://` or `https://` URL of a compatible store | `AWS_ENDPOINT_URL_S3`, `AWS_ENDPOINT_URL`, or Amazon S3 |
///
/// Credentials usually come from the environment. You can also pass them to
/// [`with_credentials`](Self::with_credentials), or write `s3://ACCESS_KEY_ID:SECRET@bucket`. Neither `Display` nor
/// `Debug` shows them. Whitespace and quotes around the URL are ignored.
///
/// # Examples
///
/// ```
/// use lock_object::Target;
///
/// # fn main() -> lock_object::Result<()> {
/// let target = Target::new("s3://jobs/locks?endpoint=http://127.0.0.1:9000")?.with_credentials("shop", "secret");
/// assert_eq!((target.bucket(), target.path()), ("jobs", "locks"));
/// assert!(!format!("{target:?}").contains("secret"));
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Target {
    bucket: String,
    path: String,
    pub(crate) region: Option<String>,
    pub(crate) endpoint: Option<String>,
    /// The access key ID and the secret access key.
    pub(crate) credentials: Option<(String, String)>,
    pub(crate) session_token: Option<String>,
}

impl Target {
    /// Parses a URL. This doesn't read the environment or send a request.
    ///
    /// # Errors
    ///
    /// [`InvalidInput`](ErrorKind::InvalidInput) if the URL is malformed. The message doesn't repeat it, because it may
    /// contain a secret.
    pub fn new(url: &str) -> Result<Self> {
        let rest: &str = match url.trim_matches(is_wrapping).split_once("://") {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("s3") => rest,
            _ => return Err(invalid("it must start with s3://")),
        };
        let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
        // A secret access key often contains slashes, and users don't percent-encode them.
        let (credentials, location): (Option<(String, String)>, &str) = match location.rsplit_once('@') {
            None => (None, location),
            Some((userinfo, location)) => match userinfo.split_once(':') {
                Some((id, secret)) if !id.contains('/') => (Some((decode(id)?, decode(secret)?)), location),
                _ => {
                    return Err(invalid(
                        "credentials must be ACCESS_KEY_ID:SECRET, and an @ in the path must be %40",
                    ));
                }
            },
        };
        let (bucket, path) = location.split_once('/').unwrap_or((location, ""));
        if bucket.contains(':') {
            return Err(invalid(
                "the bucket comes first, and a server's address belongs in ?endpoint=http://host:port",
            ));
        }
        if !is_plain_name(bucket) {
            return Err(invalid(
                "the bucket must be a name of letters, digits, dots, hyphens and underscores",
            ));
        }
        let mut target = Self {
            bucket: bucket.to_owned(),
            path: parse_path(&decode(path)?)?.into(),
            region: None,
            endpoint: None,
            credentials,
            session_token: None,
        };
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            let previous: Option<String> = match parameter.split_once('=') {
                Some(("region", region)) => target.region.replace(check_region(region).map_err(invalid)?),
                Some(("endpoint", url)) => {
                    target.endpoint.replace(check_endpoint(&decode(url)?).map_err(invalid)?)
                }
                _ => return Err(invalid("the only parameters are region and endpoint")),
            };
            if previous.is_some() {
                return Err(invalid("a parameter is given twice"));
            }
        }
        Ok(target)
    }

    /// Uses this access key instead of the credentials in the URL or the environment.
    #[must_use]
    pub fn with_credentials(
        mut self,
        access_key_id: impl Into<String>,
        secret_access_key: impl Into<String>,
    ) -> Self {
        self.credentials = Some((access_key_id.into(), secret_access_key.into()));
        self
    }

    /// Sets the session token of a temporary access key that you passed in the URL or to
    /// [`with_credentials`](Self::with_credentials). The locker cannot refresh it, and loses its locks when it expires.
    #[must_use]
    pub fn with_session_token(mut self, token: impl Into<String>) -> Self {
        self.session_token = Some(token.into());
        self
    }

    /// Returns the name of the bucket.
    #[must_use]
    pub fn bucket(&self) -> &str {
        &self.bucket
    }

    /// Returns the path within the bucket, without leading or trailing slashes. It may be empty.
    #[must_use]
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Returns the endpoint, if the URL specifies one.
    #[must_use]
    pub fn endpoint(&self) -> Option<&str> {
        self.endpoint.as_deref()
    }

    /// Returns the access key ID, unless the credentials come from the environment.
    #[must_use]
    pub fn access_key_id(&self) -> Option<&str> {
        self.credentials.as_ref().map(|(id, _)| id.as_str())
    }
}

fn invalid(problem: &str) -> Error {
    let message = format!("invalid S3 URL: {problem}; expected s3://bucket/path?region=REGION&endpoint=URL");
    Error::new(ErrorKind::InvalidInput, message).without_effect()
}

fn decode(text: &str) -> Result<String> {
    let decoded = percent_decode_str(text).decode_utf8();
    decoded.map(String::from).map_err(|_| invalid("a percent-encoded part is not UTF-8"))
}

/// Returns whether `name` can be part of a host name or a path without being encoded.
fn is_plain_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_'))
}

pub(crate) fn check_region(region: &str) -> Result<String, &'static str> {
    if is_plain_name(region) {
        Ok(region.to_owned())
    } else {
        Err("the region must be a name such as eu-west-1")
    }
}

/// Normalizes an endpoint. Errors repeat it, so it must not contain a password.
pub(crate) fn check_endpoint(endpoint: &str) -> Result<String, &'static str> {
    let url = Url::parse(endpoint)
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https") && url.as_str().parse::<http::Uri>().is_ok())
        .ok_or("the endpoint must be http://host:port or https://host")?;
    if !url.username().is_empty()
        || url.password().is_some()
        || url.query().is_some()
        || url.fragment().is_some()
    {
        return Err("the endpoint cannot contain credentials or parameters");
    }
    Ok(url.as_str().trim_end_matches('/').to_owned())
}

lock_core::target_from_text!(Target, Target::new);

impl FromStr for Target {
    type Err = Error;

    fn from_str(url: &str) -> Result<Self> {
        Self::new(url)
    }
}

/// Shows the URL without credentials.
impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s3://{}", self.bucket)?;
        if !self.path.is_empty() {
            write!(f, "/{}", self.path.replace('%', "%25").replace('?', "%3F").replace('@', "%40"))?;
        }
        let mut separator: char = '?';
        for (name, value) in [("region", &self.region), ("endpoint", &self.endpoint)] {
            if let Some(value) = value {
                write!(f, "{separator}{name}={value}")?;
                separator = '&';
            }
        }
        Ok(())
    }
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Target").field(&format_args!("{self}")).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_work_as_they_are_pasted() {
        for (pasted, shown) in [
            ("s3://jobs", "s3://jobs"),
            (" \"S3://jobs/a/b/\"\r\n", "s3://jobs/a/b"),
            ("s3://jobs/a%40b?", "s3://jobs/a%40b"),
            (
                "s3://jobs?endpoint=HTTP://[::1]:9000/&region=auto",
                "s3://jobs?region=auto&endpoint=http://[::1]:9000",
            ),
            ("s3://id:secret@jobs/?endpoint=https%3A%2F%2Fhost", "s3://jobs?endpoint=https://host"),
        ] {
            assert_eq!(Target::new(pasted).unwrap().to_string(), shown);
        }
        let target = Target::new("s3://id:a/b+c%3F@d@jobs/path").unwrap();
        assert_eq!(target.credentials, Some(("id".to_owned(), "a/b+c?@d".to_owned())));
        assert_eq!((target.bucket(), target.path()), ("jobs", "path"));
    }

    #[test]
    fn an_error_names_the_problem_but_not_the_secret() {
        for (bad, problem) in [
            ("https://id:secret@host/jobs", "start with s3://"),
            ("s3://id:secret@", "the bucket must be"),
            ("s3://secret@jobs", "ACCESS_KEY_ID:SECRET"),
            ("s3://id:secret@127.0.0.1:9000/jobs", "?endpoint="),
            ("s3://jobs/secret//a", "empty"),
            ("s3://jobs?password=secret", "only parameters"),
            ("s3://jobs?region=", "the region must be"),
            ("s3://jobs?region=a&region=b", "twice"),
            ("s3://jobs?endpoint=localhost:9000", "http://host:port"),
            ("s3://jobs?endpoint=http://id:secret@host", "cannot contain credentials"),
        ] {
            let error = Target::new(bad).unwrap_err();
            let text = format!("{error:?}");
            assert_eq!(error.kind(), ErrorKind::InvalidInput, "{bad}");
            assert!(text.contains(problem) && !text.contains("secret"), "{bad}: {text}");
        }
    }
}
