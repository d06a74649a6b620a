//! A lane whose first two stores are in one site, and whose third is in another.

use ashlar_engine::ids::StoreSet;
use ashlar_engine::log::Coordinator;
use ashlar_engine::segment::Sites;
use ashlar_env::join::join;

use super::takeover::{read, write};
use super::*;

const EAST: StoreSet = StoreSet(0b011);
const WEST: StoreSet = StoreSet(0b100);

fn declare_live(cluster: &Cluster, live: StoreSet) {
    cluster.control_state.sites.replace(Some(Sites { members: vec![EAST, WEST], live }));
}

#[test]
fn writes_need_the_other_site_until_it_is_declared_down() {
    script(1, as_on_a_node, |cluster| async move {
        declare_live(&cluster, EAST.with(WEST));
        let lane = cluster.create().await;
        write(&lane, 0, 1).await.unwrap();
        let committed = cluster.control_state.commits.record(LANE).unwrap().root;
        cluster.crash(2);
        assert_eq!(write(&lane, 1, 2).await, Err(DiskError::Gone));
        assert!(lane.reclaim_space().await.is_err());
        assert_eq!(cluster.control_state.commits.record(LANE).unwrap().root, committed);
        assert!(lane.replication_status().lacks_site);

        let steps = [true, false].map(async |is_writer| {
            if is_writer {
                return write(&lane, 1, 3).await.unwrap();
            }
            cluster.sleep(SHORT).await;
            declare_live(&cluster, EAST);
        });
        let (_, time) = cluster.timed(join(steps)).await;
        assert!(time > SHORT && time < SHORT + SHORT / 4, "{time:?}");

        // The node has a lease again, but does not serve its store yet.
        declare_live(&cluster, EAST.with(WEST));
        write(&lane, 1, 4).await.unwrap();
        lane.reclaim_space().await.unwrap();
        cluster.restart(2);
        cluster.rebuild_all(&lane).await;
        cluster.crash(2);
        assert_eq!(write(&lane, 1, 5).await, Err(DiskError::Gone));
        assert_eq!((read(&lane, 1).await, lane.failure()), (Ok(4), None));
    });
}

#[test]
fn recovery_needs_the_other_site_unless_the_minimum_is_one() {
    script(2, as_on_a_node, |cluster| async move {
        declare_live(&cluster, EAST.with(WEST));
        let lane = cluster.create().await;
        write(&lane, 0, 1).await.unwrap();
        lane.abandon().await;
        cluster.crash(2);
        assert!(matches!(cluster.open(Some(2)).await, Err(LaneError::Unavailable(_))));
        cluster.planner().set_min_replicas(1);
        write(&cluster.open(Some(2)).await.unwrap(), 0, 2).await.unwrap();
    });
}
