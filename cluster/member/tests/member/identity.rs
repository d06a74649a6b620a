//! Changed addresses, removal, copied data directories, and the rebuild of a quorum.

use ashlar_member::{Error, Halt, Machine, Start, StartError};
use ashlar_sim::Crash;

use crate::harness::{Host, leader, ms, run};

#[test]
fn a_majority_restarts_with_new_addresses() {
    run(async |world| {
        let hosts = world.cluster::<3>().await;
        hosts.iter().for_each(|host| host.crash(Crash::Power));
        hosts[..2].iter().for_each(|host| host.port.set(Some(7001)));
        for host in &hosts {
            host.create().await.unwrap();
        }
        let knows = |host: &Host, other: &Host| {
            let id = other.id();
            host.member().with_machine(|ledger| ledger.peer_address(id)) == other.member().address()
                && host.member().is_reachable(id)
        };
        world.eventually("all know all", || hosts.iter().all(|a| hosts.iter().all(|b| knows(a, b)))).await;
        hosts[2].crash(Crash::Process);
        world.commit(&hosts[0], 1).await;
    });
}

#[test]
fn a_cluster_of_one_gains_a_listener_and_grows() {
    run(async |world| {
        let (bootstrap_node, joiner) = (world.host("bootstrap_node"), world.host("joiner"));
        bootstrap_node.port.set(None);
        bootstrap_node.create().await.unwrap();
        bootstrap_node.port.set(Some(7000));
        bootstrap_node.restart().await;
        joiner.start(Start::Join(bootstrap_node.token().await)).await.unwrap();
        let id = bootstrap_node.id();
        assert_eq!(
            joiner.member().with_machine(|ledger| ledger.peer_address(id)),
            bootstrap_node.member().address()
        );
    });
}

#[test]
fn a_removed_node_is_locked_out_and_a_wiped_one_gets_a_new_id() {
    run(async |world| {
        let mut hosts = world.cluster::<3>().await;
        let id = hosts[2].id();
        hosts[2].crash(Crash::Process);
        world.commit(&hosts[0], 1).await;
        hosts[0].ask(async move |member| member.remove(id).await).await.unwrap();
        world.eventually("the removal", || hosts[0].member().members().is_removed(id)).await;
        hosts[0].append(2).await.unwrap();
        hosts[2].create().await.unwrap();
        assert_eq!(world.within(ms(1000), hosts[2].member().halted()).await, Halt::Removed);
        assert_eq!(hosts[2].append(3).await, Err(Error::Halted(Halt::Removed)));
        assert_eq!((hosts[2].values(), hosts[2].member().lease()), (vec![], None));

        hosts[2].crash(Crash::Process);
        hosts[2].disk = Default::default();
        hosts[2].start(Start::Join(hosts[1].token().await)).await.unwrap();
        assert!(hosts[2].id() > id && hosts[2].values() == [1, 2]);
    });
}

#[test]
fn a_leader_removes_itself() {
    run(async |world| {
        let hosts = world.cluster::<3>().await;
        let first = leader(&hosts);
        hosts[first].ask(async |member| member.remove(member.id()).await).await.unwrap();
        assert_eq!(world.within(ms(10_000), hosts[first].member().halted()).await, Halt::Removed);
        world.commit(&hosts[(first + 1) % 3], 1).await;
    });
}

#[test]
fn the_second_process_of_a_cloned_directory_halts() {
    run(async |world| {
        let hosts = world.cluster::<3>().await;
        for (value, original) in (1..).zip(&hosts) {
            world.eventually("a lease", || original.member().lease().is_some()).await;
            let incarnation = original.member().lease().unwrap().incarnation;
            let clone = world.host_with("clone", original.disk.duplicate());
            clone.create().await.unwrap();
            let write = clone.append(99);
            assert_eq!(world.within(ms(4000), clone.member().halted()).await, Halt::Duplicate);
            assert!(write.await.is_err());
            original.append(value).await.unwrap();
            assert_eq!(original.member().lease().unwrap().incarnation, incarnation);
        }
        assert_eq!(hosts[0].read().await, Ok(vec![1, 2, 3]));
    });
}

#[test]
fn a_rolled_back_directory_halts() {
    run(async |world| {
        let mut hosts = world.cluster::<3>().await;
        let (first, follower) = (leader(&hosts), (leader(&hosts) + 1) % 3);
        let old = hosts[follower].disk.duplicate();
        for value in 0..2 {
            hosts[follower].append(value).await.unwrap();
        }
        hosts[follower].crash(Crash::Process);
        hosts[follower].disk = old;
        hosts[follower].create().await.unwrap();
        assert_eq!(world.within(ms(3000), hosts[follower].member().halted()).await, Halt::RolledBack);
        hosts[first].append(2).await.unwrap();
    });
}

#[test]
fn after_a_rebuild_former_members_can_only_join_as_new_nodes() {
    run(async |world| {
        let [survivor, mut former, lost] = world.cluster().await;
        survivor.append(1).await.unwrap();
        let (cluster, old_token, former_id) =
            (survivor.member().cluster(), survivor.token().await, former.id());
        [&survivor, &former, &lost].iter().for_each(|host| host.crash(Crash::Power));
        survivor.start(Start::Rebuild).await.unwrap();
        assert_ne!(survivor.member().cluster(), cluster);
        assert_eq!(survivor.append(2).await, Ok(2));

        former.create().await.unwrap();
        assert!(former.append(3).await.is_err());
        assert!(former.member().reachability(survivor.id()).unwrap_err().contains("not the expected node"));
        former.crash(Crash::Process);
        let token = survivor.token().await;
        assert!(matches!(former.start(Start::Join(token.clone())).await, Err(StartError::Join(_))));
        former.disk = Default::default();
        assert!(matches!(former.start(Start::Join(old_token)).await, Err(StartError::Join(_))));
        former.start(Start::Join(token)).await.unwrap();
        assert!(former.id() > former_id && former.values() == [1, 2]);
        survivor.restart().await;
        world.commit(&former, 4).await;
    });
}

#[test]
fn a_backup_restores_a_cluster_of_one() {
    run(async |world| {
        let ([bootstrap_node], restored) = (world.cluster().await, world.host("restored"));
        bootstrap_node.append(1).await.unwrap();
        let backup = bootstrap_node.ask(async |member| member.backup().await).await.unwrap();
        bootstrap_node.crash(Crash::Process);
        assert!(matches!(
            bootstrap_node.start(Start::Restore(backup.clone())).await,
            Err(StartError::Invalid(_))
        ));
        for start in [Start::Rebuild, Start::Restore(backup.slice(1..))] {
            assert!(matches!(restored.start(start).await, Err(StartError::Invalid(_))));
        }
        restored.start(Start::Restore(backup)).await.unwrap();
        let joiner = world.host("joiner");
        joiner.start(Start::Join(restored.token().await)).await.unwrap();
        assert_eq!(joiner.append(2).await, Ok(2));
    });
}
