//! Seeded scenarios, and the planted bugs that they must find.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use ashlar_consensus::testing::MESSAGE_OFFSET;
use ashlar_consensus::{Bug, COMMAND_BYTES_MAX, Config, LeaseState, NodeId, Profile, Request};
use ashlar_env::Instant;
use ashlar_sim::Rate;

use crate::checker::{Verdict, ensure};
use crate::for_seeds;
use crate::world::{Conditions, MS, World, id};

/// Bound on the nodes of a run, including removed ones, which keep running.
const HOSTS_MAX: usize = 8;

fn config(planted: Option<Bug>) -> Config {
    Config { planted, ..World::small_config() }
}

/// Returns a random node, which is the leader at least every other time.
pub fn pick(world: &mut World) -> NodeId {
    let ids = world.ids();
    let any = ids[world.rng.index(ids.len())];
    if world.rng.below(2) == 0 { any } else { world.leader().unwrap_or(any) }
}

fn restart_all(world: &mut World) -> Verdict {
    world.ids().into_iter().try_for_each(|node| world.start(node))
}

fn inject(world: &mut World, fault: u64) -> Verdict {
    let (node, via, duration) = (pick(world), pick(world), world.rng.below(3000 * MS));
    let profile =
        Profile { domain: format!("rack-{}", world.rng.below(4)), eligible: world.rng.below(4) > 0 };
    match fault {
        0 => world.crash(node),
        1 => {
            world.crash(node);
            world.start(node)?;
        }
        2 => {
            world.ids().into_iter().for_each(|node| world.crash(node));
            restart_all(world)?;
        }
        3 => world.pause(node, duration),
        4 => world.stall_disk(node, duration),
        5 => world.isolate(node, true, true),
        6 => world.isolate(node, duration % 2 == 0, duration % 2 == 1),
        7 => {
            let (left, right): (Vec<_>, Vec<_>) =
                world.ids().into_iter().partition(|_| world.rng.below(2) == 0);
            world.cut = left.iter().flat_map(|a| right.iter().flat_map(|b| [(*a, *b), (*b, *a)])).collect();
        }
        8 => {
            let links = world.ids().into_iter().flat_map(|a| world.ids().into_iter().map(move |b| (a, b)));
            world.cut = links.collect::<Vec<_>>().into_iter().filter(|_| world.rng.below(4) == 0).collect();
        }
        9 if world.ids().len() < HOSTS_MAX => {
            world.stall_lease_copy(via, duration);
            world.request(via, Request::Join(profile))?;
        }
        10 => world.request(via, Request::Remove(node))?,
        11 => world.slow_disk(node, duration * 2 / 3),
        12 => world.ids().into_iter().for_each(|node| world.slow_disk(node, duration / 3)),
        _ => world.request(via, Request::SetProfile(node, profile))?,
    }
    Ok(())
}

