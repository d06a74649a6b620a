//! No product code or checker may depend on the wording of a message. Errors and findings have codes for that.
//!
//! A scan knows no types. It reports the searches and edits of a value that is named like a message, and the searches for
//! a phrase. Tests may assert a wording, and may wait for output or for a log line.

use crate::Violation;
use crate::scan::{is_allowed, is_word, line_of, scan, without_tests};

/// The fields of an error that hold its text.
const ERROR_FIELDS: [&str; 3] = ["cause", "hint", "impact"];
/// Other names of values that hold a message.
const MESSAGES: [&str; 10] =
    ["detail", "error", "failure", "fault", "message", "problem", "reason", "remark", "sentence", "warning"];
/// The operations that search, compare or edit text.
const OPERATIONS: [&str; 15] = [
    ".contains(",
    ".ends_with(",
    ".find(",
    ".matches(",
    ".replace(",
    ".replacen(",
    ".rsplit_once(",
    ".split_once(",
    ".starts_with(",
    ".strip_prefix(",
    ".strip_suffix(",
    ".trim_end_matches(",
    ".trim_start_matches(",
    "==",
    "!=",
];
/// The calls that leave a message a message.
const CONVERSIONS: [&str; 5] = [".as_deref()", ".as_str()", ".clone()", ".to_lowercase()", ".to_string()"];
/// The same operations in the console's JavaScript and in the Perl of the Proxmox VE plugin.
const SCRIPT_OPERATIONS: [&str; 8] =
    [".endsWith(", ".includes(", ".match(", ".startsWith(", " === \"", " =~", " !~", " eq "];

const ADVICE: &str = "`wording`: this depends on the text of a message; use its code or a typed error";

/// Checks a file in any language.
pub fn check(path: &str, text: &str) -> Vec<Violation> {
    let lines = match path.rsplit('.').next() {
        Some("rs") => check_rust(path, text),
        Some("js" | "pm") if !is_test(path) && !path.contains("/vendor/") => check_script(text),
        _ => Vec::new(),
    };
    lines.into_iter().map(|line| Violation::new(path, line, ADVICE)).collect()
}

fn is_test(path: &str) -> bool {
    path.split('/').any(|part| ["tests", "tests.rs"].contains(&part))
}

fn check_rust(path: &str, text: &str) -> Vec<usize> {
    let scanned = scan(text);
    let code = without_tests(&scanned.code);
    let mut lines = Vec::new();
    for (at, operation) in OPERATIONS.iter().flat_map(|operation| code.match_indices(operation)) {
        let argument = text[at + operation.len()..].trim_start();
        let subject = last_name(&code[..at]);
        let is_message = ERROR_FIELDS.contains(&subject) || (!is_test(path) && MESSAGES.contains(&subject));
        let reads_wording = match (literal(argument), operation) {
            (Some(literal), _) => is_message || (!is_test(path) && is_phrase(literal)),
            // Enumerations and cells have these operations too.
            (None, "==" | "!=" | ".replace(") => ERROR_FIELDS.contains(&subject) && is_constant(argument),
            (None, _) => is_message,
        };
        if reads_wording && !is_in_assertion(&code[..at]) {
            lines.push(line_of(text, at));
        }
    }
    lines.retain(|line| !is_allowed(&scanned.comments, *line, "wording"));
    lines
}

/// Returns the variable or field at the end of `code`.
fn last_name(code: &str) -> &str {
    let code = code.trim_end();
    match CONVERSIONS.iter().find_map(|call| code.strip_suffix(call)) {
        Some(receiver) => last_name(receiver),
        None => &code[code.len() - code.bytes().rev().take_while(|byte| is_word(*byte)).count()..],
    }
}

/// Returns the contents of the string literal with which `argument` begins.
fn literal(argument: &str) -> Option<&str> {
    let inner = argument.trim_start_matches("Some(").trim_start_matches('&').trim_start_matches("format!(");
    inner.trim_start().strip_prefix('"')?.split('"').next()
}

/// Returns true if `text` has two words in a row.
fn is_phrase(text: &str) -> bool {
    text.as_bytes()
        .windows(3)
        .any(|it| it[0].is_ascii_lowercase() && it[1] == b' ' && it[2].is_ascii_lowercase())
}

/// Returns true if `argument` begins with the path of a constant.
fn is_constant(argument: &str) -> bool {
    let length = argument.bytes().take_while(|byte| is_word(*byte) || *byte == b':').count();
    let name = last_name(&argument[..length]);
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_')
}

/// Returns true if the statement at the end of `code` is an assertion.
fn is_in_assertion(code: &str) -> bool {
    let statement = code.rsplit(';').next().unwrap_or_default();
    ["assert!(", "assert_eq!(", "assert_ne!("].iter().any(|name| statement.contains(name))
}

fn check_script(text: &str) -> Vec<usize> {
    let reads_wording = |line: &str| {
        SCRIPT_OPERATIONS.iter().flat_map(|operation| line.match_indices(operation)).any(|(at, _)| {
            let receiver = line[..at].trim_end_matches('?');
            let subject = last_name(receiver);
            receiver.ends_with("$@") || ERROR_FIELDS.contains(&subject) || MESSAGES.contains(&subject)
        })
    };
    (1..).zip(text.lines()).filter(|(_, line)| reads_wording(line)).map(|(number, _)| number).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn branches_on_wording_are_reported() {
        for (path, text) in [
            ("a.rs", "if error.cause\n.contains(word) {}"),
            ("a.rs", "if error.to_string().ends_with(\"full\") {}"),
            ("a.rs", "if error.impact != ApiError::UNCHANGED {}"),
            ("a.rs", "if it.starts_with(&format!(\"waiting for {node}\")) {}"),
            ("a.rs", "let text = warning.replace(\"it\", name);"),
            ("tests/a.rs", "while error.cause.contains(\"busy\") {}"),
            ("a.js", "if (error.message?.includes(\"busy\")) retry();"),
            ("A.pm", "retry() if $@ =~ /busy/;"),
        ] {
            assert_eq!(check(path, text).len(), 1, "{text}");
        }
    }

    #[test]
    fn codes_assertions_and_justified_searches_are_accepted() {
        for text in [
            "if moved.cause == MoveCause::Heal || name.starts_with(\"mirror-\") {}",
            "self.failure.replace(None);",
            "assert!(error.cause.contains(\"is full\"));",
            "// architecture: allows wording, because the kernel writes it\nif mode == \"write back\" {}",
        ] {
            assert!(check("a.rs", text).is_empty(), "{text}");
        }
    }
}
