//! Master keys, their rotation, and the placement of encrypted groups.

use super::planner::World;
use crate::testing::*;
use crate::*;

const CHAP: &str = "secret-of-the-host";

fn key_id(number: u8) -> KeyId {
    KeyId::of(&MasterKey::new([number; 32]))
}

fn ring(numbers: &[u8]) -> KeyRing {
    let ring = KeyRing::default();
    ring.set(Ok(numbers.iter().map(|number| MasterKey::new([*number; 32])).collect()));
    ring
}

fn report(state: &mut State, node: NodeId, numbers: &[u8]) {
    perform(state, node, Action::MasterKey(KeyAction::Report(ring(numbers).report())));
}

fn rotate(state: &mut State, to: u8, force: bool) -> Result<Effects, ApiError> {
    let step = KeyAction::Rotate { from: state.master_keys().current(), to: key_id(to), force };
    submit(state, N1, Action::MasterKey(step))
}

fn rewrap_all(state: &State) -> Action {
    let prepare = |(holder, _)| {
        state.prepare_rewrap(&holder, &ring(&[1, 2]), state.master_keys().current().unwrap()).unwrap()
    };
    Action::MasterKey(KeyAction::Rewrap(state.secret_holders().into_iter().map(prepare).collect()))
}

/// Returns true if the rotation has ended.
fn finish(state: &mut State) -> bool {
    let rewrap = rewrap_all(state);
    submit(state, N1, rewrap).unwrap();
    submit(state, N1, Action::MasterKey(KeyAction::Finish)).unwrap();
    !state.master_keys().is_rewrapping()
}

/// Gives keys 1 and 2 to `holders`, and wraps everything with key 1.
fn protect(state: &mut State, holders: &[NodeId]) {
    holders.iter().for_each(|node| report(state, *node, &[1, 2]));
    rotate(state, 1, true).unwrap();
    assert!(finish(state));
}

fn wrapped(mut action: Action, key: u8) -> Action {
    action.wrap_secrets(&ring(&[key]), key_id(key)).unwrap();
    action
}

fn encrypted(new: NewVolume) -> Action {
    let data_key = Some(DataKey::new(SecretHash::of(new.id.0.as_bytes()).0).into());
    wrapped(Action::CreateVolume(NewVolume { encrypt: true, data_key, ..new }), 1)
}

fn set_mutual(text: &str) -> Action {
    let mutual = Some(ChapSecret::parse(text).unwrap().into());
    Action::SetChap { host: name("h"), secret: None, mutual, user: None }
}

#[track_caller]
fn assert_refused(state: &mut State, action: Action, cause: &str) {
    let error = submit(state, N1, action).unwrap_err();
    assert!(error.cause.contains(cause), "{error:?}");
}

