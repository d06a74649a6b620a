//! Tests the commands in the manual's `sh` code blocks.

use std::path::{Path, PathBuf};

use ashlar_load::load::{self, Options};
use clap::Parser;

use super::{ashlar, docs, start_node};
use crate::harness::node::{Node, NodeDir, cli_ok};

/// Returns the commands in the `sh` code blocks of a page, each split into words. Comments are dropped, and
/// quotes are not interpreted.
fn commands(markdown: &str) -> Vec<Vec<String>> {
    let mut commands = Vec::new();
    let mut in_block = false;
    for line in markdown.replace("\\\n", " ").lines().map(str::trim) {
        if let Some(language) = line.strip_prefix("```") {
            in_block = language == "sh";
        } else if in_block {
            let words = line.split_whitespace().take_while(|word| !word.starts_with('#'));
            commands.push(words.map(str::to_owned).collect::<Vec<_>>());
        }
    }
    commands.retain(|words| !words.is_empty());
    commands
}

/// Returns the Markdown files in `directory` and its subdirectories.
fn pages(directory: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let files = paths.flat_map(|path| if path.is_dir() { pages(&path) } else { vec![path] });
    files.filter(|path| path.extension().is_some_and(|extension| extension == "md")).collect()
}

/// Runs an `ashlar-load` command against `node`. Cargo builds no binaries of other packages for this test, so
/// the load generator runs in this process.
fn run_load(node: &Node, words: &[&str]) {
    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        options: Options,
    }
    let options = Options { addr: Some(node.nvme.clone()), ..Cli::try_parse_from(words).unwrap().options };
    let report = load::run(&options).unwrap_or_else(|error| panic!("{words:?}: {error}"));
    assert!(report.finished > 0, "{words:?}: {report}");
}

#[test]
fn the_quick_start_works() {
    let commands = commands(&std::fs::read_to_string(docs("quick-start.md")).unwrap());
    let (first, rest) = commands.split_first().expect("the quick start has commands");
    assert_eq!(first, &["ashlar", "serve"]);
    assert!(rest.iter().any(|words| words[0] == "ashlar-load"), "the quick start does no I/O");
    let dir = NodeDir::new();
    dir.replace_prefix("");
    let node = start_node(&dir);
    let mut nqn = String::new();
    for words in rest {
        let words: Vec<_> =
            words.iter().map(|word| word.trim_end_matches(')').replace("\"$nqn\"", &nqn)).collect();
        let words: Vec<_> = words.iter().map(String::as_str).collect();
        match words[0] {
            "nqn=$(ashlar" => nqn = cli_ok(&node, &words[1..]).trim().to_owned(),
            "ashlar" => drop(cli_ok(&node, &words[1..])),
            "ashlar-load" => run_load(&node, &words),
            _ => panic!("cannot run {words:?}; put commands for hosts into a `console` block"),
        }
    }
    node.stop();
}

#[test]
fn every_example_uses_existing_commands_and_options() {
    for page in pages(&docs("")) {
        for words in commands(&std::fs::read_to_string(&page).unwrap()) {
            if words[0] != "ashlar" {
                continue;
            }
            // Arguments are parsed from left to right, so a final --help validates them and runs nothing.
            let arguments = words[1..].iter().map(String::as_str).take_while(|word| *word != ">");
            let arguments: Vec<_> = arguments.chain(["--help"]).collect();
            let output = ashlar(&arguments);
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success(), "{}: {words:?}: {stderr}", page.display());
        }
    }
}

#[test]
fn examples_pass_join_tokens_only_in_files() {
    // The reference describes the other ways, and has no examples.
    let pages = pages(&docs("")).into_iter().filter(|page| !page.starts_with(docs("reference")));
    let mut file_count = 0;
    for page in pages.chain([docs("../README.md")]) {
        let text = std::fs::read_to_string(&page).unwrap();
        for word in text.split(|c: char| !c.is_ascii_alphanumeric() && !"-_".contains(c)) {
            assert!(!["--join", "ASHLAR_JOIN_TOKEN"].contains(&word), "{} uses {word}", page.display());
            file_count += usize::from(word == "--join-file");
        }
    }
    assert!(file_count > 0);
}

#[test]
fn only_sh_blocks_hold_commands() {
    let page = "a\n```sh\n# note\nb c # note\nd \\\n  e\n```\nf\n```console\ng\n```\n";
    assert_eq!(commands(page), [["b", "c"], ["d", "e"]]);
}
