//! The cost of a command does not depend on the number of objects.
//!
//! Cost is counted in allocations, which include one per step of an iteration over a [`Map`]. The depth of the
//! trees adds a logarithmic factor, while a single scan or copy would add thousands.

use crate::testing::*;
use crate::*;

/// Adds a volume and a group of each number, and an image, a target and a host for every 4th.
fn populate(state: &mut State, numbers: std::ops::Range<usize>) {
    for number in numbers {
        let text = format!("x{number}");
        if number % 4 != 0 {
            run(state, [Action::CreateVolume(log_volume(&text))]);
            continue;
        }
        let (target, volume) = (name(&text), volume_name(&text));
        let backing = Backing::Image { path: format!("/{text}") };
        let actions = [
            Action::CreateVolume(NewVolume { backing, ..new_volume(&text) }),
            Action::CreateTarget(new_target(&text)),
            Action::CreateHost(new_host(&text)),
            Action::AllowHosts { target: target.clone(), hosts: [target.clone()].into() },
            Action::AttachVolume { target, volume, nsid: None },
        ];
        run(state, actions);
    }
}

/// Returns the cost of each action in the life cycle of the objects, from its submission to its result.
fn costs(mut state: State) -> Vec<(&'static str, u64)> {
    let (target, host, volume) = (|| name("t"), || name("h"), || volume_name("db"));
    let (snapshot, id) = (|| snapshot_name("db@a"), VolumeId(id_of("db")));
    let change = QosChange { iops_max: Some(100), ..QosChange::default() };
    let clone = NewClone {
        id: VolumeId(id_of("c")),
        from: "db@a".parse().unwrap(),
        name: volume_name("db/c"),
        is_base: false,
        read_only: false,
    };
    let group = GroupId::from_first_volume(id);
    let actions = [
        Action::AddDevice(new_device("/e")),
        Action::CreateVolume(NewVolume { lazy: true, ..log_volume("db") }),
        Action::CreateVolume(NewVolume { backing: Backing::Image { path: "/i".into() }, ..new_volume("i") }),
        Action::LocateDisk { disk: id_of("i"), path: "/j".into(), identity: None },
        Action::Report(NodeReport::UpdateLane { group, lane: 0, update: LaneUpdate::Written }),
        Action::CreateTarget(new_target("t")),
        Action::CreateHost(new_host("h")),
        Action::AllowHosts { target: target(), hosts: [host()].into() },
        Action::SetHostLimits { host: host(), change },
        Action::SetVolumeLimits { volume: volume(), change },
        Action::ResizeVolume { volume: volume(), size_bytes: 2 << 20, allow_shrink: false },
        Action::CreateSnapshot { snapshot: snapshot(), id: None },
        Action::RestoreSnapshot { snapshot: snapshot(), volume: None, force: false },
        Action::CloneVolume(clone),
        Action::DeleteVolume { volume: volume_name("db/c") },
        Action::DeleteSnapshot { snapshot: snapshot() },
        Action::AttachVolume { target: target(), volume: volume(), nsid: None },
        Action::Report(NodeReport::SetReservation { volume: id, generation: 0, blob: vec![1] }),
        Action::RenameVolume { volume: volume(), to: volume_name("new") },
        Action::DeleteTarget { target: target(), force: true },
        Action::DeleteHost { host: host() },
        Action::DeleteVolume { volume: volume_name("new") },
        Action::CheckGroups { group: None },
        Action::DrainDevice { device: id_of("/e") },
    ];
    let cost = |action: Action| {
        let label = action.label();
        let allocations = allocation_counter::measure(|| {
            // The control task holds the previous state, so every change has to copy what it touches.
            let published = state.clone();
            assert_ne!(perform(&mut state, N1, action), [], "{label}");
            drop(published);
        });
        (label, allocations.count_total)
    };
    actions.into_iter().map(cost).collect()
}

#[test]
fn cost_of_commands_is_independent_of_the_number_of_objects() {
    let mut state = cluster_of(1);
    state.begin_incarnation(N1, 1);
    let listen = vec!["0.0.0.0:3260".parse().unwrap()];
    run(&mut state, [Action::AddDevice(new_device("/d")), Action::Report(NodeReport::SetPortals { listen })]);
    populate(&mut state, 0..100);
    let small = costs(state.clone());
    populate(&mut state, 100..8000);
    for ((label, small), (_, large)) in small.into_iter().zip(costs(state.clone())) {
        assert!(large <= 2 * small, "{label}: {small} allocations with 100 volumes, {large} with 8000");
    }
    assert_eq!(allocation_counter::measure(|| drop(state.seen_from(N2))).count_total, 1, "the certificate");
    let scan =
        allocation_counter::measure(|| assert!(state.catalog().volumes().values().all(|it| !it.read_only)));
    assert!(scan.count_total >= 8000, "the measure must detect a scan");
}

#[test]
fn cost_of_a_failover_depends_only_on_the_groups_of_the_node() {
    let cost = |others: usize| {
        let mut state = storage_cluster_of(3);
        perform(&mut state, N2, Action::CreateVolume(volume_in_domain("db", "node")));
        state.set_local_node(N3);
        populate(&mut state, 0..others);
        let allocations = allocation_counter::measure(|| {
            let mut state = state.clone();
            perform(&mut state, N2, Action::CreateVolume(volume_in_domain("new", "node")));
            perform(&mut state, N2, Action::MoveGroup { group: name("new"), to: N1 });
            assert_eq!([state.end_incarnation(N1).len(), state.end_incarnation(N2).len()], [2, 2]);
        });
        allocations.count_total
    };
    let (small, large) = (cost(100), cost(4000));
    assert!(large <= 2 * small, "{small} allocations with 100 volumes, {large} with 4000");
}

#[test]
fn a_failover_changes_only_the_index_entries_of_the_owners() {
    const GROUPS: u64 = REASSIGNED_GROUPS_MAX as u64;
    let mut state = storage_cluster_of(3);
    for number in 0..GROUPS {
        let volume = NewVolume { replicas: Some(3), ..volume_in_domain(&format!("g{number}"), "node") };
        perform(&mut state, N1, Action::CreateVolume(volume));
    }
    let published = state.clone();
    let cost = allocation_counter::measure(|| drop(state.end_incarnation(N1))).count_total / GROUPS;
    assert_eq!([&published, &state].map(|it| it.catalog().groups_of(N1).count() as u64), [GROUPS, 0]);
    assert_eq!(state.check(), Ok(()));
    assert!(cost <= 50, "{cost} allocations per group");
}
