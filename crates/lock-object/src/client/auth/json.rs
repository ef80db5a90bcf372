//! The JSON in which a container's agent or a `credential_process` returns credentials.

use chrono::DateTime;
use encoding_rs::UTF_8;
use lock_core::Credential;
use serde_json::Value;

use crate::config::settings::access_key;

/// The error quotes nothing from `bytes`.
pub(super) fn parse(bytes: &[u8]) -> Result<Credential, String> {
    let json: Value = serde_json::from_str(&UTF_8.decode(bytes).0)
        .map_err(|error| format!("its output is not JSON: {error}"))?;
    let field = |name: &str| json[name].as_str().ok_or_else(|| format!("its output has no {name}"));
    let token: Option<&str> = field("SessionToken").or(field("Token")).ok();
    let credential = access_key(field("AccessKeyId")?, field("SecretAccessKey")?, token);
    // Without a usable expiry, the credentials are refreshed every minute.
    Ok(match field("Expiration").map(DateTime::parse_from_rfc3339) {
        Ok(Ok(expiry)) => credential.with_expiry(expiry.into()),
        _ => credential,
    })
}
