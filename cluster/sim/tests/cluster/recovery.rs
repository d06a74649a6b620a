//! Recoveries from the loss of data directories, and from outdated nodes.

use ashlar_cluster_sim::cluster::recovery::rollback::{self, Return};
use ashlar_cluster_sim::cluster::recovery::{self, found_groups, scripts};
use ashlar_cluster_sim::nodes::Planted;

use crate::cluster::assert_race_detects;

#[test]
fn disasters_lose_no_acknowledged_write() {
    crate::run_seeds(5, recovery::MARKS, recovery::run);
}

#[test]
fn planted_opening_from_a_stale_replica_is_found() {
    assert_race_detects("planted_opening", scripts::stale_survivor, &["register"], |planted| {
        planted.engine.open_stale_replica = true;
    });
}

#[test]
fn planted_collection_on_a_recovered_state_is_found() {
    assert_race_detects("planted_collection", scripts::outdated_backup, &["liveness"], |planted| {
        planted.node.collect_on_recovered_state = true;
    });
}

#[test]
fn a_rolled_back_replica_discards_no_write() {
    crate::run_seeds(4, &["recovery: a group diverged"], |seed| {
        scripts::rolled_back_replica("a_rolled_back_replica_discards", seed, Planted::default())
    });
}

#[test]
fn planted_neglect_of_an_unseen_replica_is_found() {
    let mut planted = Planted::default();
    planted.log.forget_unseen = true;
    let failure =
        (0..4).find_map(|seed| scripts::rolled_back_replica("planted_neglect", seed, planted).err());
    let failure = failure.expect("the planted bug is detected");
    assert_eq!(failure.check, "register", "{failure}");
}

#[test]
fn a_rolled_back_replica_is_detected_on_a_node_without_the_master_key() {
    crate::run_seeds(2, &[], |seed| {
        let case = [Return::WithoutKey, Return::WithoutKeyAfterRemoval][(seed % 2) as usize];
        rollback::run("a_rolled_back_replica_is_detected_on", seed, case)
    });
}

#[test]
fn a_rolled_back_replica_is_detected_once_the_missing_disk_returns() {
    crate::run_seeds(
        2,
        &["rollback: a takeover has swept a leaving store", "rollback: WithoutProof"],
        |seed| {
            let case = [Return::DiskByDisk, Return::WithoutProof][(seed % 2) as usize];
            rollback::run("a_rolled_back_replica_is_detected_once", seed, case)
        },
    );
}

#[test]
fn a_node_without_an_overdue_disk_frees_its_space_and_still_proves_a_rollback() {
    crate::run_seeds(1, &["rollback: AfterGracePeriod"], |seed| {
        rollback::run("a_node_without_an_overdue_disk", seed, Return::AfterGracePeriod)
    });
}

#[test]
fn all_addresses_change_at_once() {
    crate::run_seeds(2, &[], |seed| scripts::renumbering("all_addresses", seed));
}

#[test]
fn unlisted_disks_start_no_recovery() {
    crate::run_seeds(1, &[], |seed| scripts::unlisted_disks("unlisted_disks", seed));
}

#[test]
fn groups_that_no_state_lists_are_found() {
    crate::run_seeds(4, found_groups::MARKS, |seed| found_groups::lost_state("groups_that_no_state", seed));
}

#[test]
fn a_clone_that_no_state_lists_reads_its_inherited_blocks() {
    crate::run_seeds(1, &[], |seed| found_groups::lost_clone("a_clone_that_no_state", seed));
}

#[test]
fn groups_of_a_returning_node_are_found() {
    crate::run_seeds(1, &[], |seed| found_groups::returning_node("groups_of_a_returning", seed));
}

#[test]
fn groups_on_a_disk_that_moves_during_the_audit_are_retained() {
    crate::run_seeds(4, &[], |seed| found_groups::disk_moved_during_audit("groups_on_a_disk_that", seed));
}

#[test]
fn a_rolled_back_lane_retains_the_history_of_the_other_lane() {
    crate::run_seeds(5, &["rollback: compared during the deletion"], |seed| {
        rollback::in_one_lane("a_rolled_back_lane", seed)
    });
}
