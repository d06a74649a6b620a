//! A former member that has kept the authority's key, and members that have missed a join.

use std::net::SocketAddr;
use std::rc::Rc;

use ashlar_env::{Buf, Clock, Net, Spawn};
use ashlar_member::{
    ClusterCa, ConnectionError, Machine, NodeId, PeerId, Refusal, Start, StartError, testing,
};
use ashlar_peer::testing::{Everyone, RawConnection};
use ashlar_peer::{
    Encryption, Endpoint, Identity, JoinFuture, JoinRequest, Membership, PrivateKey, PublicKey, Service,
    ServiceId,
};
use ashlar_sim::{Crash, SimEnv};
use futures_lite::future::or;

use crate::harness::{Host, World, ms, run};

fn steal_ca(host: &Host) -> ClusterCa {
    host.member().with_machine(Machine::authority).unwrap().into_ca().unwrap()
}

fn impostor(env: SimEnv, ca: &ClusterCa, node: u64, membership: Rc<dyn Membership>) -> Endpoint<SimEnv> {
    let key = PrivateKey::from_secret_bytes([66; 32]);
    let identity = Identity::new(ca.issue(PeerId(node), &key.public_key()), key).unwrap();
    Endpoint::new(env, &identity, membership, testing::config().transport)
}

async fn refusal(world: &World, ca: &ClusterCa, claim: u64, server: &Host) -> Option<ConnectionError> {
    let endpoint = impostor(world.env.clone(), ca, claim, Rc::new(Everyone));
    let server = (PeerId(server.id().get()), server.member().address().unwrap());
    RawConnection::open(&endpoint, server, PeerId(claim), Encryption::Required).await.err()
}

/// Adds a node, and removes it again.
async fn add_former_member(world: &World, hosts: &[Host]) {
    let former = world.host("former");
    former.start(Start::Join(hosts[0].token().await)).await.unwrap();
    let id = former.id();
    hosts[0].ask(async move |member| member.remove(id).await).await.unwrap();
    world.eventually("the removal", || hosts.iter().all(|host| host.member().members().is_removed(id))).await;
    // A later write makes the commit of the removal durable on every node.
    for value in 0..2 {
        world.commit(&hosts[0], value).await;
    }
}

#[test]
fn the_authoritys_key_admits_no_client() {
    run(async |world| {
        let hosts = world.cluster::<3>().await;
        let ca = steal_ca(&hosts[0]);
        assert_eq!(refusal(&world, &ca, 4, &hosts[0]).await, Some(Refusal::NotAuthenticated.into()));
        add_former_member(&world, &hosts).await;
        for is_isolated in [false, true] {
            world.isolate(&hosts[0], &hosts, is_isolated);
            world.sleep(ms(5000)).await;
            for claim in [1, 2, 4, 5, 1000] {
                let expected = if claim == 4 { Refusal::NotMember } else { Refusal::NotAuthenticated };
                assert_eq!(refusal(&world, &ca, claim, &hosts[0]).await, Some(expected.into()), "{claim}");
            }
        }
    });
}

/// Tells every client that it was removed, which would halt it.
struct Hostile;

impl Membership for Hostile {
    fn is_member(&self, _: PeerId) -> bool {
        false
    }

    fn is_key_of(&self, _: PeerId, _: &PublicKey) -> bool {
        true
    }

    fn join(&self, _: JoinRequest) -> JoinFuture<'_> {
        panic!("the impostor has received a join token")
    }
}

/// Stops the member of `host`, and serves its address with a minted certificate.
fn impersonate(host: &Host) {
    let (ca, id) = (steal_ca(host), host.id());
    let address: SocketAddr = host.member().address().unwrap();
    host.crash(Crash::Process);
    let env = host.env();
    host.env().spawn(async move {
        impostor(env.clone(), &ca, id.get(), Rc::new(Hostile)).serve(env.listen(address).unwrap()).await;
    });
}

#[test]
fn an_impostor_at_a_members_address_halts_no_member() {
    run(async |world| {
        let hosts = world.cluster::<3>().await;
        let id = hosts[2].id();
        impersonate(&hosts[2]);
        let is_exposed =
            || hosts[0].member().reachability(id).is_err_and(|it| it.contains("not recorded its key"));
        world.eventually("the impostor is refused", is_exposed).await;
        world.commit(&hosts[0], 1).await;
    });
}

#[test]
fn an_impostor_receives_no_join_token() {
    run(async |world| {
        let [bootstrap_node] = world.cluster().await;
        let token = bootstrap_node.token().await;
        impersonate(&bootstrap_node);
        let joined = world.host("joiner").start(Start::Join(token)).await;
        assert!(matches!(joined, Err(StartError::Join(ConnectionError::Untrusted(_)))), "{joined:?}");
    });
}

