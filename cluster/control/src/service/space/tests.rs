//! Usable free space and last known figures, from a state and reports.

use super::*;
use crate::service::{SpaceHistory, device_view, group_view, status_view, volume_view};
use ashlar_api::{DeviceSpaceView, Health, Phase};
use ashlar_state::testing::*;
use ashlar_state::{Action, Change, GroupUsage, LogAction, NewVolume, NodeReport, Placement, UsageReport};

const GIB: u64 = 1 << 30;

/// Returns a cluster of `count` nodes in which the third has the only replica of `db`.
fn cluster(count: u64) -> State {
    let mut state = storage_cluster_of(count);
    let new = NewVolume { replicas: Some(1), ..volume_in_domain("db", "node") };
    let placement = Placement {
        node: Some(N3),
        reachable: state.membership().nodes().keys().copied().collect(),
        spread: false,
    };
    let change = Change::submit(&state, Action::CreateVolume(new), placement);
    propose(&mut state, N3, change).unwrap();
    finish_all(&mut state);
    state
}

/// Returns a report in which node n has `free_gib[n - 1]` free, or has not answered.
fn report(state: &State, free_gib: &[Option<u64>]) -> Live {
    let (mut live, space) = (Live::default(), SpaceView { physical_bytes: Some(GIB), ..SpaceView::ZERO });
    for (node, free) in (1..).map(NodeId).zip(free_gib) {
        let Some(free) = free else {
            live.set_unknown(node, format!("node {node} is unreachable"));
            continue;
        };
        let pool = |class| {
            (class, crate::service::PoolSpace { class, free_bytes: free * GIB, ..Default::default() })
        };
        live.storage.classes.insert(node, available_classes(state).map(pool).collect());
        let used = DeviceSpaceView { used_bytes: Some(GIB), ..DeviceSpaceView::default() };
        live.storage.devices.extend(state.devices().of_node(node).map(|device| (device.id, used)));
        for (name, group) in state.catalog().groups_of(node) {
            live.storage.groups.insert(group.id, space);
            live.storage.volumes.extend(state.catalog().volumes_of(name).map(|volume| (volume.id, space)));
        }
    }
    live
}

fn in_gib(bytes: Option<u64>) -> Option<u64> {
    bytes.map(|bytes| bytes.div_ceil(GIB))
}

#[test]
fn usable_space_follows_the_nodes_that_take_replicas() {
    let mut state = cluster(4);
    let usable =
        |state: &State, free: &[_]| in_gib(capacity_view(state, &report(state, free)).usable_free_bytes);
    assert_eq!(usable(&state, &[Some(10), Some(10), Some(10), Some(90)]), Some(15));
    assert_eq!(usable(&state, &[Some(10), Some(20), None, Some(90)]), Some(10));
    assert_eq!(usable(&state, &[None, Some(20), None, Some(90)]), Some(20));
    assert_eq!(usable(&state, &[None, None, None, Some(90)]), Some(0));
    assert_eq!(usable(&state, &[None; 4]), None);
    perform(&mut state, N1, Action::DrainNode { node: NodeId(4), draining: true });
    assert_eq!(usable(&state, &[Some(10), Some(10), Some(10), Some(90)]), Some(10));
}

#[test]
fn last_known_figures_have_an_age_and_leave_the_present_ones_alone() {
    let (state, history) = (cluster(3), SpaceHistory::default());
    let seen = |free: &[_], now_ms| {
        let live = report(&state, free);
        history.record(&state, &live.storage, now_ms);
        Live { last_known: Some(history.at(&state, now_ms)), ..live }
    };
    assert_eq!(last_known_view(&state, &seen(&[Some(30), Some(20), Some(10)], 1000)), None);
    seen(&[Some(30), Some(20), None], 2000);
    let live = seen(&[Some(30), Some(20), None], 8000);

    let status = status_view(&state, &live, None, Phase::Ready);
    let last = status.last_known.unwrap();
    assert_eq!(
        (last.age_ms, in_gib(last.usable_free_bytes), last.used_bytes),
        (Some(7000), Some(10), Some(3 * GIB))
    );
    assert_eq!((last.space.physical_bytes, status.space.physical_bytes), (Some(GIB), None));
    assert_eq!((status.health, in_gib(status.capacity.usable_free_bytes)), (Health::Unavailable, Some(20)));
    let volume = volume_view(&state, &live, state.catalog().volume(&volume_name("db")).unwrap());
    let group = group_view(&state, &live, &name("db"), &state.catalog().groups()[&name("db")]);
    for (space, last) in [(volume.space, volume.last_known), (group.space, group.last_known)] {
        assert_eq!((space, last.unwrap().age_ms), (SpaceView::default(), Some(7000)));
    }
    let ages = state
        .devices()
        .all()
        .values()
        .filter_map(|it| Some((it.node, device_view(&state, &live, it).last_known?.age_ms)));
    assert_eq!(ages.collect::<Vec<_>>(), [(N3, 7000)]);
}

#[test]
fn the_control_state_stands_in_after_a_restart() {
    let mut state = cluster(3);
    let group = &state.catalog().groups()[&name("db")];
    let usage = GroupUsage { bytes: 5 * GIB, ..GroupUsage::default() };
    let groups = vec![UsageReport {
        group: group.id,
        epoch: group.epoch,
        revision: group.revision,
        layout_version: group.layout.version,
        usage,
    }];
    perform(
        &mut state,
        N3,
        Action::Report(NodeReport::ReportUsage { capacity_bytes: ssd_capacity(15 * GIB), groups }),
    );
    let before = state.clone();
    let events = state.end_incarnation(N3);
    state.audit(&before, None, &events);
    perform(&mut state, N1, Action::Log(LogAction::Timestamp));
    let last_known = Some(SpaceHistory::default().at(&state, TIME_MS + 500));
    let last =
        last_known_view(&state, &Live { last_known, ..report(&state, &[Some(30), Some(20), None]) }).unwrap();
    assert_eq!((last.age_ms, in_gib(last.usable_free_bytes)), (Some(500), Some(10)));
    assert_eq!((last.used_bytes, last.space.physical_bytes), (Some(7 * GIB), Some(5 * GIB)));
}
