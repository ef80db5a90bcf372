//! Builds an S3 client from a target and the `AWS_*` environment variables.

use std::{collections::BTreeMap, env, net::IpAddr, sync::Arc, time::Duration};

use lock_core::{
    Error, ErrorKind, Result,
    backend::{LeaseTiming, background_runtime},
};
use lock_register::run_in;
use object_store::{
    ClientConfigKey, RetryConfig,
    aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Setting, AwsCredentialProvider, S3ConditionalPut},
};
use reqwest::Url;

use crate::{
    client::{Client, auth::RefreshingProvider},
    config::{Target, check_endpoint, check_region},
    error::Failure,
};

/// Amazon S3 closes connections that have been idle for slightly longer than this.
const MAX_IDLE_TIME: Duration = Duration::from_secs(15);

const NO_CREDENTIALS: &str = "no S3 credentials were found; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give \
                              this machine or pod an IAM role (profiles in ~/.aws are not read)";

/// The environment variables by name, without empty ones.
type Environment = BTreeMap<String, String>;

/// Where `object_store` will get its credentials.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Credentials {
    Static,
    /// A web identity, an ECS task role or an EKS pod identity.
    Role,
    /// The EC2 metadata service, which is the fallback.
    Instance,
}

/// Creates a client and obtains its credentials. This sends no request to the store.
pub(crate) async fn connect(target: &Target, timing: &LeaseTiming) -> Result<Client> {
    let runtime = background_runtime()?;
    let environment = read_environment();
    let builder = settings(target, &environment)?;
    let server = match builder.get_config_value(&Setting::S3Endpoint) {
        Some(endpoint) => format!("s3://{} at {endpoint}", target.bucket()),
        None => format!("s3://{}", target.bucket()),
    };
    let may_repeat_bucket = repeats_bucket(&builder, target.bucket());
    let with_context = |error: Error| error.with_server(&server).without_effect();
    let credentials = credentials(&builder, &environment).map_err(with_context)?;

    // reqwest panics if rustls has no default provider. An error here means that there already is one.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let mut builder = configure_http(builder, credentials, timing);
    if credentials != Credentials::Static {
        // Only a finished client exposes the provider that `object_store` has chosen.
        let source: AwsCredentialProvider =
            Arc::clone(build(builder.clone()).map_err(with_context)?.credentials());
        let first = async move {
            RefreshingProvider::new(source).await.map_err(|failure| no_credentials(failure, credentials))
        };
        builder = builder.with_credentials(Arc::new(run_in(&runtime, first).await.map_err(with_context)?));
    }
    Ok(Client::new(build(builder).map_err(with_context)?, server, may_repeat_bucket))
}

fn read_environment() -> Environment {
    env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.to_str()?.trim().to_owned())))
        .filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty())
        .collect()
}

impl Target {
    /// Returns the URL with the region and the endpoint that a locker would use, even if they come from the
    /// environment. It contains no credentials. A URL without an endpoint refers to Amazon S3.
    ///
    /// # Errors
    ///
    /// [`InvalidInput`](ErrorKind::InvalidInput) if an `AWS_*` environment variable is invalid.
    pub fn location(&self) -> Result<String> {
        let builder = settings(self, &read_environment())?;
        let mut target = self.clone();
        target.region = builder.get_config_value(&Setting::Region).or_else(|| Some("us-east-1".to_owned()));
        target.endpoint = builder.get_config_value(&Setting::S3Endpoint);
        Ok(target.to_string())
    }
}

/// Returns whether requests would name the bucket twice, which the store reads as a directory within the bucket.
fn repeats_bucket(builder: &AmazonS3Builder, bucket: &str) -> bool {
    let endpoint: String = builder.get_config_value(&Setting::S3Endpoint).unwrap_or_default();
    let Ok(url) = Url::parse(&endpoint) else { return false };
    let is_virtual_hosted = builder
        .get_config_value(&Setting::VirtualHostedStyleRequest)
        .is_some_and(|value| matches!(&*value.to_ascii_lowercase(), "1" | "true" | "on" | "yes" | "y"));
    // In a shorter name than `jobs.s3.example.com`, the first label is probably the server's own.
    let parent: Option<&str> = url.domain().and_then(|host| host.strip_prefix(bucket)?.strip_prefix('.'));
    let is_in_host = parent.is_some_and(|parent| parent.split('.').count() >= 3);
    !is_virtual_hosted && (is_in_host || url.path().split('/').any(|segment| segment == bucket))
}

