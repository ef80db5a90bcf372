//! Replaces the placeholders in SQL, which `sql/placeholders.sql` defines.

use std::sync::LazyLock;

use crate::protocol::names::{INBOX_PREFIX, quote_schema};

/// The name of a placeholder, without its `@`, and the text that replaces it.
pub(crate) type Value<'a> = (&'a str, &'a str);

struct Definition {
    name: &'static str,
    parameters: Vec<&'static str>,
    /// Missing if the client provides the value.
    body: Option<&'static str>,
}

static DEFINITIONS: LazyLock<Vec<Definition>> = LazyLock::new(|| {
    let definitions = include_str!("../../sql/placeholders.sql").split("\n@").skip(1);
    definitions.map(Definition::parse).collect()
});

impl Definition {
    /// Parses the text from after the `@` that starts a line up to the next such line.
    fn parse(text: &'static str) -> Self {
        let text = text.split_once("\n--").map_or(text, |(definition, _)| definition).trim_end();
        let (head, body) =
            text.split_once(" =").map_or((text, None), |(head, body)| (head, Some(body.trim())));
        let mut names = head.split(|character| !is_in_name(character)).filter(|name| !name.is_empty());
        Self { name: names.next().expect("a definition has a name"), parameters: names.collect(), body }
    }
}

/// Replaces the placeholders in `sql`. `values` take precedence over the definitions, and are inserted as they are.
pub(crate) fn expand(sql: &str, schema: &str, values: &[Value<'_>]) -> String {
    let (quoted, seed) = (quote_schema(schema), seed(schema).to_string());
    substitute(
        sql,
        &[values, &[("schema", &quoted), ("seed", &seed), ("inbox_prefix", INBOX_PREFIX)]].concat(),
    )
}

fn substitute(mut sql: &str, values: &[Value<'_>]) -> String {
    let mut expanded = String::new();
    while let Some((before, rest)) = sql.split_once('@') {
        expanded.push_str(before);
        let name;
        (name, sql) = split_name(rest);
        if let Some((_, value)) = values.iter().find(|(known, _)| *known == name) {
            expanded.push_str(value);
            continue;
        }
        let Some(Definition { parameters, body: Some(body), .. }) =
            DEFINITIONS.iter().find(|definition| definition.name == name)
        else {
            panic!("@{name} has no value");
        };
        let mut arguments = Vec::new();
        if let Some((list, rest)) = sql.strip_prefix('(').and_then(|rest| rest.split_once(')')) {
            arguments.extend(list.split(',').map(|argument| substitute(argument.trim(), values)));
            sql = rest;
        }
        assert_eq!(arguments.len(), parameters.len(), "@{name} has the wrong number of arguments");
        let bound = parameters.iter().copied().zip(arguments.iter().map(String::as_str));
        let text = substitute(body, &bound.chain(values.iter().copied()).collect::<Vec<_>>());
        // Administrators read the result, so the lines of a definition follow the indentation of the current line.
        let line = expanded.rsplit('\n').next().unwrap_or_default();
        let line_break = format!("\n{}", &line[..line.len() - line.trim_start().len()]);
        expanded.push_str(&text.replace('\n', &line_break));
    }
    expanded + sql
}

fn split_name(text: &str) -> (&str, &str) {
    text.split_at(text.find(|character| !is_in_name(character)).unwrap_or(text.len()))
}

fn is_in_name(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '_'
}

/// Returns the seed of the hash that maps a name to an advisory lock. All schemas of a database share their advisory
/// locks, so each has its own seed. Open transactions depend on this value during an upgrade: never change it.
fn seed(schema: &str) -> u32 {
    let [a, b, c, d, ..] = hmac_sha256::Hash::hash(schema.as_bytes());
    u32::from_be_bytes([a, b, c, d])
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fs};

    use super::{DEFINITIONS, split_name};

    fn placeholders_in(text: &str) -> impl Iterator<Item = &str> {
        text.split('@').skip(1).map(|rest| split_name(rest).0)
    }

    #[test]
    fn every_placeholder_is_defined_and_used() {
        let entries = ["sql", "sql/functions"].into_iter().flat_map(|dir| fs::read_dir(dir).unwrap());
        let paths = entries.map(|entry| entry.unwrap().path());
        let files = paths.filter(|path| path.is_file() && !path.ends_with("placeholders.sql"));
        let sql: String = files.map(|path| fs::read_to_string(path).unwrap()).collect();
        let mut used: BTreeSet<_> = placeholders_in(&sql).collect();
        used.extend(placeholders_in(include_str!("statements.rs")));
        for definition in DEFINITIONS.iter() {
            let names = placeholders_in(definition.body.unwrap_or_default());
            used.extend(names.filter(|name| !definition.parameters.contains(name)));
        }
        let mut defined: Vec<_> = DEFINITIONS.iter().map(|definition| definition.name).collect();
        defined.sort_unstable();
        assert_eq!(Vec::from_iter(used), defined);
    }
}
