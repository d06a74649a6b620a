//! The health that follows from a state and a report.

use super::*;
use crate::service::*;
use ashlar_api::{Finding, Phase, SpaceView, StatusView, codes};
use ashlar_state::testing::*;
use ashlar_state::*;

fn create(state: &mut State, node: NodeId, new: NewVolume) {
    let placement = Placement {
        node: Some(node),
        reachable: state.membership().nodes().keys().copied().collect(),
        spread: false,
    };
    let change = Change::submit(state, Action::CreateVolume(new), placement);
    propose(state, node, change).unwrap();
    finish_all(state);
}

fn replicated(text: &str, replicas: u8) -> NewVolume {
    NewVolume { replicas: Some(replicas), ..volume_in_domain(text, "node") }
}

/// Returns a cluster of 3 in which the first node owns `db`, which has 3 replicas.
fn cluster() -> State {
    let mut state = storage_cluster_of(3);
    create(&mut state, N1, replicated("db", 3));
    state
}

/// Returns a cluster of 3 with `copy`, a clone with 3 replicas whose base is only on the third node.
fn cluster_with_clone() -> State {
    let (mut state, base) = (storage_cluster_of(3), VolumeId(id_of("base")));
    create(&mut state, N3, replicated("image", 1));
    perform(&mut state, N3, Action::CreateSnapshot { snapshot: snapshot_name("image@a"), id: None });
    perform(&mut state, N3, Action::CloneVolume(NewClone::base(base, "image@a".parse().unwrap())));
    let block_size_bytes = Some(state.catalog().volumes()[&base].block_size_bytes);
    create(&mut state, N1, NewVolume { parent: Some(base), block_size_bytes, ..replicated("copy", 3) });
    state
}

fn volume<'a>(state: &'a State, text: &str) -> &'a Volume {
    state.catalog().volume(&volume_name(text)).unwrap()
}

/// Returns the health of a group and of the cluster.
fn health(state: &State, live: &Live, group: &str) -> [Health; 2] {
    [explanation_view(state, live, None, &name(group)).health, status(state, live).health]
}

fn status(state: &State, live: &Live) -> StatusView {
    status_view(state, live, None, Phase::Ready)
}

fn codes_of(state: &State, live: &Live) -> Vec<String> {
    status(state, live).findings.into_iter().map(|finding| finding.code).collect()
}

fn text_of(findings: &[Finding]) -> String {
    findings.iter().map(Finding::to_string).collect::<Vec<_>>().join("\n")
}

/// Returns the findings of the cluster, as the operator reads them.
fn status_text(state: &State, live: &Live) -> String {
    text_of(&status(state, live).findings)
}

/// Returns the findings of a group, as the operator reads them.
fn reasons(state: &State, live: &Live, group: &str) -> String {
    text_of(&explanation_view(state, live, None, &name(group)).findings)
}

fn with_symptom(state: &State, symptom: IoSymptom, node: NodeId) -> Live {
    Live { symptoms: [(volume(state, "db").id, [(symptom, node)].into())].into(), ..Live::default() }
}

/// Continues the log of `db` on the replica of its owner alone.
fn leave_others_behind(state: &mut State) {
    let group = state.catalog().groups()[&name("db")].clone();
    let next_replicas = group.layout.stores_on(group.owner);
    let record = lane_record(5, 1, &[0b111, next_replicas]);
    for update in [LaneUpdate::IssueEpoch { above: 4 }, LaneUpdate::Commit { record }] {
        let action = Action::Report(NodeReport::UpdateLane { group: group.id, lane: 0, update });
        let change = Change::Submit { action, epoch: group.epoch, placement: Placement::default() };
        propose(state, group.owner, change).unwrap();
    }
}

fn risks_of_loss(state: &State, node: NodeId) -> Vec<String> {
    let (risks, _) = consequences_of_loss(state, &Live::default(), None, node);
    risks.iter().map(|risk| format!("{}, {}: {}", risk.group, risk.replicas_left, risk.reason)).collect()
}

