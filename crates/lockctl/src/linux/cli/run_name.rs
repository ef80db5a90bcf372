//! Validates `--run NAME`, which usually relies on a shell to insert the date.

use std::fs;

/// Rejects a name whose date was not expanded, because every run would get the same name.
pub(crate) fn parse(name: &str) -> Result<String, String> {
    let machine_id = fs::read_to_string("/etc/machine-id").unwrap_or_default();
    check(name, machine_id.trim())?;
    Ok(name.to_owned())
}

fn check(name: &str, machine_id: &str) -> Result<(), String> {
    let mut pairs = name.as_bytes().windows(2);
    let is_format = pairs.any(|pair| pair[0] == b'%' && pair[1].is_ascii_alphabetic());
    if is_format || name.contains(['$', '`']) {
        return Err("the name was not expanded by a shell, so every run would get the same name; start lockctl from a \
                    shell: sh -c 'lockctl once --run \"$(date +%Y-%m)\" …' (in a systemd unit, write $$ and %%)"
            .to_owned());
    }
    // What systemd substitutes for %Y, %V and %m, which were meant for `date`.
    let specifiers = ["/systemd/", "/var/tmp", machine_id];
    if specifiers.iter().any(|value| !value.is_empty() && name.contains(value)) {
        return Err(
            "systemd expanded a % that was meant for `date`; in a unit file, write %% instead".to_owned()
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::check;

    #[test]
    fn name_with_an_unexpanded_date_is_rejected() {
        const MACHINE_ID: &str = "4f0e8a9bb0c14be4a59a5b3f1e7d2c60";
        for (name, advice) in [
            ("$(date +%Y-%m)", "sh -c"),
            ("`date +%F`", "sh -c"),
            ("$MONTH", "sh -c"),
            ("%Y-%m", "sh -c"),
            ("/etc/systemd/system-4f0e8a9bb0c14be4a59a5b3f1e7d2c60", "write %%"),
            ("12-4f0e8a9bb0c14be4a59a5b3f1e7d2c60", "write %%"),
            ("0-W/var/tmp", "write %%"),
        ] {
            let message = check(name, MACHINE_ID).unwrap_err();
            assert!(message.contains(advice), "{name}: {message}");
        }
        for name in ["2026-12", "1.10.0", "release/7", "100%", "/in/0042.csv", "a%20b"] {
            assert_eq!(check(name, MACHINE_ID), Ok(()));
            assert_eq!(check(name, ""), Ok(()));
        }
    }
}