fn build(builder: AmazonS3Builder) -> Result<AmazonS3> {
    builder.build().map_err(|error| {
        let message = "cannot create the S3 client; check the AWS_* environment variables, and that the \
                             system's root certificates are installed";
        Error::new(ErrorKind::InvalidInput, message).with_source(error)
    })
}

/// Combines the target with the environment. It validates everything that becomes part of a URL or a header, because
/// `object_store` panics on a request that is malformed.
fn settings(target: &Target, environment: &Environment) -> Result<AmazonS3Builder> {
    let invalid = |problem: &str| {
        let message = format!("invalid S3 settings: {problem}; check the AWS_* environment variables");
        Error::new(ErrorKind::InvalidInput, message).without_effect()
    };
    let mut builder = AmazonS3Builder::new();
    for (name, value) in environment {
        match name.to_ascii_lowercase().parse::<Setting>() {
            // A session token is only valid with the access key that it came with.
            Ok(Setting::Token) if target.credentials.is_some() => {}
            Ok(setting) => builder = builder.with_config(setting, value),
            Err(_) => {}
        }
    }
    if let Some((id, secret)) = &target.credentials {
        builder = builder.with_access_key_id(id.trim()).with_secret_access_key(secret.trim());
        if let Some(token) = &target.session_token {
            builder = builder.with_token(token.trim());
        }
    }
    let mut headers =
        [Setting::AccessKeyId, Setting::Token].into_iter().flat_map(|it| builder.get_config_value(&it));
    if headers.any(|value| !value.bytes().all(|byte| byte.is_ascii_graphic())) {
        return Err(invalid(
            "the access key ID or session token contains whitespace or non-ASCII characters",
        ));
    }
    if let Some(region) = target.region.clone().or_else(|| builder.get_config_value(&Setting::Region)) {
        builder = builder.with_region(check_region(&region).map_err(invalid)?);
    }
    let endpoint: Option<String> = (target.endpoint().map(str::to_owned))
        .or_else(|| builder.get_config_value(&Setting::S3Endpoint))
        .or_else(|| builder.get_config_value(&Setting::Endpoint));
    if let Some(endpoint) = endpoint {
        builder = builder.with_config(Setting::S3Endpoint, check_endpoint(&endpoint).map_err(invalid)?);
    }
    Ok(builder
        .with_bucket_name(target.bucket())
        .with_conditional_put(S3ConditionalPut::ETagMatch)
        .with_skip_signature(false))
}

/// Determines the source of credentials in the same order as `object_store`, which doesn't expose it and which ignores
/// `AWS_EC2_METADATA_DISABLED`.
fn credentials(builder: &AmazonS3Builder, environment: &Environment) -> Result<Credentials> {
    let has = |setting: Setting| builder.get_config_value(&setting).is_some();
    if has(Setting::AccessKeyId) != has(Setting::SecretAccessKey) {
        let message = "only one of AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY is set; set both or neither";
        Err(Error::new(ErrorKind::Auth, message))
    } else if has(Setting::AccessKeyId) {
        Ok(Credentials::Static)
    } else if (has(Setting::WebIdentityTokenFile) && has(Setting::RoleArn))
        || has(Setting::ContainerCredentialsRelativeUri)
        || (has(Setting::ContainerCredentialsFullUri) && has(Setting::ContainerAuthorizationTokenFile))
    {
        Ok(Credentials::Role)
    } else if environment
        .get("AWS_EC2_METADATA_DISABLED")
        .is_some_and(|value| value.eq_ignore_ascii_case("true"))
    {
        Err(Error::new(ErrorKind::Auth, NO_CREDENTIALS))
    } else {
        Ok(Credentials::Instance)
    }
}

/// Configures the HTTP client.
fn configure_http(
    mut builder: AmazonS3Builder,
    credentials: Credentials,
    timing: &LeaseTiming,
) -> AmazonS3Builder {
    // A connection survives from one renewal to the next, but not much longer. If the network silently drops the pool's
    // connections, they are then gone while there is still time to renew on a new one.
    let idle: Duration = timing.renew_every().mul_f64(1.2).min(MAX_IDLE_TIME);
    let idle = format!("{}ms", idle.as_millis());
    let mut options: Vec<(ClientConfigKey, &str)> = vec![(ClientConfigKey::PoolIdleTimeout, &idle)];

    let endpoint: String = builder.get_config_value(&Setting::S3Endpoint).unwrap_or_default();
    if endpoint.starts_with("http://") {
        options.push((ClientConfigKey::AllowHttp, "true"));
        // With static credentials, the endpoint is the only server that the client talks to.
        if credentials == Credentials::Static {
            // Loading root certificates is slow, and fails on a system that has none.
            options.push((ClientConfigKey::NoSystemCertificates, "true"));
            if is_loopback(&endpoint) {
                // The only way to override `HTTP_PROXY` is to set another proxy, and to exclude the endpoint from it.
                options.push((ClientConfigKey::ProxyUrl, &endpoint));
                options.push((ClientConfigKey::ProxyExcludes, "localhost,127.0.0.0/8,::1"));
            }
        }
    }
    for (option, value) in options {
        builder = builder.with_config(Setting::Client(option), value);
    }
    // `Client` retries instead, because it has to know whether an earlier attempt may have been applied.
    builder.with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
}

