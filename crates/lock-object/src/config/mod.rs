//! The URL of a bucket, and the credentials for it.

mod amazon;
pub(crate) mod choice;
pub(crate) mod environment;
mod files;
mod ignored;
#[cfg_attr(not(feature = "aws-config"), path = "no_profile.rs")]
mod profile;
pub(crate) mod settings;

use std::{fmt, str::FromStr};

use lock_core::{
    __private::{format_query, is_wrapping, parse_query},
    CredentialProvider, Error, ErrorKind, Result,
};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str};
use reqwest::Url;

use self::{choice::Choice, environment::Environment};
pub(crate) use crate::config::profile::Profile;
use crate::protocol::parse_path;

/// The characters of a parameter that cannot appear literally in a URL.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'\'').add(b'%').add(b'&');

/// A path in an S3 bucket, and the settings for connecting to it.
///
/// The URL is `s3://bucket` or `s3://bucket/path`, with these optional parameters:
///
/// | Parameter | Meaning | Default |
/// |---|---|---|
/// | `region` | The bucket's region | `AWS_REGION`, `AWS_DEFAULT_REGION`, the profile, or `us-east-1` |
/// | `endpoint` | The `http://` or `https://` URL of a compatible store | `AWS_ENDPOINT_URL_S3`, `AWS_ENDPOINT_URL`, the profile, or Amazon S3 |
/// | `profile` | A [profile of the AWS CLI](crate#aws-profiles) | `AWS_PROFILE`, `AWS_DEFAULT_PROFILE`, or `default` |
/// | `ca`, `ca_bundle` | A PEM file with the only CAs to trust | The system's, and those in `AWS_CA_BUNDLE` |
/// | `session_token` | The session token of a temporary access key in the URL | None |
///
/// Neither `Display` nor `Debug` shows credentials. Whitespace and quotes around the URL are ignored.
///
/// # Credentials
///
/// Credentials come from the first of these sources that is configured:
///
/// 1. [`with_credential_provider`](Self::with_credential_provider), for keys that are rotated.
/// 2. [`with_credentials`](Self::with_credentials), or a URL of the form `s3://ACCESS_KEY_ID:SECRET@bucket/path`.
/// 3. `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`, and `AWS_SESSION_TOKEN` for a temporary key.
/// 4. The web identity of an EKS pod, unless a profile that you have named assumes a role.
/// 5. An [AWS profile](#aws-profiles), with [these exceptions](#when-a-profile-is-ignored).
/// 6. The IAM role of a container, as in ECS, EKS Pod Identity and CloudShell.
/// 7. The IAM role of an EC2 instance, unless `AWS_EC2_METADATA_DISABLED` is `true`.
///
/// Credentials from a provider, a profile or a role are refreshed in the background, and immediately if the store
/// rejects the key. If a refresh fails, locks stay held for as long as the previous key is valid.
///
/// # TLS
///
/// The file in `?ca=FILE` is reread every minute, and whenever a connection fails. Client certificates are not
/// supported.
///
/// # Environment variables
///
/// Other `AWS_*` variables apply too: `AWS_USE_FIPS_ENDPOINT`, `AWS_USE_DUALSTACK_ENDPOINT`, `AWS_ENDPOINT_URL_STS`,
/// `AWS_EC2_METADATA_SERVICE_ENDPOINT`, and those of the `object_store` crate, such as `AWS_SERVER_SIDE_ENCRYPTION`.
/// With `AWS_VIRTUAL_HOSTED_STYLE_REQUEST`, a custom endpoint must include the bucket. `connect` warns about a setting
/// that it ignores.
///
/// If the settings disagree about the store, `connect` fails until you add `?endpoint=` to the URL. That is the case if
/// the environment has an endpoint, and either `?profile=` selects another one or `AWS_IGNORE_CONFIGURED_ENDPOINT_URLS`
/// is set. It also applies to an `endpoint_url` under a profile's `s3 =`.
///
/// # AWS profiles
///
/// Profiles require the Cargo feature `aws-config`. For MinIO or another compatible store, add a line such as
/// `endpoint_url = http://10.0.0.1:9000` to the profile.
///
/// Like `aws --profile`, `?profile=` overrides credentials in the environment. Without it, `AWS_PROFILE` selects the
/// profile. If you specify both credentials and an endpoint, a profile is only read if you pass `?profile=`. The files
/// are `~/.aws/config` and `~/.aws/credentials`, or `AWS_CONFIG_FILE` and `AWS_SHARED_CREDENTIALS_FILE`.
///
/// These settings are supported:
///
/// - **Access key:** `aws_access_key_id`, `aws_secret_access_key`, `aws_session_token`.
/// - **Command:** `credential_process`. It runs in a shell, can't prompt, and is killed after 30 seconds. Its standard
///   error is discarded.
/// - **Role:** `role_arn` with `source_profile`, `credential_source` or `web_identity_token_file`. With the first two,
///   also `external_id` and `duration_seconds`.
/// - **IAM Identity Center:** the `sso_*` settings, after `aws sso login`.
/// - **Server:** `region`, `endpoint_url`, `services`, `ignore_configured_endpoint_urls`, `use_fips_endpoint`,
///   `use_dualstack_endpoint`, `ca_bundle`, and `addressing_style` under `s3`.
///
/// `mfa_serial` and `login_session` are rejected. For such a profile, log in with the AWS CLI, and use a second profile
/// with `credential_process = aws configure export-credentials --profile NAME`.
///
/// The files are reread whenever credentials are refreshed, but the server never changes after `connect`. The AWS SDK's
/// `tracing` events are suppressed during its requests, because they can contain tokens. If you forward events to `log`
/// instead of installing a subscriber, turn off the targets that start with `aws_` yourself.
///
/// ## When a profile is ignored
///
/// This section only applies if the URL has no `?profile=`. Such a URL must lead to the same locks in every client,
/// including builds that don't read profiles.
///
/// `connect` therefore fails if a profile selects another store. That is the case if it has an `endpoint_url` where the
/// URL and the environment have none, or a region in another partition, such as China or GovCloud. Add `?profile=` to
/// use the profile's store. To use Amazon S3, select another profile, or add an endpoint such as
/// `?endpoint=https://s3.eu-west-1.amazonaws.com`.
///
/// `connect` also differs from the AWS CLI in these cases, and logs a warning:
///
/// - **A profile that is missing or unreadable is ignored.** A build without `aws-config` ignores every profile.
/// - **The role of a pod or a container takes precedence over the default profile**, unless `AWS_PROFILE` names it.
/// - **If `connect` fails with the profile, it tries the same bucket without it**, for example with the role of the EC2
///   instance. This fallback never turns off `use_fips_endpoint`, and never replaces the identity of a profile in
///   `AWS_PROFILE`. A connected locker doesn't switch.
/// - **`addressing_style` doesn't apply to an endpoint from the URL or the environment.**
///
/// If the profile is the only possible source of credentials, which requires `AWS_EC2_METADATA_DISABLED=true`, it can
/// select the store and must be readable. `ObjectLocker::location` and `lockctl run -v` show the store in use.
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
    profile: Option<String>,
    pub(crate) ca: Option<String>,
    /// The access key ID and the secret access key.
    pub(crate) credentials: Option<(String, String)>,
    pub(crate) session_token: Option<String>,
    pub(crate) provider: Option<CredentialProvider>,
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
        let names = ["region", "endpoint", "profile", "ca|ca_bundle", "session_token"];
        let [region, endpoint, profile, ca, session_token] =
            parse_query(query, names).map_err(|problem| invalid(&problem))?;
        if session_token.is_some() && credentials.is_none() {
            return Err(invalid("session_token requires an access key in the URL"));
        }
        let target = Self {
            bucket: bucket.to_owned(),
            path: parse_path(&decode(path)?)?.into(),
            region: region.as_deref().map(check_region).transpose().map_err(invalid)?,
            endpoint: endpoint.as_deref().map(check_endpoint).transpose().map_err(invalid)?,
            profile,
            ca,
            credentials,
            session_token,
            provider: None,
        };
        if target.ca.is_some() && target.endpoint().is_some_and(|url| url.starts_with("http://")) {
            return Err(invalid("ca requires an https endpoint"));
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

    /// Gets the access key from `provider` instead of any other source, so that it can change while the locker runs.
    ///
    /// The secret of a [`Credential`](lock_core::Credential) is the secret access key, and its username is the access
    /// key ID. If it has no username, the URL must contain the ID, as in `s3://ACCESS_KEY_ID:@bucket`.
    ///
    /// # Examples
    ///
    /// ```
    /// use lock_object::{CredentialProvider, Target};
    ///
    /// # fn main() -> lock_object::Result<()> {
    /// let provider = CredentialProvider::new(|| async { std::fs::read_to_string("/run/secrets/s3") });
    /// let target = Target::new("s3://billing:@jobs/locks")?.with_credential_provider(provider);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_credential_provider(mut self, provider: CredentialProvider) -> Self {
        self.provider = Some(provider);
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

    /// Returns the URL with the region and the endpoint that a locker would use, even if they come from the
    /// environment or a profile. It contains no credentials. A URL without an endpoint refers to Amazon S3.
    ///
    /// This sends no request. If connecting with a profile fails, a locker may use the same bucket with another region.
    ///
    /// # Errors
    ///
    /// [`InvalidInput`](ErrorKind::InvalidInput) if an `AWS_*` environment variable or the profile is invalid.
    pub fn location(&self) -> Result<String> {
        Choice::new(self, Environment::read())?.settings.location()
    }

    fn skips_profiles(&self) -> bool {
        self.has_credentials() && self.endpoint.is_some() && self.profile.is_none()
    }

    fn has_credentials(&self) -> bool {
        self.credentials.is_some() || self.provider.is_some()
    }
}

pub(crate) fn invalid_settings(problem: &str) -> Error {
    Error::new(ErrorKind::InvalidInput, format!("invalid S3 settings: {problem}")).without_effect()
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
        let Self { region, endpoint, profile, ca, .. } = self;
        let pairs = [("region", region), ("endpoint", endpoint), ("profile", profile), ("ca", ca)];
        f.write_str(&format_query(pairs, ESCAPED))
    }
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Target").field(&format_args!("{self}")).finish()
    }
}

#[cfg(test)]
pub(crate) mod tests;
