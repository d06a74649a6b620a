//! Derives the NVMe target's configuration from the control state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use ashlar_config::Nvmeof;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::VolumeInfo;
use ashlar_nvmeof::controller_manager::{ANA_GROUPS_MAX, NAMESPACES_MAX};
use ashlar_nvmeof::view::{
    Access, AnaState, Fabric, Namespace, Port, RemotePort, Subsystem, TargetMap, Targets, TlsPolicy,
};
use ashlar_state::{self as state, GroupId, KeyRing, State};

use super::identifiers::port_id;
use crate::control::slices;

// The controller manager hides namespaces beyond its limits, so the control state must never produce one.
const _: () = assert!(state::NAMESPACES_PER_TARGET_MAX <= NAMESPACES_MAX);
const _: () = assert!(state::ANA_GROUP_ID_MAX <= ANA_GROUPS_MAX);

/// Returns the targets of `state`. `volumes` has the open volumes, and `offline` the groups that are
/// temporarily unavailable. With `open_to_all`, every target admits any host.
pub(super) async fn targets(
    state: &State,
    keys: &KeyRing,
    volumes: &BTreeMap<VolumeId, VolumeInfo>,
    offline: &BTreeSet<GroupId>,
    open_to_all: bool,
    ports: &[Port],
    referrals: &[SocketAddr],
) -> Targets {
    let mut subsystems = TargetMap::default();
    let mut pacer = slices::pacer();
    for target in state.local_targets() {
        let mut namespaces = BTreeMap::new();
        let mut ana_groups = BTreeMap::new();
        for (nsid, volume, name, group) in super::attached(state, target) {
            let info = volumes.get(&VolumeId(volume.id.0));
            let ana_group = target.ana_group_id(group);
            namespaces.extend(
                info.map(|info| (nsid, Namespace { volume: super::exported(target, info), ana_group })),
            );
            let path = target.path_state(&name, group, state.local_node());
            ana_groups.insert(ana_group, ana_state(super::path_state(path, offline.contains(&group.id))));
            pacer.step().await;
        }
        let access = if let Some(hosts) = state.tenancy().key_holders_of(target) {
            Access::Hosts(hosts.iter().filter_map(|host| Some(host.nqn.as_ref()?.to_string())).collect())
        } else if open_to_all || target.access.any_host {
            Access::AnyHost
        } else {
            let allowed = target.access.hosts.iter().filter_map(|name| state.exports().hosts().get(name));
            Access::Hosts(allowed.filter_map(|host| Some(host.nqn.as_ref()?.to_string())).collect())
        };
        let subsystem = Subsystem {
            serial: target.serial.clone(),
            volatile_cache: state.has_volatile_cache(target),
            access,
            listen: target.listen.clone(),
            namespaces,
            ana_groups,
            remote_ports: remote_ports(state, target),
            project: state.tenancy().number_of(target.name.as_str()),
            tls: match target.tls {
                state::TlsPolicy::Off => TlsPolicy::Off,
                state::TlsPolicy::Optional => TlsPolicy::Optional,
                state::TlsPolicy::Required => TlsPolicy::Required,
            },
        };
        pacer.advance(1 + target.access.hosts.len() + subsystem.remote_ports.len()).await;
        subsystems.insert(target.nqn.to_string(), subsystem);
    }
    Targets {
        subsystems,
        ports: ports.to_vec(),
        referrals: referrals.to_vec(),
        hosts: super::nvme_keys::credentials(state, keys, open_to_all).await,
    }
}

fn remote_ports(state: &State, target: &state::Target) -> Vec<RemotePort> {
    let mut ports = Vec::new();
    for state::Node { slot, profile, .. } in super::remote_gateways(state) {
        let tcp = &profile.nvme_addresses;
        let rdma = &profile.rdma_addresses;
        for (fabric, first, recorded) in [(Fabric::Tcp, 0, tcp), (Fabric::Rdma, tcp.len(), rdma)] {
            for (index, address) in target.addresses_on(profile, recorded) {
                ports.push(RemotePort { id: port_id(*slot, first + index), fabric, address });
            }
        }
    }
    ports
}

/// Returns the ports of the node in `slot`: those of TCP, which has bound `bound` for I/O, and then those of RDMA. The
/// controller manager serves volumes only at these ports, and discovery at every address.
pub(super) fn ports(slot: u16, bound: &[SocketAddr], nvmeof: &Nvmeof) -> Vec<Port> {
    let tcp = bound.iter().map(|listen| (Fabric::Tcp, *listen));
    let rdma = nvmeof.rdma_listen.iter().map(|listen| (Fabric::Rdma, *listen));
    let port = |(index, (fabric, listen)): (usize, (Fabric, SocketAddr))| Port {
        id: port_id(slot, index),
        fabric,
        listen,
        advertise: super::advertised(&nvmeof.advertise, index, listen).filter(|_| fabric == Fabric::Tcp),
    };
    tcp.chain(rdma).enumerate().map(port).collect()
}

fn ana_state(state: state::AnaState) -> AnaState {
    match state {
        state::AnaState::Optimized => AnaState::Optimized,
        state::AnaState::NonOptimized => AnaState::NonOptimized,
        state::AnaState::Inaccessible => AnaState::Inaccessible,
        state::AnaState::PersistentLoss => AnaState::PersistentLoss,
        state::AnaState::Change => AnaState::Change,
    }
}

#[cfg(test)]
mod tests {
    use ashlar_env::units::BlockSize;
    use ashlar_state::testing::{name, new_target, new_volume, run, volume_name};
    use futures_lite::future::block_on;

    use super::*;

    #[test]
    fn the_2100th_group_of_a_node_has_an_ana_group_id_that_hosts_accept() {
        let (volume, mut state) = (new_volume("v"), State::default());
        let id = volume.id.0;
        run(&mut state, [state::Action::CreateVolume(volume)]);
        let text = String::from_utf8(state.encode()).unwrap();
        let text = text.replace("\"ana_group_id\":1", "\"ana_group_id\":2100");
        let mut state = State::decode(text.as_bytes()).unwrap();
        let target = state::Action::CreateTarget(state::NewTarget { any_host: true, ..new_target("t") });
        let attach = state::Action::AttachVolume { target: name("t"), volume: volume_name("v"), nsid: None };
        run(&mut state, [target, attach]);

        let null = ashlar_volume::Null::new(VolumeId(id), BlockSize::B512, 1).unwrap();
        let volumes = BTreeMap::from([(VolumeId(id), ashlar_env::Volume::info(&null))]);
        let view =
            block_on(targets(&state, &KeyRing::default(), &volumes, &BTreeSet::new(), false, &[], &[]));
        let subsystem = view.subsystems.values().next().unwrap();
        assert_eq!(subsystem.namespaces[&1].ana_group, ANA_GROUPS_MAX);
        assert_eq!(subsystem.ana_groups, BTreeMap::from([(ANA_GROUPS_MAX, AnaState::Optimized)]));
    }
}
