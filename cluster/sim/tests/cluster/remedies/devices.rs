//! The replacement of disks, and the remedies of the findings about devices.

use ashlar_cluster_sim::cluster::remedies::devices::{self, Bay, Condition, Place};

use crate::run_seeds;

fn replace_everywhere(test: &str, condition: Condition) {
    for place in [Place::SingleNode, Place::Replica, Place::Owner] {
        for bay in [Bay::Same, Bay::Other] {
            println!("{place:?}, {bay:?} bay");
            run_seeds(1, &[], |seed| Ok(devices::replacement(test, seed, condition, bay, place)?.0));
        }
    }
}

#[test]
fn a_dead_disk_is_replaced() {
    replace_everywhere("a_dead_disk_is_replaced", Condition::Dead);
}

#[test]
fn a_failing_disk_is_replaced() {
    replace_everywhere("a_failing_disk_is_replaced", Condition::Failing);
}

#[test]
fn a_healthy_disk_is_replaced() {
    replace_everywhere("a_healthy_disk_is_replaced", Condition::Healthy);
}

#[test]
fn an_interrupted_replacement_can_be_repeated() {
    for bay in [Bay::Same, Bay::Other] {
        run_seeds(2, &[], |seed| {
            Ok(devices::interrupted_replacement("an_interrupted_replacement", seed, bay)?.0)
        });
    }
}

#[test]
fn the_last_current_replica_is_not_abandoned() {
    run_seeds(1, &[], |seed| Ok(devices::last_current_replica("the_last_current_replica", seed)?.0));
}

#[test]
fn a_returning_device_does_not_pass_for_empty() {
    run_seeds(2, &[], |seed| Ok(devices::removal_of_a_returning_device("a_returning_device", seed)?.0));
}

#[test]
fn a_failed_drain_is_taken_back_or_repeated() {
    run_seeds(1, &[], |seed| Ok(devices::failed_drain("a_failed_drain_is", seed)?.0));
}

#[test]
fn an_unreliable_disk_returns_until_it_is_replaced() {
    run_seeds(1, &[], |seed| Ok(devices::unreliable_disk("an_unreliable_disk", seed)?.0));
}

#[test]
fn a_second_fault_stops_a_replacement() {
    run_seeds(1, &[], |seed| Ok(devices::second_fault_during_replacement("a_second_fault_stops", seed)?.0));
}

#[test]
fn a_drain_names_the_closed_group_that_it_waits_for() {
    run_seeds(1, &[], |seed| Ok(devices::closed_group("a_drain_names_the_closed", seed)?.0));
}

#[test]
fn an_unreadable_disk_is_abandoned_after_its_drain() {
    run_seeds(1, &[], |seed| Ok(devices::unreadable_disk("an_unreadable_disk_is", seed, false)?.0));
}

#[test]
fn an_unreadable_failed_disk_is_abandoned_after_its_drain() {
    run_seeds(1, &[], |seed| Ok(devices::unreadable_disk("an_unreadable_failed_disk", seed, true)?.0));
}
