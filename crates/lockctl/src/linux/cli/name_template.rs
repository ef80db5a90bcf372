//! Parses `--also-name`. A mistyped placeholder would silently select a lock that no other client uses.

use lock_any::lock_core::__private::is_wrapping;

pub(crate) const PLACEHOLDER: &str = "{key}";

/// The placeholders of other tools, and the typos that [`resembles_key`] misses.
const MISTAKES: &str = "{} {0} {k} {ky} {ey} {kye} {eky} {name} {lock_key} <key> $key $lock_key %key %s";

pub(super) fn parse(template: &str) -> Result<String, &'static str> {
    let text =
        template.split_once(':').filter(|(hash, _)| hash.starts_with("hashtext")).unwrap_or_default().1;
    if [template, text]
        .iter()
        .any(|part| part.trim_matches(|c| is_wrapping(c) || "‘’“”".contains(c)) != *part)
    {
        return Err("remove the whitespace or quotes around the name, because they would be part of it");
    }
    let rest = template.replace(PLACEHOLDER, "_").to_lowercase().replace(' ', "");
    let has_mistake = MISTAKES.split(' ').any(|mistake| rest.contains(mistake))
        || rest.split('{').skip(1).filter_map(|text| text.split('}').next()).any(resembles_key);
    let is_mistyped = template.contains("${key}")
        || rest.matches('{').count() != rest.matches('}').count()
        || !template.contains(PLACEHOLDER) && has_mistake;
    if is_mistyped || rest.is_empty() {
        return Err("expected a name whose only placeholder is {key}, as in 'locks:{key}'");
    }
    Ok(template.to_owned())
}

/// Any other text in braces is accepted as a Redis hash tag.
fn resembles_key(tag: &str) -> bool {
    tag.len() <= 4 && tag.chars().zip("key".chars()).filter(|(typed, right)| typed == right).count() >= 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pasted_whitespace_and_quotes_are_rejected() {
        for pasted in ["a:{key} ", "{key}\r", "'{key}'", "‘{key}’", "hashtext:'{key}'", "hashtext: {key}"]
        {
            assert!(parse(pasted).unwrap_err().contains("quotes"), "{pasted}");
        }
    }

    #[test]
    fn only_mistyped_placeholders_are_rejected() {
        for valid in ["{key}", "42", "{{key}}:lock", "{shop}:{key}", "{keycloak}:42", "{name}:{key}"] {
            assert_eq!(parse(valid).as_deref(), Ok(valid));
        }
        for invalid in
            ["", "a:{}", "{KEY}", "{ key }", "{kye}", "{kee}", "{key", "key}", "{key}}", "${key}", "a:%s"]
        {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }
}