#[test]
fn symptoms_on_any_node_decide_the_health() {
    let state = cluster();
    assert_eq!(health(&state, &Live::default(), "db"), [Health::Ok; 2]);
    for (symptom, expected) in [
        (IoSymptom::Slow, Health::Degraded),
        (IoSymptom::Interrupted, Health::Degraded),
        (IoSymptom::Stuck, Health::Unavailable),
        (IoSymptom::PathErrors, Health::Unavailable),
        (IoSymptom::NoSpace, Health::Unavailable),
        (IoSymptom::MediumErrors, Health::Unavailable),
    ] {
        let live = with_symptom(&state, symptom, N2);
        assert_eq!(health(&state, &live, "db"), [expected; 2]);
        assert!(
            status_text(&state, &live).contains("volume db")
                && reasons(&state, &live, "db").contains("volume db")
        );
    }
}

#[test]
fn rate_limit_excuses_only_the_delays_of_other_gateways() {
    let state = cluster();
    for (symptom, node, expected) in [
        (IoSymptom::Stuck, N2, Health::Ok),
        (IoSymptom::Stuck, N1, Health::Unavailable),
        (IoSymptom::PathErrors, N2, Health::Unavailable),
    ] {
        let live =
            Live { throttled: [volume(&state, "db").id].into(), ..with_symptom(&state, symptom, node) };
        assert_eq!(health(&state, &live, "db"), [expected; 2]);
    }
}

#[test]
fn the_severity_of_a_reported_finding_decides_the_health() {
    for (definition, health) in
        [(&codes::node::LINK_DOWN, Health::Degraded), (&codes::node::STATE_DISK_SLOW, Health::Ok)]
    {
        let live = Live { findings: vec![Finding::new(definition, "n1", "")], ..Live::default() };
        let status = status(&cluster(), &live);
        assert_eq!((status.health, status.findings), (health, live.findings));
    }
}

#[test]
fn no_combination_of_faults_leaves_the_cluster_healthier_than_a_group() {
    const FAULTS: u32 = 5;
    let mut healthy = cluster_with_clone();
    create(&mut healthy, N2, volume_in_domain("local", "device"));
    for combination in 0..FAULTS.pow(3) {
        let mut state = healthy.clone();
        let mut live = Live::default();
        for (digit, node) in (0..).zip([N1, N2, N3]) {
            let fault = combination / FAULTS.pow(digit) % FAULTS;
            if matches!(fault, 1 | 2) {
                state.end_incarnation(node);
            }
            if matches!(fault, 2 | 3) {
                live.set_unknown(node, "it is unreachable".into());
            }
            if fault == 4 {
                live.storage.faults.insert(device_on(node, "/d").id, "it is missing".into());
            }
        }
        for group in ["image", "copy", "local"] {
            let [of_group, of_cluster] = health(&state, &live, group);
            assert!(of_cluster >= of_group, "{combination}, {group}: {}", status_text(&state, &live));
            assert_eq!(of_cluster == Health::Ok, combination == 0);
        }
    }
}

#[test]
fn the_cluster_settles_only_once_every_owner_has_reported_and_the_state_agrees() {
    let mut state = cluster();
    let mut live = Live::default();
    assert!(!status(&state, &live).is_settled());
    live.storage.groups.insert(state.catalog().groups()[&name("db")].id, SpaceView::ZERO);
    assert!(status(&state, &live).is_settled());
    leave_others_behind(&mut state);
    assert!(!status(&state, &live).is_settled());
}

#[test]
fn the_cluster_does_not_settle_before_a_change_of_class_has_begun_to_copy() {
    let (mut state, mut live) = (cluster(), Live::default());
    live.storage.groups.insert(state.catalog().groups()[&name("db")].id, SpaceView::ZERO);
    let class = DeviceClass::parse("hdd").ok();
    for node in [N1, N2, N3] {
        perform(&mut state, node, Action::AddDevice(NewDevice { class, ..device_on(node, "/hdd") }));
    }
    assert!(status(&state, &live).is_settled());
    perform(
        &mut state,
        N1,
        Action::SetGroupDevices { group: name("db"), class, node_selector: None, any_node: false },
    );
    assert_eq!(status(&state, &live).rebuild.map(|it| it.causes), Some(vec!["policy".to_owned()]));
}