#[test]
fn first_master_key_wraps_existing_secrets() {
    let mut state = storage_cluster_of(2);
    let credentials = S3Credentials { access_key_id: "id".into(), secret_access_key: "secret-of-s3".into() };
    let location = BackupLocation {
        url: "s3://bucket".into(),
        credentials: Some(credentials.into()),
        key: Some(BackupKey(SecretKey::new([3; 32])).into()),
        ..BackupLocation::default()
    };
    let pair = SecretKey::new([4; 32]);
    let remote = Remote {
        addresses: vec!["west:1".into()],
        ca_certificate: vec![1],
        trust: RemoteTrust::default(),
        secret: PairSecret(pair.clone()).into(),
    };
    for action in [
        Action::CreateHost(chap_host("h", CHAP)),
        Action::Backup(BackupAction::SetRepository {
            repository: name("r"),
            id: id_of("r"),
            location: Box::new(location.clone()),
        }),
        Action::Mirror(MirrorAction::Remote {
            name: name("west"),
            change: RemoteChange::Add { remote, replace: false, quota_bytes: None },
        }),
    ] {
        assert!(!action.wrapping_keys().is_empty());
        perform(&mut state, N1, action);
    }
    let ca_key = hex::encode(state.membership().cluster().unwrap().ca_key.plain().unwrap().expose());
    let secrets = [CHAP.to_owned(), "secret-of-s3".to_owned(), "03".repeat(32), "04".repeat(32), ca_key];
    let found = |state: &State| {
        let text = String::from_utf8(state.encode()).unwrap();
        secrets.iter().filter(|secret| text.contains(secret.as_str())).count()
    };
    assert_eq!(found(&state), secrets.len());
    assert!(rotate(&mut state, 1, true).unwrap_err().cause.contains("no node has"));
    report(&mut state, N1, &[1]);
    assert!(rotate(&mut state, 1, false).unwrap_err().cause.ends_with("n2"));
    protect(&mut state, &[N2]);

    assert_eq!((found(&state), state.master_keys().purges()), (0, 1));
    assert_eq!(State::decode(&state.encode()).unwrap(), state);
    assert_eq!(state.mirrors().remote_with_secret(&pair), Some(&name("west")));
    let stored = &state.backups().repositories()[&name("r")].location;
    assert_eq!(stored.revealed(&ring(&[1])), Ok(location));
    assert_eq!(stored.revealed(&ring(&[2])).unwrap_err().kind, ApiErrorKind::Unavailable);
    assert!(stored.plain_key().is_err());
    let Some(Secret::Wrapped(key)) = stored.key.clone() else { panic!("the key is plain") };
    assert!(ring(&[1]).reveal(&Secret::<PairSecret>::Wrapped(key)).is_err(), "another purpose");
}

#[test]
fn rotation_neither_reverts_a_change_nor_retires_a_key_in_use() {
    let mut state = storage_cluster_of(1);
    protect(&mut state, &[N1]);
    perform(&mut state, N1, wrapped(Action::CreateHost(chap_host("h", CHAP)), 1));
    submit(&mut state, N1, encrypted(log_volume("db"))).unwrap();
    let data_key = |state: &State, key| {
        ring(&[key]).reveal(state.catalog().groups()[&name("db")].data_key.as_ref().unwrap())
    };
    let before = data_key(&state, 1).unwrap();
    rotate(&mut state, 2, false).unwrap();
    let other = || Action::CreateHost(chap_host("other", CHAP));
    for action in [other(), wrapped(other(), 1), wrapped(set_mutual(CHAP), 2)] {
        assert_refused(&mut state, action, "master key has changed");
    }
    assert!(wrapped(other(), 1).wrap_secrets(&ring(&[1, 2]), key_id(2)).is_err());
    assert!(state.check_plain(&set_mutual(CHAP), &ring(&[1]), TIME_MS).is_err());

    let late = rewrap_all(&state);
    assert!(!finish(&mut state), "the intent has the earlier key");
    assert_refused(&mut state, wrapped(set_mutual(CHAP), 2), "the same");
    perform(&mut state, N1, Action::DeleteHost { host: name("h") });
    perform(&mut state, N1, wrapped(Action::CreateHost(chap_host("h", "the-next-secret")), 2));
    assert!(perform(&mut state, N1, late.clone()).is_empty());

    assert!(finish(&mut state));
    assert_eq!((data_key(&state, 2), state.master_keys().used()), (Ok(before), vec![key_id(2)]));

    // The late batch now has the current key, and only the comparison keeps it from restoring the first secret.
    rotate(&mut state, 1, false).unwrap();
    assert!(finish(&mut state));
    rotate(&mut state, 2, false).unwrap();
    perform(&mut state, N1, late);
    let secret = &state.exports().hosts()[&name("h")].chap.as_ref().unwrap().secret;
    assert_eq!(ring(&[1, 2]).reveal(secret).unwrap().expose(), "the-next-secret");
}

