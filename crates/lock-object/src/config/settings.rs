//! Looks up each setting in the URL, then in the environment, and then in the profile.

use std::path::PathBuf;

use lock_core::{__private::is_wrapping, Credential, Result};
use reqwest::Url;

use crate::config::{
    Profile, Target, amazon, check_endpoint, check_region, environment::Environment, invalid_settings,
};

const DEFAULT_REGION: &str = "us-east-1";

/// The settings with which a profile selects an identity.
pub(super) const IDENTITY_KEYS: [&str; 9] = [
    "aws_access_key_id",
    "aws_secret_access_key",
    "credential_process",
    "login_session",
    "role_arn",
    "sso_account_id",
    "sso_session",
    "sso_start_url",
    "web_identity_token_file",
];

/// Where the credentials come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// The target's provider, or an access key in the target or the environment.
    Key,
    #[cfg(feature = "aws-config")]
    Profile,
    WebIdentity,
    Container,
    /// The EC2 metadata service, which may be disabled.
    Instance,
}

#[derive(Clone)]
pub(crate) struct Settings {
    pub(crate) target: Target,
    pub(crate) environment: Environment,
    pub(crate) profile: Option<Profile>,
}

impl Settings {
    /// Returns the variable `AWS_<KEY>`, or the profile's `key`.
    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        self.environment.get(&format!("AWS_{}", key.to_ascii_uppercase())).or(self.in_profile(key))
    }

    pub(crate) fn is_enabled(&self, key: &str) -> bool {
        self.get(key).is_some_and(is_true)
    }

    pub(super) fn has_flag(&self, variable: &str) -> bool {
        self.environment.get(variable).is_some_and(is_true)
    }

    pub(super) fn in_profile(&self, key: &str) -> Option<&str> {
        self.profile.as_ref()?.get(key)
    }

    /// Returns a setting that is nested under the profile's `s3 =`.
    pub(super) fn nested(&self, key: &str) -> Option<&str> {
        let value = self.in_profile("s3")?.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
        value.map(|value| value.trim_matches(is_wrapping))
    }

    pub(crate) fn profile_name(&self) -> Option<&str> {
        self.target.profile.as_deref().or(self.environment.profile_name())
    }

    pub(super) fn profile_has_identity(&self) -> bool {
        IDENTITY_KEYS.iter().any(|key| self.in_profile(key).is_some())
    }

    /// Returns a variable that selects an identity. `?profile=` overrides those, as `--profile` does in the AWS CLI.
    fn identity_variable(&self, name: &str) -> Option<&str> {
        self.environment.get(name).filter(|_| self.target.profile.is_none() || !self.profile_has_identity())
    }

    pub(super) fn has_key(&self) -> bool {
        self.target.has_credentials()
            || self
                .identity_variable("AWS_ACCESS_KEY_ID")
                .or(self.identity_variable("AWS_SECRET_ACCESS_KEY"))
                .is_some()
    }

    pub(crate) fn source(&self) -> Source {
        if self.has_key() {
            return Source::Key;
        }
        let has = |name: &str| self.identity_variable(name).is_some();
        let role: Source = if has("AWS_WEB_IDENTITY_TOKEN_FILE") && has("AWS_ROLE_ARN") {
            Source::WebIdentity
        } else if self.container_url().is_some() {
            Source::Container
        } else {
            Source::Instance
        };
        #[cfg(feature = "aws-config")]
        if self.profile_overrides(role) {
            return Source::Profile;
        }
        role
    }

    #[cfg(feature = "aws-config")]
    fn profile_overrides(&self, role: Source) -> bool {
        match role {
            // A default profile may have been left in the container's image.
            Source::WebIdentity | Source::Container if self.profile_name().is_none() => false,
            Source::WebIdentity => {
                self.in_profile("role_arn").is_some() && self.in_profile("web_identity_token_file").is_none()
            }
            _ => self.profile_has_identity(),
        }
    }

    /// Returns the access key in the target or the environment. A session token never comes from the other of the two.
    pub(crate) fn key(&self) -> Option<Credential> {
        let variable = |name: &str| self.environment.get(name);
        Some(match &self.target.credentials {
            Some((id, secret)) => access_key(id, secret, self.target.session_token.as_deref()),
            None => access_key(
                variable("AWS_ACCESS_KEY_ID")?,
                variable("AWS_SECRET_ACCESS_KEY")?,
                variable("AWS_TOKEN").or(variable("AWS_SESSION_TOKEN")),
            ),
        })
    }

    pub(crate) fn container_url(&self) -> Option<String> {
        match self.environment.get("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI") {
            Some(path) => Some(format!("http://169.254.170.2{path}")),
            None => self.environment.get("AWS_CONTAINER_CREDENTIALS_FULL_URI").map(str::to_owned),
        }
    }

    /// Returns the URL of the EC2 metadata service, unless it is disabled.
    pub(crate) fn metadata_endpoint(&self) -> Option<&str> {
        let is_ipv6 =
            self.get("ec2_metadata_service_endpoint_mode").is_some_and(|it| it.eq_ignore_ascii_case("ipv6"));
        let default: &str = if is_ipv6 { "http://[fd00:ec2::254]" } else { "http://169.254.169.254" };
        let configured =
            self.environment.get("AWS_METADATA_ENDPOINT").or(self.get("ec2_metadata_service_endpoint"));
        (!self.has_flag("AWS_EC2_METADATA_DISABLED")).then(|| configured.unwrap_or(default))
    }

    /// Returns the region in the URL or the environment.
    pub(super) fn configured_region(&self) -> Option<&str> {
        let variable = |name: &str| self.environment.get(name);
        self.target.region.as_deref().or(variable("AWS_REGION")).or(variable("AWS_DEFAULT_REGION"))
    }

    pub(crate) fn region(&self) -> Result<String> {
        check_region(self.configured_region().or(self.in_profile("region")).unwrap_or(DEFAULT_REGION))
            .map_err(malformed)
    }

    /// Returns the endpoint in the URL or the environment.
    pub(super) fn configured_endpoint(&self) -> Option<&str> {
        let mut variables = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"].into_iter();
        self.target.endpoint().or(variables.find_map(|name| self.environment.get(name)))
    }

    pub(super) fn ignores_endpoints(&self) -> bool {
        self.is_enabled("ignore_configured_endpoint_urls")
    }

    pub(super) fn profile_endpoint(&self, service: &str) -> Option<&str> {
        let profile: &Profile = self.profile.as_ref().filter(|_| !self.ignores_endpoints())?;
        profile.service_endpoint(service).or(profile.get("endpoint_url"))
    }

    /// Returns the endpoint of the store, or `None` for Amazon S3.
    pub(crate) fn endpoint(&self) -> Result<Option<String>> {
        self.configured_endpoint()
            .or(self.profile_endpoint("s3"))
            .map(check_endpoint)
            .transpose()
            .map_err(malformed)
    }

    pub(crate) fn sts_endpoint(&self) -> Result<String> {
        self.token_endpoint("sts", "sts", &self.region()?)
    }

    /// Returns the endpoint of a service that issues credentials. Amazon's name for its server starts with `host`.
    pub(crate) fn token_endpoint(&self, service: &str, host: &str, region: &str) -> Result<String> {
        // A pod may use the general endpoint for its store, and still get its role from Amazon.
        let fallback: Option<&str> = match self.source() {
            Source::WebIdentity => {
                self.profile.as_ref().and_then(|profile| profile.service_endpoint(service))
            }
            _ => self.environment.get("AWS_ENDPOINT_URL").or(self.profile_endpoint(service)),
        };
        let variable = format!("AWS_ENDPOINT_URL_{}", service.to_ascii_uppercase());
        let is_dual_stack = self.is_enabled("use_dualstack_endpoint");
        match self.environment.get(&variable).or(fallback).filter(|_| !self.ignores_endpoints()) {
            Some(url) => check_endpoint(url).map_err(malformed),
            None => Ok(amazon::token_endpoint(host, region, self.is_fips(), is_dual_stack)),
        }
    }

    pub(super) fn is_fips(&self) -> bool {
        self.is_enabled("use_fips_endpoint")
    }

    pub(super) fn is_dual_stack(&self) -> bool {
        self.nested("use_dualstack_endpoint").or(self.get("use_dualstack_endpoint")).is_some_and(is_true)
    }

    /// Returns whether the profile puts the bucket into the host name. That can change which objects an endpoint
    /// refers to, so it requires `?profile=` unless the endpoint is the profile's own.
    pub(super) fn profile_uses_virtual_host(&self) -> bool {
        self.nested("addressing_style") == Some("virtual")
            && (self.target.profile.is_some() || self.configured_endpoint().is_none())
    }

    /// Returns the URL under which the bucket's objects are, or `None` for S3 Express, where `object_store` derives it.
    pub(crate) fn bucket_url(&self) -> Result<Option<String>> {
        let bucket: &str = self.target.bucket();
        let is_virtual_hosted = self.has_flag("AWS_VIRTUAL_HOSTED_STYLE_REQUEST");
        let (endpoint, requires_virtual_host) = match self.endpoint()? {
            // This variable of `object_store` means that the endpoint already refers to the bucket.
            Some(endpoint) if is_virtual_hosted => return Ok(Some(endpoint)),
            Some(endpoint) => (endpoint, false),
            None if self.has_flag("AWS_S3_EXPRESS") => return Ok(None),
            None => (
                amazon::s3_endpoint(&self.region()?, self.is_fips(), self.is_dual_stack()),
                is_virtual_hosted || self.is_fips(),
            ),
        };
        let fits_host = bucket.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
            && Url::parse(&endpoint).is_ok_and(|url| url.domain().is_some());
        Ok(Some(if fits_host && (requires_virtual_host || self.profile_uses_virtual_host()) {
            endpoint.replacen("://", &format!("://{bucket}."), 1)
        } else {
            format!("{endpoint}/{bucket}")
        }))
    }

    pub(super) fn endpoint_includes_bucket(&self) -> bool {
        let Some(url) = self.endpoint().ok().flatten().and_then(|url| Url::parse(&url).ok()) else {
            return false;
        };
        let bucket: &str = self.target.bucket();
        url.domain().is_some_and(|host| host.starts_with(&format!("{bucket}.")))
            || url.path().split('/').any(|it| it == bucket)
    }

    /// Returns whether requests would name the bucket twice, which the store reads as a directory within the bucket.
    pub(crate) fn repeats_bucket(&self) -> bool {
        self.endpoint_includes_bucket() && !self.has_flag("AWS_VIRTUAL_HOSTED_STYLE_REQUEST")
    }

    pub(crate) fn ca_bundle(&self) -> Option<PathBuf> {
        self.target.ca.as_deref().or(self.get("ca_bundle")).map(|path| self.environment.expand(path))
    }

    pub(crate) fn location(&self) -> Result<String> {
        Ok(Target { region: Some(self.region()?), endpoint: self.endpoint()?, ..self.target.clone() }
            .to_string())
    }
}

pub(crate) fn access_key(id: &str, secret: &str, token: Option<&str>) -> Credential {
    token.into_iter().fold(Credential::new(secret).with_username(id), Credential::with_session_token)
}

pub(super) fn is_true(value: &str) -> bool {
    matches!(&*value.trim_matches(is_wrapping).to_ascii_lowercase(), "1" | "true" | "on" | "yes" | "y")
}

pub(crate) fn malformed(problem: &str) -> lock_core::Error {
    invalid_settings(&format!("{problem}; check the AWS_* environment variables and the AWS profile"))
}