#[test]
fn the_cluster_does_not_settle_during_any_step_of_a_replacement() {
    let mut state = storage_cluster_of(1);
    let live = Live::default();
    let device = state.devices().of_node(N1).next().unwrap().id;
    assert!(status(&state, &live).is_settled());
    perform(&mut state, N1, Action::AddDevice(NewDevice { replaces: Some(device), ..device_on(N1, "/new") }));
    for failure in [Some("no space".to_owned()), None] {
        assert!(!status(&state, &live).is_settled());
        perform(&mut state, N1, Action::DrainDevice { device });
        assert!(!status(&state, &live).is_settled());
        let operation = state.operations().running().next().unwrap().id;
        perform(&mut state, N1, Action::Report(NodeReport::FinishOperation { operation, failure }));
    }
    assert!(status(&state, &live).is_settled());
}

#[test]
fn a_finished_copy_is_not_shown_beside_degraded_groups() {
    let state = cluster();
    let healing =
        HealingReport { elapsed_ms: Some(1000), started_bytes: 1 << 20, ..HealingReport::default() };
    let mut live = Live { healing: Some(healing), ..Live::default() };
    live.storage.degraded.insert(state.catalog().groups()[&name("db")].id, 1 << 20);
    let status = status(&state, &live);
    assert_eq!((status.health, status.rebuild), (Health::Degraded, None));
}

#[test]
fn a_new_replica_is_not_blamed_on_a_missing_node() {
    let mut group = cluster().catalog().groups()[&name("db")].clone();
    group.usage.converting_from = Some(2);
    let finding = groups::degraded_finding(&Live::default(), &name("db"), &group);
    assert!(finding.is(&codes::data::GROUP_REBUILDING), "{finding}");
}

#[test]
fn a_missing_device_is_not_also_reported_as_a_lack_of_spare_capacity() {
    let mut state = storage_cluster_of(3);
    create(&mut state, N1, replicated("db", 2));
    let group = state.catalog().groups()[&name("db")].clone();
    let spare = if group.is_stored_on(N2) { N3 } else { N2 };
    let usage = GroupUsage { bytes: 96 << 20, ..GroupUsage::default() };
    let groups = vec![UsageReport {
        group: group.id,
        epoch: group.epoch,
        revision: group.revision,
        layout_version: group.layout.version,
        usage,
    }];
    perform(&mut state, N1, Action::Report(NodeReport::ReportUsage { capacity_bytes: None, groups }));
    perform(
        &mut state,
        spare,
        Action::Report(NodeReport::ReportUsage { capacity_bytes: ssd_capacity(1), groups: Vec::new() }),
    );
    let mut live = Live::default();
    assert!(status_text(&state, &live).contains("could not heal"));
    live.storage.faults.insert(state.devices().of_node(spare).next().unwrap().id, "it is missing".into());
    assert!(!status_text(&state, &live).contains("could not heal"));
}

#[test]
fn single_copy_is_named() {
    let mut state = storage_cluster_of(2);
    create(&mut state, N1, NewVolume { min_replicas: Some(1), ..replicated("db", 2) });
    state.end_incarnation(N2);
    assert_one_finding(&state, &Live::default(), &["Group db is writing a single copy."]);
}

#[test]
fn single_copy_is_not_claimed_while_the_log_can_use_a_spare() {
    let mut state = storage_cluster_of(3);
    create(&mut state, N1, replicated("db", 2));
    let lost = state.catalog().groups()[&name("db")].nodes().find(|node| *node != N1).unwrap();
    state.end_incarnation(lost);
    assert!(!status_text(&state, &Live::default()).contains("single copy"));
    // As if the third node were full.
    leave_others_behind(&mut state);
    assert!(status_text(&state, &Live::default()).contains("Group db is writing a single copy."));
}

#[test]
fn no_rebuild_is_promised_without_a_spare_node() {
    for (nodes, outlook) in [(3, "no other node can take"), (4, "are then rebuilt")] {
        let mut state = storage_cluster_of(nodes);
        create(&mut state, N1, replicated("db", 3));
        let lost = state.catalog().groups()[&name("db")].nodes().find(|node| *node != N1).unwrap();
        state.end_incarnation(lost);
        let healing = Some(HealingReport { lost_in_ms: [(lost, 5000)].into(), ..HealingReport::default() });
        assert_one_finding(&state, &Live { healing, ..Live::default() }, &[outlook]);
    }
}

