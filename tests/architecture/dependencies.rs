//! Allowed dependencies between crates. `env` and `codec` depend on no workspace crate. Targets, volumes and
//! the engine depend on `env` and `codec`, and both targets on `target-common`. `runtime` and `sim` implement
//! `env`. Only the binary, `platform` and `daemon` depend on `runtime`. The host drivers use the API
//! without its server.

use crate::Violation;

/// A workspace crate, as reported by Cargo.
#[derive(Clone, Debug, Default)]
pub struct Package {
    pub name: String,
    /// Path of the manifest, relative to the repository root.
    pub manifest: String,
    /// The manifest's text.
    pub text: String,
    pub dependencies: Vec<Dependency>,
}

#[derive(Clone, Debug)]
pub struct Dependency {
    pub name: String,
    /// True for a dev-dependency, which only tests, examples and benches use.
    pub dev: bool,
}

/// The dependency rules for one crate.
struct Row {
    name: &'static str,
    /// Workspace crates that it may depend on.
    ours: &'static [&'static str],
    /// Additional workspace crates that its tests and benches may depend on.
    tests: &'static [&'static str],
    /// True if it must be deterministic: no dependency may make system calls, read a clock or generate random
    /// numbers.
    pure: bool,
}

const fn row(
    name: &'static str,
    ours: &'static [&'static str],
    tests: &'static [&'static str],
    pure: bool,
) -> Row {
    Row { name, ours, tests, pure }
}

