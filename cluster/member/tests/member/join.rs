//! Both sides of joining.

use ashlar_env::Clock;
use ashlar_member::testing::Fault;
use ashlar_member::{ConnectionError, Error, Refusal, Start, StartError, StorageErrorKind};
use ashlar_sim::Crash;

use crate::harness::{Host, Ledger, leader, ms, run};

fn refused(refusal: Refusal) -> Result<(), StartError> {
    Err(StartError::Join(refusal.into()))
}

fn member_count(host: &Host) -> usize {
    let count = host.member().members().iter().len();
    assert_eq!(host.member().with_machine(|ledger| ledger.names.len()), count);
    count
}

#[test]
fn a_node_joins_through_any_member_and_restarts_with_or_without_the_token() {
    run(async |world| {
        let hosts = world.cluster::<3>().await;
        let first = leader(&hosts);
        let (issuer, other) = (&hosts[(first + 1) % 3], &hosts[(first + 2) % 3]);
        hosts[first].append(7).await.unwrap();
        let (token, joiner) = (issuer.token().await, world.host("joiner"));
        world.control.set_partition(joiner.machine, issuer.machine, true);
        world.control.set_partition(joiner.machine, hosts[first].machine, true);
        let joined = joiner.start(Start::Join(token.clone()));
        world.eventually("the third node admits it", || member_count(other) == 4).await;
        world.control.heal_network();
        joined.await.unwrap();
        assert_eq!(joiner.values(), [7], "a started member has the state");
        let id = joiner.id();
        for start in [Start::Join(token), Start::Create(Ledger::with_values(&[9]))] {
            joiner.crash(Crash::Process);
            joiner.start(start).await.unwrap();
            assert_eq!((joiner.id(), joiner.values()), (id, vec![7]));
        }
        world.commit(&joiner, 8).await;
        assert_eq!(other.read().await, Ok(vec![7, 8]));
    });
}

#[test]
fn invalid_tokens_and_duplicate_names_change_nothing() {
    run(async |world| {
        let [bootstrap_node] = world.cluster().await;
        let joiner = world.host("joiner");
        let uncommitted = bootstrap_node.member().generate_token().unwrap().0;
        let (expired, valid) =
            (bootstrap_node.token_until(bootstrap_node.env().wall_ms()).await, bootstrap_node.token().await);
        world.eventually("the lease begins", || bootstrap_node.member().lease().is_some()).await;
        let applied_index = bootstrap_node.member().status().applied_index;
        assert_eq!(joiner.start(Start::Join(uncommitted)).await, refused(Refusal::UnknownToken));
        assert_eq!(joiner.start(Start::Join(expired)).await, refused(Refusal::TokenExpired));
        assert_eq!(
            bootstrap_node.member().status().applied_index,
            applied_index,
            "a stranger causes no write"
        );
        assert!(matches!(joiner.create().await, Err(StartError::Invalid(_))), "it must not found a cluster");

        let namesake = world.host("node0").start(Start::Join(valid.clone())).await;
        assert_eq!(namesake, refused(Refusal::Rejected("the name is taken".to_owned())));
        assert_eq!(member_count(&bootstrap_node), 1);
        joiner.start(Start::Join(valid.clone())).await.unwrap();
        assert_eq!(world.host("late").start(Start::Join(valid)).await, refused(Refusal::TokenUsed));
        assert_eq!(member_count(&bootstrap_node), 2);
    });
}

#[test]
fn one_of_two_concurrent_joiners_gets_the_token() {
    run(async |world| {
        let [bootstrap_node] = world.cluster().await;
        let token = bootstrap_node.token().await;
        bootstrap_node.disk.set_latency(ms(200));
        let hosts = [world.host("a"), world.host("b")];
        let [first, second] = hosts.each_ref().map(|host| host.start(Start::Join(token.clone())));
        let results = [first.await, second.await];
        assert!(results.contains(&Ok(())) && results.contains(&refused(Refusal::TokenUsed)), "{results:?}");
        assert_eq!(member_count(&bootstrap_node), 2);
    });
}