#[test]
fn stale_replica_is_neither_complete_nor_a_way_out() {
    let (mut state, live) = (cluster(), Live::default());
    leave_others_behind(&mut state);
    assert_eq!(
        single_points_of_failure(&state, &live, None),
        ["node n1: the only current replica of group db"]
    );
    assert_eq!(risks_of_loss(&state, N1), ["db, 0: no complete replica is left"]);

    // An owner that has the group open knows better.
    let mut repaired = Live::default();
    repaired.storage.groups.insert(state.catalog().groups()[&name("db")].id, SpaceView::ZERO);
    assert!(single_points_of_failure(&state, &repaired, None).is_empty());

    state.end_incarnation(N1);
    let view = explanation_view(&state, &live, None, &name("db"));
    assert!(view.replicas.iter().all(|it| it.complete == (it.node == "n1") && it.stale != it.complete));
    assert_eq!(health(&state, &live, "db"), [Health::Unavailable; 2]);
    for text in [status_text(&state, &live), text_of(&view.findings)] {
        assert!(
            text.contains("[needed_node_down]: Node n1") || text.contains("waits for node n1."),
            "{text}"
        );
        assert!(!text.contains("--min-replicas") && !text.contains("--force"), "{text}");
    }
}

#[test]
fn links_are_not_blamed_without_a_quorum() {
    let (state, mut live) = (cluster(), Live::default());
    live.set_unknown(N2, "node n2 is unreachable".into());
    live.findings.extend(
        [&codes::node::NODE_CUT_OFF, &codes::node::NODE_WITHOUT_LEASE].map(|it| Finding::new(it, "n1", "")),
    );
    live.lacks_quorum = true;
    assert_one_finding(&state, &live, &["[no_quorum]", "from node n2"]);
}

#[test]
fn removal_is_not_advised_for_a_node_with_a_lease() {
    let (mut state, mut live) = (cluster(), Live::default());
    live.set_unknown(N2, "node n2 is unreachable".into());
    let text = status_text(&state, &live);
    assert!(text.contains("[node_unresponsive]") && !text.contains("--force"), "{text}");
    state.end_incarnation(N2);
    assert!(status_text(&state, &live).contains("ashlar node remove n2 --force"));
}

#[test]
fn current_replica_is_a_way_out() {
    let mut state = cluster();
    state.end_incarnation(N2);
    let lines = single_points_of_failure(&state, &Live::default(), None);
    assert_eq!(lines, ["nodes n1, n3: a replica that is needed for writes to group db"]);
    state.end_incarnation(N3);
    assert!(reasons(&state, &Live::default(), "db").contains("ashlar group set db --min-replicas 1"));
}

#[test]
fn stripes_with_too_few_shards_are_unavailable() {
    let (mut state, live) = (storage_cluster_of(6), Live::default());
    let erasure_code = Some(ErasureCode::parse("5+1").unwrap());
    create(&mut state, N1, NewVolume { erasure_code, ..volume_in_domain("db", "node") });
    let group = state.catalog().groups()[&name("db")].clone();
    let usage = GroupUsage { shard_bytes: 1 << 20, ..GroupUsage::default() };
    let reports = vec![UsageReport {
        group: group.id,
        epoch: group.epoch,
        revision: group.revision,
        layout_version: group.layout.version,
        usage,
    }];
    perform(
        &mut state,
        group.owner,
        Action::Report(NodeReport::ReportUsage { capacity_bytes: None, groups: reports }),
    );
    let mut others = group.shard_layout.nodes().filter(|node| !group.is_replica_node(*node));
    state.end_incarnation(others.next().unwrap());
    assert_eq!(health(&state, &live, "db"), [Health::Degraded; 2]);
    let last = others.next().unwrap();
    assert!(risks_of_loss(&state, last).concat().ends_with("too few complete shards are left"));
    state.end_incarnation(last);
    assert_eq!(health(&state, &live, "db"), [Health::Unavailable; 2]);
    assert!(reasons(&state, &live, "db").contains("Too few of its shards"));
}

