//! The faults of [`Cluster::live`] on four nodes, with the erasure code 2+2. Each node has a store for shards, and the
//! first three also have the replicas of the log.

use ashlar_engine::ids::SegmentKind;
use ashlar_engine::stripe::Code;

use super::endings::Ending;
use super::*;

const FOUR_NODES: Size = Size { nodes: 4, ..THREE_NODES };

impl Cluster {
    fn with_erasure_code(mut self) -> Self {
        self.world.codes = Code::new(2, 2).into_iter().collect();
        self.world.code.set(Some(self.world.codes[0]));
        self.planner().of(StoreKind::Shards).set_replica_count(4);
        self
    }

    /// Marks which kinds of stripes a takeover has found.
    pub(super) fn note_stripes(&self, lane: &SimLane) {
        let status = lane.replication_status().shards;
        if status.stripes > 0 {
            self.mark("a takeover found stripes");
        }
        if status.degraded_stripes > 0 {
            self.mark("a takeover found degraded stripes");
        }
    }

    /// Creates the lane, and writes until it has committed a stripe.
    pub(super) async fn create_with_stripes(&self) -> SimLane {
        let lane = self.create().await;
        while self.control_state.auditor.nodes_of_lists().iter().all(|list| list.needed == 1) {
            self.wait_idle(&self.work(&lane)).await;
            lane.encode_all().await.expect("all nodes are up");
        }
        lane
    }
}

/// Runs `body` on a cluster with an erasure code.
fn simulate_encoded<F: Future<Output = ()> + 'static>(
    seed: u64,
    profile: Profile,
    marks: &mut Marks,
    configure: impl FnOnce(&mut Setup),
    body: impl FnOnce(Cluster) -> F,
) -> Result<u64, Failure> {
    let configure = |config: &mut Setup| {
        // The hosts overwrite their few blocks so often that no segment stays nearly full.
        config.encode_live_percent_min = 1;
        configure(config);
    };
    simulate_on(FOUR_NODES, seed, profile, marks, configure, |cluster| body(cluster.with_erasure_code()))
}

#[test]
fn stripes_lose_nothing() {
    let seeds = crate::seeds::seeds(0..3);
    let (_, marks) = scenario::all(seeds.clone(), |seed, marks| {
        simulate_encoded(seed, Profile::swarm(seed), marks, |_| {}, Cluster::live)
    });
    if seeds.end - seeds.start >= 12 {
        assert_eq!(
            marks.missing(&["a takeover found stripes", "a takeover found degraded stripes"]),
            [""; 0]
        );
    }
}

#[test]
fn stripes_survive_each_ending() {
    for (seed, ending) in (0..).zip([Ending::LoseNodes, Ending::LoseRecord, Ending::ReplaceNodes]) {
        let body = move |mut cluster: Cluster| async move {
            let lane = cluster.create_with_stripes().await;
            cluster.end_with(ending, lane, &Members { nodes: (0..4).collect(), ..Members::first(3) }).await;
        };
        let result = simulate_encoded(seed, Profile::fault_free(), &mut Marks::default(), as_on_a_node, body);
        result.unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn listing_an_unsealed_parity_shard_is_detected() {
    let plant = |config: &mut Setup| config.planted.free_before_parity = true;
    let body = |cluster: Cluster| async move { drop(cluster.create_with_stripes().await) };
    let result = simulate_encoded(0, Profile::fault_free(), &mut Marks::default(), plant, body);
    assert_violates(&result.expect_err("the planted bug is detected"), 1, "before it is durable");
}

#[test]
fn a_shard_that_no_list_has_is_awaited_although_its_store_is_leaving() {
    let configure = |config: &mut Setup| config.encode_live_percent_min = 1;
    script_on(Size { nodes: 6, ..THREE_NODES }, 1, configure, async |mut cluster: Cluster| {
        cluster.world.codes = Code::new(2, 1).into_iter().collect();
        cluster.world.code.set(Some(cluster.world.codes[0]));
        let shards = cluster.planner().of(StoreKind::Shards);
        shards.set_copysets(&[[3, 4, 5]]);
        cluster.create_with_stripes().await.close().await.unwrap();
        cluster.replace_node(4).await;
        shards.replace(4, 1);
        let lane = cluster.reopen().await;
        cluster.control_state.refuses_checkpoints.set(true);
        assert!(matches!(lane.rebuild(|_, _| {}).await, Err(LaneError::Unavailable(_))));
        assert!(cluster.chunks_on(1).iter().any(|stat| stat.id.kind == SegmentKind::Shard));
        lane.abandon().await;

        // Only the shards on nodes 3 and 1 can decode the stripes now. No list has the latter.
        cluster.control_state.refuses_checkpoints.set(false);
        cluster.replace_node(5).await;
        shards.replace(1, 2);
        let lane = cluster.reopen().await;
        lane.loaded().await.unwrap();
        lane.update_status().await;
        assert_eq!((lane.unreachable_segments(), lane.lost_segments()), (0, 0));
        cluster.crash(1);
        cluster.notice_crashes().await;
        lane.update_status().await;
        assert_eq!(lane.lost_segments(), 0);
        assert_ne!(lane.unreachable_segments(), 0);
    });
}
