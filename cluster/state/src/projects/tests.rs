//! Tests of projects, quotas and confinement.

use proptest::prelude::*;

use crate::operations::RUNNING_MAX;
use crate::testing::*;
use crate::*;

const MIB: u64 = 1 << 20;

fn acme() -> ProjectName {
    ProjectName::parse("acme").unwrap()
}

fn project(step: ProjectAction) -> Action {
    Action::Project { project: acme(), step }
}

fn quota(mib: u64) -> Action {
    project(ProjectAction::Set(ProjectLimits { quota_bytes: Some(mib * MIB), objects_max: None }))
}

/// Returns a node with the project `acme`.
fn with_quota(mib: u64) -> State {
    let mut state = storage_cluster_of(1);
    perform(
        &mut state,
        N1,
        project(ProjectAction::Create { limits: ProjectLimits::default(), adopt: false }),
    );
    perform(&mut state, N1, quota(mib));
    state
}

fn create(volume: &str, mib: u64) -> Action {
    Action::CreateVolume(NewVolume { size_bytes: Some(mib * MIB), ..log_volume(volume) })
}

fn resize(volume: &str, mib: u64) -> Action {
    Action::ResizeVolume { volume: volume_name(volume), size_bytes: mib * MIB, allow_shrink: true }
}

fn snapshot(text: &str) -> Action {
    Action::CreateSnapshot { snapshot: snapshot_name(text), id: None }
}

fn restore(text: &str) -> Action {
    Action::RestoreSnapshot { snapshot: snapshot_name(text), volume: None, force: false }
}

fn clone(from: &str, to: &str) -> Action {
    let from = SnapshotVolumeName::parse(from).unwrap();
    Action::CloneVolume(NewClone {
        id: VolumeId(id_of(to)),
        from,
        name: volume_name(to),
        is_base: false,
        read_only: false,
    })
}

fn rename(group: &str, to: &str) -> Action {
    Action::RenameGroup { group: name(group), to: name(to) }
}

fn perform_all(state: &mut State, actions: impl IntoIterator<Item = Action>) {
    actions.into_iter().for_each(|action| drop(perform(state, N1, action)));
}

/// Submits an action that must be refused without a change, and returns the error.
#[track_caller]
fn refused(state: &mut State, action: Action, kind: ApiErrorKind) -> ApiError {
    let before = state.clone();
    let error = submit(state, N1, action).unwrap_err();
    assert_eq!((error.kind, &*state), (kind, &before), "{error:?}");
    error
}

/// Returns the report of a measurement that begins now, and finds that the snapshots of `group` hold at most `mib`.
fn measure(state: &State, group: &str, mib: u64) -> Action {
    let group = &state.catalog().groups()[&name(group)];
    let usage = GroupUsage { live_bytes: mib * MIB, held_bytes: Some(mib * MIB), ..GroupUsage::default() };
    let groups = vec![UsageReport {
        group: group.id,
        epoch: group.epoch,
        revision: group.revision,
        layout_version: group.layout.version,
        usage,
    }];
    Action::Report(NodeReport::ReportUsage { capacity_bytes: None, groups })
}

fn report_usage(state: &mut State, group: &str, mib: u64) {
    let report = measure(state, group, mib);
    perform(state, N1, report);
}

fn charged_mib(state: &State) -> u128 {
    state.tenancy().charged_bytes(&acme()).div_ceil(MIB.into())
}

fn set_redundancy(group: &str, replicas: Option<u8>, code: Option<&str>) -> Action {
    Action::SetGroupPolicy {
        group: name(group),
        compression: None,
        replicas,
        erasure_code: code.map(|code| ErasureCode::parse(code).unwrap()),
        min_replicas: None,
        failure_domain: None,
    }
}

fn add_repository() -> Action {
    let location = Box::new(BackupLocation { url: "file:///backups".into(), ..BackupLocation::default() });
    Action::Backup(BackupAction::SetRepository { repository: name("r"), id: id_of("r"), location })
}

/// Gives the node of [`with_quota`] enough devices for 3 replicas or shards.
fn add_devices(state: &mut State) {
    perform_all(state, ["/e", "/f"].map(|path| Action::AddDevice(device_on(N1, path))));
}

