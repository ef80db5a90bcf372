//! The names of runs, which a shell is to make and sometimes does not.

use std::fs;

/// Returns the name, unless it stays the same for ever because nothing has put a date into it.
pub(crate) fn parse(name: &str) -> Result<String, String> {
    let machine = fs::read_to_string("/etc/machine-id").unwrap_or_default();
    check(name, machine.trim())?;
    Ok(name.to_owned())
}

fn check(name: &str, machine: &str) -> Result<(), String> {
    let mut pairs = name.as_bytes().windows(2);
    let is_format = pairs.any(|pair| pair[0] == b'%' && pair[1].is_ascii_alphabetic());
    if is_format || name.contains(['$', '`']) {
        return Err("the name was not expanded by a shell, so every run would get the same name; start lockctl from a \
                    shell: sh -c 'lockctl once --run \"$(date +%Y-%m)\" …' (in a systemd unit, write $$ and %%)"
            .to_owned());
    }
    // What %Y, %V and %m mean to systemd, from which `date` should have got them.
    let specifiers = ["/systemd/", "/var/tmp", machine];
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
    fn an_undated_name_is_refused() {
        const MACHINE: &str = "4f0e8a9bb0c14be4a59a5b3f1e7d2c60";
        for (name, advice) in [
            ("$(date +%Y-%m)", "sh -c"),
            ("`date +%F`", "sh -c"),
            ("$MONTH", "sh -c"),
            ("%Y-%m", "sh -c"),
            ("/etc/systemd/system-4f0e8a9bb0c14be4a59a5b3f1e7d2c60", "write %%"),
            ("12-4f0e8a9bb0c14be4a59a5b3f1e7d2c60", "write %%"),
            ("0-W/var/tmp", "write %%"),
        ] {
            let said = check(name, MACHINE).unwrap_err();
            assert!(said.contains(advice), "{name}: {said}");
        }
        for name in ["2026-12", "1.10.0", "release/7", "100%", "/in/0042.csv", "a%20b"] {
            assert_eq!(check(name, MACHINE), Ok(()));
            assert_eq!(check(name, ""), Ok(()));
        }
    }
}