#[test]
fn rotation_pauses_while_the_new_key_is_only_in_memory() {
    let mut state = storage_cluster_of(1);
    protect(&mut state, &[N1]);
    perform(&mut state, N1, encrypted(log_volume("db")));
    rotate(&mut state, 2, false).unwrap();
    let reverted = NodeKeys { listed: vec![key_id(1)], retained: vec![key_id(2)], failure: None };
    perform(&mut state, N1, Action::MasterKey(KeyAction::Report(reverted)));
    assert!(!finish(&mut state));
    assert_eq!(state.catalog().groups()[&name("db")].master_key(), Some(key_id(1)));
    report(&mut state, N1, &[1, 2]);
    assert!(finish(&mut state));
}

#[test]
fn encrypted_groups_share_blocks_only_with_each_other_and_keys_outlast_clones() {
    let mut state = storage_cluster_of(1);
    let request = Action::CreateVolume(NewVolume { encrypt: true, ..log_volume("db") });
    assert_refused(&mut state, request, "needs a master key");
    protect(&mut state, &[N1]);
    let participant =
        |text: &str| NewVolume { dedup: Some(DedupRole::Participant(name("vms"))), ..log_volume(text) };
    let base = VolumeId(id_of("base"));
    let clone =
        |text: &str| NewVolume { parent: Some(base), block_size_bytes: Some(512), ..log_volume(text) };
    for action in [
        encrypted(log_volume("db")),
        encrypted(participant("vm")),
        Action::CreateVolume(log_volume("plain")),
        Action::CreateSnapshot { snapshot: snapshot_name("db@a"), id: None },
        Action::CloneVolume(NewClone::base(base, "db@a".parse().unwrap())),
        encrypted(clone("copy")),
    ] {
        perform(&mut state, N1, action);
    }
    assert_refused(&mut state, encrypted(log_volume("plain/b")), "is not encrypted");
    assert_refused(&mut state, Action::CreateVolume(new_volume("db/ram")), "for log-structured");
    assert_refused(&mut state, Action::CreateVolume(clone("plain/b")), "its source is encrypted");
    assert_refused(&mut state, Action::CreateVolume(participant("b")), "vms is encrypted");
    assert_refused(
        &mut state,
        Action::JoinDedupDomain { group: name("plain"), domain: name("vms") },
        "vms is encrypted",
    );
    let changes = state.block_store_changes(|| VolumeId(id_of("store")));
    assert!(matches!(&changes[0].0, Action::CreateVolume(store) if store.encrypt));

    let (source, purges) = (state.catalog().groups()[&name("db")].clone(), state.master_keys().purges());
    perform(&mut state, N1, encrypted(log_volume("db/b")));
    perform(&mut state, N1, Action::DeleteSnapshot { snapshot: snapshot_name("db@a") });
    for volume in ["db", "db/b", "plain", "copy"].map(volume_name) {
        perform(&mut state, N1, Action::DeleteVolume { volume });
        assert_eq!(state.catalog().group_by_id(source.id).unwrap().1.data_key, source.data_key);
    }
    let volume = state.catalog().volumes()[&base].name.clone();
    perform(&mut state, N1, Action::DeleteVolume { volume });
    assert_eq!((state.catalog().group_by_id(source.id), state.master_keys().purges()), (None, purges + 2));
}