#[test]
fn every_way_to_grow_respects_the_quota() {
    let state = &mut with_quota(0);
    add_devices(state);
    perform_all(
        state,
        [create("acme.a", 24), snapshot("acme.a@big"), resize("acme.a", 8), create("acme.b", 28)],
    );
    perform_all(state, [create("outside", 8), create("acme2.a", 1000), quota(336)]);
    // Two lanes of 128 MiB, and 5/4 of the volumes and the snapshot.
    assert_eq!(charged_mib(state), 256 + 75);
    for action in [
        create("acme.c", 1),
        create("acme.a/c", 8),
        resize("acme.b", 36),
        snapshot("acme.a@more"),
        clone("acme.a@big", "acme.a/copy"),
        restore("acme.a@big"),
        rename("outside", "acme.c"),
        Action::RenameVolume { volume: volume_name("outside"), to: volume_name("acme.c/d") },
        set_redundancy("acme.a", Some(2), None),
        set_redundancy("acme.a", None, Some("2+1")),
        Action::JoinDedupDomain { group: name("acme.a"), domain: name("acme.d") },
    ] {
        assert!(state.check_limits(action.clone()).is_err(), "{action:?}");
        assert!(refused(state, action, ApiErrorKind::Limit).cause.contains("would exceed its quota"));
    }
    assert_eq!(
        refused(state, create("acme.c", 1536), ApiErrorKind::Limit).cause,
        "project acme would exceed its quota of 336 MiB: it is charged 331 MiB of pool space, and this adds 2 GiB"
    );
    assert_eq!(state.clone().apply(&command(resize("acme.b", 36))).unwrap_err().kind, ApiErrorKind::Limit);
    // A driver that repeats a request must learn that it has succeeded.
    refused(state, create("acme.b", 28), ApiErrorKind::Exists);
    perform_all(
        state,
        [resize("acme.b", 32), rename("acme.b", "acme.c"), rename("acme.c", "b"), restore("acme.a@big")],
    );
    assert_eq!(charged_mib(state), 128 + 60);
    assert_eq!(State::decode(&state.encode()).unwrap(), *state);
}

#[test]
fn redundancy_and_lanes_multiply_the_charge() {
    let code = ErasureCode::parse("2+1").ok();
    for (replicas, erasure_code, lanes, expected_mib) in [
        (None, None, 1, 128 + 2000),
        (Some(3), None, 1, 3 * (128 + 2000)),
        (Some(2), None, 16, 2 * (16 * 128 + 2000)),
        // 1.5 times 125 %, rounded up.
        (None, code, 1, 3 * 128 + 16 * 188),
    ] {
        let state = &mut with_quota(expected_mib - 1);
        add_devices(state);
        let size_bytes = Some(1600 * MIB);
        let new =
            NewVolume { replicas, erasure_code, lanes: Some(lanes), size_bytes, ..log_volume("acme.a") };
        refused(state, Action::CreateVolume(new.clone()), ApiErrorKind::Limit);
        perform_all(state, [quota(expected_mib), Action::CreateVolume(new)]);
        assert_eq!(charged_mib(state), expected_mib.into());
        if lanes == 1 {
            let rate = ChargeRate::new(replicas.unwrap_or(1), erasure_code);
            assert_eq!(Some(rate.largest_volume_bytes(expected_mib * MIB)), size_bytes);
        }
    }
}

#[test]
fn the_default_replicas_of_a_cluster_are_charged() {
    let state = &mut storage_cluster_of(3);
    perform(state, N1, project(ProjectAction::Create { limits: ProjectLimits::default(), adopt: false }));
    perform(state, N1, quota(400));
    let spread =
        Action::CreateVolume(NewVolume { size_bytes: Some(8 * MIB), ..volume_in_domain("acme.a", "node") });
    assert!(refused(state, spread, ApiErrorKind::Limit).cause.ends_with("this adds 414 MiB"));
}

#[test]
fn a_lower_quota_stops_only_later_growth() {
    let state = &mut with_quota(128 + 90);
    perform_all(state, [create("acme.a", 32), snapshot("acme.a@big"), resize("acme.a", 16)]);
    submit(state, N1, restore("acme.a@big")).unwrap();
    refused(state, create("acme.a/b", 12), ApiErrorKind::Limit);
    // This also finishes the restore, which its node may have performed already.
    perform(state, N1, quota(1));
    assert_eq!(state.catalog().volume(&volume_name("acme.a")).unwrap().size_bytes, 32 * MIB);
    perform_all(state, [restore("acme.a@big"), resize("acme.a", 28), rename("acme.a", "acme.b")]);
    refused(state, resize("acme.b", 32), ApiErrorKind::Limit);
    perform_all(state, [quota(0), resize("acme.b", 1000)]);
}

#[test]
fn a_snapshot_counts_in_full_until_a_later_measurement() {
    let state = &mut with_quota(128 + 150);
    perform_all(state, [create("acme.a", 40), snapshot("acme.a@1")]);
    let early = measure(state, "acme.a", 4);
    submit(state, N1, snapshot("acme.a@2")).unwrap();
    refused(state, snapshot("acme.a@3"), ApiErrorKind::Limit);
    finish_all(state);
    // The host may have overwritten the volume between this measurement and the second snapshot.
    perform(state, N1, early);
    refused(state, snapshot("acme.a@3"), ApiErrorKind::Limit);

    report_usage(state, "acme.a", 8);
    assert_eq!(charged_mib(state), 128 + 50 + 10);
    // The size of the volume pays for later writes.
    report_usage(state, "acme.a", 48);
    assert_eq!(charged_mib(state), 128 + 50 + 10);

    // A clone or a restore may retain a deleted snapshot, so only a measurement shows that its space is free.
    perform(state, N1, snapshot("acme.a@3"));
    perform_all(
        state,
        ["acme.a@1", "acme.a@2", "acme.a@3"]
            .map(|text| Action::DeleteSnapshot { snapshot: snapshot_name(text) }),
    );
    assert_eq!(charged_mib(state), 128 + 50 + 60);
    report_usage(state, "acme.a", 0);
    assert_eq!(charged_mib(state), 128 + 50);
}

