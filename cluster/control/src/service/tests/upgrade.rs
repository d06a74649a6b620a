//! Rolling upgrades of a cluster of 3 nodes.

use super::model::{Cluster, simulate_at};
use super::{sleep_ms, wait_until};
use crate::service::*;
use ashlar_api::Phase;
use ashlar_state::testing::{NEXT_VERSION, new_host};
use ashlar_state::{Action, CLUSTER_VERSION};

fn restart(cluster: &Cluster, index: usize, version_max: u16) {
    cluster.crash(index);
    cluster.machines[index].version_max.set(version_max);
    cluster.start(index, Startup::Normal);
}

async fn upgrade(cluster: &Cluster, index: usize) {
    restart(cluster, index, NEXT_VERSION);
    cluster.ready(index).await;
    sleep_ms(&cluster.env, 3000).await;
}

#[test]
fn version_rises_with_the_last_node_and_then_keeps_older_ones_out() {
    simulate_at(1, CLUSTER_VERSION, async |cluster| {
        for index in 0..2 {
            upgrade(&cluster, index).await;
        }
        let control = cluster.process(0).control;
        let state = control.state();
        let status = status_view(&state, &control.live(&state, Scope::Summary).await, None, Phase::Ready);
        let outdated =
            status.findings.iter().filter(|it| it.is(&ashlar_api::codes::cluster::NODE_NOT_UPGRADED));
        assert_eq!(outdated.map(|it| it.subject.name.as_str()).collect::<Vec<_>>(), ["c"]);
        assert_eq!(status.cluster_version, CLUSTER_VERSION);
        let announce = Action::Announce { message: "hello".into() };
        let error = control.submit(announce.clone()).await.unwrap_err();
        assert!(error.cause.contains("node c does not support"), "{error:?}");
        upgrade(&cluster, 2).await;
        assert_eq!(cluster.converge().await.membership().cluster_version(), NEXT_VERSION);
        control.submit(announce).await.unwrap();
        let state = cluster.converge().await;
        assert_eq!(
            state.event_log().before(u64::MAX).filter(|(_, entry)| entry.message == "hello").count(),
            1
        );

        cluster.start(3, Startup::Join(cluster.token(0).await));
        let error = cluster.error(3).await;
        assert!(error.cause.contains("no common protocol version"), "{error:?}");
        assert_eq!(control.state().membership().nodes().len(), 3);
        restart(&cluster, 2, CLUSTER_VERSION);
        let error = cluster.error(2).await;
        assert!(error.cause.contains("version"), "{error:?}");
    });
}

#[test]
fn node_that_missed_the_rise_cannot_return_with_the_old_version() {
    simulate_at(2, CLUSTER_VERSION, async |cluster| {
        for index in [2, 1] {
            upgrade(&cluster, index).await;
        }
        cluster.start(3, Startup::Join(cluster.token(0).await));
        cluster.ready(3).await;
        upgrade(&cluster, 3).await;
        cluster.crash(3);
        upgrade(&cluster, 0).await;
        let control = cluster.process(0).control;
        wait_until(&cluster.env, "the version has risen", || {
            control.state().membership().cluster_version() == NEXT_VERSION
        })
        .await;
        control.submit(Action::CreateHost(new_host("h"))).await.unwrap();

        cluster.machines[3].version_max.set(CLUSTER_VERSION);
        cluster.start(3, Startup::Normal);
        assert!(cluster.error(3).await.cause.contains("later version than this node supports"));
        assert!(cluster.process(3).control.state().exports().hosts().is_empty(), "it has received no entry");
    });
}

#[test]
fn the_schema_of_the_commands_in_the_log_is_stable() {
    use ashlar_sim::schema::{assert_schema, schema_of};
    assert_schema(&schema_of::<ashlar_state::Proposal>(), include_str!("proposals.schema"));
}
