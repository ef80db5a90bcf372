//! Parses the name of an advisory lock.

use lock_core::{Error, ErrorKind, Result};

/// Returns the SQL arguments of the lock functions. There is no default hash, because a wrong one would silently take a
/// different lock.
pub(super) fn arguments(name: &str) -> Result<String> {
    // An `E` string doesn't depend on `standard_conforming_strings`, and the client encoding is always UTF-8.
    let quote = |text: &str| format!("E'{}'", text.replace('\\', r"\\").replace('\'', "''"));
    let int4 = |text: &str| text.trim().parse::<i32>().ok();
    let parsed = match (name.split_once(':'), name.split_once(',')) {
        _ if name.contains('\0') => None,
        (Some(("hashtext", text)), _) => Some(format!("hashtext({})", quote(text))),
        (Some(("hashtextextended", text)), _) => Some(format!("hashtextextended({}, 0)", quote(text))),
        (_, Some((a, b))) => int4(a).zip(int4(b)).map(|(a, b)| format!("{a}, {b}")),
        _ => name.trim().parse::<i64>().ok().map(|number| number.to_string()),
    };
    parsed.ok_or_else(|| {
        let message = format!(
            "{name:?} is not the name of an advisory lock; map the key to a signed 64-bit number (`42`), two \
             signed 32-bit numbers (`7,42`), `hashtext:TEXT` or `hashtextextended:TEXT`"
        );
        Error::new(ErrorKind::InvalidInput, message).without_effect()
    })
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

    use super::*;

    #[test]
    fn only_numbers_become_sql_and_text_is_quoted() {
        let pieces = ["7", "2147483648", "-", "+", ",", " ", ":", "'", "\\", ")", "é"];
        let mut rng = StdRng::seed_from_u64(65);
        for _ in 0..5000 {
            let name: String =
                (0..rng.random_range(0..6)).map(|_| *pieces.choose(&mut rng).unwrap()).collect();
            if let Ok(sql) = arguments(&name) {
                assert!(sql.splitn(2, ", ").all(|number| number.parse::<i64>().is_ok()), "{name:?}");
                assert_eq!(arguments(&sql).unwrap(), sql);
            }
            let sql = arguments(&format!("hashtext:{name}")).unwrap();
            let mut quoted = sql.strip_prefix("hashtext(E'").unwrap().chars();
            for char in name.chars() {
                assert_eq!(quoted.next(), Some(char), "{sql}");
                assert!(!matches!(char, '\'' | '\\') || quoted.next() == Some(char), "{sql}");
            }
            assert_eq!(quoted.as_str(), "')");
        }
    }
}
