//! Disk images for the tests of `volume import` and `volume export`.

use std::path::Path;
use std::process::{Child, Stdio};

use super::node::Node;
use super::random::Random;

/// Returns incompressible data.
pub fn noise(bytes: usize) -> Vec<u8> {
    let mut random = Random::new(bytes as u64);
    std::iter::repeat_with(|| random.next_u64().to_le_bytes()).flatten().take(bytes).collect()
}

/// Starts the command `line` in `directory`.
pub fn start(node: &Node, directory: &Path, line: &str) -> Child {
    let mut command = node.cli_command();
    command.args(line.split(' ')).current_dir(directory);
    command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Waits until a command exits with `code` and has printed `text` to standard error. Returns all of that output.
#[track_caller]
pub fn finish(child: Child, code: i32, text: &str) -> String {
    let output = child.wait_with_output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(code) && stderr.contains(text), "{}: {stderr}", output.status);
    stderr
}

/// Starts a throttled import, and waits for its first write. Returns the process and the partial volume's name.
pub fn start_slow_import(node: &Node, directory: &Path, arguments: &str) -> (Child, String) {
    let child = start(node, directory, &format!("volume import {arguments} --iops-max 1"));
    let mut partial = None;
    node.wait_until("the import writes", || {
        let mut volumes = node.client.volumes().into_iter().flat_map(|list| list.volumes);
        partial = volumes.find(|it| it.name.ends_with(".partial") && it.io.is_some_and(|io| io.writes > 0));
        partial.is_some()
    });
    (child, partial.unwrap().name)
}
