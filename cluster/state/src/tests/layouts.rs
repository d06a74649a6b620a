//! Changes of a group's failure domain, replica count and erasure code.

use crate::testing::*;
use crate::*;

const N4: NodeId = NodeId(4);

/// Returns a cluster of 4 in which node 1 has 3 devices, and stores all of the group `db` in the given `form`.
fn cluster(form: &str) -> State {
    let mut state = storage_cluster_of(4);
    for path in ["/e", "/f"] {
        perform(&mut state, N1, Action::AddDevice(device_on(N1, path)));
    }
    let (replicas, erasure_code) = (form.parse().ok(), form.parse().ok());
    perform(&mut state, N1, Action::CreateVolume(NewVolume { replicas, erasure_code, ..log_volume("db") }));
    state
}

fn set(domain: &str, form: &str) -> Action {
    Action::SetGroupPolicy {
        group: name("db"),
        compression: None,
        replicas: form.parse().ok(),
        erasure_code: form.parse().ok(),
        min_replicas: None,
        failure_domain: domain.parse().ok(),
    }
}

fn db(state: &State) -> &Group {
    &state.catalog().groups()[&name("db")]
}

/// Returns the nodes of the copyset of the shards, and those of the stores that are leaving.
fn shard_nodes(state: &State) -> (Vec<NodeId>, Vec<NodeId>) {
    let layout = &db(state).shard_layout;
    (
        layout.copyset_nodes(0).collect(),
        layout.stores.iter().filter(|it| it.is_leaving()).map(|it| it.node).collect(),
    )
}

/// Has the owner report the stores in the bit mask `stores` as vacated.
fn report_vacated(state: &mut State, stores: u64) {
    let (owner, report) = (db(state).owner, vacate(state, "db", stores));
    perform(state, owner, report);
}

fn refusal(state: &mut State, action: Action) -> String {
    submit(state, N1, action).unwrap_err().cause
}

#[test]
fn a_node_that_gains_a_store_or_a_shard_must_record_a_new_revision() {
    for (from, to) in [("1", "2"), ("2", "2+1")] {
        let mut state = cluster(from);
        let before = state.history().revision();
        perform(&mut state, N1, set("device", to));
        assert!(db(&state).revision > before, "{from} to {to}");
    }
}

#[test]
fn mirrored_group_spreads_and_its_node_deletes_only_the_store_that_left() {
    let mut state = cluster("2");
    assert_eq!((&db(&state).first_copyset()[..], db(&state).can_fail_over()), (&[N1, N1][..], false));
    perform(&mut state, N1, set("node", "3"));
    let group = db(&state);
    assert_eq!((&group.first_copyset()[..], group.leaving()), (&[N1, N2, N3][..], vec![(N1, 1)]));
    assert!(group.is_spreading() && group.policy.min_replicas == 2 && group.layout.stores_on(N1) == 0b11);

    report_vacated(&mut state, 0b10);
    assert!(!db(&state).is_spreading() && db(&state).layout.stores_on(N1) == 0b1);
    assert!(state.tombstones().of(N1).eq([&Tombstone::of_replicas(db(&state))]));
}

#[test]
fn replacing_a_node_keeps_the_other_store_that_leaves_it() {
    let mut state = cluster("2");
    perform(&mut state, N1, set("node", ""));
    let replace = |to| Action::ReplaceStore {
        kind: StoreKind::Replicas,
        group: name("db"),
        from: N1,
        skip: 0,
        to,
        cause: MoveCause::Drain,
    };
    perform(&mut state, N1, replace(N4));
    assert_eq!(db(&state).leaving(), [(N1, 0), (N1, 1)]);
    report_vacated(&mut state, 0b1);
    assert_eq!(db(&state).leaving(), [(N1, 1)]);
}

