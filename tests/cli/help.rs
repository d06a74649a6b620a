//! Snapshot test of `--help` for every subcommand, with one expected file per top-level command.

use std::collections::BTreeSet;

use crate::expected;
use crate::harness::{ashlar, run};

/// Returns the help of `command`, wrapped at 100 columns regardless of the environment.
fn help(command: &[&str]) -> String {
    let mut process = ashlar(command);
    process.arg("--help").env_clear().env("COLUMNS", "100");
    let (stdout, stderr) = run(process, 0);
    assert_eq!(stderr, "");
    stdout
}

/// Returns the names in the `Commands:` section of a help text, except for `help`.
fn subcommands(help: &str) -> Vec<&str> {
    let section = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    let entries = section.map_while(|line| line.strip_prefix("  "));
    // The continuation lines of a description are indented further, so their first word is empty.
    entries.filter_map(|entry| entry.split(' ').next()).filter(|name| !["", "help"].contains(name)).collect()
}

/// Returns the help of `command` and of all its descendants.
fn help_tree(command: &[&str]) -> String {
    let own = help(command);
    let mut text = format!("$ ashlar {} --help\n{own}\n", command.join(" "));
    for name in subcommands(&own) {
        text += &help_tree(&[command, &[name]].concat());
    }
    text
}

#[test]
fn help_matches_expected_files() {
    let root = help(&[]);
    expected::assert_matches("help/ashlar.txt", &root);
    let mut checked = BTreeSet::from(["ashlar.txt".to_owned()]);
    for name in subcommands(&root) {
        expected::assert_matches(&format!("help/{name}.txt"), &help_tree(&[name]));
        checked.insert(format!("{name}.txt"));
    }
    let entries = std::fs::read_dir(expected::path("help")).unwrap();
    let files: BTreeSet<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    assert_eq!(files, checked, "every expected file must belong to a command");
}