#[test]
fn adopted_snapshots_count_in_full_until_they_are_measured() {
    let state = &mut storage_cluster_of(1);
    perform_all(state, [create("acme.a", 40), snapshot("acme.a@1"), snapshot("acme.a@2")]);
    perform(state, N1, project(ProjectAction::Create { limits: ProjectLimits::default(), adopt: true }));
    assert_eq!(charged_mib(state), 128 + 150);
    report_usage(state, "acme.a", 4);
    assert_eq!(charged_mib(state), 128 + 55);
}

#[test]
fn only_a_lower_bound_on_held_data_is_worth_a_report() {
    let holding = |held_bytes| GroupUsage { held_bytes, ..GroupUsage::default() };
    for (committed, measured, is_reported) in [
        (None, Some(0), true),
        (Some(4096), Some(0), true),
        (Some(0), Some(0), false),
        (Some(8 * MIB), Some(7 * MIB), true),
        (Some(8 * MIB), Some(8 * MIB - 4096), false),
        (Some(8 * MIB), Some(16 * MIB), false),
    ] {
        assert_eq!(
            holding(measured).differs_from(&holding(committed)),
            is_reported,
            "{committed:?} {measured:?}"
        );
    }
}

#[test]
fn only_mirrors_and_scheduled_backups_take_snapshots_above_the_quota() {
    let state = &mut with_quota(128 + 5);
    perform(state, N1, create("acme.a", 4));
    refused(state, snapshot("acme.a@mirror-1"), ApiErrorKind::Limit);
    perform_all(state, [pair(None), mirror("acme.a", true), snapshot("acme.a@mirror-1")]);
    assert!(state.tenancy().confine(&acme(), &snapshot("acme.a@mirror-2")).is_err());
    assert_eq!(charged_mib(state), 128 + 10);

    let schedule = BackupSchedule {
        interval_seconds: 3600,
        retention: Retention::default(),
        verify_interval_seconds: None,
    };
    let set =
        BackupAction::SetSchedule { repository: name("r"), group: name("acme.a"), schedule: Some(schedule) };
    perform_all(state, [add_repository(), Action::Backup(set)]);
    for scheduled in [false, true] {
        let state = &mut state.clone();
        let (backup, group) = (snapshot_name("acme.a@b"), state.catalog().groups()[&name("acme.a")].id);
        let task = BackupTask::Create { backup, group, snapshot: None, full: false, scheduled };
        perform(
            state,
            N1,
            Action::Backup(BackupAction::Start { id: id_of("job"), repository: name("r"), task }),
        );
        let own = state.tenancy().operations.backups().next().unwrap().1.snapshot.clone().unwrap();
        let kind = submit(state, N1, snapshot(&format!("acme.a@{own}"))).err().map(|it| it.kind);
        assert_eq!(kind, (!scheduled).then_some(ApiErrorKind::Limit));
    }
}

#[test]
fn nothing_pins_a_replaceable_snapshot_above_the_quota() {
    let state = &mut with_quota(0);
    perform_all(state, [create("acme.a", 4), Action::CreateTarget(new_target("acme.t"))]);
    perform_all(state, ["acme.a@own", "acme.a@backup-1", "acme.a@mirror-1"].map(snapshot));
    perform(state, N1, add_repository());
    let group = state.catalog().groups()[&name("acme.a")].id;
    let pins = |text: &str| {
        let from = SnapshotVolumeName::parse(&format!("acme.a@{text}")).unwrap();
        let (id, backup) = (VolumeId(id_of(text)), snapshot_name("acme.a@b"));
        let task =
            BackupTask::Create { backup, group, snapshot: Some(name(text)), full: false, scheduled: false };
        [
            Action::AttachSnapshot { target: name("acme.t"), from: from.clone(), id, nsid: None },
            Action::CloneVolume(NewClone::base(id, from)),
            Action::Backup(BackupAction::Start { id: id.0, repository: name("r"), task }),
        ]
    };
    for (quota_mib, text, is_refused) in
        [(148, "backup-1", false), (147, "backup-1", true), (147, "mirror-1", true), (147, "own", false)]
    {
        perform(state, N1, quota(quota_mib));
        for action in pins(text) {
            let kind = submit(&mut state.clone(), N1, action.clone()).err().map(|it| it.kind);
            assert_eq!(kind, is_refused.then_some(ApiErrorKind::Limit), "{action:?}");
        }
    }
}

#[test]
fn participants_pay_for_the_block_store() {
    let state = &mut with_quota(0);
    add_devices(state);
    let participant = |text, mib, replicas| {
        let dedup = Some(DedupRole::Participant(name("acme.d")));
        Action::CreateVolume(NewVolume { size_bytes: Some(mib * MIB), replicas, dedup, ..log_volume(text) })
    };
    perform(state, N1, participant("acme.large", 400, None));
    assert_eq!(charged_mib(state), 2 * 128 + 500);
    // The blocks of the large group would get 3 replicas in the store.
    submit(state, N1, participant("acme.small", 4, Some(3))).unwrap();
    let expected_mib = (1 + 3 + 3) * 128 + 3 * 505;
    assert_eq!(charged_mib(state), expected_mib);
    finish_all(state);
    let (store, _) = state.block_store_changes(|| VolumeId(id_of("store"))).remove(0);
    perform(state, N1, store);
    assert_eq!(charged_mib(state), expected_mib);
    // The store keeps its replicas.
    perform(state, N1, Action::DeleteVolume { volume: volume_name("acme.small") });
    assert_eq!(charged_mib(state), (1 + 3) * 128 + 3 * 500);
}

