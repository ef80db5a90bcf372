//! The kinds of servers that this program was built for, as its help and its errors list them.

/// Returns examples of all kinds of addresses that lead to servers, with commas between them.
pub(crate) fn of_servers() -> String {
    let built: String = lock_any::server_examples().collect::<Vec<&str>>().join(", ");
    if built.is_empty() { "(this build has no server backends)".to_owned() } else { built }
}

pub(crate) fn paragraph() -> String {
    let servers: String = of_servers().replace(", ", "\n  ");
    format!("URLs:\n  file:/DIRECTORY (this machine only, no server needed)\n  {servers}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_lists_built_in_kinds() {
        let help = paragraph();
        for (start, whole) in
            [("redis://", "redis://a"), ("etcd:", "etcd:a:1"), ("kube:", "kube:"), ("s3://", "s3://jobs")]
        {
            let is_built: bool = lock_any::Address::new(whole).is_ok();
            assert_eq!(help.contains(&format!("\n  {start}")), is_built, "{start} in {help}");
        }
    }
}