#[test]
fn group_gathers_on_its_owner_and_then_stays_there() {
    let mut state = cluster("1");
    perform(&mut state, N1, set("node", "3"));
    perform(&mut state, N1, set("device", ""));
    let group = db(&state);
    assert_eq!((&group.first_copyset()[..], group.leaving()), (&[N1; 3][..], vec![(N2, 1), (N3, 2)]));
    assert_eq!(group.policy.min_replicas, 1);
    let mut reversed = state.clone();
    perform(&mut reversed, N1, set("node", ""));
    assert_eq!(
        db(&reversed).layout.copysets,
        [[0, 1, 2]],
        "the stores that were leaving still have the data"
    );
    let replace = Action::ReplaceStore {
        kind: StoreKind::Replicas,
        group: name("db"),
        from: N1,
        skip: 0,
        to: N4,
        cause: MoveCause::Balance,
    };
    assert!(refusal(&mut state, replace).contains("all its data is on node n1"));

    assert!(state.complete_rebuilds() && db(&state).nodes().eq([N1]));
    state.end_incarnation(N1);
    let seen = Observations { down_ms: [(N1, u64::MAX)].into(), ..Observations::default() };
    assert_eq!(state.plan(&seen, &PlannerSettings::default()), []);
}

#[test]
fn group_gathers_in_the_store_of_its_owner() {
    let mut state = cluster("1");
    perform(&mut state, N1, set("node", "3"));
    perform(&mut state, N1, Action::MoveGroup { group: name("db"), to: N3 });
    perform(&mut state, N3, set("device", "1"));
    let group = db(&state);
    assert_eq!(
        (group.owner, &group.first_copyset()[..], group.leaving()),
        (N3, &[N3][..], vec![(N1, 0), (N2, 1)])
    );
}

#[test]
fn group_does_not_gather_on_a_draining_node() {
    let mut state = cluster("1");
    perform(&mut state, N1, set("node", "3"));
    perform(&mut state, N1, Action::DrainNode { node: N1, draining: true });
    assert!(refusal(&mut state, set("device", "")).contains("node n1, is draining"));
}

#[test]
fn a_spread_can_be_reversed_after_its_destination_has_died() {
    let mut state = cluster("2");
    perform(&mut state, N1, set("node", ""));
    state.end_incarnation(N2);
    perform(&mut state, N1, set("device", ""));
    let group = db(&state);
    assert_eq!((&group.first_copyset()[..], group.leaving()), (&[N1, N1][..], vec![(N2, 2)]));
}

#[test]
fn replica_count_on_one_node_follows_its_devices() {
    let mut state = cluster("1");
    assert!(refusal(&mut state, set("device", "4")).contains("4 requested, 3 available"));
    perform(&mut state, N1, set("device", "3"));
    assert_eq!((&db(&state).first_copyset()[..], db(&state).usage.incomplete), (&[N1; 3][..], 0b110));
    perform(&mut state, N1, set("device", "2"));
    report_vacated(&mut state, u64::MAX);
    assert!(refusal(&mut state, set("device", "3")).contains("still deleting"));
}

#[test]
fn shards_follow_the_failure_domain() {
    let mut state = cluster("2+1");
    assert_eq!(shard_nodes(&state), (vec![N1; 3], vec![]));
    perform(&mut state, N1, set("node", ""));
    assert_eq!(shard_nodes(&state), (vec![N1, N2, N3], vec![N1; 2]));
    assert!(state.complete_rebuilds() && !db(&state).is_moving());

    perform(&mut state, N1, set("device", ""));
    assert_eq!(shard_nodes(&state), (vec![N1; 3], vec![N2, N3]));
    assert_eq!(db(&state).first_copyset(), [N1; 2]);
}

#[test]
fn replicas_leave_the_nodes_that_a_label_excludes() {
    let mut state = cluster("1");
    perform(&mut state, N1, set("node", "3"));
    for (node, rack) in [(N1, "a"), (N2, "a"), (N3, "b"), (N4, "c")] {
        let labels = [(name("rack"), Some(rack.to_owned()))].into();
        perform(
            &mut state,
            N1,
            Action::UpdateNode { node, change: NodeChange { labels, ..NodeChange::default() } },
        );
    }
    perform(&mut state, N1, set("rack", ""));
    let group = db(&state);
    assert_eq!((&group.first_copyset()[..], group.leaving()), (&[N1, N3, N4][..], vec![(N2, 1)]));
}

#[test]
fn log_structured_volumes_share_no_group_with_others() {
    let mut state = cluster("1");
    assert!(
        refusal(&mut state, Action::CreateVolume(new_volume("db/ram"))).contains("is for log-structured")
    );
    perform(&mut state, N1, Action::CreateVolume(new_volume("ram")));
    assert!(refusal(&mut state, Action::CreateVolume(log_volume("ram/db"))).contains("is for pass-through"));
}
