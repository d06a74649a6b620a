//! Snapshot exports, imports, and the order of a volume's successive writers.

use ashlar_cluster_sim::cluster::transfer::{contents, fencing, space};

use crate::run_seeds;

#[test]
fn exports_equal_their_snapshots() {
    run_seeds(8, contents::MARKS, contents::run);
}

#[test]
fn next_host_waits_for_the_writes_of_a_detached_one() {
    run_seeds(4, &["fencing: detached during a write"], fencing::host_after_host);
}

#[test]
fn restore_waits_for_the_writes_of_a_detached_host() {
    run_seeds(8, &["fencing: restore timed out"], fencing::restore_after_host);
}

#[test]
fn import_is_ordered_between_hosts() {
    let marks = ["fencing: detached during a write", "fencing: attached during an import's write"];
    run_seeds(6, &marks, fencing::import_between_hosts);
}

#[test]
fn late_write_of_a_session_is_refused() {
    run_seeds(2, &["fencing: late write refused"], fencing::late_write_of_a_session);
}

#[test]
fn rollback_suspends_an_import() {
    run_seeds(2, &[], fencing::import_after_rollback);
}

#[test]
fn import_leaves_the_host_reserve() {
    run_seeds(1, &[], space::import);
}

#[test]
fn flattening_is_refused_beside_another_or_without_a_report() {
    run_seeds(1, &[], space::flattening_admission);
}

#[test]
fn stopped_flattening_frees_its_copies() {
    run_seeds(1, &[], space::flattening);
}

#[test]
fn further_replica_waits_for_space_but_a_repair_does_not() {
    run_seeds(1, &[], space::further_replica);
}

#[test]
fn encoding_waits_at_the_host_reserve() {
    run_seeds(1, &[], space::encoding_in_a_large_pool);
}

#[test]
fn encoding_waits_for_space() {
    run_seeds(1, &[], space::encoding);
}

#[test]
fn reservation_survives_a_restart() {
    run_seeds(1, &[], space::reservation_of_a_closed_group);
}

#[test]
fn reservation_ends_despite_a_restart() {
    run_seeds(1, &[], space::release_during_a_restart);
}
