//! The release build contains no code for tests: no feature `testing`, and no simulator.

use std::process::Command;

use crate::Violation;

/// The packages of the release build.
pub const PACKAGES: [&str; 3] = ["ashlar", "ashlar-load", "ashlar-perf"];

const SIMULATORS: [&str; 3] = ["ashlar-sim", "ashlar-target-sim", "ashlar-cluster-sim"];

/// Checks the crates and features that Cargo resolves for a build of `packages` without their tests.
pub fn check(packages: &[&str]) -> Vec<Violation> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--frozen", "--edges=normal", "--prefix=none", "--format={p}|{f}|"])
        .args(packages.iter().map(|name| format!("--package={name}")))
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let tree = String::from_utf8_lossy(&output.stdout);
    let mut found = Vec::new();
    for line in tree.lines().filter(|line| line.starts_with("ashlar")) {
        let (name, _) = line.split_once(' ').expect("a version follows the name");
        let features = line.rsplit('|').nth(1).expect("the format has the features");
        if SIMULATORS.contains(&name) {
            found.push(Violation::new("Cargo.toml", 0, format!("the build contains {name}")));
        }
        if features.split(',').any(|feature| feature == "testing") {
            found.push(Violation::new("Cargo.toml", 0, format!("the build enables {name}/testing")));
        }
    }
    found.sort();
    found.dedup();
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simulators_and_indirectly_enabled_features_are_reported() {
        let found = check(&["ashlar-cluster-sim"]);
        for what in ["the build contains ashlar-sim", "the build enables ashlar-peer/testing"] {
            assert!(found.iter().any(|violation| violation.what == what), "{found:?}");
        }
    }
}