#[test]
fn hidden_groups_count_for_their_project() {
    let state = &mut with_quota(1000);
    perform_all(state, [create("acme.a", 1), snapshot("acme.a@1")]);
    let base = NewClone::base(VolumeId(id_of("base")), SnapshotVolumeName::parse("acme.a@1").unwrap());
    let dedup = Some(DedupRole::Participant(name("acme.d")));
    let child =
        NewVolume { parent: Some(base.id), block_size_bytes: Some(512), dedup, ..log_volume("acme.b") };
    perform_all(state, [Action::CloneVolume(base), Action::CreateVolume(child)]);
    let (store, _) = state.block_store_changes(|| VolumeId(id_of("store"))).remove(0);
    perform(state, N1, store);
    report_usage(state, "acme.a", 1);
    report_usage(state, "dedup.acme.d", 2);
    perform(state, N1, Action::DeleteSnapshot { snapshot: snapshot_name("acme.a@1") });
    perform(state, N1, Action::DeleteVolume { volume: volume_name("acme.a") });
    assert!(state.catalog().find_group(&name("acme.a")).is_err());
    let usage = state.tenancy().usage(&acme());
    assert_eq!(
        (usage.stored_bytes, usage.provisioned_bytes, usage.volumes),
        ((3 * MIB).into(), MIB.into(), 1)
    );
    // Three lanes, the clone, and the data that it inherits.
    assert_eq!(state.tenancy().charged_bytes(&acme()), (3 * 128 * MIB + 2 * MIB * 5 / 4).into());
    assert!(state.tenancy().linked_names(&acme()).is_empty());
}

#[test]
fn the_numbers_of_objects_are_limited() {
    let state = &mut with_quota(0);
    perform(
        state,
        N1,
        project(ProjectAction::Set(ProjectLimits { quota_bytes: None, objects_max: Some(1) })),
    );
    let objects =
        |text| [create(text, 1), Action::CreateTarget(new_target(text)), Action::CreateHost(new_host(text))];
    perform_all(state, objects("acme.a"));
    perform_all(state, (0..10).map(|number| snapshot(&format!("acme.a@{number}"))));
    for action in objects("acme.b").into_iter().chain([snapshot("acme.a@10")]) {
        refused(state, action, ApiErrorKind::Limit);
    }
    perform_all(state, [Action::DeleteHost { host: name("acme.a") }, Action::CreateHost(new_host("acme.b"))]);

    let attach = |number: u32| Action::AttachSnapshot {
        target: name("acme.a"),
        from: SnapshotVolumeName::parse(&format!("acme.a@{}", number % 10)).unwrap(),
        id: VolumeId(id_of(&format!("attachment-{number}"))),
        nsid: None,
    };
    perform_all(state, (0..10).map(attach));
    refused(state, attach(10), ApiErrorKind::Limit);

    let begin = |number: u32| Action::Temporaries {
        group: name("acme.a"),
        tag: name(&format!("acme.tag-{number}")),
        step: TemporariesStep::Begin { lifetime_seconds: 60 },
    };
    perform_all(state, (0..31).map(begin));
    state.tenancy().confine(&acme(), &begin(31)).unwrap();
    perform(state, N1, begin(31));
    assert_eq!(state.tenancy().confine(&acme(), &begin(32)).unwrap_err().kind, ApiErrorKind::Limit);
}

/// Returns a node with the projects `acme` and `shop`.
fn with_two_projects() -> State {
    let mut state = with_quota(0);
    let step = ProjectAction::Create { limits: ProjectLimits::default(), adopt: false };
    perform(&mut state, N1, Action::Project { project: ProjectName::parse("shop").unwrap(), step });
    state
}

#[test]
fn a_project_leaves_flattenings_for_others() {
    let state = &mut with_two_projects();
    for group in ["acme.g", "shop.g"] {
        let (volume, source) = (format!("{group}/a"), format!("{group}@s/a"));
        perform_all(state, [create(&volume, 1), snapshot(&format!("{group}@s"))]);
        perform_all(state, ["b", "c"].map(|to| clone(&source, &format!("{group}/{to}"))));
    }
    let flatten = |volume| Action::FlattenVolume { volume: volume_name(volume) };
    perform(state, N1, flatten("acme.g/b"));
    // Only the number of these operations matters, so their volumes do not exist.
    for number in 1..RUNNING_MAX / 2 {
        let volume = format!("acme.{number}");
        let kind =
            OperationKind::FlattenVolume { volume: volume_name(&volume), id: VolumeId(id_of(&volume)) };
        state.operations.start(kind, [N1].into(), TIME_MS);
    }
    // The second and the third start nothing.
    let volumes = ["acme.g/c", "acme.g/a", "acme.g/b", "shop.g/b"];
    assert_eq!(
        volumes.map(|volume| state.tenancy().admit(&flatten(volume)).is_ok()),
        [false, true, true, true]
    );
}

