//! Obtains the credentials of a profile.
//!
//! The chain in `aws-config` never stops a `credential_process` that hangs, copies its standard error into logs, and
//! skips `mfa_serial`, `duration_seconds` and FIPS. So this follows the chain, and uses `aws-config` for single steps.

use std::process::{Command, Stdio};

use lock_core::{__private::command_output, Credential, Error, ErrorKind, Result};

use crate::{
    client::auth::{json, role, sdk},
    config::{
        Profile, invalid_settings,
        settings::{Settings, access_key},
    },
};

const MAX_ROLES: usize = 16;

/// Rereads the files. `depth` is the number of roles that have led to this profile through `source_profile`.
pub(super) async fn fetch(settings: &Settings, name: &str, depth: usize) -> Result<Credential> {
    let profile = Profile::load(&settings.environment, Some(name))?;
    let invalid = |problem: &str| invalid_settings(&format!("the AWS profile {name:?} {problem}"));
    let key: Option<Credential> =
        match (profile.get("aws_access_key_id"), profile.get("aws_secret_access_key")) {
            (Some(id), Some(secret)) => Some(access_key(
                id,
                secret,
                profile.get("aws_session_token").or(profile.get("aws_security_token")),
            )),
            (None, None) => None,
            _ => return Err(invalid("has only one of aws_access_key_id and aws_secret_access_key")),
        };
    // A profile with both a role and a key can be its own source.
    if let Some(arn) = profile.get("role_arn").filter(|_| depth == 0 || key.is_none()) {
        if let Some(token_file) = profile.get("web_identity_token_file") {
            return role::web_identity(settings, arn, token_file, profile.get("role_session_name")).await;
        }
        if profile.get("mfa_serial").is_some() {
            return Err(invalid("has mfa_serial, which is not supported; use a credential_process instead"));
        }
        let named: Option<String> = profile.get("credential_source").map(str::to_ascii_lowercase);
        let source: Credential = match (profile.get("source_profile"), named.as_deref()) {
            _ if depth == MAX_ROLES => Err(invalid("is part of a loop of source_profile settings")),
            (Some(source), None) => Box::pin(fetch(settings, source, depth + 1)).await,
            (None, Some("environment")) => {
                settings.key().ok_or_else(|| invalid("requires AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"))
            }
            (None, Some("ecscontainer")) => role::container(settings).await,
            (None, Some("ec2instancemetadata")) => role::instance(settings).await,
            _ => Err(invalid(
                "has role_arn, so it requires either source_profile or a valid credential_source",
            )),
        }?;
        sdk::assume_role(settings, &profile, arn, &source).await
    } else if profile.get("sso_account_id").is_some() {
        sdk::single_sign_on(settings, &profile).await
    } else if let Some(key) = key
        && (profile.has_key_in_credentials_file || profile.raw("credential_process").is_none())
    {
        Ok(key)
    } else if let Some(command) = profile.raw("credential_process") {
        run(command).await.map_err(|problem| {
            let message = format!("the credential_process of the AWS profile {name:?} failed: {problem}");
            Error::new(ErrorKind::Auth, format!("{message}; run it in a shell to see why"))
        })
    } else if profile.get("login_session").is_some() {
        Err(invalid("has login_session, which is not supported; use a credential_process instead"))
    } else {
        Err(invalid("has none of aws_access_key_id, credential_process, role_arn and sso_account_id"))
    }
}

async fn run(line: &str) -> Result<Credential, String> {
    let mut command = Command::new(if cfg!(windows) { "cmd.exe" } else { "sh" });
    #[cfg(windows)]
    std::os::windows::process::CommandExt::raw_arg(&mut command, format!("/S /C \"{line}\""));
    // With its own process group, its children are killed too if it times out.
    #[cfg(unix)]
    std::os::unix::process::CommandExt::process_group(command.args(["-c", line]), 0);
    let output = command_output(command.stdin(Stdio::null()).stderr(Stdio::null())).await;
    json::parse(&output.map_err(|error| error.to_string())?)
}
