//! The leader's task. The model of the data plane copies nothing, so a move never ends.

use super::cluster::node_id;
use super::model::{Cluster, GRACE, simulate};
use super::{sleep_ms, wait_until};
use crate::service::*;
use ashlar_api::{Health, Phase};
use ashlar_env::Clock;
use ashlar_state::testing::{log_volume, name};
use ashlar_state::{Action, NodeId};

const GRACE_MS: u64 = GRACE.as_millis() as u64;

/// Joins the fourth machine, and returns its handle and id.
async fn join_spare(cluster: &Cluster) -> (ControlHandle, NodeId) {
    cluster.start(3, Startup::Join(cluster.token(0).await));
    (cluster.ready(3).await.control, node_id(cluster, 3))
}

async fn voters(control: &ControlHandle) -> Vec<NodeId> {
    let members = control.cluster_status().await.unwrap().members;
    members.into_iter().filter(|(_, member)| member.is_voter).map(|(node, _)| node).collect()
}

async fn health(control: &ControlHandle) -> Health {
    let state = control.state();
    status_view(&state, &control.live(&state, Scope::Summary).await, None, Phase::Ready).health
}

#[test]
fn lost_voter_is_replaced_after_the_grace_period_if_there_is_a_spare() {
    simulate(1, async |cluster| {
        let [a, b, c] = [0, 1, 2].map(|index| node_id(&cluster, index));
        let (control, d) = join_spare(&cluster).await;
        cluster.crash(0);
        sleep_ms(&cluster.env, GRACE_MS - 5000).await;
        assert_eq!((voters(&control).await, health(&control).await), (vec![a, b, c], Health::Degraded));
        sleep_ms(&cluster.env, 15_000).await;
        assert_eq!((voters(&control).await, health(&control).await), (vec![b, c, d], Health::Ok));

        cluster.crash(1);
        sleep_ms(&cluster.env, GRACE_MS + 10_000).await;
        assert_eq!((voters(&control).await, health(&control).await), (vec![b, c, d], Health::Degraded));
        cluster.start(0, Startup::Normal);
        sleep_ms(&cluster.env, 10_000).await;
        assert_eq!(voters(&control).await, [a, c, d]);
    });
}

#[test]
fn draining_leader_hands_over_its_vote() {
    simulate(2, async |cluster| {
        let (control, _) = join_spare(&cluster).await;
        let node = control.cluster_status().await.unwrap().leader.unwrap();
        control.submit(Action::DrainNode { node, draining: true }).await.unwrap();
        sleep_ms(&cluster.env, 5000).await;
        let voters = voters(&control).await;
        assert!(voters.len() == 3 && !voters.contains(&node), "{voters:?}");
    });
}

#[test]
fn maintenance_postpones_healing_until_it_expires() {
    simulate(3, async |cluster| {
        cluster.process(2).control.submit(Action::CreateVolume(log_volume("db"))).await.unwrap();
        let (node, (control, spare)) = (node_id(&cluster, 2), join_spare(&cluster).await);
        control.add_device("/dev/x".into(), None, false).await.unwrap();
        let group = || control.state().catalog().groups()[&name("db")].clone();
        let until_ms = Some(cluster.env.wall_ms() + 2 * GRACE_MS);
        control.submit(Action::SetMaintenance { node, until_ms }).await.unwrap();
        wait_until(&cluster.env, "the group is handed over", || group().owner != node).await;

        cluster.crash(2);
        sleep_ms(&cluster.env, 2 * GRACE_MS - 20_000).await;
        assert!(group().is_replica_node(node) && voters(&control).await.contains(&node));
        sleep_ms(&cluster.env, 30_000).await;
        assert!(group().is_replica_node(spare) && voters(&control).await.contains(&spare));
        let state = control.state();
        let rebuild = status_view(&state, &control.live(&state, Scope::Summary).await, None, Phase::Ready)
            .rebuild
            .unwrap();
        assert_eq!((rebuild.groups, rebuild.causes), (1, vec!["heal".to_owned()]));
    });
}
