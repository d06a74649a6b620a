//! Encrypted groups, with rotations and faults of the master keys.

use ashlar_cluster_sim::cluster::encryption::{self, HEALING_MARKS, MARKS};
use ashlar_cluster_sim::cluster::sites;
use ashlar_state::Compression;

#[test]
fn encrypted_groups_under_faults() {
    crate::run_seeds(1, MARKS, encryption::run);
}

#[test]
fn encrypted_groups_without_faults() {
    crate::run_seeds(1, &["keys: rotated"], encryption::run_without_faults);
}

#[test]
fn encrypted_healing() {
    crate::run_seeds(1, HEALING_MARKS, encryption::run_healing);
}

#[test]
fn encrypted_keyless_storage() {
    crate::run_seeds(1, HEALING_MARKS, encryption::run_with_keyless_storage);
}

#[test]
fn encrypted_mirror() {
    crate::run_seeds(1, &["keys: devices searched"], sites::run_encrypted);
}

#[test]
fn a_node_with_the_key_takes_over_from_replicas_without_it() {
    crate::run_seeds(2, &[], |seed| {
        encryption::replicas_without_key("a_node_with_the_key", seed).map(|(report, _)| report)
    });
}

/// The seed has clones and a dedup domain.
#[test]
fn encryption_is_deterministic() {
    let hashes = || {
        let report = encryption::run(0).unwrap_or_else(|failure| panic!("{failure}"));
        (report.event_hash, report.disk_hashes)
    };
    assert_eq!(hashes(), hashes());
}

#[test]
fn plaintext_is_found_without_encryption() {
    let stamped = Compression::ALL.map(|it| (encryption::run_unencrypted(it), "a stamped sector"));
    for (result, kind) in
        stamped.into_iter().chain([(encryption::run_with_unencrypted_filler(), "a repeated word")])
    {
        let Err(failure) = result else { panic!("{kind} was not found") };
        assert!(failure.check == "plaintext" && failure.message.contains(kind), "{failure}");
    }
}
