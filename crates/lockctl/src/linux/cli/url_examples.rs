//! Example URLs of the backends in this build, for help text and error messages.

/// Returns a comma-separated list of example URLs for the backends that use a server.
pub(crate) fn server_urls() -> String {
    let examples = lock_any::server_examples().collect::<Vec<&str>>().join(", ");
    if examples.is_empty() { "(this build has no server backends)".to_owned() } else { examples }
}

pub(crate) fn paragraph() -> String {
    let servers = server_urls().replace(", ", "\n  ");
    format!("URLs:\n  file:/DIRECTORY (this machine only, no server needed)\n  {servers}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_lists_only_enabled_backends() {
        let help = paragraph();
        for (scheme, url) in
            [("redis://", "redis://a"), ("etcd:", "etcd:a:1"), ("kube:", "kube:"), ("s3://", "s3://jobs")]
        {
            let is_enabled = lock_any::Address::new(url).is_ok();
            assert_eq!(help.contains(&format!("\n  {scheme}")), is_enabled, "{scheme} in {help}");
        }
    }
}