#[test]
fn a_project_leaves_scheduled_backups_for_others() {
    let state = &mut with_two_projects();
    let location = Box::new(BackupLocation { url: "file:///backups".into(), ..BackupLocation::default() });
    let schedule = BackupSchedule {
        interval_seconds: 3600,
        retention: Retention::default(),
        verify_interval_seconds: None,
    };
    let (repository, selector) = (name("r"), "!excluded".parse().unwrap());
    let steps = [
        BackupAction::SetRepository { repository: repository.clone(), id: id_of("r"), location },
        BackupAction::SetSelectorSchedule { repository, selector, schedule: Some(schedule) },
    ];
    perform_all(state, steps.map(Action::Backup));
    let mut back_up = |group: &str| {
        perform(state, N1, create(group, 1));
        let (backup, id) = (snapshot_name(&format!("{group}@b")), state.catalog().groups()[&name(group)].id);
        let task = BackupTask::Create { backup, group: id, snapshot: None, full: false, scheduled: true };
        let start = BackupAction::Start { id: id_of(group), repository: name("r"), task };
        submit(state, N1, Action::Backup(start)).map(drop)
    };
    (0..128).for_each(|number| back_up(&format!("acme.{number}")).unwrap());
    assert!(back_up("acme.more").unwrap_err().cause.contains("its share"));
    back_up("shop.db").unwrap();
}

#[test]
fn projects_take_turns_in_the_queue_of_a_node() {
    let state = &mut with_quota(1 << 20);
    let step = ProjectAction::Create { limits: ProjectLimits::default(), adopt: false };
    perform(state, N1, Action::Project { project: ProjectName::parse("shop").unwrap(), step });
    for volume in ["acme.1", "acme.2", "acme.3", "acme.4", "other", "shop.1", "shop.2"] {
        submit(state, N1, create(volume, 1)).unwrap();
    }
    let order: Vec<_> =
        state.intents().of_node(N1).map(|intent| intent.group.as_ref().unwrap().as_str()).collect();
    assert_eq!(order, ["acme.1", "acme.2", "shop.1", "acme.3", "shop.2", "acme.4", "other"]);
    finish_all(state);
    assert_eq!((state.catalog().volumes().len(), state.check()), (7, Ok(())));
}

#[test]
fn a_project_at_its_share_of_the_state_can_still_repeat_shrink_and_fence() {
    let state = &mut with_quota(0);
    let attach =
        |volume| Action::AttachVolume { target: name("acme.t"), volume: volume_name(volume), nsid: None };
    let allow = |host| Action::AllowHosts { target: name("acme.t"), hosts: [name(host)].into() };
    let label = |value: Option<&str>| Action::SetGroupLabels {
        group: name("acme.a"),
        labels: [("k".to_owned(), value.map(String::from))].into(),
    };
    let reserve = |bytes| {
        Action::Report(NodeReport::SetReservation {
            volume: VolumeId(id_of("acme.a")),
            generation: 0,
            blob: vec![0; bytes],
        })
    };
    perform_all(state, ["acme.a", "acme.b", "outside"].map(|volume| create(volume, 1)));
    perform_all(state, [Action::CreateTarget(new_target("acme.t")), attach("acme.a"), label(Some("v"))]);
    perform_all(state, (0..350).map(|number| Action::CreateHost(new_host(&format!("acme.{number}")))));
    perform_all(state, [allow("acme.0"), snapshot("acme.a@1")]);
    // With this device, the share is 512 KiB.
    perform(state, N1, Action::AddDevice(NewDevice { size_bytes: Some(1 << 30), ..new_device("/small") }));
    for action in [
        create("acme.c", 1),
        clone("acme.a@1", "acme.a/c"),
        snapshot("acme.a@2"),
        rename("outside", "acme.c"),
        Action::CreateTarget(new_target("acme.u")),
        Action::CreateHost(new_host("acme.h")),
        attach("acme.b"),
        allow("acme.1"),
        label(Some("longer")),
        Action::JoinDedupDomain { group: name("acme.a"), domain: name("acme.d") },
        reserve(RESERVATION_BYTES_MAX),
    ] {
        let cause = state.tenancy().admit(&action).unwrap_err().cause;
        assert!(cause.contains("share of the control state"), "{action:?}: {cause}");
    }
    for action in [attach("acme.a"), allow("acme.0"), snapshot("acme.a@1"), resize("acme.a", 2)] {
        state.tenancy().admit(&action).unwrap();
    }
    let before = state.tenancy().usage(&acme()).state_bytes;
    perform_all(state, [label(None), reserve(1000)]);
    assert_eq!(state.tenancy().usage(&acme()).state_bytes, before - 4 + 1000);
    perform_all(state, [Action::DeleteTarget { target: name("acme.t"), force: true }]);
    state.check().unwrap();
}