#[test]
fn encrypted_groups_are_owned_by_nodes_with_the_key() {
    let mut world = World::of(&[100; 6]);
    let holders = [4, 5, 6].map(NodeId);
    protect(&mut world.state, &holders);
    world.run(encrypted(volume_in_domain("db", "node")));
    let replicas = |world: &World| -> (Vec<NodeId>, Vec<NodeId>) {
        world.group("db").replica_nodes().partition(|node| holders.contains(node))
    };
    let ((with, without), first) = (replicas(&world), world.group("db").owner);
    assert!(with.len() == 2 && with.contains(&first));
    assert_refused(&mut world.state, Action::MoveGroup { group: name("db"), to: without[0] }, "master key");
    let node = Some(without[0]);
    assert_refused(&mut world.state, Action::PinGroup { group: name("db"), node }, "master key");
    perform(&mut world.state, first, Action::Report(NodeReport::FollowHost { group: name("db"), node }));

    world.stop(first, 86_400_000);
    let second = world.group("db").owner;
    assert!(second != first && holders.contains(&second));
    world.settle();
    let (with, _) = replicas(&world);
    assert!(with.len() == 2 && !with.contains(&first), "{with:?}");

    report(&mut world.state, second, &[9]);
    world.settle();
    assert!(world.state.master_keys().can_open(world.group("db").owner, world.group("db")));
    world.run(encrypted(log_volume("local")));
    assert!(world.state.master_keys().can_open(world.group("local").owner, world.group("local")));
}

#[test]
fn a_replica_moves_to_the_key_if_no_replica_node_has_it() {
    let mut world = World::of(&[100; 6]);
    protect(&mut world.state, &(1..=6).map(NodeId).collect::<Vec<_>>());
    world.run(encrypted(volume_in_domain("db", "node")));
    let replica_nodes = world.group("db").first_copyset();
    (1..=6).for_each(|node| report(&mut world.state, NodeId(node), &[9]));
    world.settle();
    assert_eq!(world.group("db").first_copyset(), replica_nodes);

    let outsider = (1..=6).map(NodeId).find(|node| !replica_nodes.contains(node)).unwrap();
    report(&mut world.state, outsider, &[1]);
    world.settle();
    assert_eq!(world.group("db").owner, outsider);
}

#[test]
fn a_node_with_the_key_replaces_the_replica_node_that_is_down_first() {
    let mut world = World::of(&[100; 4]);
    protect(&mut world.state, &(1..=4).map(NodeId).collect::<Vec<_>>());
    world.run(encrypted(volume_in_domain("db", "node")));
    let replica_nodes = world.group("db").first_copyset();
    let (down, keyless) = replica_nodes.split_last().unwrap();
    keyless.iter().for_each(|node| report(&mut world.state, *node, &[9]));
    world.stop(*down, 1_000);
    world.settle();
    assert_eq!(world.group("db").first_copyset(), replica_nodes, "the node may be restarting");

    world.stop(*down, 10_000);
    world.settle();
    let group = world.group("db");
    assert!(world.state.master_keys().can_open(group.owner, group) && !replica_nodes.contains(&group.owner));
    assert!(keyless.iter().all(|node| group.first_copyset().contains(node)));
}

#[test]
fn balancing_keeps_a_replica_on_a_node_whose_key_source_has_failed() {
    let mut world = World::of(&[100; 6]);
    let holders = [5, 6].map(NodeId);
    protect(&mut world.state, &holders);
    world.run(encrypted(volume_in_domain("db", "node")));
    let group = world.group("db").clone();
    let from = holders.into_iter().find(|node| *node != group.owner).unwrap();
    let to = (1..=4).map(NodeId).find(|node| !group.first_copyset().contains(node)).unwrap();
    report(&mut world.state, from, &[9]);
    let action = Action::ReplaceStore {
        kind: StoreKind::Replicas,
        group: name("db"),
        from,
        skip: 0,
        to,
        cause: MoveCause::Balance,
    };
    assert_refused(&mut world.state, action, "master key");
}

#[test]
fn ring_retains_a_key_in_use_that_its_source_has_lost() {
    let ring = ring(&[1, 2]);
    ring.set(parse_master_keys(b"0303"));
    assert!(ring.report().failure.is_some() && ring.report().has(key_id(1)));
    ring.set(parse_master_keys(format!("# comment\n\n {} # new\r\n", "03".repeat(32)).as_bytes()));
    ring.forget_unused(&[key_id(1)]);
    assert_eq!(ring.report(), NodeKeys { listed: vec![key_id(3)], retained: vec![key_id(1)], failure: None });
}
