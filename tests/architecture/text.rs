//! Rules for source text: `unsafe`, ASCII only, file length, folder size, and no markers of unfinished work.

use std::collections::BTreeMap;

use crate::Violation;
use crate::scan::{is_allowed, line_of, scan, words};

/// Maximum number of lines per source file.
const LINES_MAX: usize = 900;
/// Maximum number of files in a source folder, not counting subfolders.
const FILES_MAX: usize = 25;
/// Files exempt from the length limit, each with the reason.
const LENGTH_EXEMPTIONS: [(&str, &str); 0] = [];

/// Paths that may use `unsafe`, because they make system calls, or call ISA-L or libssl.
const UNSAFE: [&str; 3] = ["dataplane/runtime/", "dataplane/erasure/", "dataplane/tls/src/libssl.rs"];

pub fn may_be_unsafe(path: &str) -> bool {
    UNSAFE.iter().any(|folder| path.starts_with(folder))
}

pub fn check_unsafe(path: &str, text: &str) -> Vec<Violation> {
    let code = scan(text).code;
    let found = words(&code, "unsafe").map(|at| line_of(text, at));
    found.map(|line| Violation::new(path, line, format!("`unsafe` outside {UNSAFE:?}"))).collect()
}

pub fn check_ascii(path: &str, text: &str) -> Vec<Violation> {
    let lines = text.lines().enumerate().filter(|(_, line)| !line.is_ascii());
    lines.map(|(at, _)| Violation::new(path, at + 1, "a character that is not ASCII")).collect()
}

pub fn check_length(path: &str, text: &str) -> Vec<Violation> {
    let lines = text.lines().count();
    if lines <= LINES_MAX || LENGTH_EXEMPTIONS.iter().any(|(file, _)| *file == path) {
        return Vec::new();
    }
    vec![Violation::new(path, 0, format!("{lines} lines, more than {LINES_MAX}"))]
}

/// Reports oversized folders that contain Rust source. `paths` lists all files of the repository.
pub fn check_folder_sizes(paths: &[String]) -> Vec<Violation> {
    let mut folders = BTreeMap::<&str, Vec<&str>>::new();
    for path in paths {
        let (folder, name) = path.rsplit_once('/').unwrap_or((".", path));
        folders.entry(folder).or_default().push(name);
    }
    folders
        .into_iter()
        .filter(|(_, names)| names.len() > FILES_MAX && names.iter().any(|name| name.ends_with(".rs")))
        .map(|(folder, names)| {
            Violation::new(folder, 0, format!("{} files, more than {FILES_MAX}", names.len()))
        })
        .collect()
}

/// Reports `todo!`, `unimplemented!` and comments that mark unfinished work.
pub fn check_unfinished(path: &str, text: &str) -> Vec<Violation> {
    let scanned = scan(text);
    let mut found = Vec::new();
    for name in ["todo", "unimplemented"] {
        for at in words(&scanned.code, name) {
            let line = line_of(text, at);
            let called = scanned.code[at + name.len()..].trim_start().starts_with('!');
            if called && !is_allowed(&scanned.comments, line, name) {
                found.push(Violation::new(path, line, format!("`{name}!`")));
            }
        }
    }
    for mark in ["TODO", "FIXME", "XXX"] {
        for at in words(&scanned.comments, mark) {
            found.push(Violation::new(path, line_of(text, at), format!("a comment contains {mark}")));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(violations: &[Violation]) -> Vec<usize> {
        violations.iter().map(|violation| violation.line).collect()
    }

    #[test]
    fn unsafe_is_reported_only_in_code() {
        let text = "#![forbid(unsafe_code)]\n// unsafe\nlet s = \"unsafe\";\nunsafe { f() }\n";
        assert_eq!(lines(&check_unsafe("a.rs", text)), [4]);
        assert!(
            may_be_unsafe("dataplane/runtime/src/sys/mod.rs") && !may_be_unsafe("dataplane/env/src/buf.rs")
        );
    }

    #[test]
    fn non_ascii_is_reported() {
        assert_eq!(lines(&check_ascii("a.rs", "a\nb \u{e4}\nc")), [2]);
    }

    #[test]
    fn long_files_are_reported() {
        assert!(check_length("a.rs", &"x\n".repeat(LINES_MAX)).is_empty());
        assert_eq!(check_length("a.rs", &"x\n".repeat(LINES_MAX + 1)).len(), 1);
    }

    #[test]
    fn large_source_folders_are_reported() {
        let files = |folder: &str, count: usize, extension: &str| -> Vec<String> {
            (0..count).map(|index| format!("{folder}/{index}.{extension}")).collect()
        };
        assert_eq!(check_folder_sizes(&files("a", FILES_MAX + 1, "rs")).len(), 1);
        let nested = [files("a", FILES_MAX, "rs"), files("a/b", FILES_MAX, "rs")].concat();
        assert!(check_folder_sizes(&nested).is_empty());
        assert!(check_folder_sizes(&files("fixtures", FILES_MAX + 1, "toml")).is_empty());
    }

    #[test]
    fn unfinished_work_is_reported() {
        let text = "// TODO: x\nlet todo = \"TODO todo!\"; // fine\ntodo!();\nunimplemented !()\n/* FIXME */";
        let mut found = lines(&check_unfinished("a.rs", text));
        found.sort_unstable();
        assert_eq!(found, [1, 3, 4, 5]);
    }
}
