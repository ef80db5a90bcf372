//! Obtains the credentials of the IAM role of a pod, a container or an instance.

use std::time::{Duration, Instant, SystemTime};

use http::header::AUTHORIZATION;
use lock_core::{__private::read_small_file, Credential, Error, ErrorKind, Result};
use object_store::{
    aws::{AmazonS3Builder, AmazonS3ConfigKey as Setting},
    client::{HttpClient, HttpRequest, HttpRequestBody},
};
use tokio::time;

use crate::{
    client::{
        auth::json,
        retries::Retries,
        transport::{Connector, build, host_of, is_loopback},
    },
    config::{
        check_endpoint, invalid_settings,
        settings::{Settings, access_key, malformed},
    },
    error::{Failure, STATUS_FOLLOWS},
};

const NO_CREDENTIALS: &str = "no S3 credentials were found; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, select a \
                              profile that has credentials, or give this machine or pod an IAM role";

/// The lifetime that `object_store` requests for a web identity. It doesn't expose the expiry.
const WEB_IDENTITY_LIFETIME: Duration = Duration::from_secs(3600);

/// This is short, so that a machine without a metadata service doesn't wait for it repeatedly.
const RETRY_TIME: Duration = Duration::from_secs(1);

/// The addresses of the agents of ECS and EKS.
const AGENTS: [&str; 3] = ["169.254.170.2", "169.254.170.23", "fd00:ec2::23"];

pub(super) async fn web_identity(
    settings: &Settings,
    arn: &str,
    token_file: &str,
    session_name: Option<&str>,
) -> Result<Credential> {
    let endpoint: String = settings.sts_endpoint()?;
    if !endpoint.starts_with("https://") {
        return Err(malformed("a web identity requires an https endpoint for STS"));
    }
    let builder = AmazonS3Builder::new()
        .with_config(Setting::RoleArn, arn)
        .with_config(Setting::WebIdentityTokenFile, token_file)
        .with_config(Setting::RoleSessionName, session_name.unwrap_or("WebIdentitySession"))
        .with_config(Setting::StsEndpoint, &endpoint);
    let credential = from_object_store(builder, settings, &endpoint).await?.map_err(role_error)?;
    Ok(credential.with_expiry(SystemTime::now() + WEB_IDENTITY_LIFETIME))
}

/// Fails with [`ErrorKind::Auth`] if the machine has no role.
pub(super) async fn instance(settings: &Settings) -> Result<Credential> {
    let endpoint: String =
        check_endpoint(settings.metadata_endpoint().ok_or_else(missing)?).map_err(malformed)?;
    let builder = AmazonS3Builder::new().with_metadata_endpoint(&endpoint).with_config(
        Setting::ImdsV1Fallback,
        settings.environment.get("AWS_IMDSV1_FALLBACK").unwrap_or("false"),
    );
    from_object_store(builder, settings, &endpoint).await?.map_err(instance_error)
}

/// Asks the container's agent. `object_store` can only do that if the token is in a file.
pub(super) async fn container(settings: &Settings) -> Result<Credential> {
    let url: String = settings.container_url().ok_or_else(missing)?;
    let token: Option<String> = match settings.environment.get("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE") {
        Some(path) => Some(
            String::from_utf8_lossy(&read_small_file(path).map_err(|error| {
                Error::new(ErrorKind::Auth, format!("cannot read the container's token file {path}: {error}"))
            })?)
            .into_owned(),
        ),
        None if url.starts_with("https://") || is_loopback(&url) || AGENTS.contains(&&*host_of(&url)) => {
            settings.environment.get("AWS_CONTAINER_AUTHORIZATION_TOKEN").map(str::to_owned)
        }
        None => {
            return Err(invalid_settings(
                "AWS_CONTAINER_CREDENTIALS_FULL_URI must use https or a local address",
            ));
        }
    };
    let request: HttpRequest = (token.iter())
        .fold(http::Request::get(&url), |request, token| request.header(AUTHORIZATION, token.trim()))
        .body(HttpRequestBody::empty())
        .ok()
        .filter(|_| !host_of(&url).is_empty())
        .ok_or_else(|| malformed("the URL or the token for the container's credentials is malformed"))?;
    let client: HttpClient = Connector::new(settings, &url).into_client()?;
    let fetch = async || -> Result<Credential, Box<dyn std::error::Error + Send + Sync>> {
        let response = client.execute(request.clone()).await?;
        if !response.status().is_success() {
            return Err(format!("{STATUS_FOLLOWS}{}", response.status()).into());
        }
        Ok(json::parse(&response.into_body().bytes().await?)?)
    };
    retry(async || fetch().await.map_err(|source| object_store::Error::Generic { store: "S3", source }))
        .await
        .map_err(role_error)
}

/// Uses a provider of `object_store`, which only a finished client exposes. A new one has no rejected key in its cache.
async fn from_object_store(
    builder: AmazonS3Builder,
    settings: &Settings,
    endpoint: &str,
) -> Result<Result<Credential, Failure>> {
    let s3 = build(builder, settings, Connector::new(settings, endpoint))?;
    let result = retry(async || s3.credentials().get_credential().await).await;
    Ok(result.map(|key| access_key(&key.key_id, &key.secret_key, key.token.as_deref())))
}

async fn retry<T>(request: impl AsyncFn() -> object_store::Result<T>) -> Result<T, Failure> {
    let (mut retries, start) = (Retries::default(), Instant::now());
    loop {
        let failure = match request().await {
            Ok(response) => return Ok(response),
            Err(error) => Failure::new(&error),
        };
        let pause =
            retries.pause_after(&failure).filter(|_| failure.is_busy() || start.elapsed() < RETRY_TIME);
        time::sleep(pause.ok_or(failure)?).await;
    }
}

fn missing() -> Error {
    Error::new(ErrorKind::Auth, NO_CREDENTIALS)
}

fn instance_error(failure: Failure) -> Error {
    if failure.is_busy() {
        return role_error(failure);
    }
    missing().with_source(format!("the EC2 metadata service provided none: {}", failure.into_detail()))
}

fn role_error(failure: Failure) -> Error {
    let kind = if failure.is_transient() { ErrorKind::Unavailable } else { ErrorKind::Auth };
    let message = "cannot obtain temporary S3 credentials; check the IAM role of this pod or task";
    // The query of a request to STS contains the token.
    let detail: String = failure.into_detail();
    Error::new(kind, message).with_source(detail.split('?').next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_metadata_service_is_not_a_missing_role() {
        for (status, kind) in [("503", ErrorKind::Unavailable), ("404", ErrorKind::Auth)] {
            assert_eq!(instance_error(Failure::from_response(status)).kind(), kind);
        }
    }
}
