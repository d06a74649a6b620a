//! Checks the manual (`docs/`) against the built binary.

mod cluster;
mod commands;
mod reference;

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use crate::harness::binary;
use crate::harness::node::{Node, NodeDir};

/// Returns the absolute path of a file of the manual.
fn docs(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("docs").join(path)
}

/// Runs a command that needs no node. The environment is empty, so the terminal cannot affect the output.
fn ashlar(arguments: &[&str]) -> Output {
    Command::new(binary::path()).args(arguments).env_clear().output().unwrap()
}

/// Starts a node with one device file, like `ashlar serve` without options, but on free ports.
fn start_node(dir: &NodeDir) -> Node {
    let config = std::fs::read_to_string(dir.config()).unwrap();
    let device = format!("[[device]]\nfile = {:?}\nsize = \"4GiB\"\n", dir.path("disk0"));
    std::fs::write(dir.config(), config + &device).unwrap();
    dir.start()
}
