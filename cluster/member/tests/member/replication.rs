//! Proposals, reads and calls, with partitions and crashes.

use std::collections::BTreeSet;

use ashlar_env::{Clock, Rng, Spawn};
use ashlar_member::testing::Fault;
use ashlar_member::{CallError, Error, PAYLOAD_BYTES_MAX, Rejection, StorageErrorKind};
use ashlar_sim::{Crash, Profile};

use crate::harness::{World, leader, ms, run, run_with, seeds};

#[test]
fn a_minority_fails_in_bounded_time_and_catches_up_by_snapshot() {
    run(async |world| {
        let hosts = world.cluster::<3>().await;
        let (minority, majority) = (&hosts[leader(&hosts)], &hosts[(leader(&hosts) + 1) % 3]);
        world.isolate(minority, &hosts, true);
        assert_eq!(world.within(ms(5200), minority.append(1000)).await, Err(Error::Unknown));
        let unavailable = Error::Rejected(Rejection::Unavailable);
        assert_eq!(world.within(ms(5200), minority.append(1001)).await, Err(unavailable.clone()));
        assert_eq!(world.within(ms(5200), minority.read()).await, Err(unavailable));
        assert!(!minority.member().lease().is_some_and(|lease| lease.is_valid(minority.env().now())));
        assert!(
            !minority.member().is_reachable(majority.id()) && !majority.member().is_reachable(minority.id())
        );

        for value in 0..100 {
            assert_eq!(majority.append(value).await, Ok(value as usize + 1));
        }
        // A snapshot follows after a random delay with a mean of 3 s.
        world.sleep(ms(30_000)).await;
        assert!(minority.member().changed().await.applied_index < 100);
        world.isolate(minority, &hosts, false);
        assert!(world.within(ms(5000), minority.member().changed()).await.restored);
        assert_eq!(minority.read().await, Ok(Vec::from_iter(0..100)));
        world.eventually("reachable again", || majority.member().is_reachable(minority.id())).await;
    });
}

#[test]
fn calls_carry_large_payloads_and_end_by_their_deadline() {
    run(async |world| {
        let ([client], server) = (world.cluster().await, world.host("server"));
        server.start(ashlar_member::Start::Join(client.token().await)).await.unwrap();
        let (member, from, to) = (server.member(), client.id(), server.id());
        server.env().spawn(async move {
            let request = member.next_request().await;
            let reversed: Vec<u8> = request.payload().into_iter().rev().collect();
            assert_eq!(request.from(), from);
            request.reply(&reversed);
        });
        let call = |to, payload: Vec<u8>| {
            let deadline = client.env().now().plus(ms(3000));
            client.ask(async move |member| member.call(to, &payload, deadline).await)
        };
        let payload: Vec<u8> = (0..(1 << 20) + 5).map(|at| (at % 251) as u8).collect();
        assert!(call(to, payload.clone()).await.unwrap().into_iter().rev().eq(payload));
        assert!(matches!(world.within(ms(3200), call(to, vec![1])).await, Err(CallError::OutcomeUnknown(_))));
        assert!(matches!(call(to, vec![0; PAYLOAD_BYTES_MAX + 1]).await, Err(CallError::NotSent(_))));
        assert!(matches!(call(from, vec![1]).await, Err(CallError::NotSent(_))));
    });
}

#[test]
fn stopping_ends_requests_and_frees_the_address() {
    run(async |world| {
        let hosts = world.cluster::<3>().await;
        hosts.iter().for_each(|host| host.disk.set_latency(ms(100)));
        let pending = hosts[0].append(1);
        world.sleep(ms(10)).await;
        hosts[0].ask(async |member| member.stop().await).await;
        assert_eq!(pending.await, Err(Error::Unknown));
        assert!(matches!(hosts[0].read().await, Err(Error::Halted(_))));
        hosts[0].create().await.unwrap();
        world.commit(&hosts[0], 2).await;
    });
}

/// Writes through random nodes under random faults, and checks each outcome against the final state.
async fn random_faults(world: World) {
    let hosts = world.cluster::<3>().await;
    let (mut applied, mut rejected) = (Vec::new(), Vec::new());
    for round in 0..12 {
        let victim = &hosts[world.env.random_below(3) as usize];
        let fault = world.env.random_below(6);
        let writers = (0..).zip(&hosts).filter(|(_, host)| fault > 1 || host.machine != victim.machine);
        let writes: Vec<_> =
            writers.map(|(at, host)| (3 * round + at, host.append(3 * round + at))).collect();
        world.sleep(ms(world.env.random_below(6))).await;
        match fault {
            0 | 1 => {
                victim.crash([Crash::Process, Crash::Power][fault as usize]);
                victim.create().await.unwrap();
            }
            2 => world.isolate(victim, &hosts, true),
            3 => world.control.pause(victim.machine, ms(2000)),
            _ => victim.disk.set_fault(Some(Fault { kind: StorageErrorKind::Io, is_durable: fault == 4 })),
        }
        for (value, write) in writes {
            match world.within(ms(11_000), write).await {
                Ok(position) => applied.push((position, value)),
                Err(Error::Halted(halt)) => panic!("{halt}"),
                Err(error) => rejected.extend(error.is_outcome_known().then_some(value)),
            }
        }
        world.isolate(victim, &hosts, false);
        victim.disk.set_fault(None);
        world.sleep(ms(world.env.random_below(1500))).await;
    }
    for host in &hosts {
        world.eventually("recovery", || host.member().status().storage_error.is_none()).await;
        world
            .eventually("a lease", || host.member().lease().is_some_and(|l| l.is_valid(host.env().now())))
            .await;
        world.within(ms(30_000), async { while host.read().await.is_err() {} }).await;
        let values = host.values();
        assert!(applied.len() >= 6 && applied.iter().all(|(position, value)| values[position - 1] == *value));
        assert!(rejected.iter().all(|value| !values.contains(value)));
        assert_eq!(BTreeSet::from_iter(&values).len(), values.len(), "each is applied at most once");
    }
}

#[test]
fn outcomes_hold_under_random_faults() {
    seeds(3).for_each(|seed| _ = run_with(seed, Profile::fault_free(), random_faults));
}

#[test]
fn a_seed_determines_the_run() {
    let hash = |seed| run_with(seed, Profile::fault_free(), random_faults).event_hash;
    assert_eq!(hash(100), hash(100));
}
