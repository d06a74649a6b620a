//! Hosts that answer no probes. Their gateways never learn that a session has been abandoned.

use ashlar_env::{Volume, VolumeError};
use ashlar_forwarding::{Route, Way};
use ashlar_sim::SimEnv;
use ashlar_sim::conformance::sleep;

use crate::cluster::{NODES, Node, data, issuer, ms, write};
use crate::scenarios::{Real, read, real, run};

/// Serves `volume` on node `owner`, and routes all nodes to it.
fn serve(nodes: &[Node<Real>; NODES], volume: &Real, owner: usize, epoch: u64) {
    for (index, node) in nodes.iter().enumerate() {
        if index == owner {
            node.forwarded
                .set_route(Route { epoch, way: Way::Local(node.owner.serve(volume.clone(), epoch)) });
        } else {
            node.route(owner, epoch);
        }
    }
}

/// A session of a host that answers no probes.
pub struct Session<'a, V> {
    node: &'a Node<V>,
    host: u8,
    number: u64,
}

impl<'a, V: Volume> Session<'a, V> {
    pub async fn open(env: &SimEnv, node: &'a Node<V>, host: u8, number: u64) -> Self {
        // The owner's estimate of the start has a margin that grows with the session's age.
        sleep(env, ms(200)).await;
        node.sessions.open_without_probes(number);
        Self { node, host, number }
    }

    /// Returns true if the write has succeeded, and false if the session has been revoked.
    async fn write(&self, lba: u64, value: u64) -> bool {
        let result =
            self.node.forwarded.execute(issuer(self.host, self.number), write(lba, data(value, 0))).await;
        let is_revoked = self.node.sessions.disconnected.borrow().contains(&self.number);
        assert_eq!(result.err(), is_revoked.then_some(VolumeError::NotServed));
        !is_revoked
    }
}

#[test]
fn a_late_write_revokes_its_session_on_every_pair_of_paths() {
    for (first, second) in [(0, 0), (0, 1), (1, 0), (1, 1), (1, 2)] {
        for has_written in [false, true] {
            run(async move |_, env, nodes| {
                serve(&nodes, &real(&env), 0, 2);
                // The retry arrives in the older session, which had the volume to itself before.
                let retrying = Session::open(&env, &nodes[second], 1, 1).await;
                assert!(retrying.write(0, 1).await);
                let abandoned = Session::open(&env, &nodes[first], 1, 2).await;
                assert!(!has_written || abandoned.write(8, 1).await);
                assert!(retrying.write(0, 3).await);
                // A harmless write of the abandoned session must not vouch for the next one.
                assert!(abandoned.write(9, 2).await);
                assert!(!abandoned.write(0, 2).await);
                assert_eq!(read(&nodes[2].forwarded, 0).await, 3);
                assert!(Session::open(&env, &nodes[first], 1, 3).await.write(0, 4).await);
            });
        }
    }
}

#[test]
fn a_retry_in_a_session_that_answers_probes_counts_too() {
    run(async |_, env, nodes| {
        serve(&nodes, &real(&env), 0, 2);
        let abandoned = Session::open(&env, &nodes[1], 1, 1).await;
        nodes[2].forwarded.execute(issuer(1, 2), write(0, data(3, 0))).await.unwrap();
        assert!(!abandoned.write(0, 2).await);
    });
}

#[test]
fn a_new_owner_trusts_only_sessions_that_are_younger_than_its_records() {
    for heir in [1, 2] {
        run(async move |_, env, nodes| {
            let volume = real(&env);
            serve(&nodes, &volume, 0, 2);
            let abandoned = Session::open(&env, &nodes[1], 1, 1).await;
            assert!(Session::open(&env, &nodes[0], 1, 2).await.write(0, 3).await);
            serve(&nodes, &volume, heir, 3);
            assert!(!abandoned.write(0, 2).await);
            assert_eq!(read(&nodes[1].forwarded, 0).await, 3);
            assert!(Session::open(&env, &nodes[1], 1, 3).await.write(0, 4).await);
        });
    }
}

#[test]
fn a_gateway_that_has_lost_its_lease_does_not_trust_its_clock() {
    run(async |control, env, nodes| {
        serve(&nodes, &real(&env), 0, 2);
        let abandoned = Session::open(&env, &nodes[1], 1, 1).await;
        control.freeze_clock(nodes[1].env.node(), ms(5000));
        assert!(Session::open(&env, &nodes[0], 1, 2).await.write(0, 3).await);
        sleep(&env, ms(5000)).await;
        nodes[1].forwarded.expire_unprovable_sessions();
        assert!(!abandoned.write(0, 2).await);
        assert!(Session::open(&env, &nodes[1], 1, 3).await.write(0, 4).await);
    });
}

#[test]
fn a_host_that_uses_its_paths_in_turn_keeps_one_of_them() {
    run(async |_, env, nodes| {
        serve(&nodes, &real(&env), 0, 2);
        let kept = Session::open(&env, &nodes[1], 1, 1).await;
        for number in 2..10 {
            let other = Session::open(&env, &nodes[2], 1, number).await;
            assert!(kept.write(0, number).await);
            assert!(!other.write(0, 0).await);
        }
    });
}

#[test]
fn hosts_that_share_blocks_keep_their_sessions() {
    run(async |_, env, nodes| {
        serve(&nodes, &real(&env), 0, 2);
        let hosts = [Session::open(&env, &nodes[1], 1, 1).await, Session::open(&env, &nodes[2], 2, 2).await];
        for value in 0..20 {
            assert!(hosts[value as usize % 2].write(0, value).await);
            sleep(&env, ms(500)).await;
        }
    });
}