#[test]
fn clone_depends_on_its_base() {
    let (mut state, live) = (cluster_with_clone(), Live::default());
    assert_eq!(health(&state, &live, "copy"), [Health::Ok; 2]);
    let weak = text_of(&volume_view(&state, &live, volume(&state, "copy")).findings);
    assert!(weak.contains("group image, which is less redundant.\n  The loss of one node"), "{weak}");
    assert_eq!(
        text_of(&group_view(&state, &live, &name("copy"), &state.catalog().groups()[&name("copy")]).findings),
        weak
    );
    assert!(reasons(&state, &live, "copy").contains(&weak));
    assert_eq!(
        single_points_of_failure(&state, &live, None),
        ["node n3: the only replica of group image", "node n3: the inherited blocks of group copy"]
    );
    assert_eq!(risks_of_loss(&state, N3)[0], "copy, 2: the blocks that its clones inherit become unreadable");

    state.end_incarnation(N3);
    assert_eq!(health(&state, &live, "copy"), [Health::Unavailable; 2]);
    assert!(reasons(&state, &live, "copy").contains("from group image, which is unavailable"));
    assert!(status_text(&state, &live).contains("blocks of group copy are unavailable"));
}

#[test]
fn participant_of_a_dedup_domain_depends_on_the_block_store() {
    let (mut state, mut live) = (storage_cluster_of(3), Live::default());
    create(
        &mut state,
        N1,
        NewVolume { dedup: Some(DedupRole::Participant(name("vms"))), ..replicated("db", 3) },
    );
    for (action, _) in state.block_store_changes(|| VolumeId(id_of("store"))) {
        perform(&mut state, N1, action);
    }
    let store = state.catalog().block_store(&name("vms")).unwrap().1.id;
    let scope = Scope::volume(volume(&state, "db").id).with_dependencies(&state);
    assert!(matches!(scope, Scope::Objects { groups, .. } if groups == [store]));
    live.storage.unavailable.insert(store, "it is corrupt".into());
    assert_eq!(health(&state, &live, "db"), [Health::Unavailable; 2]);
    assert!(reasons(&state, &live, "db").contains("Group db reads deduplicated blocks from group"));
}

#[test]
fn group_depends_on_its_master_key() {
    let (mut state, live, ring) = (storage_cluster_of(3), Live::default(), KeyRing::default());
    let key = KeyId::of(&MasterKey::new([1; 32]));
    ring.set(Ok(vec![MasterKey::new([1; 32])]));
    for node in [N1, N2, N3] {
        perform(&mut state, node, Action::MasterKey(KeyAction::Report(ring.report())));
    }
    perform(&mut state, N1, Action::MasterKey(KeyAction::Rotate { from: None, to: key, force: false }));
    let data_key = Some(DataKey::new([2; 32]).into());
    let mut action = Action::CreateVolume(NewVolume { encrypt: true, data_key, ..replicated("db", 3) });
    action.wrap_secrets(&ring, key).unwrap();
    perform(&mut state, N1, action);
    assert!(single_points_of_failure(&state, &live, None).is_empty());

    let forget = || Action::MasterKey(KeyAction::Report(NodeKeys::default()));
    for node in [N2, N3] {
        perform(&mut state, node, forget());
    }
    let lines = single_points_of_failure(&state, &live, None);
    assert_eq!(lines[0], format!("node n1: the only available copy of master key {key}"));
    assert_eq!(lines[1..], ["node n1: the only replica with the master key of group db"]);
    perform(&mut state, N1, forget());
    assert_eq!(health(&state, &live, "db"), [Health::Unavailable; 2]);
    assert!(reasons(&state, &live, "db").contains("[master_key_missing]"));
}

#[test]
fn quorum_and_gateway_are_single_points_once_the_others_are_down() {
    let mut state = storage_cluster_of(3);
    let member = MemberStatus { is_voter: true, unreachable: None };
    let members = [N1, N2, N3].map(|node| (node, member.clone())).into();
    let mut cluster = ClusterStatus { leader: Some(N1), term: 1, commit_index: 1, applied_index: 1, members };
    assert!(single_points_of_failure(&state, &Live::default(), Some(&cluster)).is_empty());
    cluster.members.get_mut(&N3).unwrap().unreachable = Some("it is down".into());
    state.end_incarnation(N2);
    state.end_incarnation(N3);
    assert_eq!(
        single_points_of_failure(&state, &Live::default(), Some(&cluster)),
        ["nodes n1, n2: a vote that the quorum needs", "node n1: the only gateway that is up"]
    );
    let (_, roles) = consequences_of_loss(&state, &Live::default(), Some(&cluster), N2);
    assert_eq!(roles, ["the cluster would lose a vote that the quorum needs"]);
}

