//! The valid tables and keys, and diagnostics for unknown ones.
//!
//! They are those that [`DEFAULTS`] documents, so a key cannot exist without its documentation.

use std::ops::Range;
use std::sync::LazyLock;

use toml::Spanned;
use toml::de::{DeString, DeTable, DeValue};

use crate::DEFAULTS;
use crate::errors::Errors;
use crate::nearest::nearest;

/// The dotted path of every table and key, in the order of the documentation. The names of labels are user-defined.
pub(crate) static PATHS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let is_name = |name: &&str| name.chars().all(|c| c.is_ascii_lowercase() || matches!(c, '_' | '.'));
    let mut paths = Vec::new();
    let mut table = "";
    // Keys without a default are commented out.
    for line in DEFAULTS.lines().map(|line| line.strip_prefix("# ").unwrap_or(line)) {
        let header = line.starts_with('[').then(|| line.trim_matches(['[', ']'])).filter(is_name);
        table = header.unwrap_or(table);
        let key = line.split_once(" = ").map(|(key, _)| key).filter(is_name);
        let path = header.map(str::to_owned).or_else(|| key.map(|key| join(table, key)));
        if let Some(path) = path.filter(|path| !paths.contains(path)) {
            paths.push(path);
        }
    }
    paths
});

/// The only table that repeats.
pub(crate) const DEVICE: &str = "device";

/// Returns the path of `key` in the table at `path`, which is empty for the root.
pub(crate) fn join(path: &str, key: &str) -> String {
    if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") }
}

/// Returns the keys of the table at `path`. Tables within it are keys too.
pub(crate) fn keys_of(path: &str) -> Vec<&'static str> {
    let pairs = PATHS.iter().map(|key| key.rsplit_once('.').unwrap_or(("", key)));
    pairs.filter(|(table, _)| *table == path).map(|(_, key)| key).collect()
}

/// Returns the span of the value at the dotted `path`, or `None` if the file does not set it.
pub(crate) fn span(table: &DeTable<'_>, path: &str) -> Option<Range<usize>> {
    match path.split_once('.') {
        Some((first, rest)) => span(table.get(first)?.get_ref().as_table()?, rest),
        None => Some(table.get(path)?.span()),
    }
}

/// Reports the unknown keys in and below the table at `path`. Reports and removes each value that is in place of a
/// table, because serde would read a list as the fields of a struct.
pub(crate) fn check(table: &mut DeTable<'_>, path: &str, errors: &Errors<'_>) {
    let known = keys_of(path);
    retain(table, |key, value| {
        let name: &str = key.get_ref();
        if !known.contains(&name) {
            report_unknown(name, key.span(), path, errors);
            return true;
        }
        let path = join(path, name);
        let (message, help) = match value.get_mut() {
            _ if path == DEVICE || keys_of(&path).is_empty() => return true,
            DeValue::Table(inner) => {
                check(inner, &path, errors);
                return true;
            }
            DeValue::Array(_) => ("a single table, not a list", "once"),
            _ => ("a table, not a value", "on a line of its own and its keys below"),
        };
        errors.add(key.span(), format!("`{path}` must be {message}"), Some(format!("write [{path}] {help}")));
        false
    });
}

/// Removes the entries for which `keep` returns false. The table's own method does not provide the span of a key.
pub(crate) fn retain<'a>(
    table: &mut DeTable<'a>,
    mut keep: impl FnMut(&Spanned<DeString<'a>>, &mut Spanned<DeValue<'a>>) -> bool,
) {
    for (key, mut value) in std::mem::take(table) {
        if keep(&key, &mut value) {
            table.insert(key, value);
        }
    }
}

fn report_unknown(name: &str, span: Range<usize>, path: &str, errors: &Errors<'_>) {
    let known = keys_of(path);
    let (message, choices) = match path {
        "" => (format!("unknown table or key `{}`", shown(name)), "the tables".to_owned()),
        _ => (
            format!("unknown key `{}` in {}", shown(name), header(path)),
            format!("the keys of {}", header(path)),
        ),
    };
    let help = misplaced_key_hint(name)
        .or_else(|| nearest(name, known.iter().copied()).map(|near| format!("did you mean `{near}`?")))
        .unwrap_or_else(|| format!("{choices} are {}", list(&known)));
    errors.add(span, message, Some(help));
}

fn header(path: &str) -> String {
    if path == DEVICE { format!("[[{path}]]") } else { format!("[{path}]") }
}

/// Returns a hint that names the tables in which `name` is a valid key, if there are any.
fn misplaced_key_hint(name: &str) -> Option<String> {
    let pairs = PATHS.iter().filter_map(|path| path.rsplit_once('.'));
    let tables: Vec<String> = pairs.filter(|(_, key)| *key == name).map(|(table, _)| header(table)).collect();
    (!tables.is_empty()).then(|| format!("`{name}` belongs in {}", tables.join(" or ")))
}

/// Truncates and escapes a user-supplied key for a message.
pub(crate) fn shown(name: &str) -> String {
    const CHARS_MAX: usize = 40;
    let mut shown: String = name.chars().take(CHARS_MAX).flat_map(char::escape_debug).collect();
    if name.chars().nth(CHARS_MAX).is_some() {
        shown.push_str("...");
    }
    shown
}

/// Formats names as a list: `` `a`, `b` and `c` ``.
fn list(names: &[&str]) -> String {
    let quoted: Vec<String> = names.iter().map(|name| format!("`{name}`")).collect();
    match quoted.as_slice() {
        [] => String::new(),
        [only] => only.clone(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;

    /// A float is invalid for every key, so a key that is never parsed shows up as a missing error.
    #[test]
    fn every_documented_key_is_read() {
        assert!(PATHS.len() > 70, "{PATHS:?}");
        for (table, key) in PATHS.iter().filter_map(|path| path.rsplit_once('.')) {
            let text = format!("{}\n{key} = 0.5\n", header(table));
            let error = Config::parse("f", &text).expect_err(&text);
            let names_key =
                |it: &crate::Diagnostic| it.line == 2 && it.message.contains(&format!("{table}.{key}`"));
            assert!(error.diagnostics.iter().any(names_key), "{error}");
            assert!(error.diagnostics.len() == 1 || table == DEVICE, "{error}");
        }
    }

    #[test]
    fn lists_read_as_a_sentence() {
        assert_eq!(list(&["a"]), "`a`");
        assert_eq!(list(&["a", "b", "c"]), "`a`, `b` and `c`");
    }
}
