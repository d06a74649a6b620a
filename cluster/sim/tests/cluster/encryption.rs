//! Encrypted groups, with rotations and faults of the master keys.

use ashlar_cluster_sim::cluster::encryption::{self, HEALING_MARKS, MARKS};
use ashlar_cluster_sim::cluster::sites;
use ashlar_state::Compression;

/// Fewer seeds than this need not reach all marks.
const COVERAGE_SEEDS: u64 = 16;

/// Returns `items` if many seeds were requested, and otherwise none.
fn in_campaign<T>(items: &[T]) -> &[T] {
    if crate::from_environment("ASHLAR_SEEDS", 0) >= COVERAGE_SEEDS { items } else { &[] }
}

#[test]
fn encrypted_groups_under_faults() {
    crate::run_seeds(1, in_campaign(MARKS), encryption::run);
}

#[test]
fn encrypted_groups_without_faults() {
    crate::run_seeds(1, &["keys: rotated"], encryption::run_without_faults);
}

#[test]
fn encrypted_healing() {
    crate::run_seeds(1, in_campaign(HEALING_MARKS), encryption::run_healing);
}

#[test]
fn encrypted_keyless_storage() {
    crate::run_seeds(1, in_campaign(HEALING_MARKS), encryption::run_with_keyless_storage);
    // A pin to a node without the master key was accepted, and never took effect.
    for seed in in_campaign(&[0x6e]) {
        encryption::run_with_keyless_storage(*seed).unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn encrypted_replication() {
    crate::run_seeds(1, &["keys: devices searched"], sites::run_encrypted);
}

/// The seed has clones and a dedup domain.
#[test]
fn encryption_is_deterministic() {
    let hashes = || {
        let report = encryption::run(3).unwrap_or_else(|failure| panic!("{failure}"));
        (report.event_hash, report.disk_hashes)
    };
    assert_eq!(hashes(), hashes());
}

#[test]
fn plaintext_is_found_without_encryption() {
    let stamped = Compression::ALL.map(|it| (encryption::run_unencrypted(it), "a stamped sector"));
    for (result, kind) in
        stamped.into_iter().chain([(encryption::run_with_unencrypted_ballast(), "a repeated word")])
    {
        let Err(failure) = result else { panic!("{kind} was not found") };
        assert!(failure.check == "plaintext" && failure.message.contains(kind), "{failure}");
    }
}