#[test]
fn voter_with_a_hung_state_disk_does_not_count() {
    let state = storage_cluster_of(3);
    let members = [N1, N2, N3].map(|node| (node, MemberStatus { is_voter: true, unreachable: None })).into();
    let cluster = ClusterStatus { leader: Some(N3), term: 1, commit_index: 1, applied_index: 1, members };
    let mut live = Live { hung_stores: [N1].into(), ..Live::default() };
    live.findings.push(Finding::new(&codes::node::STATE_DISK_HUNG, "n1", ""));
    let lines = single_points_of_failure(&state, &live, Some(&cluster));
    assert_eq!(lines, ["nodes n2, n3: a vote that the quorum needs"]);
    assert_eq!(status_view(&state, &live, Some(&cluster), Phase::Ready).health, Health::Degraded);
    live.hung_stores.insert(N2);
    assert_eq!(status_view(&state, &live, Some(&cluster), Phase::Ready).health, Health::Unavailable);
}

#[test]
fn only_relay_is_a_single_point() {
    let live = Live { bad_links: [(N1, N2), (N2, N1)].into(), ..Live::default() };
    let lines = |nodes| single_points_of_failure(&storage_cluster_of(nodes), &live, None);
    assert_eq!(lines(3), ["node n3: the only path between nodes n1 and n2"]);
    assert!(lines(4).is_empty());
}

#[test]
fn deliberate_single_copies_are_summarized_and_ok() {
    let mut state = storage_cluster_of(3);
    for number in 0..200 {
        create(&mut state, NodeId(1 + number % 2), replicated(&format!("v{number:03}"), 1));
    }
    create(&mut state, N3, new_volume("ram"));
    assert_eq!(
        (status(&state, &Live::default()).health, status_text(&state, &Live::default())),
        (Health::Ok, String::new())
    );
    assert_eq!(
        single_points_of_failure(&state, &Live::default(), None),
        [
            "nodes n1, n2: the only replica of groups v000, v001, v002, v003, v004 and 195 more",
            "node n3: the pass-through, memory or null volumes of group ram"
        ]
    );
    assert_eq!(risks_of_loss(&state, N2).len(), 100);
}

/// Returns a cluster of 3 with 30 groups of 3 replicas, and `solo`, which is only on the third node.
fn busy_cluster() -> State {
    let mut state = storage_cluster_of(3);
    (0..30).for_each(|number| create(&mut state, N1, replicated(&format!("v{number:02}"), 3)));
    create(&mut state, N3, replicated("solo", 1));
    state
}

/// Returns a report in which all groups but `solo` lack a replica, and their volumes have `symptom`.
fn all_degraded(state: &State, symptom: IoSymptom) -> Live {
    let mut live = Live::default();
    for (name, group) in state.catalog().groups_of(N1) {
        live.storage.degraded.insert(group.id, 1 << 20);
        live.symptoms
            .extend(state.catalog().volumes_of(name).map(|volume| (volume.id, [(symptom, N1)].into())));
    }
    live
}

#[track_caller]
fn assert_one_finding(state: &State, live: &Live, parts: &[&str]) {
    let text = status_text(state, live);
    assert!(codes_of(state, live).len() == 1 && parts.iter().all(|part| text.contains(part)), "{text}");
}

#[test]
fn dead_node_gives_one_finding_that_hides_no_other_fault() {
    let mut state = busy_cluster();
    state.end_incarnation(N3);
    let mut live = all_degraded(&state, IoSymptom::Interrupted);
    live.set_unknown(N3, "node n3 is unreachable".into());
    live.symptoms.insert(volume(&state, "solo").id, [(IoSymptom::PathErrors, N1)].into());
    let parts =
        ["Node n3 is down.", "Group solo is unavailable", "and 25 more are degraded", "[needed_node_down]"];
    assert_one_finding(&state, &live, &parts);

    live.storage.unavailable.insert(state.catalog().groups()[&name("v07")].id, "it is corrupt".into());
    live.symptoms.insert(volume(&state, "v08").id, [(IoSymptom::MediumErrors, N1)].into());
    assert_eq!(codes_of(&state, &live), ["needed_node_down", "group_unavailable", "io_medium_errors"]);
    assert!(status_text(&state, &live).contains("I/O to volume v08 fails with medium errors on node n1."));
}

