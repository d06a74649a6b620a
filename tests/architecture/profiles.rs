//! The profile `release` optimises only the crates that it lists. A crate of the data path that is missing from the
//! list would make I/O slow without any error.

use crate::Violation;
use crate::dependencies::Package;

/// The dependencies of optimised crates that need no optimisation. This rule cannot see calls: a function of theirs that
/// runs for every I/O needs `#[inline]`, or a cache in its caller.
const OFF_THE_DATA_PATH: &[&str] = &[
    "ashlar-api",
    "ashlar-config",
    "ashlar-consensus",
    "ashlar-control",
    "ashlar-state",
    "async-channel",
    "async-trait",
    "base64",
    "clap",
    "comfy-table",
    "futures-channel",
    "getrandom",
    "hex",
    "loom",
    "md-5",
    "plotters",
    "rcgen",
    "serde",
    "serde_json",
    "sha1",
    "sha3",
    "signal-hook",
    "thiserror",
    "tracing",
    "vhost",
    "x509-cert",
];

/// Checks the table `profile.release.package` of the root `manifest` against the direct dependencies of `packages`.
pub fn check(manifest: &str, packages: &[Package]) -> Vec<Violation> {
    let (_, table) = manifest.split_once("[profile.release.package]\n").expect("the manifest has the table");
    let entries =
        table.lines().take_while(|line| !line.starts_with('[')).filter(|line| !line.starts_with('#'));
    let (mut optimised, mut found) = (Vec::new(), Vec::new());
    for (name, level) in entries.filter_map(|entry| entry.split_once(".opt-level = ")) {
        match level {
            "3" => optimised.push(name),
            _ => found.push(format!("the profile `dist` would inherit level {level} for {name}")),
        }
    }
    for package in packages.iter().filter(|package| optimised.contains(&package.name.as_str())) {
        for name in package.dependencies.iter().filter(|it| !it.dev).map(|it| it.name.as_str()) {
            if !optimised.contains(&name) && !OFF_THE_DATA_PATH.contains(&name) {
                found.push(format!(
                    "{} uses {name}: optimise {name}, or list it as off the data path",
                    package.name
                ));
            }
        }
    }
    found.into_iter().map(|what| Violation::new("Cargo.toml", 0, what)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dependencies::Dependency;

    #[test]
    fn an_unoptimised_dependency_and_a_lowered_level_are_reported() {
        let dependencies =
            ["listed", "forgotten", "serde"].map(|name| Dependency { name: name.into(), dev: false });
        let engine =
            Package { name: "engine".into(), dependencies: dependencies.into(), ..Package::default() };
        let manifest =
            "[profile.release.package]\nengine.opt-level = 3\nlisted.opt-level = 3\ncli.opt-level = 1\n";
        let found = check(manifest, &[engine]);
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(
            found[0].what.contains("level 1 for cli") && found[1].what.contains("uses forgotten"),
            "{found:?}"
        );
    }
}