#[test]
fn a_block_store_counts_for_the_share_before_it_is_created() {
    let state = &mut with_quota(0);
    let state_bytes = |state: &State| state.tenancy().usage(&acme()).state_bytes;
    perform(state, N1, create("acme.a", 1));
    let group_bytes = state_bytes(state);
    perform(state, N1, Action::JoinDedupDomain { group: name("acme.a"), domain: name("acme.d") });
    assert_eq!(state_bytes(state), 2 * group_bytes);
    let (store, _) = state.block_store_changes(|| VolumeId(id_of("store"))).remove(0);
    perform(state, N1, store);
    assert_eq!(state_bytes(state), 2 * group_bytes);
    state.check().unwrap();
}

#[test]
fn a_project_adopts_only_with_consent_and_outlives_its_tokens() {
    let state = &mut storage_cluster_of(1);
    let token = |role| {
        let (id, hash) = (id_of("t"), SecretHash::of(b"t"));
        let project = Some(acme());
        Action::CreateToken(NewToken {
            id,
            name: name("t"),
            role,
            project,
            hash,
            node: None,
            expires_at_ms: None,
        })
    };
    refused(state, token(Role::Operator), ApiErrorKind::NotFound);
    perform_all(state, [create("acme.db", 1), create("acme", 1), Action::CreateHost(new_host("acme.h"))]);
    let new = |adopt| project(ProjectAction::Create { limits: ProjectLimits::default(), adopt });
    assert!(
        refused(state, new(false), ApiErrorKind::Conflict)
            .cause
            .ends_with("(groups: acme.db; hosts: acme.h)")
    );
    perform_all(state, [new(true), token(Role::Operator)]);
    refused(state, new(false), ApiErrorKind::Exists);
    refused(state, token(Role::Admin), ApiErrorKind::Invalid);
    refused(state, project(ProjectAction::Delete), ApiErrorKind::InUse);
    perform_all(state, [Action::RevokeToken { token: name("t") }, project(ProjectAction::Delete)]);
    assert_eq!((state.catalog().volumes().len(), state.tenancy().projects().len()), (2, 0));
}

fn change_remote(change: RemoteChange) -> Action {
    Action::Mirror(MirrorAction::Remote { name: name("west"), change })
}

fn pair(quota_bytes: Option<u64>) -> Action {
    let secret = PairSecret(SecretKey::new([1; 32])).into();
    let remote = Remote {
        addresses: vec!["west:1".into()],
        ca_certificate: vec![1],
        secret,
        trust: RemoteTrust::default(),
    };
    change_remote(RemoteChange::Add { remote, replace: false, quota_bytes })
}

fn mirror(group: &str, is_primary: bool) -> Action {
    let (id, volume_mask) = (id_of(group), id_of("mask"));
    let new = NewMirror { id, remote: name("west"), volume_mask, interval_ms: 1000, is_primary };
    Action::Mirror(MirrorAction::Group { group: name(group), change: MirrorChange::Create(new) })
}

#[test]
fn a_remote_has_a_quota_and_needs_consent_for_a_project() {
    let state = &mut with_quota(128 + 3);
    let receive = |state: &State, group: &str, action: Action| {
        action.in_import(state.imports().get(&name(group)).unwrap().session)
    };
    perform_all(
        state,
        [pair(Some(5 * MIB)), create("outgoing", 100), mirror("outgoing", true), mirror("a", false)],
    );
    let first = receive(state, "a", create("a", 2));
    submit(state, N1, first).unwrap();
    let second = receive(state, "a", create("a/b", 4));
    assert!(refused(state, second, ApiErrorKind::Limit).cause.starts_with("remote west would exceed"));
    finish_all(state);
    let growth = receive(state, "a", resize("a", 6));
    refused(state, growth.clone(), ApiErrorKind::Limit);

    refused(state, mirror("acme.a", false), ApiErrorKind::Forbidden);
    let permit = RemoteChange::SetLimits { quota_bytes: None, projects: Some([acme()].into()) };
    perform_all(state, [change_remote(permit), mirror("acme.a", false)]);
    let large = receive(state, "acme.a", create("acme.a", 3));
    assert!(refused(state, large, ApiErrorKind::Limit).cause.starts_with("project acme would exceed"));
    perform_all(
        state,
        [change_remote(RemoteChange::SetLimits { quota_bytes: Some(0), projects: None }), growth],
    );
    assert_eq!(state.tenancy().remote_bytes(&name("west")), 6 * MIB);
    perform(state, N1, project(ProjectAction::Delete));
    assert_eq!(state.mirrors().limits_of(&name("west")), RemoteLimits::default());
}