fn is_loopback(endpoint: &str) -> bool {
    let url: Option<Url> = Url::parse(endpoint).ok();
    let host: &str = url.as_ref().and_then(Url::host_str).unwrap_or_default();
    host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

fn no_credentials(failure: Failure, source: Credentials) -> Error {
    if source == Credentials::Instance {
        let detail = format!("the EC2 metadata service provided none: {}", failure.into_detail());
        return Error::new(ErrorKind::Auth, NO_CREDENTIALS).with_source(detail);
    }
    let kind = if failure.is_transient() { ErrorKind::Unavailable } else { ErrorKind::Auth };
    let message = "cannot obtain temporary S3 credentials; check the IAM role of this pod or task";
    Error::new(kind, message).with_source(failure.into_detail())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn environment(variables: &[(&str, &str)]) -> Environment {
        variables.iter().map(|(name, value)| (format!("AWS_{name}"), (*value).to_owned())).collect()
    }

    fn source(variables: &[(&str, &str)]) -> Result<Credentials> {
        let environment = environment(variables);
        credentials(&settings(&Target::new("s3://jobs")?, &environment)?, &environment)
    }

    #[test]
    fn the_target_overrides_the_environment() {
        let environment = environment(&[
            ("ACCESS_KEY_ID", "other"),
            ("SECRET_ACCESS_KEY", "other"),
            ("SESSION_TOKEN", "other"),
            ("REGION", "other"),
            ("BUCKET", "other"),
            ("ENDPOINT_URL_S3", "http://127.0.0.1:2"),
        ]);
        let target = Target::new("s3://id:secret@jobs?region=here&endpoint=http://127.0.0.1:1").unwrap();
        let builder = settings(&target, &environment).unwrap();
        for (setting, expected) in [
            (Setting::AccessKeyId, Some("id")),
            (Setting::SecretAccessKey, Some("secret")),
            (Setting::Token, None),
            (Setting::Region, Some("here")),
            (Setting::Bucket, Some("jobs")),
            (Setting::S3Endpoint, Some("http://127.0.0.1:1")),
        ] {
            assert_eq!(builder.get_config_value(&setting).as_deref(), expected);
        }
    }

    #[test]
    fn a_bucket_in_the_endpoint_is_detected() {
        for (endpoint, virtual_hosted, is_repeated) in [
            ("https://s3.example.com/jobs/", "false", true),
            ("https://jobs.s3.example.com", "false", true),
            ("https://jobs.s3.example.com", "True", false),
            ("https://jobs.example.com/storage/s3", "false", false),
            ("http://jobs", "false", false),
        ] {
            let variables = [("ENDPOINT_URL", endpoint), ("VIRTUAL_HOSTED_STYLE_REQUEST", virtual_hosted)];
            let builder = settings(&Target::new("s3://jobs").unwrap(), &environment(&variables)).unwrap();
            assert_eq!(repeats_bucket(&builder, "jobs"), is_repeated, "{variables:?}");
        }
    }

    #[test]
    fn the_metadata_lookup_can_be_disabled() {
        let disabled: (&str, &str) = ("EC2_METADATA_DISABLED", "True");
        assert_eq!(source(&[]).unwrap(), Credentials::Instance);
        assert_eq!(source(&[disabled]).unwrap_err().kind(), ErrorKind::Auth);
        assert_eq!(source(&[disabled, ("ROLE_ARN", "a")]).unwrap_err().kind(), ErrorKind::Auth);
        let role: [(&str, &str); 3] = [disabled, ("ROLE_ARN", "a"), ("WEB_IDENTITY_TOKEN_FILE", "b")];
        assert_eq!(source(&role).unwrap(), Credentials::Role);
    }

    #[test]
    fn a_malformed_variable_is_an_error_instead_of_a_panic() {
        for variable in [("REGION", "eu west"), ("ENDPOINT_URL", "minio:9000"), ("SESSION_TOKEN", "a\nb")] {
            assert_eq!(source(&[variable]).unwrap_err().kind(), ErrorKind::InvalidInput, "{variable:?}");
        }
    }
}
