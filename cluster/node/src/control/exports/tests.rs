//! The views of one target on the nodes of a cluster.

use ashlar_env::units::BlockSize;
use ashlar_iscsi::view::AluaState;
use ashlar_nvmeof::view::AnaState as Ana;
use ashlar_state::testing::*;
use ashlar_state::{Action, NodeChange, NodeId, NodeReport, NodeRole};
use futures_lite::future::block_on;

use super::*;

const NODES: [NodeId; 3] = [N1, N2, N3];

fn address(node: NodeId, port: u16) -> SocketAddr {
    ([10, 0, 0, node.0 as u8], port).into()
}

/// Returns three gateways with target `t`. Its namespace 1 belongs to node 2, and 2 is bound to node 3.
fn cluster() -> State {
    let mut state = cluster_of(3);
    state.begin_incarnation(N2, 1);
    perform(&mut state, N2, Action::AddDevice(device_on(N2, "/d")));
    perform(&mut state, N2, Action::CreateVolume(log_volume("log")));
    let bound = ashlar_state::NewVolume { backing: ashlar_state::Backing::Null, ..new_volume("bound") };
    perform(&mut state, N3, Action::CreateVolume(bound));
    perform(&mut state, N1, Action::CreateTarget(new_target("t")));
    for volume in ["log", "bound"] {
        perform(
            &mut state,
            N1,
            Action::AttachVolume { target: name("t"), volume: volume_name(volume), nsid: None },
        );
    }
    for node in NODES {
        let listen = vec![SocketAddr::from(([0; 4], 3260))];
        perform(&mut state, node, Action::Report(NodeReport::SetPortals { listen: listen.clone() }));
        let change = NodeChange {
            peer_address: Some(address(node, 7071)),
            nvme_addresses: Some(vec![address(node, 4420)]),
            portal_tags: Some(state.seen_from(node).portal_tags(&listen)),
            iscsi_addresses: Some(listen),
            ..NodeChange::default()
        };
        perform(&mut state, node, Action::UpdateNode { node, change });
    }
    state
}

fn views(state: &State, node: NodeId) -> (ashlar_nvmeof::view::Targets, ashlar_iscsi::view::Targets) {
    let state = state.seen_from(node);
    let exported = state
        .catalog()
        .volumes()
        .values()
        .filter(|it| state.catalog().bound_node(it).is_none_or(|bound| bound == node));
    let null = |id| ashlar_env::Volume::info(&ashlar_volume::Null::new(id, BlockSize::B512, 8).unwrap());
    let infos = exported.map(|volume| VolumeId(volume.id.0)).map(|id| (id, null(id))).collect();
    let offline = BTreeSet::new();
    (
        block_on(nvmeof::targets(&state, &Default::default(), &infos, &offline, false, &[], &[])),
        block_on(iscsi::targets(&state, &Default::default(), &infos, &offline, false, &[])),
    )
}

#[test]
fn only_the_owner_is_optimized_and_every_gateway_announces_the_others() {
    let mut state = cluster();
    let subsystem = |state: &State, node| views(state, node).0.subsystems.values().next().unwrap().clone();
    let states = |state: &State| {
        NODES.map(|node| subsystem(state, node)).map(|it| it.ana_groups[&it.namespaces[&1].ana_group])
    };
    assert_eq!(states(&state), [Ana::NonOptimized, Ana::Optimized, Ana::NonOptimized]);
    let remote: Vec<_> =
        subsystem(&state, N2).remote_ports.iter().map(|port| (port.id, port.address)).collect();
    assert_eq!(remote, [(1, address(N1, 4420)), (127, address(N3, 4420))]);

    perform(
        &mut state,
        N1,
        Action::SetAnaState { target: name("t"), group: name("log"), state: AnaState::Inaccessible },
    );
    assert_eq!(states(&state), [Ana::Inaccessible; 3]);

    let change = NodeChange { roles: Some([NodeRole::Storage].into()), ..NodeChange::default() };
    perform(&mut state, N1, Action::UpdateNode { node: N3, change });
    assert_eq!(subsystem(&state, N2).remote_ports.len(), 1);
    let (nvme, iscsi) = views(&state, N3);
    assert!(nvme.subsystems.is_empty() && iscsi.targets.is_empty());
}