#[test]
fn confinement_refuses_foreign_names_and_shared_resources() {
    let state = &mut with_quota(0);
    let attach = |target: &str, volume: &str| Action::AttachVolume {
        target: name(target),
        volume: volume_name(volume),
        nsid: None,
    };
    let allow =
        |target: &str, host: &str| Action::AllowHosts { target: name(target), hosts: [name(host)].into() };
    let dedup = |domain: &str| Action::JoinDedupDomain { group: name("acme.a"), domain: name(domain) };
    let pairs: [&dyn Fn(&str) -> Action; 10] = [
        &|it| create(it, 1),
        &|it| resize(it, 1),
        &|it| snapshot(&format!("{it}@s")),
        &|it| clone(&format!("{it}@s"), "acme.c"),
        &|it| rename("acme.a", it),
        &|it| rename(it, "acme.a"),
        &|it| attach("acme.t", it),
        &|it| attach(it, "acme.a"),
        &|it| allow("acme.t", it),
        &dedup,
    ];
    let kind =
        |state: &State, action: &Action| state.tenancy().confine(&acme(), action).err().map(|it| it.kind);
    for action in pairs {
        assert_eq!(kind(state, &action("acme.x")), None);
        for foreign in ["x", "acme", "acme2.x"] {
            assert_eq!(kind(state, &action(foreign)), Some(ApiErrorKind::Forbidden), "{:?}", action(foreign));
        }
    }
    let target = new_target("acme.t");
    perform_all(
        state,
        [create("acme.a", 1), Action::CreateTarget(target.clone()), attach("acme.t", "acme.a")],
    );
    perform_all(state, [rename("acme.a", "taken"), Action::CreateVolume(new_volume("acme.memory"))]);
    assert_eq!(kind(state, &Action::CreateTarget(target.clone())), None);
    for action in [
        Action::CreateTarget(NewTarget { listen: [([10, 0, 0, 1], 4420).into()].into(), ..target.clone() }),
        Action::CreateTarget(NewTarget {
            iqn: Some(TargetPrefix::default().iqn(&name("t"))),
            ..target.clone()
        }),
        Action::CreateVolume(new_volume("acme.m")),
        resize("acme.memory", 2),
        Action::CreateTarget(NewTarget { any_host: true, ..target.clone() }),
        Action::CreateTarget(NewTarget {
            nqn: Some(TargetPrefix::default().nqn(&name("other.t"))),
            ..target
        }),
        Action::PinGroup { group: name("acme.a"), node: None },
        Action::CheckGroups { group: None },
        quota(0),
        // The target still has the group that was taken from the project.
        allow("acme.t", "acme.h"),
    ] {
        assert_eq!(kind(state, &action), Some(ApiErrorKind::Forbidden), "{action:?}");
    }
    assert_eq!(Vec::from_iter(state.tenancy().linked_names(&acme())), ["taken"]);
}

#[test]
fn a_project_clones_a_foreign_snapshot_only_through_the_base_of_a_template() {
    let state = &mut with_quota(0);
    perform_all(state, [create("golden", 1), snapshot("golden@offered"), snapshot("golden@private")]);
    perform(state, N1, Action::OfferTemplate { snapshot: snapshot_name("golden@offered"), offered: true });
    for (from, is_template) in [("golden@offered", true), ("golden@private", false)] {
        let is_permitted = |state: &State, action| state.tenancy().confine(&acme(), &action).is_ok();
        let Action::CloneVolume(new) = clone(from, &format!("golden/base-{is_template}")) else {
            unreachable!()
        };
        assert!(
            !is_permitted(state, Action::CloneVolume(new.clone())),
            "an ordinary clone in the foreign group"
        );
        let parent = Some(new.id);
        let create_base = Action::CloneVolume(NewClone { is_base: true, read_only: true, ..new });
        assert_eq!(is_permitted(state, create_base.clone()), is_template);
        perform(state, N1, create_base);
        let child = Action::CreateVolume(NewVolume { parent, ..log_volume("acme.c") });
        assert_eq!(is_permitted(state, child), is_template);
    }
}

#[test]
fn a_project_starts_a_limited_number_of_backup_jobs_on_its_own_groups_and_deletes_no_backup() {
    let state = &mut with_quota(0);
    perform(state, N1, add_repository());
    let start =
        |id: &str, task| Action::Backup(BackupAction::Start { id: id_of(id), repository: name("r"), task });
    let kind =
        |state: &State, task| state.tenancy().confine(&acme(), &start("job", task)).err().map(|it| it.kind);
    let verify = |backup: &str| BackupTask::Verify { backup: snapshot_name(backup), id: id_of(backup) };
    let restore = |backup, to| BackupTask::Restore {
        backup: snapshot_name(backup),
        id: id_of(backup),
        to: name(to),
        options: Box::default(),
    };
    let delete = BackupTask::Delete { backup: snapshot_name("acme.a@b"), id: id_of("b") };
    for task in [verify("x@b"), restore("x@b", "acme.a"), restore("acme.a@b", "x"), delete] {
        assert_eq!(kind(state, task.clone()), Some(ApiErrorKind::Forbidden), "{task:?}");
    }
    submit(state, N1, start("foreign", verify("x@b"))).unwrap();
    for backup in (0..32).map(|number| format!("acme.{number}@b")) {
        assert_eq!(kind(state, restore("acme.a@b", "acme.c")), None, "before the job on {backup}");
        submit(state, N1, start(&backup, verify(&backup))).unwrap();
    }
    assert_eq!(kind(state, verify("acme.a@b")), Some(ApiErrorKind::Limit));
}

