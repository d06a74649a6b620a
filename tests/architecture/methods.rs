//! A type has methods in a limited number of files, so that it does not grow into one object that holds a whole
//! subsystem.
//!
//! A free function counts as a method if its first parameter has the type, and it uses a field of that parameter which
//! is not `pub`. Other functions are clients of the type's interface. Types of one crate are told apart by name only.
//! Tests are exempt.

use std::collections::{BTreeMap, BTreeSet};

use crate::Violation;
use crate::scan::{block_end, is_word, scan, words};

const FILES_MAX: usize = 12;

/// Reports every type with methods in too many files. `files` maps the path of every Rust file to its text.
pub fn check(files: &BTreeMap<String, String>) -> Vec<Violation> {
    let sources: Vec<_> =
        files.iter().filter_map(|(path, text)| Some((path, crate_of(path)?, scan(text).code))).collect();
    let mut fields: BTreeMap<_, BTreeSet<&str>> = BTreeMap::new();
    for (_, home, code) in &sources {
        for (name, field) in private_fields(code) {
            fields.entry((*home, name)).or_default().insert(field);
        }
    }
    let mut spread: BTreeMap<_, BTreeSet<&str>> = BTreeMap::new();
    for (path, home, code) in &sources {
        let is_private =
            |name, field: &str| fields.get(&(*home, name)).is_some_and(|all| all.contains(field));
        for name in items(code).filter_map(|item| receiver(item, is_private)) {
            spread.entry((*home, name)).or_default().insert(path);
        }
    }
    let violations =
        spread.into_iter().filter(|(_, paths)| paths.len() > FILES_MAX).map(|((home, name), paths)| {
            let paths = Vec::from_iter(paths);
            let what = format!("`{name}` has methods in {} files; the limit is {FILES_MAX}", paths.len());
            Violation::new(home, 0, format!("{what}: {}", paths.join(", ")))
        });
    violations.collect()
}

/// Returns the source folder of the crate that a file belongs to, or `None` for a test.
fn crate_of(path: &str) -> Option<&str> {
    let is_test = path.split('/').any(|name| matches!(name, "tests" | "tests.rs"));
    words(path, "src").next().filter(|_| !is_test).map(|at| &path[..at + 3])
}

/// Returns the header and the body of each top-level item that has one. rustfmt starts those in the first column.
fn items(code: &str) -> impl Iterator<Item = (&str, &str)> {
    let starts = [0].into_iter().chain(code.match_indices('\n').map(|(at, _)| at + 1));
    starts.filter(|at| code[*at..].starts_with(|c: char| c.is_ascii_lowercase())).filter_map(|at| {
        let open = at + find_outside_brackets(&code[at..], &['{', ';'])?;
        (code.as_bytes()[open] == b'{')
            .then(|| (&code[at..open], &code[open..block_end(code.as_bytes(), open)]))
    })
}

/// Returns the offset of the first of `wanted` that is not within parentheses, square or angle brackets.
fn find_outside_brackets(text: &str, wanted: &[char]) -> Option<usize> {
    let mut depth = 0;
    text.char_indices().find_map(|(at, c)| {
        if depth == 0 && wanted.contains(&c) {
            return Some(at);
        }
        match c {
            '(' | '[' | '<' => depth += 1,
            ')' | ']' => depth -= 1,
            '>' if !text[..at].ends_with('-') => depth -= 1,
            _ => {}
        }
        None
    })
}

fn first_word(text: &str) -> &str {
    &text[..text.bytes().position(|byte| !is_word(byte)).unwrap_or(text.len())]
}

/// Returns the text after the first `keyword`.
fn after<'a>(text: &'a str, keyword: &'a str) -> Option<&'a str> {
    words(text, keyword).next().map(|at| &text[at + keyword.len()..])
}

/// Returns the name of the first type in `text`, without its path, references and smart pointers.
fn type_name(text: &str) -> Option<&str> {
    let mut names = text.split(|c: char| !is_word(c as u8));
    names.find(|name| name.starts_with(char::is_uppercase) && !["Rc", "Arc", "Box", "RefCell"].contains(name))
}