#[test]
fn a_foreign_cluster_is_refused() {
    run(async |world| {
        let ([bootstrap_node], [foreign]) = (world.cluster().await, world.cluster().await);
        let token = bootstrap_node.token().await;
        foreign.crash(Crash::Process);
        assert!(matches!(foreign.start(Start::Join(token.clone())).await, Err(StartError::Join(_))));
        foreign.create().await.unwrap();
        assert_eq!(foreign.append(1).await, Ok(1), "a refusal leaves its store intact");

        // A wiped directory creates another cluster at the token's address.
        bootstrap_node.crash(Crash::Process);
        let mut wiped = bootstrap_node;
        wiped.disk = Default::default();
        wiped.create().await.unwrap();
        let result = world.host("joiner").start(Start::Join(token)).await;
        assert!(matches!(result, Err(StartError::Join(ConnectionError::Untrusted(_)))), "{result:?}");
    });
}

#[test]
fn a_join_needs_listeners_and_ends_in_time_without_a_quorum() {
    run(async |world| {
        let (quiet, joiner) = (world.host("quiet"), world.host("joiner"));
        quiet.port.set(None);
        quiet.create().await.unwrap();
        assert_eq!(quiet.member().generate_token().unwrap_err(), Error::NoListener);

        let hosts = world.cluster::<3>().await;
        let token = hosts[0].token().await;
        joiner.port.set(None);
        assert!(matches!(joiner.start(Start::Join(token.clone())).await, Err(StartError::Invalid(_))));
        joiner.port.set(Some(7000));
        hosts[1..].iter().for_each(|host| host.crash(Crash::Process));
        let result = world.within(ms(31_000), joiner.start(Start::Join(token))).await;
        assert!(matches!(result, Err(StartError::Join(_))), "{result:?}");
        hosts[1].port.set(None);
        assert!(matches!(hosts[1].create().await, Err(StartError::Invalid(_))));
    });
}

#[test]
fn a_join_survives_a_crash_of_either_side_at_any_point() {
    run(async |world| {
        // The number of crashes after which the cluster had not admitted the joiner, and had admitted it.
        let mut outcomes = [0, 0];
        for step in 0..24 {
            let ([bootstrap_node], joiner) = (world.cluster().await, world.host("joiner"));
            let token = bootstrap_node.token().await;
            [&bootstrap_node, &joiner].iter().for_each(|host| host.disk.set_latency(ms(10)));
            let joined = joiner.start(Start::Join(token.clone()));
            world.sleep(ms(5) * (step / 2)).await;
            outcomes[member_count(&bootstrap_node) - 1] += 1;
            if step % 2 == 0 {
                joiner.crash(Crash::Power);
                joiner.port.set(Some(7001));
                joiner.start(Start::Join(token)).await.unwrap();
            } else {
                bootstrap_node.restart().await;
                joined.await.unwrap();
            }
            world.commit(&joiner, 1).await;
            assert_eq!((member_count(&bootstrap_node), joiner.id().get()), (2, 2));
            [&bootstrap_node, &joiner].iter().for_each(|host| host.crash(Crash::Process));
        }
        assert!(outcomes.iter().all(|count| *count >= 6), "{outcomes:?}");
    });
}

#[test]
fn a_joiner_that_cannot_store_the_answer_retries() {
    run(async |world| {
        for is_durable in [false, true] {
            let ([bootstrap_node], joiner) = (world.cluster().await, world.host("joiner"));
            let token = bootstrap_node.token().await;
            bootstrap_node.disk.set_latency(ms(100));
            let joined = joiner.start(Start::Join(token.clone()));
            world.eventually("the key is stored", || joiner.disk.syncs() == 1).await;
            joiner.disk.set_fault(Some(Fault { kind: StorageErrorKind::NoSpace, is_durable }));
            assert_eq!(joined.await.unwrap_err().storage().unwrap().kind, StorageErrorKind::NoSpace);
            assert_eq!(member_count(&bootstrap_node), 2);
            joiner.disk.set_fault(None);
            joiner.start(Start::Join(token)).await.unwrap();
            assert_eq!((member_count(&bootstrap_node), joiner.id().get()), (2, 2));
        }
    });
}
