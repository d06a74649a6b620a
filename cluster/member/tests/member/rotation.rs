//! Rotations of the authority and of the members' keys.

use std::cell::Cell;
use std::rc::Rc;

use ashlar_consensus::codec::Put;
use ashlar_env::{Clock, Rng, Spawn};
use ashlar_member::{
    Authority, ClusterCa, ConnectionError, KeyRotation, Machine, PeerId, Refusal, Start, testing,
};
use ashlar_peer::testing::{Everyone, RawConnection};
use ashlar_peer::{Certificate, Encryption, Endpoint, Identity, PrivateKey};
use ashlar_sim::{Crash, Profile};

use crate::harness::{
    Host, Ledger, PREPARE_CA, REQUEST_KEY, RETIRE_CA, SWITCH_CA, World, ms, put_authority, run, run_with,
    seeds,
};

async fn cluster(world: &World) -> [Host; 3] {
    let hosts = world.cluster::<3>().await;
    hosts.iter().for_each(Host::follow_rotations);
    hosts
}

fn read<T>(host: &Host, read: impl FnOnce(&Ledger) -> T) -> T {
    host.member().with_machine(read)
}

fn ca(host: &Host) -> ClusterCa {
    read(host, Machine::authority).unwrap().into_ca().unwrap()
}

async fn restart(host: &Host) {
    host.restart().await;
    host.follow_rotations();
}

async fn commit(world: &World, host: &Host, command: Vec<u8>) {
    world.within(ms(30_000), async { while host.read().await.is_err() {} }).await;
    host.ask(async |member| member.propose(command.into()).await).await.unwrap();
}

fn prepare_ca(host: &Host) -> Vec<u8> {
    let next = ClusterCa::create_successor(ca(host).cluster(), PrivateKey::from_secret_bytes([5; 32]));
    let (key, certificate) = (Some([5; 32]), next.certificate().0.clone());
    put_authority(&mut vec![PREPARE_CA], &Authority { cluster: host.member().cluster(), key, certificate })
        .clone()
}

fn request_key(host: &Host) -> Vec<u8> {
    vec![REQUEST_KEY].node(host.id()).clone()
}

fn is_settled(host: &Host) -> bool {
    read(host, |ledger| ledger.unconfirmed.is_empty() && ledger.rotating.is_empty())
}

/// Returns the secret key in the store of `host`.
fn stolen_key(host: &Host) -> PrivateKey {
    PrivateKey::from_secret_bytes(host.disk.node_key())
}

/// Connects to `server` as `client`, with `key` and a certificate from `issuer`.
async fn attempt(
    world: &World,
    (issuer, key): (&ClusterCa, PrivateKey),
    client: &Host,
    server: &Host,
) -> Result<(), ConnectionError> {
    let claim = PeerId(client.id().get());
    let identity = Identity::new(issuer.issue(claim, &key.public_key()), key).unwrap();
    let trusted =
        read(server, |it| Vec::from_iter(it.ca_certificates().into_iter().flatten().map(<[u8]>::to_vec)));
    identity.trust(trusted.into_iter().map(Certificate).collect()).unwrap();
    let endpoint =
        Endpoint::new(world.env.clone(), &identity, Rc::new(Everyone), testing::config().transport);
    let server = (PeerId(server.id().get()), server.member().address().unwrap());
    RawConnection::open(&endpoint, server, claim, Encryption::Required).await.map(drop)
}

