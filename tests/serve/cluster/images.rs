//! Image transfers in a cluster that loses a node.

use super::failover::{name_of, replicated, run_eventually};
use crate::harness::image::{finish, noise, start, start_slow_import};

#[test]
#[ignore = "waits for a failover; the full tier runs it"]
fn an_import_survives_a_failover_and_the_degraded_cluster_exports_it() {
    let (dirs, [_first, second, third]) = replicated();
    let (files, data) = (dirs[2].path(""), noise(32 << 20));
    std::fs::write(files.join("in.raw"), &data).unwrap();
    let (import, partial) =
        start_slow_import(&third, &files, &format!("in.raw vm --node {}", name_of(&second)));
    second.crash();
    run_eventually(&third, &format!("volume set {partial} --iops-max none"));
    finish(import, 0, "");

    finish(start(&third, &files, "volume export vm out.raw"), 0, "");
    assert!(std::fs::read(files.join("out.raw")).unwrap() == data);
    let counts = third.client.status().unwrap().counts;
    assert_eq!((counts.volumes, counts.snapshots, counts.targets, counts.hosts), (2, 0, 1, 0));
}