#[test]
fn a_node_that_has_missed_a_join_admits_the_new_node() {
    run(async |world| {
        let hosts = world.cluster::<3>().await;
        add_former_member(&world, &hosts).await;
        let first = crate::harness::leader(&hosts);
        let (leader, lagging) = (&hosts[first], &hosts[(first + 1) % 3]);
        world.control.set_partition(leader.machine, lagging.machine, true);
        let new = world.host("new");
        new.start(Start::Join(leader.token().await)).await.unwrap();
        world.eventually("the introduction", || new.member().is_reachable(lagging.id())).await;
        assert!(
            lagging.member().members().get(new.id()).is_none(),
            "its own state has not admitted the node"
        );
    });
}

#[test]
fn a_member_introduces_a_new_node_whose_admitting_node_was_removed() {
    run(async |world| {
        let hosts = world.cluster::<3>().await;
        let (former, new) = (world.host("former"), world.host("new"));
        former.start(Start::Join(hosts[0].token().await)).await.unwrap();
        let id = former.id();
        let is_listed = |host: &Host| host.member().members().get(id).is_some();
        world.eventually("the join", || hosts.iter().all(is_listed)).await;
        let first = crate::harness::leader(&hosts);
        let [leader, follower, stale] = [0, 1, 2].map(|offset| &hosts[(first + offset) % 3]);
        let set_partition =
            |other: &Host, is_down| world.control.set_partition(stale.machine, other.machine, is_down);
        [leader, follower, &former, &new].into_iter().for_each(|other| set_partition(other, true));
        new.start(Start::Join(former.token().await)).await.unwrap();
        former.crash(Crash::Process);
        leader.ask(async move |member| member.remove(id).await).await.unwrap();
        world.eventually("the removal", || !is_listed(follower)).await;

        // The report of the removal invalidates the endorsement that the new node presents.
        set_partition(follower, false);
        let port = stale.member().data_port().unwrap();
        world.eventually("the report", || port.reported_removals().contains(PeerId(id.get()))).await;
        set_partition(&new, false);
        world.eventually("the introduction", || new.member().is_reachable(stale.id())).await;
        assert!(stale.member().members().get(new.id()).is_none(), "its own state has not admitted the node");
        let refused = refusal(&world, &steal_ca(stale), new.id().get(), stale).await;
        assert_eq!(refused, Some(Refusal::NotAuthenticated.into()), "the introduction covers only one key");
    });
}

#[test]
fn the_authoritys_key_admits_no_client_to_a_node_without_a_leader() {
    run(async |world| {
        let hosts = world.cluster::<3>().await;
        world.isolate(&hosts[0], &hosts, true);
        world.eventually("no leader", || hosts[0].member().status().leader.is_none()).await;
        let refused = refusal(&world, &steal_ca(&hosts[0]), 4, &hosts[0]).await;
        assert_eq!(refused, Some(Refusal::NotAuthenticated.into()));
    });
}

#[test]
fn a_node_that_has_missed_all_joins_forms_a_quorum_with_the_new_nodes() {
    run(async |world| {
        let old = world.cluster::<3>().await;
        add_former_member(&world, &old).await;
        old[2].crash(Crash::Process);
        world.commit(&old[0], 2).await;
        let new = [world.host("child"), world.host("grandchild")];
        new[0].start(Start::Join(old[0].token().await)).await.unwrap();
        world.commit(&new[0], 3).await;
        new[1].start(Start::Join(new[0].token().await)).await.unwrap();
        let has_five_voters = |host: &Host| host.member().members().voters().count() == 5;
        world.eventually("five voters", || new.iter().all(has_five_voters)).await;
        world.commit(&new[1], 4).await;
        old[..2].iter().chain(&new).for_each(|host| host.crash(Crash::Process));
        for host in old[2..].iter().chain(&new) {
            host.restart().await;
        }
        world.commit(&new[0], 5).await;
    });
}

/// Presents the given endorsements.
struct Endorsed(Vec<u8>);

impl Membership for Endorsed {
    fn is_member(&self, _: PeerId) -> bool {
        true
    }

    fn is_key_of(&self, _: PeerId, _: &PublicKey) -> bool {
        true
    }

    fn endorsements(&self) -> Vec<u8> {
        self.0.clone()
    }

    fn join(&self, _: JoinRequest) -> JoinFuture<'_> {
        unreachable!("it has no listener")
    }
}

#[test]
fn an_endorsement_counts_only_if_a_current_member_has_signed_it() {
    run(async |world| {
        let hosts = world.cluster::<3>().await;
        let (ca, admitting_node) = (steal_ca(&hosts[0]), world.host("admitting"));
        admitting_node.start(Start::Join(hosts[0].token().await)).await.unwrap();
        let (id, identity) =
            (admitting_node.id(), admitting_node.member().data_port().unwrap().identity().clone());
        let is_admitted = async |signer: u64, key_byte: u8| {
            let (node, key) = (PeerId(99), PrivateKey::from_secret_bytes([key_byte; 32]).public_key());
            let signature = identity.endorse(node, &key);
            let chain = [&signer.to_le_bytes()[..], &node.0.to_le_bytes(), &key.0, &signature].concat();
            let endpoint = impostor(world.env.clone(), &ca, node.0, Rc::new(Endorsed(chain)));
            let server = (PeerId(hosts[0].id().get()), hosts[0].member().address().unwrap());
            RawConnection::open(&endpoint, server, node, Encryption::Required).await.is_ok()
        };
        assert!(!is_admitted(hosts[1].id().get(), 66).await, "another node's signature");
        assert!(!is_admitted(id.get(), 67).await, "the endorsement of another key");
        assert!(is_admitted(id.get(), 66).await);
        hosts[0].ask(async move |member| member.remove(id).await).await.unwrap();
        world.eventually("the removal", || hosts[0].member().members().is_removed(id)).await;
        assert!(!is_admitted(id.get(), 66).await, "a removed admitting node");
    });
}