/// Runs 1, 3 or 5 voters under load and a random subset of all faults, and then requires recovery.
fn chaos(seed: u64, planted: Option<Bug>) -> Verdict<World> {
    let mut world = World::new(seed, config(planted), [1, 3, 5][(seed % 3) as usize], seed / 3 % 2)?;
    let rng = &mut world.rng;
    let mut rate = |percent_max| Rate::percent((rng.below(2) * rng.below(percent_max)) as u32);
    let (loss, duplication, stragglers) = (rate(25), rate(40), rate(10));
    let (latency_max, write_latency_max) = ([1, 10, 80][rng.index(3)] * MS, [1, 20, 150][rng.index(3)] * MS);
    let job_time = [0, 30, 900][rng.index(3)] * MS;
    world.conditions = Conditions { loss, duplication, stragglers, latency_max, write_latency_max, job_time };
    let faults: Vec<u64> = (0..14).filter(|fault| world.rng.below(2) == 0 || *fault == seed % 14).collect();
    let gap_max = [300, 1000, 2500][world.rng.index(3)] * MS;
    let end = world.now + 20_000 * MS;
    while world.now < end {
        match world.rng.below(6) {
            0 => world.cut.clear(),
            1 => restart_all(&mut world)?,
            2 => {
                world.cut.clear();
                restart_all(&mut world)?;
            }
            _ => {
                let fault = faults[world.rng.index(faults.len())];
                inject(&mut world, fault)?;
            }
        }
        let gap = world.rng.below(gap_max);
        world.run_with_load(gap, 40 * MS)?;
    }
    world.cut.clear();
    world.conditions = Conditions::calm();
    restart_all(&mut world)?;
    // Pauses, stalls and late frames last up to 3 s more.
    world.run(3200 * MS)?;
    world.run_until(45_000 * MS, "leases on slow disks", |world| {
        let members = world.leader().and_then(|leader| world.node(leader)).map(|node| node.members());
        members.is_some_and(|it| it.iter().all(|(id, member)| member.leaving || world.serving(id).is_some()))
    })?;
    world.ids().into_iter().for_each(|node| world.slow_disk(node, 0));
    world.run(2000 * MS)?;
    world.converge(8000 * MS)?;
    Ok(world)
}

/// Removes a node at the moment when it is cut off, which ends its incarnation as early as the protocol allows.
/// Meanwhile the voters do nothing, restart, or are replaced.
fn eviction(seed: u64, planted: Option<Bug>) -> Verdict<World> {
    let eligible = [2, 3][(seed % 2) as usize];
    let mut world = World::new(seed, config(planted), eligible, 1)?;
    let learner =
        |w: &World| w.node(id(1)).unwrap().members().iter().find(|(_, m)| !m.profile.eligible).unwrap().0;
    let (victim, leader) = (learner(&world), world.leader().unwrap());
    let warm_up = world.rng.between(1500, 5000) * MS;
    world.run_with_load(warm_up, 100 * MS)?;
    world.isolate(victim, true, true);
    world.request(leader, Request::Remove(victim))?;
    match seed / 2 % 3 {
        0 => {}
        1 => {
            world.run(50 * MS)?;
            for node in world.ids().into_iter().filter(|node| *node != victim) {
                world.crash(node);
                world.start(node)?;
            }
        }
        _ => {
            let profile = Profile { domain: String::new(), eligible: false };
            world.request(leader, Request::SetProfile(leader, profile))?;
        }
    }
    world.run(1000 * MS)?;
    world.converge(5000 * MS)?;
    ensure(world.node(leader).unwrap().members().is_removed(victim), || "liveness: not removed".to_owned())?;
    Ok(world)
}

/// Adds two nodes to a cluster of one, while a thread of that node keeps using the unlimited lease. The node is then
/// cut off, paused or removed, which ends its incarnation as early as the protocol allows.
fn growth(seed: u64, planted: Option<Bug>) -> Verdict<World> {
    let mut world = World::new(seed, config(planted), 1, 0)?;
    let first = world.serving(id(1));
    let [stale, calm] = [6000, 2000].map(|limit| world.rng.below(limit * MS));
    world.stall_lease_copy(id(1), stale);
    for rack in ["rack-1", "rack-2"] {
        world.request(id(1), Request::Join(Profile { domain: rack.to_owned(), eligible: true }))?;
    }
    for _ in 0..50 + calm / MS {
        world.run(MS)?;
        ensure(world.serving(id(1)) == first, || "liveness: a join interrupted the lease".to_owned())?;
    }
    let expires = world.node(id(1)).unwrap().lease().unwrap().expires;
    ensure(expires < Instant::FAR_FUTURE, || "lease: unlimited in a cluster of three".to_owned())?;
    match seed % 3 {
        0 => world.isolate(id(1), true, true),
        1 => world.pause(id(1), 4000 * MS),
        _ => world.request(id(1), Request::Remove(id(1)))?,
    }
    world.run_with_load(6000 * MS, 100 * MS)?;
    world.cut.clear();
    world.run(4000 * MS)?;
    world.converge(5000 * MS)?;
    Ok(world)
}

