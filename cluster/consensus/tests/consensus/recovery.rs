//! Rebuilding a quorum.

use ashlar_consensus::storage::MemoryStorage;
use ashlar_consensus::{
    ClusterId, NodeId, Profile, Request, StoreError, bootstrap, prepare_join, rebuild_from_backup,
    rebuild_from_survivor,
};

use crate::checker::{History, Verdict};
use crate::for_seeds;
use crate::world::{CLUSTER, MS, World, id};

const REBUILT: ClusterId = ClusterId(0xB6);

/// Starts a rebuilt node next to the other former members, which still have a quorum, and adds two nodes.
fn check_rebuilt(seed: u64, old: &World, node: NodeId, storage: MemoryStorage) -> Verdict {
    let mut world = World::of_store(seed + 1, World::small_config(), node, storage)?;
    let term = world.node(node).unwrap().status().term;
    let history = world.node(node).unwrap().machine();
    assert!(old.acknowledged().iter().all(|command| history.has_command(*command)));
    assert!(old.ids().into_iter().filter_map(|id| old.serving(id)).all(|it| history.has_ended(it)));
    let former: Vec<NodeId> = old.ids().into_iter().filter(|id| *id != node).collect();
    // The histories diverge at the rebuild, so the former members run in a world of their own.
    let mut stale = World::of_store(seed, World::small_config(), former[0], old.storage(former[0]))?;
    former[1..].iter().try_for_each(|id| stale.add_host(*id, old.storage(*id)))?;
    for _ in 0..2 {
        world.request(node, Request::Join(Profile { domain: String::new(), eligible: true }))?;
    }
    stale.captured = Some(Vec::new());
    stale.run_with_load(2000 * MS, 50 * MS)?;
    assert!(stale.leader().is_some());
    for (from, frame) in stale.captured.take().unwrap() {
        world.deliver(from, node, frame);
        world.run(MS)?;
    }
    world.run(500 * MS)?;
    world.converge(3000 * MS)?;
    assert_eq!(world.node(node).unwrap().status().term, term + 1, "one election, and no disturbance");
    let members = world.node(node).unwrap().members();
    assert_eq!(members.voters().count(), 3);
    assert!(old.ids().into_iter().all(|id| id == node || members.is_removed(id)));
    assert!(world.marks.contains_key("frame of another cluster"));
    Ok(())
}

#[test]
fn a_survivor_keeps_acknowledged_writes_and_excludes_former_members() {
    for_seeds(10, |seed| {
        let mut old = World::new(seed, World::small_config(), 3, 0)?;
        old.run_with_load(1000 * MS, 10 * MS)?;
        let last = |node: &NodeId| old.node(*node).unwrap().status().last_index;
        let followers = old.ids().into_iter().filter(|node| Some(*node) != old.leader());
        let survivor = followers.max_by_key(last).unwrap();
        // The survivor receives an acknowledged write, but never learns that it was committed.
        let other =
            old.ids().into_iter().find(|node| *node != survivor && Some(*node) != old.leader()).unwrap();
        old.run(100 * MS)?;
        old.isolate(other, true, true);
        let command = old.write(old.leader().unwrap(), 8)?;
        old.isolate(survivor, true, false);
        old.run_until(100 * MS, "a write", |world| world.acknowledged().contains(&command))?;
        assert!(!old.node(survivor).unwrap().machine().has_command(command));

        let mut storage = old.storage(survivor);
        assert!(matches!(
            rebuild_from_survivor::<History>(&mut storage, CLUSTER, |_, _| {}),
            Err(StoreError::Invalid(_))
        ));
        assert_eq!(rebuild_from_survivor::<History>(&mut storage, REBUILT, |_, _| {}), Ok(survivor));
        check_rebuilt(seed, &old, survivor, storage)
    });
}

#[test]
fn a_backup_becomes_a_cluster_of_one_new_node() -> Verdict {
    let mut old = World::new(1, World::small_config(), 3, 0)?;
    old.run_with_load(1000 * MS, 10 * MS)?;
    old.converge(0)?;
    let backup = old.node(id(2)).unwrap().backup().unwrap()();
    let mut storage = MemoryStorage::default();
    let mut rebuild =
        |cluster, bytes: &[u8]| rebuild_from_backup::<History>(&mut storage, cluster, "", bytes, |_, _| {});
    assert!(matches!(rebuild(REBUILT, &backup[1..]), Err(StoreError::Corrupt(_))));
    assert!(matches!(rebuild(CLUSTER, &backup), Err(StoreError::Invalid(_))));
    let node = rebuild(REBUILT, &backup).unwrap();
    assert_eq!(rebuild(REBUILT, &backup), Err(StoreError::NotEmpty));
    check_rebuilt(1, &old, node, storage)
}

#[test]
fn a_store_is_prepared_once_and_an_empty_node_is_no_survivor() {
    let mut storage = MemoryStorage::default();
    assert_eq!(rebuild_from_survivor::<History>(&mut storage, REBUILT, |_, _| {}), Err(StoreError::Empty));
    prepare_join(&mut storage, CLUSTER, id(2)).unwrap();
    assert_eq!(prepare_join(&mut storage, CLUSTER, id(3)), Err(StoreError::NotEmpty));
    assert_eq!(
        bootstrap(&mut storage, CLUSTER, "", History::default(), |_, _| {}),
        Err(StoreError::NotEmpty)
    );
    assert!(matches!(
        rebuild_from_survivor::<History>(&mut storage, REBUILT, |_, _| {}),
        Err(StoreError::Invalid(_))
    ));
}