const TABLE: &[Row] = &[
    row("ashlar-env", &[], &[], true),
    row("ashlar-codec", &[], &[], true),
    row("ashlar-crypto", &[], &[], true),
    // TLS draws its own random numbers, as in `ashlar-peer`.
    row("ashlar-tls", &["ashlar-crypto"], &[], true),
    row("ashlar-erasure", &[], &[], true),
    row("ashlar-nvme", &["ashlar-env"], &["ashlar-nvme"], true),
    row("ashlar-sim", &["ashlar-env"], &[], true),
    row("ashlar-runtime", &["ashlar-codec", "ashlar-env", "ashlar-nvme"], &["ashlar-sim"], false),
    row("ashlar-volume", &["ashlar-env", "ashlar-codec"], &["ashlar-sim"], true),
    row(
        "ashlar-engine",
        &["ashlar-env", "ashlar-codec", "ashlar-crypto", "ashlar-erasure"],
        &["ashlar-chunk-service", "ashlar-engine", "ashlar-peer", "ashlar-sim"],
        true,
    ),
    // TLS draws its own random numbers, but they change no message size and no decision.
    row("ashlar-peer", &["ashlar-env", "ashlar-codec"], &["ashlar-peer", "ashlar-sim"], true),
    row("ashlar-forwarding", &["ashlar-env", "ashlar-peer", "ashlar-volume"], &["ashlar-sim"], true),
    row(
        "ashlar-chunk-service",
        &["ashlar-engine", "ashlar-env", "ashlar-peer"],
        &["ashlar-codec", "ashlar-sim"],
        true,
    ),
    row("ashlar-target-common", &["ashlar-env", "ashlar-codec"], &[], true),
    row(
        "ashlar-nvmeof",
        &["ashlar-env", "ashlar-codec", "ashlar-crypto", "ashlar-target-common", "ashlar-tls"],
        &["ashlar-sim", "ashlar-volume"],
        true,
    ),
    row(
        "ashlar-iscsi",
        &["ashlar-env", "ashlar-codec", "ashlar-target-common"],
        &["ashlar-sim", "ashlar-target-sim", "ashlar-volume"],
        true,
    ),
    row("ashlar-vhost", &["ashlar-env", "ashlar-target-common"], &["ashlar-sim", "ashlar-target-sim"], true),
    row(
        "ashlar-target-sim",
        &[
            "ashlar-codec",
            "ashlar-env",
            "ashlar-iscsi",
            "ashlar-nvmeof",
            "ashlar-sim",
            "ashlar-vhost",
            "ashlar-volume",
        ],
        &[],
        true,
    ),
    row(
        "ashlar-cluster-sim",
        &[
            "ashlar-api",
            "ashlar-config",
            "ashlar-control",
            "ashlar-crypto",
            "ashlar-engine",
            "ashlar-env",
            "ashlar-member",
            "ashlar-mirror",
            "ashlar-node",
            "ashlar-sim",
            "ashlar-state",
            "ashlar-target-sim",
        ],
        &[],
        true,
    ),
    row("ashlar-config", &[], &[], true),
    row("ashlar-console", &[], &[], true),
    row("ashlar-state", &["ashlar-crypto", "ashlar-env"], &[], true),
    row("ashlar-api", &["ashlar-env", "ashlar-state"], &[], true),
    row("ashlar-client", &["ashlar-api", "ashlar-env", "ashlar-state"], &["ashlar-peer"], false),
    row(
        "ashlar-control",
        &["ashlar-api", "ashlar-env", "ashlar-member", "ashlar-state"],
        &["ashlar-sim"],
        false,
    ),
    row(
        "ashlar-mirror",
        &["ashlar-api", "ashlar-control", "ashlar-env", "ashlar-state"],
        &["ashlar-sim"],
        true,
    ),
    row(
        "ashlar-api-server",
        &[
            "ashlar-api",
            "ashlar-backup",
            "ashlar-client",
            "ashlar-control",
            "ashlar-env",
            "ashlar-mirror",
            "ashlar-peer",
            "ashlar-state",
        ],
        &[],
        false,
    ),
    row("ashlar-backup", &["ashlar-api", "ashlar-control", "ashlar-state"], &[], false),
    // Depends on redb for one module. The determinism rule covers its sources.
    row("ashlar-consensus", &["ashlar-env"], &["ashlar-consensus", "ashlar-sim"], false),
    row(
        "ashlar-member",
        &["ashlar-consensus", "ashlar-env", "ashlar-peer"],
        &["ashlar-member", "ashlar-sim"],
        true,
    ),
    row(
        "ashlar-node",
        &[
            "ashlar-api",
            "ashlar-config",
            "ashlar-control",
            "ashlar-engine",
            "ashlar-env",
            "ashlar-forwarding",
            "ashlar-iscsi",
            "ashlar-nvmeof",
            "ashlar-peer",
            "ashlar-chunk-service",
            "ashlar-state",
            "ashlar-vhost",
            "ashlar-volume",
        ],
        &["ashlar-sim"],
        true,
    ),
    row(
        "ashlar-platform",
        &[
            "ashlar-api",
            "ashlar-config",
            "ashlar-control",
            "ashlar-engine",
            "ashlar-env",
            "ashlar-node",
            "ashlar-runtime",
            "ashlar-state",
        ],
        &[],
        false,
    ),
    row(
        "ashlar-daemon",
        &[
            "ashlar-config",
            "ashlar-control",
            "ashlar-env",
            "ashlar-node",
            "ashlar-platform",
            "ashlar-runtime",
            "ashlar-state",
        ],
        &[],
        false,
    ),
    row(
        "ashlar-attach",
        &["ashlar-api", "ashlar-client", "ashlar-config", "ashlar-crypto", "ashlar-state", "ashlar-tls"],
        &[],
        false,
    ),
    row("ashlar-csi", &["ashlar-api", "ashlar-attach", "ashlar-share", "ashlar-state"], &[], false),
    row("ashlar-docker", &["ashlar-attach", "ashlar-share"], &[], false),
    row("ashlar-share", &["ashlar-api", "ashlar-attach", "ashlar-crypto", "ashlar-state"], &[], false),
    row(
        "ashlar-image",
        &["ashlar-api", "ashlar-client", "ashlar-initiator", "ashlar-nvmeof", "ashlar-state"],
        &[],
        false,
    ),
    row("ashlar-initiator", &["ashlar-codec", "ashlar-crypto", "ashlar-nvmeof", "ashlar-tls"], &[], false),
    row(
        "ashlar-load",
        &[
            "ashlar-codec",
            "ashlar-config",
            "ashlar-env",
            "ashlar-initiator",
            "ashlar-nvmeof",
            "ashlar-runtime",
            "ashlar-vhost",
        ],
        &["ashlar-iscsi"],
        false,
    ),
    row(
        "ashlar-perf",
        &["ashlar-consensus", "ashlar-engine", "ashlar-env", "ashlar-state"],
        &[
            "ashlar-codec",
            "ashlar-erasure",
            "ashlar-load",
            "ashlar-nvmeof",
            "ashlar-runtime",
            "ashlar-volume",
        ],
        false,
    ),
    row(
        "ashlar",
        &[
            "ashlar-api",
            "ashlar-api-server",
            "ashlar-attach",
            "ashlar-backup",
            "ashlar-client",
            "ashlar-codec",
            "ashlar-config",
            "ashlar-console",
            "ashlar-control",
            "ashlar-csi",
            "ashlar-daemon",
            "ashlar-docker",
            "ashlar-engine",
            "ashlar-env",
            "ashlar-image",
            "ashlar-iscsi",
            "ashlar-node",
            "ashlar-nvmeof",
            "ashlar-platform",
            "ashlar-runtime",
            "ashlar-share",
            "ashlar-state",
            "ashlar-vhost",
        ],
        &["ashlar-consensus", "ashlar-peer", "ashlar-sim", "ashlar-load", "ashlar-volume"],
        false,
    ),
];