#[test]
fn a_node_without_a_leader_refuses_a_removed_node_once_it_reaches_any_member() {
    run(async |world| {
        let hosts = world.cluster::<3>().await;
        let former = world.host("former");
        former.start(Start::Join(hosts[0].token().await)).await.unwrap();
        let id = former.id();
        world
            .eventually("the join", || hosts.iter().all(|host| host.member().members().get(id).is_some()))
            .await;
        let identity = former.member().data_port().unwrap().identity().clone();
        former.crash(Crash::Process);
        let first = crate::harness::leader(&hosts);
        let [leader, follower, stale] = [0, 1, 2].map(|offset| &hosts[(first + offset) % 3]);
        world.isolate(stale, &hosts, true);
        leader.ask(async move |member| member.remove(id).await).await.unwrap();
        world.eventually("the removal", || follower.member().members().is_removed(id)).await;

        let node = PeerId(id.get());
        let endpoint =
            Endpoint::new(world.env.clone(), &identity, Rc::new(Everyone), testing::config().transport);
        let server = (PeerId(stale.id().get()), stale.member().address().unwrap());
        let refusal = async || RawConnection::open(&endpoint, server, node, Encryption::Required).await.err();
        assert_eq!(refusal().await, None, "no member can have told it");
        world.control.set_partition(stale.machine, follower.machine, false);
        let port = stale.member().data_port().unwrap();
        world.eventually("the data reactors are told", || port.reported_removals().contains(node)).await;
        assert_eq!(refusal().await, Some(Refusal::NotAuthenticated.into()));
        assert!(!stale.member().members().is_removed(id), "it has not applied the removal");

        world.isolate(stale, &hosts, false);
        world.commit(stale, 1).await;
    });
}

/// Replaces the member of `host` by a process that answers probes, and keeps reporting the removal of `target`.
fn spread_false_reports(host: &Host, target: NodeId) {
    let identity = host.member().data_port().unwrap().identity().clone();
    let address = host.member().address().unwrap();
    host.crash(Crash::Process);
    let env = host.env();
    host.env().spawn(async move {
        let [raft, removals] = [0, 3].map(|id| ServiceId::new(id).unwrap());
        let service = |id| Service { id, window_bytes: 32 << 20, encryption: Encryption::Required };
        let services = [raft, removals].map(service).into();
        let config = ashlar_peer::Config { services, ..testing::config().transport };
        let endpoint = Endpoint::new(env.clone(), &identity, Rc::new(Everyone), config);
        let answer = async |service, payload: &[u8]| loop {
            endpoint.receive(service).await.reply(&[0], &[Buf::from_heap(payload.into())]);
        };
        let report = testing::removal_report(target);
        let serve = async { _ = endpoint.serve(env.listen(address).unwrap()).await };
        or(serve, or(answer(raft, &[]), answer(removals, &report))).await;
    });
}

/// Lets a node without a lease hear a false report about the node that is `offset` places after the leader.
async fn recover_from_a_false_report(world: World, offset: usize) {
    let hosts = world.cluster::<5>().await;
    let first = crate::harness::leader(&hosts);
    let [leader, target, liar, victim] = [0, offset, 2, 3].map(|offset| &hosts[(first + offset) % 5]);
    let node = PeerId(target.id().get());
    let port = victim.member().data_port().unwrap();
    let has_lease = || victim.member().lease().is_some_and(|lease| lease.is_valid(victim.env().now()));
    // No other node hears the report, even if it loses its lease for a moment.
    world.isolate(liar, &hosts, true);
    world.isolate(victim, &hosts, true);
    world.control.set_partition(victim.machine, liar.machine, false);
    spread_false_reports(liar, target.id());
    world.eventually("the report is believed", || port.reported_removals().contains(node)).await;
    // The victim now needs the leader to get a lease.
    world.commit(leader, 1).await;

    world.isolate(victim, &hosts, false);
    world.eventually("the report lapses", || !port.reported_removals().contains(node)).await;
    world.eventually("a lease", has_lease).await;
    world.eventually("the peer is admitted", || victim.member().is_reachable(target.id())).await;
}

#[test]
fn a_false_report_about_a_follower_lapses() {
    run(async |world| recover_from_a_false_report(world, 1).await);
}

#[test]
fn a_false_report_about_the_leader_lapses() {
    run(async |world| recover_from_a_false_report(world, 0).await);
}