#[test]
fn the_foreign_hosts_that_can_reach_a_target_are_hidden_from_its_project() {
    let state = &mut with_quota(0);
    perform_all(state, ["acme.h", "other"].map(|host| Action::CreateHost(new_host(host))));
    perform(state, N1, Action::CreateTarget(new_target("acme.t")));
    assert_eq!(state.tenancy().linked_names(&acme()), [].into());
    perform(state, N1, Action::SetAnyHost { target: name("acme.t"), any_host: true });
    let hidden = state.tenancy().linked_names(&acme());
    assert!(
        hidden.contains("other") && hidden.contains(new_host("other").nqn.unwrap().as_str()),
        "{hidden:?}"
    );
    assert!(!hidden.iter().any(|it| it.contains("acme")), "{hidden:?}");
}

#[test]
fn a_refusal_suggests_the_prefix_only_for_a_valid_name_without_one() {
    for (object, is_suggested) in [("db@monday", true), ("shop.db", false), ("not valid", false)] {
        let refusal = acme().check_contains(object).unwrap_err();
        assert_eq!(refusal.hint == format!("try `acme.{object}`"), is_suggested, "{refusal:?}");
    }
}

#[test]
fn errors_within_a_project_name_nothing_outside_it() {
    let state = &mut with_quota(0);
    perform_all(state, [create("acmf.data", 1), Action::CreateHost(new_host("other.h"))]);
    let hint = |state: &State| state.catalog().find_volume(&volume_name("acme.data")).unwrap_err().hint;
    assert!(!hint(state).contains("acmf"));
    perform(state, N1, create("acme.date", 1));
    assert_eq!(hint(state), "did you mean acme.date?");
    let host = NewHost { nqn: new_host("other.h").nqn, ..new_host("acme.h") };
    assert!(
        refused(state, Action::CreateHost(host), ApiErrorKind::Exists).cause.starts_with("another host has")
    );
}

#[test]
fn the_key_of_a_tenant_opens_no_foreign_target() {
    let state = &mut with_quota(0);
    let secure = |step| Action::NvmeSecurity { step };
    for (byte, text) in [(1, "acme.x"), (2, "lab.x")] {
        let change =
            NvmeKeyChange { tls: Some(TlsSecret::from_random(&[byte; 32]).into()), ..Default::default() };
        perform_all(
            state,
            [
                Action::CreateHost(new_host(text)),
                secure(NvmeSecurityAction::SetKeys(name(text), change.into())),
                Action::CreateTarget(NewTarget { any_host: true, ..new_target(text) }),
                secure(NvmeSecurityAction::SetTlsPolicy(name(text), TlsPolicy::Required)),
            ],
        );
    }
    let holders = |target| state.tenancy().key_holders_of(&state.exports().targets()[&name(target)]);
    assert_eq!(
        [holders("acme.x"), holders("lab.x")],
        [None, Some(vec![&state.exports().hosts()[&name("lab.x")]])]
    );
}

/// Generates submissions, and `None` for the completion of the first intent.
fn steps() -> impl Strategy<Value = Option<Action>> {
    let volumes = || prop::sample::select(vec!["acme.a", "acme.a/x", "acme.b", "c"]);
    let groups = || prop::sample::select(vec!["acme.a", "acme.b", "c"]);
    prop_oneof![
        6 => Just(None),
        3 => (volumes(), 1..8_u64).prop_map(|(volume, mib)| Some(create(volume, mib))),
        4 => (volumes(), 1..8_u64).prop_map(|(volume, mib)| Some(resize(volume, mib))),
        1 => groups().prop_map(|group| Some(snapshot(&format!("{group}@s")))),
        2 => groups().prop_map(|group| Some(restore(&format!("{group}@s")))),
        1 => groups().prop_map(|group| Some(clone(&format!("{group}@s"), &format!("{group}/y")))),
        1 => (groups(), groups()).prop_map(|(group, to)| Some(rename(group, to))),
        1 => (groups(), 1..3_u8).prop_map(|(group, count)| Some(set_redundancy(group, Some(count), None))),
        1 => volumes().prop_map(|volume| Some(Action::DeleteVolume { volume: volume_name(volume) })),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_order_of_queued_requests_exceeds_the_quota(steps in prop::collection::vec(steps(), 0..60)) {
        let mut state = with_quota(2 * 128 + 20);
        add_devices(&mut state);
        for step in steps {
            let before_bytes = state.tenancy().charged_bytes(&acme());
            let is_completion = step.is_none();
            match (step, state.intents().next_of(N1).map(|intent| result_of(&state, intent))) {
                (Some(action), _) => drop(submit(&mut state, N1, action)),
                (None, Some(result)) => drop(propose(&mut state, N1, result).unwrap()),
                (None, None) => {}
            }
            let own = state.catalog().volumes().values().filter(|volume| acme().contains(volume.name.as_str()));
            let size_bytes: u64 = own.map(|volume| volume.size_bytes).sum();
            let charged_bytes = state.tenancy().charged_bytes(&acme());
            prop_assert!(u128::from(size_bytes) <= charged_bytes && charged_mib(&state) <= 2 * 128 + 20);
            prop_assert!(!is_completion || charged_bytes <= before_bytes);
            prop_assert_eq!(state.tenancy().usage(&acme()).provisioned_bytes, u128::from(size_bytes));
        }
    }
}