/// Fails one node of a healthy cluster. Returns the time until all others have applied the end of its
/// incarnation and have then completed a write. They must keep their own incarnations.
fn takeover(seed: u64, fail: impl FnOnce(&mut World, NodeId)) -> Verdict<u64> {
    let mut world = World::new(seed, Config::default(), [3, 5][(seed % 2) as usize], seed / 2 % 2)?;
    let warm_up = world.rng.between(1300, 1600) * MS;
    world.run_with_load(warm_up, 40 * MS)?;
    let victim = pick(&mut world);
    let lost = world.serving(victim).ok_or("liveness: no lease in a healthy cluster")?;
    let others: Vec<NodeId> = world.ids().into_iter().filter(|node| *node != victim).collect();
    let serving = |world: &World| others.iter().map(|node| world.serving(*node)).collect::<Vec<_>>();
    let (before, start) = (serving(&world), world.now);
    fail(&mut world, victim);
    while !others.iter().all(|node| world.node(*node).unwrap().machine().has_ended(lost)) {
        ensure(world.now - start < 10_000 * MS, || "liveness: no takeover".to_owned())?;
        world.run_with_load(20 * MS, 40 * MS)?;
    }
    let command = world.write(others[0], 8)?;
    world.run_until(2000 * MS, "a write", |world| world.acknowledged().contains(&command))?;
    world.run_until(2000 * MS, "keeping the other leases", |world| serving(world) == before)?;
    Ok(world.now - start)
}

#[test]
fn safety_holds_under_faults_and_service_returns() {
    let marks = Mutex::new(BTreeSet::new());
    for_seeds(18, |seed| {
        chaos(seed, None).map(|world| marks.lock().unwrap().extend(world.marks.into_keys()))
    });
    let expected = [
        "frame of a removed node",
        "lost write",
        "read rejected",
        "read served",
        "snapshot installed",
        "unreported write",
        "write applied",
        "write rejected",
        "write unknown",
    ];
    if crate::seeds(18).count() >= 100 {
        assert_eq!(Vec::from_iter(marks.into_inner().unwrap()), expected);
    }
}

#[test]
fn a_removed_node_loses_its_lease_first() {
    for_seeds(24, |seed| eviction(seed, None).map(drop));
}

#[test]
fn takeover_after_the_loss_of_any_node_takes_under_2_s() {
    let worst = AtomicU64::new(0);
    for_seeds(24, |seed| {
        let took = takeover(seed, |world, victim| match seed % 3 {
            0 => world.crash(victim),
            1 => world.pause(victim, 60_000 * MS),
            _ => world.isolate(victim, true, true),
        })?;
        worst.fetch_max(took, Ordering::Relaxed);
        ensure(took < 2000 * MS, || format!("takeover: {} ms", took / MS))
    });
    println!("slowest takeover: {} ms", worst.into_inner() / MS);
}

#[test]
fn voters_whose_ticks_coincide_do_not_split_the_vote() {
    for_seeds(40, |seed| {
        let mut world = World::new(seed, Config::default(), 3, 0)?;
        let term = world.node(id(1)).unwrap().status().term;
        world.ids().into_iter().for_each(|node| world.crash(node));
        world.has_exact_clocks = true;
        world.start(id(1 + seed % 3))?;
        world.start(id(1 + (seed + 1) % 3))?;
        world.run_until(5000 * MS, "an election", |world| world.leader().is_some())?;
        let terms = world.node(world.leader().unwrap()).unwrap().status().term - term;
        ensure(terms == 1, || format!("the election took {terms} terms"))
    });
}