/// Returns the struct and the name of each field that is not `pub`.
fn private_fields(code: &str) -> impl Iterator<Item = (&str, &str)> {
    let structs = items(code).filter_map(|(header, body)| Some((type_name(after(header, "struct")?)?, body)));
    structs.flat_map(|(name, body)| {
        let fields = body.split(['{', ',', '\n']).filter_map(|field| Some(field.split_once(": ")?.0.trim()));
        fields
            .filter(|field| !field.starts_with("pub "))
            .filter_map(move |field| Some((name, field.rsplit(' ').next()?)))
    })
}

/// Returns the type of which an item defines methods, if any.
fn receiver<'a>(
    (header, body): (&'a str, &'a str),
    is_private: impl Fn(&'a str, &str) -> bool,
) -> Option<&'a str> {
    if first_word(header) == "impl" {
        let rest = &header[find_outside_brackets(header, &[' ', '\n'])?..];
        let rest = &rest[..words(rest, "where").next().unwrap_or(rest.len())];
        return type_name(after(rest, "for").unwrap_or(rest)).filter(|_| after(body, "fn").is_some());
    }
    let signature = after(header, "fn")?;
    let parameters = &signature[find_outside_brackets(signature, &['('])? + 1..];
    let (pattern, kind) = parameters[..find_outside_brackets(parameters, &[',', ')'])?].rsplit_once(": ")?;
    let (variable, name) = (pattern.split_whitespace().last()?, type_name(kind)?);
    let uses_private_field = words(body, variable).any(|at| {
        let Some(member) = body[at + variable.len()..].trim_start().strip_prefix('.') else { return false };
        let field = first_word(member);
        is_private(name, field) && !member[field.len()..].starts_with(['(', ':'])
    });
    uses_private_field.then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a crate with a method of `Big` in each of 12 files, and with `text` in the file at `path`.
    fn with_file(path: &str, text: &str) -> Vec<Violation> {
        let method = "impl<E> Big<E> {\n    fn f(&self) {}\n}\n";
        let mut files: BTreeMap<_, _> =
            (0..FILES_MAX).map(|n| (format!("a/src/{n}.rs"), method.to_owned())).collect();
        let definition =
            "pub struct Big<E> {\n    pub open: u8,\n    pub(super) shared: E,\n    own: u8,\n}\n";
        files.extend(
            [("a/src/lib.rs", definition), (path, text)].map(|(path, text)| (path.into(), text.into())),
        );
        check(&files)
    }

    #[test]
    fn a_method_in_one_more_file_is_a_violation() {
        for text in [
            "impl<E: Fn() -> u8> Big<E> {\n    fn g(&self) {}\n}",
            "impl<E> From<Small> for crate::Big<E>\nwhere\n    E: for<'a> Fn(&'a u8),\n{\n    fn from() {}\n}",
            "fn g(big: &Big<u8>) -> [u8; 1] {\n    [big.own]\n}",
            "pub(super) async fn g<E: Fn(u8)>(\n    big: &Rc<Big<E>>,\n    n: u8,\n) {\n    big\n.shared.get();\n}",
        ] {
            let found = with_file("a/src/deep/more.rs", text);
            assert!(found.len() == 1 && found[0].what.starts_with("`Big` has methods in 13 files"), "{text}");
        }
    }

    #[test]
    fn clients_tests_and_other_crates_do_not_count() {
        let method = "impl Big {\n    fn g(&self) {}\n}";
        for (path, text) in [
            ("b/src/more.rs", method),
            ("a/src/tests/more.rs", method),
            ("a/src/more.rs", "impl From<Big> for Small {\n    fn from() {}\n}"),
            ("a/src/more.rs", "fn g(big: &Big) {\n    big.own(big.open);\n}"),
            ("a/src/more.rs", "// impl Big { fn g() {} }"),
        ] {
            assert_eq!(with_file(path, text), [], "{path}: {text}");
        }
    }
}