#[test]
fn rdma_ports_have_the_same_ids_on_every_node() {
    let (mut state, listen) = (cluster(), address(N3, 4420));
    let change = NodeChange { rdma_addresses: Some(vec![listen]), ..NodeChange::default() };
    perform(&mut state, N3, Action::UpdateNode { node: N3, change });
    let view = views(&state, N2).0;
    let remote = &view.subsystems.values().next().unwrap().remote_ports;
    let remote: Vec<_> = remote.iter().map(|port| (port.id, port.fabric)).collect();
    assert_eq!(remote, [(1, Fabric::Tcp), (127, Fabric::Tcp), (128, Fabric::Rdma)]);
    let advertise = vec![address(N1, 4420)];
    let config = ashlar_config::Nvmeof { rdma_listen: vec![listen], advertise, ..Default::default() };
    let own = nvmeof::ports(2, &[listen], &config);
    assert_eq!(own[1], Port { id: 128, fabric: Fabric::Rdma, listen, advertise: None });
}

#[test]
fn all_gateways_report_the_same_port_groups() {
    let state = cluster();
    let targets = NODES.map(|node| views(&state, node).1.targets.values().next().unwrap().clone());
    let own =
        targets.each_ref().map(|it| (it.units[&1].port_group, it.port_groups[&it.units[&1].port_group]));
    assert_eq!(
        own.map(|(_, state)| state),
        [AluaState::NonOptimized, AluaState::Optimized, AluaState::NonOptimized]
    );
    assert_eq!(BTreeSet::from(own.map(|(number, _)| number)).len(), 3);
    for (at, target) in targets.iter().enumerate() {
        let others = (0..3).filter(|other| *other != at);
        assert_eq!(target.remote_nodes.len(), 2);
        for (remote, other) in target.remote_nodes.iter().zip(others) {
            // The bound volume has no port group on another node.
            assert_eq!(remote.port_groups, [(own[at].0, own[other])].into());
            assert_eq!(remote.portals, [(other as u16 + 1, address(NODES[other], 3260))]);
        }
    }
    assert_eq!(BTreeSet::from([1, 2, 3].map(|tag| targets[0].port_at(tag))).len(), 3);
}

#[test]
fn a_configuration_is_derived_again_only_if_its_inputs_have_changed() {
    let inputs = |state: &State| {
        let (key_generation, open, offline, ports, portals) = Default::default();
        Inputs { state: state.clone(), key_generation, open, offline, ports, portals }
    };
    let mut state = cluster();
    assert!(!inputs(&state).is_same(&Inputs { key_generation: 1, ..inputs(&state) }));
    let actions = [
        Action::AddDevice(device_on(N1, "/e")),
        Action::CreateHost(new_host("h")),
        Action::AllowHosts { target: name("t"), hosts: [name("h")].into() },
    ];
    let is_same = actions.map(|action| {
        let before = inputs(&state);
        perform(&mut state, N1, action);
        before.is_same(&inputs(&state))
    });
    assert_eq!(is_same, [true, false, false]);
}

#[test]
fn advertised_addresses_replace_bound_ones() {
    let at = |text: &str| text.parse::<SocketAddr>().unwrap();
    let (private, public) = (at("10.0.0.5:4420"), at("192.0.2.7:4420"));
    let listeners = [(private, Some(at("203.0.113.9:4420"))), (public, None)];
    assert_eq!(announced(&BTreeSet::new(), listeners.into_iter()), [at("203.0.113.9:4420"), public]);
    assert_eq!(announced(&BTreeSet::from([public]), listeners.into_iter()), [public]);
}

#[test]
fn overlapping_updates_run_one_at_a_time_and_share_a_later_one() {
    use futures_lite::future::{block_on, yield_now};

    let (updates, log) = (Updates::default(), RefCell::new(Vec::new()));
    let call = async |caller: u8| {
        let update = async {
            log.borrow_mut().push(("start", caller));
            yield_now().await;
            log.borrow_mut().push(("end", caller));
        };
        updates.run(update).await;
    };
    block_on(ashlar_env::join::join((1..=3).map(call)));
    assert_eq!(log.take(), [("start", 1), ("end", 1), ("start", 2), ("end", 2)]);
}