/// Crates that a deterministic crate must not depend on. Dev-dependencies are exempt.
const IMPURE: [&str; 21] = [
    "async-std",
    "axum",
    "fastrand",
    "getrandom",
    "glommio",
    "glommio-ng",
    "hyper",
    "io-uring",
    "libc",
    "mio",
    "nix",
    "rand",
    "redb",
    "reqwest",
    "rtrb",
    "rustix",
    "smol",
    "socket2",
    "tokio",
    "tracing-subscriber",
    "ureq",
];

/// Crates that no workspace crate may depend on.
const NEVER: [&str; 4] = ["aws-lc-rs", "aws-lc-sys", "native-tls", "spdk-rs"];

/// The crates that may depend on OpenSSL.
const OPENSSL_USERS: [&str; 2] = ["ashlar-crypto", "ashlar-tls"];

pub fn check(packages: &[Package]) -> Vec<Violation> {
    packages.iter().flat_map(|package| check_one(package, packages)).collect()
}

fn check_one(package: &Package, all: &[Package]) -> Vec<Violation> {
    let violation = |what: String| Violation::new(&package.manifest, 0, what);
    let Some(row) = TABLE.iter().find(|row| row.name == package.name) else {
        return vec![violation(format!(
            "the crate {} is missing from the table of allowed dependencies",
            package.name
        ))];
    };
    let mut found = Vec::new();
    for Dependency { name, dev } in &package.dependencies {
        let allowed = row.ours.contains(&name.as_str()) || (*dev && row.tests.contains(&name.as_str()));
        if all.iter().any(|other| other.name == *name) && !allowed {
            found.push(violation(format!("{} may not depend on {name}", row.name)));
        }
        if row.pure && !dev && IMPURE.contains(&name.as_str()) {
            found.push(violation(format!("{} is deterministic and may not depend on {name}", row.name)));
        }
        if name.starts_with("openssl") && !OPENSSL_USERS.contains(&row.name) {
            found.push(violation(format!("only {OPENSSL_USERS:?} may depend on {name}")));
        }
        if NEVER.contains(&name.as_str()) {
            found.push(violation(format!("nothing may depend on {name}")));
        }
    }
    found
}

/// Checks that a crate inherits the workspace lints, including `unsafe_code = "forbid"`. Only the crates that
/// make system calls and that call ISA-L or libssl are exempt.
pub fn check_lints(package: &Package) -> Vec<Violation> {
    let inherits = package.text.contains("[lints]\nworkspace = true");
    if inherits || ["ashlar-runtime", "ashlar-erasure", "ashlar-tls"].contains(&package.name.as_str()) {
        return Vec::new();
    }
    vec![Violation::new(&package.manifest, 0, "the lints of the workspace are not inherited")]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn package(name: &str, dependencies: &[(&str, bool)]) -> Package {
        let make = |&(name, dev): &(&str, bool)| Dependency { name: name.to_owned(), dev };
        Package {
            name: name.to_owned(),
            manifest: format!("{name}/Cargo.toml"),
            text: String::new(),
            dependencies: dependencies.iter().map(make).collect(),
        }
    }

    fn count(packages: &[Package]) -> usize {
        check(packages).len()
    }

    #[test]
    fn only_allowed_edges_pass() {
        let all = |dependencies: &[(&str, bool)]| {
            [
                package("ashlar-nvmeof", dependencies),
                package("ashlar-env", &[]),
                package("ashlar-sim", &[]),
                package("ashlar-runtime", &[]),
            ]
        };
        assert_eq!(count(&all(&[("ashlar-env", false), ("zerocopy", false), ("ashlar-sim", true)])), 0);
        assert_eq!(count(&all(&[("ashlar-runtime", false)])), 1);
        assert_eq!(count(&all(&[("ashlar-runtime", true)])), 1);
        assert_eq!(count(&all(&[("ashlar-sim", false)])), 1);
    }

    #[test]
    fn deterministic_crates_have_no_impure_dependencies() {
        assert_eq!(count(&[package("ashlar-env", &[("tokio", false)])]), 1);
        assert_eq!(count(&[package("ashlar-env", &[("tokio", true)])]), 0);
        assert_eq!(count(&[package("ashlar-api-server", &[("tokio", false)])]), 0);
        assert_eq!(count(&[package("ashlar-api", &[("openssl", true)])]), 1);
    }

    #[test]
    fn unlisted_crate_is_reported() {
        assert_eq!(count(&[package("ashlar-new", &[])]), 1);
    }

    #[test]
    fn lints_must_be_inherited() {
        let mut env = package("ashlar-env", &[]);
        assert_eq!(check_lints(&env).len(), 1);
        env.text = "[lints]\nworkspace = true\n".into();
        assert!(check_lints(&env).is_empty());
    }
}