#[test]
fn takeover_from_a_half_failed_node_takes_under_5_s() {
    let worst = AtomicU64::new(0);
    for_seeds(24, |seed| {
        let is_deaf = seed / 4 % 2 == 0;
        let took = takeover(seed, |world, victim| world.isolate(victim, is_deaf, !is_deaf))?;
        worst.fetch_max(took, Ordering::Relaxed);
        ensure(took < 5000 * MS, || format!("takeover: {} ms", took / MS))
    });
    println!("slowest takeover: {} ms", worst.into_inner() / MS);
}

#[test]
fn a_dead_voter_is_replaced_after_its_removal() {
    for_seeds(10, |seed| {
        let mut world = World::new(seed, config(None), 4, 0)?;
        let victim = world.leader().unwrap();
        world.crash(victim);
        world.request(id(if victim == id(2) { 3 } else { 2 }), Request::Remove(victim))?;
        world.converge(5000 * MS)?;
        // The node returns with its old store, in which it is a voter.
        let term = |world: &World| world.node(world.leader().unwrap()).unwrap().status().term;
        let before = term(&world);
        world.start(victim)?;
        world.run_with_load(3000 * MS, 100 * MS)?;
        assert!(world.marks.contains_key("frame of a removed node"));
        assert_eq!((term(&world), world.serving(victim)), (before, None));
        world.converge(0)
    });
}

#[test]
fn five_voters_become_three_while_one_rack_would_have_a_majority() -> Verdict {
    let mut world = World::new(1, Config::default(), 5, 0)?;
    // Moving node 1 turns racks of 2 + 2 + 1 nodes into 1 + 3 + 1, and back.
    for (rack, voters) in [("rack-1", 3), ("rack-0", 5)] {
        let profile = Profile { domain: rack.to_owned(), eligible: true };
        world.request(id(1), Request::SetProfile(id(1), profile))?;
        world.run_until(5000 * MS, "changing the voters", |world| {
            world.node(id(1)).unwrap().members().voters().count() == voters
        })?;
        world.converge(5000 * MS)?;
    }
    Ok(())
}

#[test]
fn a_cluster_of_one_serves_promptly_after_a_restart_or_a_pause() -> Verdict {
    let mut world = World::new(1, Config::default(), 1, 0)?;
    let first = world.serving(id(1)).unwrap();
    world.pause(id(1), 5000 * MS);
    world.run(5001 * MS)?;
    world.converge(200 * MS)?;
    assert_eq!(world.serving(id(1)), Some(first));
    world.crash(id(1));
    world.start(id(1))?;
    // The time of two writes, and less than a tick.
    world.run(21 * MS)?;
    assert!(world.serving(id(1)).is_some() && world.node(id(1)).unwrap().machine().has_ended(first));
    world.converge(0)
}

#[test]
fn the_only_member_serves_while_it_is_paused_or_its_disk_hangs() -> Verdict {
    // The second cluster has had a limited lease before.
    for learners in [0, 1] {
        let mut world = World::new(1, Config::default(), 1, learners)?;
        let first = world.serving(id(1));
        world.request(id(1), Request::Remove(id(2)))?;
        world.run(3000 * MS)?;
        world.stall_disk(id(1), 100_000 * MS);
        world.write(id(1), 8)?;
        world.pause(id(1), 50_000 * MS);
        for _ in 0..110 {
            world.run(1000 * MS)?;
            assert_eq!(world.serving(id(1)), first);
        }
        world.converge(0)?;
    }
    Ok(())
}

#[test]
fn an_unlimited_lease_is_out_of_use_before_its_incarnation_ends() {
    for_seeds(30, |seed| growth(seed, None).map(drop));
}

#[test]
fn a_sole_voter_does_not_lead_one_term_twice() -> Verdict {
    let mut world = World::new(1, Config::default(), 1, 1)?;
    for _ in 0..10 {
        world.crash(id(1));
        world.start(id(1))?;
        world.stall_disk(id(1), 1000 * MS);
        world.run(300 * MS)?;
    }
    world.converge(5000 * MS)
}

