//! The catalogue of findings, by topic. `ashlar explain` and `docs/reference/findings.md` are generated from it.
//!
//! Each cause with its own remedy has its own code. Each remedy has a test that is named after the code.

use super::Definition;

/// Defines a static [`Definition`] for each entry, and lists all of them in `ALL`. An entry has this form:
///
/// ```text
/// TARGET_WITHOUT_HOSTS = "target_without_hosts", Warning, Target,
/// "A target has volumes, but admits no host.",
/// remedy "Allow a host." ["ashlar target allow {target} HOST"];
/// ```
macro_rules! definitions {
    ($(
        $name:ident = $code:literal, $severity:ident, $subject:ident, $description:literal,
        $(remedy $text:literal [$($command:literal),*]),+;
    )*) => {
        $(
            #[doc = $description]
            pub static $name: super::Definition = super::Definition {
                code: $code,
                severity: super::super::Severity::$severity,
                subject: super::super::SubjectKind::$subject,
                description: $description,
                remedies: &[$(super::super::RemedyTemplate { text: $text, commands: &[$($command),*] }),+],
            };
        )*

        pub(super) static ALL: &[&super::Definition] = &[$(&$name),*];
    };
}

pub mod backups;
pub mod cluster;
pub mod data;
pub mod devices;
pub mod hardware;
pub mod integrity;
pub mod node;
pub mod protection;
pub mod security;
pub mod space;

/// The title of each topic, with its definitions.
pub static TOPICS: &[(&str, &[&Definition])] = &[
    ("Cluster", cluster::ALL),
    ("Nodes", node::ALL),
    ("Devices", devices::ALL),
    ("The condition of disks", hardware::ALL),
    ("Space", space::ALL),
    ("Groups and volumes", data::ALL),
    ("Integrity", integrity::ALL),
    ("Access and keys", security::ALL),
    ("Backups", backups::ALL),
    ("Schedules, mirrors and recovery", protection::ALL),
];

/// Returns all definitions.
pub fn all() -> impl Iterator<Item = &'static Definition> {
    TOPICS.iter().flat_map(|(_, definitions)| definitions.iter().copied())
}