#[test]
fn dead_nodes_hide_no_second_cause_of_a_group_that_they_block() {
    let (mut state, mut live) = (busy_cluster(), Live::default());
    state.end_incarnation(N2);
    state.end_incarnation(N3);
    for (_, group) in state.catalog().groups_of(N1) {
        live.storage.unavailable.insert(group.id, "writes wait".into());
    }
    live.storage.unavailable.insert(state.catalog().groups()[&name("v07")].id, "it is corrupt".into());
    let text = status_text(&state, &live);
    assert!(text.contains("Group v07: It is corrupt.\n  Group v00: Writes wait."), "{text}");
}

#[test]
fn failed_device_gives_one_finding() {
    let state = busy_cluster();
    let mut live = all_degraded(&state, IoSymptom::Slow);
    live.storage.faults.insert(device_on(N3, "/d").id, "it is missing".into());
    live.storage.unavailable.insert(state.catalog().groups()[&name("solo")].id, "it has 1 replica".into());
    live.faults.insert(volume(&state, "solo").id, "group solo is not open".into());
    let parts = ["/d", "Group solo: It has 1 replica.", "25 more are degraded"];
    assert_one_finding(&state, &live, &parts);
}

#[test]
fn full_pool_gives_one_finding() {
    let state = busy_cluster();
    let mut live = all_degraded(&state, IoSymptom::NoSpace);
    live.storage.pools.insert(N2, PoolSpace { total_bytes: 1 << 30, is_low: true, ..PoolSpace::default() });
    live.storage.classes = [(N2, Default::default())].into();
    let parts = ["pool of node n2", "25 more fail for lack of space", "25 more are degraded"];
    assert_one_finding(&state, &live, &parts);
}

#[test]
fn rebuild_and_partition_give_one_finding_each() {
    let state = busy_cluster();
    let live = Live { symptoms: Default::default(), ..all_degraded(&state, IoSymptom::Slow) };
    assert_one_finding(&state, &live, &["and 24 more", "30 MiB"]);
    let (state, mut live) = (storage_cluster_of(9), Live::default());
    (2..=9).for_each(|node| live.set_unknown(NodeId(node), format!("node n{node} is unreachable")));
    assert_one_finding(&state, &live, &["Nodes n2, n3, n4, n5, n6 and 3 more"]);
}

#[test]
fn only_paths_to_the_same_target_through_gateways_in_service_count() {
    let mut state = cluster();
    create(&mut state, N1, new_volume("ram"));
    for target in ["db", "ram"] {
        perform(&mut state, N1, Action::CreateTarget(new_target(target)));
        perform(
            &mut state,
            N1,
            Action::AttachVolume { target: name(target), volume: volume_name(target), nsid: None },
        );
    }
    let mut live = Live::default();
    for (target, host, gateways) in [
        ("db", "both", [(N1, 1), (N2, 1)]),
        ("db", "connecting", [(N1, 1), (N2, 0)]),
        ("db", "elsewhere", [(N2, 1), (N3, 1)]),
        ("db", "twice", [(N1, 1), (N1, 1)]),
        ("ram", "twice", [(N1, 1), (N2, 1)]),
    ] {
        live.targets.entry(name(target)).or_default().controllers.extend(gateways.map(
            |(gateway, io_queues)| LiveController {
                gateway,
                controller_id: 1,
                host_nqn: host.into(),
                io_queues,
                age_ms: 0,
                authenticated: false,
                tls: false,
                rdma: false,
                uses_previous_key: false,
            },
        ));
    }
    let losers = |state: &State| {
        let paths = sole_paths(state, &live, N1).paths.into_iter();
        paths.map(|it| format!("{}/{}", it.target, it.initiator)).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(losers(&state), "db/connecting db/twice ram/twice");
    let (mut in_maintenance, mut down) = (state.clone(), state);
    perform(&mut in_maintenance, N1, Action::SetMaintenance { node: N2, until_ms: Some(u64::MAX) });
    down.end_incarnation(N2);
    for state in [in_maintenance, down] {
        assert_eq!(losers(&state), "db/both db/connecting db/twice ram/twice");
    }
}
