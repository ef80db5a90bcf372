//! Access control lists, in the format of ZooKeeper's command line.

use lock_core::{Error, ErrorKind, Result};
use zookeeper_client::{Acl, AuthId, Permission};

/// Parses entries such as `world:anyone:r,auth::cdrw`: a scheme, an identity, and letters for the permissions.
pub(crate) fn parse(entries: &str) -> Result<Vec<Acl>> {
    entries.split(',').map(|entry| parse_entry(entry.trim())).collect()
}

fn parse_entry(entry: &str) -> Result<Acl> {
    let reject = |problem: &str| {
        let message = format!(
            "invalid ACL: {problem}; expected scheme:identity:permissions, where the permissions are letters \
             from cdrwa"
        );
        Err(Error::new(ErrorKind::InvalidInput, message).without_effect())
    };
    // The identity may contain colons, as a digest does.
    let (Some((scheme, _)), Some((_, letters))) = (entry.split_once(':'), entry.rsplit_once(':')) else {
        return reject("an entry has no colon");
    };
    let Some(identity) = entry.get(scheme.len() + 1..entry.len() - letters.len() - 1) else {
        return reject("an entry has only one colon");
    };
    let mut permissions = Permission::NONE;
    for letter in letters.chars() {
        permissions = permissions
            | match letter {
                'c' => Permission::CREATE,
                'd' => Permission::DELETE,
                'r' => Permission::READ,
                'w' => Permission::WRITE,
                'a' => Permission::ADMIN,
                _ => return reject("an entry has an unknown permission"),
            };
    }
    if scheme.is_empty() || permissions == Permission::NONE {
        return reject("an entry has no scheme or no permission");
    }
    Ok(Acl::new(permissions, AuthId::new(scheme, identity)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_entries_are_parsed() {
        let parsed = parse("world:anyone:r, digest:ann:4wq/Zg=:cdrwa,auth::cd").unwrap();
        let fields: Vec<_> = parsed.iter().map(|acl| (acl.scheme(), acl.id(), acl.permission())).collect();
        assert_eq!(
            fields,
            [
                ("world", "anyone", Permission::READ),
                ("digest", "ann:4wq/Zg=", Permission::ALL),
                ("auth", "", Permission::CREATE | Permission::DELETE),
            ]
        );
    }

    #[test]
    fn invalid_entries_are_rejected() {
        for bad in ["", "world", "world:r", "world:anyone:", "world:anyone:x", ":anyone:r", "world:anyone:r,"]
        {
            assert_eq!(parse(bad).unwrap_err().kind(), ErrorKind::InvalidInput, "{bad:?}");
        }
    }
}
