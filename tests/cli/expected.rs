//! Comparison of output with the files in `tests/cli/expected`.
//!
//! To accept changed wording, run the tests with `UPDATE_EXPECTED=1` and review the diff.

use std::fs;
use std::path::{Path, PathBuf};

/// Returns the path of `name` in the directory of expected files.
pub fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cli/expected").join(name)
}

/// Asserts that the expected file `name` contains `actual`, ignoring whitespace at the ends of lines.
#[track_caller]
pub fn assert_matches(name: &str, actual: &str) {
    let actual: String = actual.trim_end().lines().flat_map(|line| [line.trim_end(), "\n"]).collect();
    let path = path(name);
    if std::env::var_os("UPDATE_EXPECTED").is_some() {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, &actual).unwrap();
    }
    let expected = fs::read_to_string(&path).unwrap_or_default();
    let line = actual.lines().zip(expected.lines()).take_while(|(a, b)| a == b).count();
    assert!(
        actual == expected,
        "{}:{}: output differs; UPDATE_EXPECTED=1 rewrites the file\nexpected: {}\n  actual: {}",
        path.display(),
        line + 1,
        expected.lines().nth(line).unwrap_or("(end of file)"),
        actual.lines().nth(line).unwrap_or("(end of output)"),
    );
}