#[test]
fn a_voter_reports_an_expiry_only_after_the_revocation_is_durable() -> Verdict {
    let mut world = World::new(1, Config::default(), 3, 0)?;
    world.run(2000 * MS)?;
    let followers: Vec<NodeId> =
        world.ids().into_iter().filter(|node| Some(*node) != world.leader()).collect();
    let (voter, victim) = (followers[0], followers[1]);
    world.crash(victim);
    let end = world.now + 2000 * MS;
    while world.node(voter).unwrap().members().get(victim).unwrap().lease != LeaseState::Revoked {
        assert!(world.now < end);
        world.run(MS / 100)?;
    }
    // The voter has applied the revocation, and the write of its commit index is in flight.
    world.stall_disk(voter, 200 * MS);
    for (duration, expected) in [(199 * MS, false), (100 * MS, true)] {
        world.captured = Some(Vec::new());
        world.run(duration)?;
        // A report has type 8.
        let has_report =
            world.captured.iter().flatten().any(|(from, frame)| *from == voter && frame[MESSAGE_OFFSET] == 8);
        assert_eq!(has_report, expected);
    }
    Ok(())
}

#[test]
fn the_largest_commands_replicate_and_the_log_is_compacted() -> Verdict {
    let config = Config { retained_entries: 0, snapshot_interval_bytes: 2 << 20, ..Config::default() };
    let mut world = World::new(1, config, 3, 0)?;
    for node in world.ids() {
        let command = world.write(node, COMMAND_BYTES_MAX)?;
        world.run_until(1000 * MS, "a write", |world| world.acknowledged().contains(&command))?;
    }
    let is_compacted = |world: &World, node| world.node(node).unwrap().status().first_index > 10;
    world.run_until(60_000 * MS, "compaction", |w| w.ids().into_iter().all(|node| is_compacted(w, node)))?;
    world.run(100 * MS)?;
    let mut stored_bytes = 0;
    ashlar_consensus::storage::Storage::scan(&world.storage(id(1)), &mut |_, record| {
        stored_bytes += record.len()
    })
    .unwrap();
    assert!(stored_bytes < 2 * COMMAND_BYTES_MAX, "{stored_bytes}");
    Ok(())
}

#[test]
fn one_seed_gives_one_trace() {
    let trace = |seed| chaos(seed, None).unwrap().trace;
    let traces: Vec<u64> = (1..6).map(trace).collect();
    // Another thread has another state of `thread_rng` and other hash seeds.
    assert_eq!(traces, std::thread::spawn(move || Vec::from_iter((1..6).map(trace))).join().unwrap());
    assert_eq!(BTreeSet::from_iter(traces).len(), 5);
}

#[test]
fn planted_bugs_are_found() {
    type Scenario = fn(u64, Option<Bug>) -> Verdict<World>;
    let cases: [(Bug, Scenario, &[&str]); 9] = [
        (Bug::SendBeforePersist, chaos, &["agreement", "protocol", "election"]),
        (Bug::NoDeduplication, chaos, &["exactly once"]),
        (Bug::SnapshotForgetsSessions, chaos, &["exactly once", "agreement"]),
        (Bug::ReadWithoutQuorum, chaos, &["linearizability"]),
        (Bug::LeaseFromReceipt, chaos, &["lease"]),
        (Bug::NoExpiryWait, eviction, &["lease"]),
        (Bug::NoWaitAfterRestart, eviction, &["lease"]),
        (Bug::NoWaitAfterVoterChange, eviction, &["lease"]),
        (Bug::UnlimitedLeaseIgnored, growth, &["lease"]),
    ];
    for (bug, scenario, properties) in cases {
        let found = (0..300).find_map(|seed| Some((seed, scenario(seed, Some(bug)).err()?)));
        let (seed, failure) = found.unwrap_or_else(|| panic!("{bug:?} was not found in 300 seeds"));
        println!("{bug:?}: seed {seed}: {failure}");
        assert!(properties.iter().any(|property| failure.starts_with(property)), "{bug:?}: {failure}");
    }
}