/// Each seed cuts the power of some nodes, or of all, after a different number of one node's writes in each phase.
#[test]
fn rotations_survive_a_crash_after_any_write() {
    for seed in seeds(14) {
        run_with(seed, Profile::fault_free(), async move |world| {
            let hosts = cluster(&world).await;
            let (old_ca, old_keys) = (ca(&hosts[0]), hosts.each_ref().map(stolen_key));
            let mut commands = vec![prepare_ca(&hosts[0]), vec![SWITCH_CA], vec![RETIRE_CA]];
            commands.extend(hosts.iter().map(request_key));
            for (phase, command) in commands.into_iter().enumerate() {
                let watched = &hosts[phase % 3];
                commit(&world, &hosts[0], command).await;
                let syncs = watched.disk.syncs() + seed % 14;
                while watched.disk.syncs() < syncs && !is_settled(&hosts[0]) {
                    world.sleep(ms(1)).await;
                }
                let victims = world.env.random_below(8) | 1 << (phase % 3);
                for (_, host) in hosts.iter().enumerate().filter(|(at, _)| victims >> at & 1 == 1) {
                    restart(host).await;
                }
                world.within(ms(30_000), async { while hosts[0].read().await.is_err() {} }).await;
                world.eventually("the phase ends", || is_settled(&hosts[0])).await;
            }
            for host in &hosts {
                restart(host).await;
            }
            for (value, host) in (0..).zip(&hosts) {
                world.commit(host, value).await;
            }
            for (at, old_key) in old_keys.into_iter().enumerate() {
                let (client, server, new_ca) = (&hosts[at], &hosts[(at + 1) % 3], ca(&hosts[0]));
                let refused = Err(Refusal::NotAuthenticated.into());
                assert_eq!(attempt(&world, (&new_ca, stolen_key(client)), client, server).await, Ok(()));
                assert_eq!(attempt(&world, (&new_ca, old_key), client, server).await, refused);
                assert!(attempt(&world, (&old_ca, stolen_key(client)), client, server).await.is_err());
            }
            world.host("joiner").start(Start::Join(hosts[1].token().await)).await.unwrap();
        });
    }
}

#[test]
fn a_rotation_waits_for_a_node_that_is_down() {
    run(async |world| {
        let hosts = cluster(&world).await;
        let (down, old_key) = (hosts[2].id(), stolen_key(&hosts[0]).public_key());
        hosts[2].crash(Crash::Power);
        for host in &hosts[..2] {
            commit(&world, &hosts[0], request_key(host)).await;
        }
        world.sleep(ms(20_000)).await;
        assert_eq!(read(&hosts[0], |ledger| ledger.unconfirmed.clone()), [down].into());
        assert_eq!(stolen_key(&hosts[0]).public_key(), old_key);

        // It is down again from its confirmation, and returns to peers that both have new keys. A slow store defers
        // the commit index.
        hosts[2].create().await.unwrap();
        hosts[2].disk.set_latency(ms(250));
        for value in 0..4 {
            world.commit(&hosts[2], value).await;
        }
        hosts[2].follow_rotations();
        while read(&hosts[0], |ledger| ledger.unconfirmed.contains(&down)) {
            world.sleep(ms(1)).await;
        }
        hosts[2].crash(Crash::Power);
        hosts[2].disk.set_latency(ms(2));
        world.eventually("the rotations end", || is_settled(&hosts[0])).await;
        assert_ne!(stolen_key(&hosts[0]).public_key(), old_key);

        // This joiner is endorsed with a key that the node has seen only as an announced one.
        let joiner = world.host("joiner");
        joiner.start(Start::Join(hosts[0].token().await)).await.unwrap();
        for host in &hosts[..2] {
            world.control.set_partition(host.machine, hosts[2].machine, true);
        }
        hosts[2].create().await.unwrap();
        world.eventually("the joiner is admitted", || joiner.member().is_reachable(down)).await;
        world.isolate(&hosts[2], &hosts, false);
        world.commit(&hosts[2], 9).await;
    });
}

#[test]
fn the_rotation_of_a_key_fails_no_call() {
    run(async |world| {
        let hosts = cluster(&world).await;
        let calls = Rc::new(Cell::new(0));
        for (client, server) in [(&hosts[0], &hosts[1]), (&hosts[1], &hosts[0])] {
            let (member, env) = (server.member(), server.env());
            server.env().spawn(async move {
                loop {
                    let request = member.next_request().await;
                    env.sleep_until(env.now().plus(ms(5))).await;
                    request.reply(&[]);
                }
            });
            let (member, env, to, calls) = (client.member(), client.env(), server.id(), Rc::clone(&calls));
            client.env().spawn(async move {
                loop {
                    member.call(to, &[], env.now().plus(ms(200))).await.unwrap();
                    calls.update(|count| count + 1);
                }
            });
        }
        commit(&world, &hosts[0], request_key(&hosts[0])).await;
        let rotation = || read(&hosts[1], |ledger| ledger.key_rotation(hosts[0].id()));
        world.eventually("the switch", || matches!(rotation(), Some(KeyRotation::Retiring(_)))).await;
        world.eventually("the retirement", || rotation().is_none()).await;
        let before = calls.get();
        world.eventually("further calls", || calls.get() > before + 200).await;
    });
}
