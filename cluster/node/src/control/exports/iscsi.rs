//! Derives the iSCSI target's configuration from the control state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use ashlar_config::Iscsi;
use ashlar_env::share::ProjectNumber;
use ashlar_env::spawn::Pacer;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::VolumeInfo;
use ashlar_iscsi::view::{
    Access, AluaState, Credentials, Host, Portal, RemoteNode, Secret, Target, TargetMap, Targets, Unit,
};
use ashlar_state::{self as state, AnaState, Backing, ChapSecret, GroupId, KeyRing, State};

use crate::control::slices;
use crate::data::port_groups::number_port_groups;

// LUNs have 14 bits (SAM-5, flat space addressing).
const _: () = assert!(state::NAMESPACES_PER_TARGET_MAX < 1 << 14);

/// Returns the targets of `state`. `volumes` has the open volumes, and `offline` the groups that are
/// temporarily unavailable. With `open_to_all`, every target admits any host.
pub(super) async fn targets(
    state: &State,
    keys: &KeyRing,
    volumes: &BTreeMap<VolumeId, VolumeInfo>,
    offline: &BTreeSet<GroupId>,
    open_to_all: bool,
    portals: &[Portal],
) -> Targets {
    let known = OptionalChap::of(state, keys).await;
    let mut targets = TargetMap::default();
    let mut pacer = slices::pacer();
    for target in state.local_targets() {
        let access = match open_to_all || target.access.any_host {
            // iSCSI would carry the data in the clear.
            _ if target.tls == state::TlsPolicy::Required => Access::Hosts(BTreeMap::new()),
            true => Access::AnyHost(known.at(state, target)),
            false => Access::Hosts(listed(state, keys, target)),
        };
        pacer.advance(1 + target.access.hosts.len()).await;
        // The control state stores iSCSI names in lower case.
        targets.insert(
            target.iqn.to_string(),
            self::target(state, volumes, offline, target, access, &mut pacer).await,
        );
    }
    Targets { targets, portals: portals.to_vec() }
}

/// A volume group of a target.
struct AttachedGroup<'a> {
    name: state::Name,
    group: &'a state::Group,
    /// True if other nodes export a volume of the group too.
    is_routed: bool,
}

async fn target(
    state: &State,
    volumes: &BTreeMap<VolumeId, VolumeInfo>,
    offline: &BTreeSet<GroupId>,
    target: &state::Target,
    access: Access,
    pacer: &mut Pacer,
) -> Target {
    let mut groups = BTreeMap::new();
    let mut attached = Vec::new();
    for (nsid, volume, name, group) in super::attached(state, target) {
        let entry =
            groups.entry(group.ana_group_id).or_insert(AttachedGroup { name, group, is_routed: false });
        entry.is_routed |= state.catalog().bound_node(volume).is_none();
        attached.push((nsid, volume, group.ana_group_id));
        pacer.step().await;
    }
    let numbers = number_port_groups(target, groups.keys().copied(), state.local_node());
    let mut units = BTreeMap::new();
    for (nsid, stored, id) in attached {
        if let (Ok(lun), Some(info)) = (u16::try_from(nsid), volumes.get(&VolumeId(stored.id.0))) {
            let volume = super::exported(target, info);
            let name = stored.name.to_string();
            let shares_space = matches!(stored.backing, Backing::Log { thick: false });
            units.insert(lun, Unit { volume, name, port_group: numbers[&id], shares_space });
        }
        pacer.step().await;
    }
    let mut remote_nodes = Vec::new();
    for node in super::remote_gateways(state) {
        remote_nodes.push(remote_node(target, node, &groups, &numbers));
        pacer.advance(1 + groups.len()).await;
    }
    let port_groups = groups.iter().map(|(id, AttachedGroup { name, group, .. })| {
        let path = target.path_state(name, group, state.local_node());
        (numbers[id], alua_state(super::path_state(path, offline.contains(&group.id))))
    });
    Target {
        name: target.iqn.to_string(),
        alias: target.name.to_string(),
        access,
        listen: target.listen.clone(),
        units,
        ports: target.port_ids.as_ref().map(|numbers| numbers.ports.clone()).unwrap_or_default(),
        port_groups: port_groups.collect(),
        project: state.tenancy().number_of(target.name.as_str()),
        remote_nodes,
    }
}

/// Returns the ports of `target` on another node. `local` has the numbers of this node's port groups. Like `groups`, it is keyed
/// by the numbers of the volume groups.
fn remote_node(
    target: &state::Target,
    node: &state::Node,
    groups: &BTreeMap<u32, AttachedGroup<'_>>,
    local: &BTreeMap<u32, u16>,
) -> RemoteNode {
    let profile = &node.profile;
    let addresses = target.addresses_on(profile, &profile.iscsi_addresses).into_iter();
    let portals = addresses.filter_map(|(index, address)| Some((*profile.portal_tags.get(index)?, address)));
    let numbers = number_port_groups(target, groups.keys().copied(), node.node_id);
    let port_groups = groups.iter().filter(|(_, it)| it.is_routed).map(|(id, it)| {
        (local[id], (numbers[id], alua_state(target.path_state(&it.name, it.group, node.node_id))))
    });
    RemoteNode { portals: portals.collect(), port_groups: port_groups.collect() }
}

/// Returns the hosts on the allow list of `target`.
fn listed(state: &State, keys: &KeyRing, target: &state::Target) -> BTreeMap<String, Host> {
    state.exports().hosts_of(target).filter_map(|host| initiator(host, keys, target.iqn.as_str())).collect()
}

/// The hosts that have CHAP secrets. Some hosts authenticate even to a target that admits any host,
/// such as ESXi with CHAP configured per adapter.
struct OptionalChap<'a> {
    keys: &'a KeyRing,
    outside_projects: Arc<BTreeMap<String, Host>>,
    by_project: BTreeMap<ProjectNumber, Vec<&'a state::Host>>,
}

impl<'a> OptionalChap<'a> {
    async fn of(state: &'a State, keys: &'a KeyRing) -> Self {
        let mut outside_projects = BTreeMap::new();
        let mut by_project = BTreeMap::<_, Vec<_>>::new();
        slices::for_each(state.exports().hosts().values(), |host| {
            match state.tenancy().number_of(host.name.as_str()) {
                _ if host.chap.is_none() => {}
                Some(project) => by_project.entry(project).or_default().push(host),
                None => outside_projects.extend(initiator(host, keys, "")),
            }
        })
        .await;
        Self { keys, outside_projects: Arc::new(outside_projects), by_project }
    }

    /// Returns the hosts whose secrets `target` uses. A project can register any unused IQN, so the secrets of its
    /// hosts count only at its own targets, and at those that list the host.
    fn at(&self, state: &State, target: &state::Target) -> Arc<BTreeMap<String, Host>> {
        let project = state.tenancy().number_of(target.name.as_str());
        let own = project.and_then(|project| self.by_project.get(&project)).into_iter().flatten().copied();
        let listed = state.exports().hosts_of(target).filter(|host| host.chap.is_some());
        let mut known = Arc::clone(&self.outside_projects);
        for host in own.chain(listed) {
            if state.tenancy().number_of(host.name.as_str()).is_some() {
                Arc::make_mut(&mut known).extend(initiator(host, self.keys, ""));
            }
        }
        known
    }
}

/// Returns the IQN of `host` and its credentials for a target with the CHAP name `own_name`.
/// A host whose secrets cannot be revealed is omitted, and thus refused.
fn initiator(host: &state::Host, keys: &KeyRing, own_name: &str) -> Option<(String, Host)> {
    let iqn = host.iqn.as_ref()?;
    let credentials = |name: &str, secret: &state::Secret<ChapSecret>| {
        let secret = Secret::new(keys.reveal(secret).ok()?.expose().as_bytes());
        Some(Credentials { user: name.to_owned(), secret })
    };
    let mut required = Host { chap: None, mutual: None };
    if let Some(chap) = &host.chap {
        required.chap = Some(credentials(host.chap_user()?, &chap.secret)?);
        if let Some(mutual) = &chap.mutual {
            required.mutual = Some(credentials(own_name, mutual)?);
        }
    }
    Some((iqn.to_string(), required))
}

/// Returns the portals of a node that has bound the addresses of `iscsi` as `bound`. Each is a portal group
/// of its own. Hosts remember the tags, so they come from the control state.
pub(super) fn portals(state: &State, bound: &[SocketAddr], iscsi: &Iscsi) -> Vec<Portal> {
    let portal = |(index, (&listen, tag)): (usize, (&SocketAddr, u16))| Portal {
        tag,
        listen,
        advertise: super::advertised(&iscsi.advertise, index, listen),
    };
    bound.iter().zip(state.portal_tags(&iscsi.listen)).enumerate().map(portal).collect()
}

fn alua_state(state: AnaState) -> AluaState {
    match state {
        AnaState::Optimized => AluaState::Optimized,
        AnaState::NonOptimized => AluaState::NonOptimized,
        // SCSI has no state for a permanent loss.
        AnaState::Inaccessible | AnaState::PersistentLoss => AluaState::Unavailable,
        AnaState::Change => AluaState::Transitioning,
    }
}

#[cfg(test)]
mod tests {
    use ashlar_env::units::BlockSize;
    use ashlar_state::{
        Action, Chap, Command, Iqn, Name, NewHost, NewTarget, NewVolume, NodeReport, VolumeName,
    };
    use futures_lite::future::block_on;
    use uuid::Uuid;

    use super::*;
    use crate::data::port_groups::{fold, port_group_change};

    fn name(text: &str) -> Name {
        Name::parse(text).unwrap()
    }

    fn state_of(actions: Vec<Action>) -> State {
        let mut state = State::default();
        for action in actions {
            state.apply(&Command { time_ms: 0, action }).unwrap();
        }
        state
    }

    fn volume(text: &str, id: u128) -> Action {
        Action::CreateVolume(NewVolume {
            id: state::VolumeId(Uuid::from_u128(id)),
            name: VolumeName::parse(text).unwrap(),
            backing: Backing::Null,
            size_bytes: Some(1 << 20),
            block_size_bytes: None,
            read_only: false,
            compression: None,
            replicas: None,
            erasure_code: None,
            min_replicas: None,
            failure_domain: None,
            class: None,
            node_selector: None,
            lanes: None,
            dedup: None,
            limits: state::QosLimits::default(),
            labels: ashlar_state::Labels::default(),
            lazy: false,
            force: false,
            identity: Default::default(),
            parent: None,
            encrypt: false,
            data_key: None,
        })
    }

    fn host(text: &str, id: u128, chap: Option<Chap>) -> Action {
        let iqn = Iqn::parse(&format!("iqn.2014-08.org.example:{text}")).unwrap();
        Action::CreateHost(NewHost {
            id: Uuid::from_u128(id),
            name: name(text),
            nqn: None,
            iqn: Some(iqn),
            chap,
            limits: state::QosLimits::default(),
        })
    }

    fn bench() -> State {
        let secret = |text: &str| ashlar_state::Secret::from(ChapSecret::parse(text).unwrap());
        let chap =
            Chap { secret: secret("of-the-host-1"), mutual: Some(secret("of-the-target-1")), user: None };
        let attach = |volume: &str, nsid| Action::AttachVolume {
            target: name("Vm"),
            volume: VolumeName::parse(volume).unwrap(),
            nsid: Some(nsid),
        };
        let target = NewTarget {
            id: Uuid::from_u128(9),
            name: name("Vm"),
            nqn: None,
            iqn: Some(Iqn::parse("iqn.2026-11.io.ashlar:vm").unwrap()),
            listen: Default::default(),
            any_host: false,
            read_only: false,
        };
        let listen = (1..=4).map(|last| ([127, 0, 0, last], 3260).into()).collect();
        state_of(vec![
            Action::Report(NodeReport::SetPortals { listen }),
            volume("a", 1),
            volume("b/x", 2),
            Action::CreateTarget(target),
            attach("a", 3),
            attach("b/x", 1),
            Action::SetAnaState { target: name("Vm"), group: name("b"), state: AnaState::PersistentLoss },
            host("one", 11, None),
            host("two", 12, Some(chap)),
            host("three", 13, None),
            Action::AllowHosts { target: name("Vm"), hosts: [name("one")].into() },
            Action::AllowHosts { target: name("Vm"), hosts: [name("two")].into() },
        ])
    }

    fn infos(state: &State) -> BTreeMap<VolumeId, VolumeInfo> {
        let info = |id: &state::VolumeId| {
            let null = ashlar_volume::Null::new(VolumeId(id.0), BlockSize::B512, 2048).unwrap();
            (VolumeId(id.0), ashlar_env::Volume::info(&null))
        };
        state.catalog().volumes().keys().map(info).collect()
    }

    #[test]
    fn a_target_reflects_the_control_state() {
        let state = bench();
        let listen: SocketAddr = "127.0.0.1:3260".parse().unwrap();
        let iscsi = Iscsi { listen: vec![listen], advertise: Vec::new(), ..Iscsi::default() };
        let targets = block_on(targets(
            &state,
            &KeyRing::default(),
            &infos(&state),
            &BTreeSet::new(),
            false,
            &portals(&state, &[listen], &iscsi),
        ));
        assert_eq!(targets.portals, [Portal { tag: 1, listen, advertise: None }]);
        let target = &targets.targets["iqn.2026-11.io.ashlar:vm"];
        assert_eq!((target.name.as_str(), target.alias.as_str()), ("iqn.2026-11.io.ashlar:vm", "Vm"));
        let units: Vec<_> =
            target.units.iter().map(|(lun, unit)| (*lun, unit.name.as_str(), unit.port_group)).collect();
        assert_eq!(units, [(1, "b/x", 11), (3, "a", 10)]);
        let groups = [(10, AluaState::Optimized), (11, AluaState::Unavailable)];
        assert_eq!(target.port_groups, groups.into());
        // An offline group remains visible, as unavailable.
        let offline = state.catalog().groups().values().map(|group| group.id).collect();
        let gone = block_on(self::targets(
            &state,
            &KeyRing::default(),
            &infos(&state),
            &offline,
            false,
            &targets.portals,
        ));
        let gone = &gone.targets["iqn.2026-11.io.ashlar:vm"];
        assert_eq!(gone.units, target.units);
        assert!(gone.port_groups.values().all(|state| *state == AluaState::Unavailable));
        // A volume that is not open has no logical unit.
        let none = block_on(self::targets(
            &state,
            &KeyRing::default(),
            &BTreeMap::new(),
            &BTreeSet::new(),
            false,
            &targets.portals,
        ));
        assert!(none.targets["iqn.2026-11.io.ashlar:vm"].units.is_empty());
    }

    #[test]
    fn ports_and_port_groups_of_a_volume_differ_from_target_to_target() {
        let mut state = bench();
        let before =
            block_on(targets(&state, &KeyRing::default(), &infos(&state), &BTreeSet::new(), false, &[]));
        // Ids that differ only in their upper half.
        for (text, id) in [("second", 9 | 1 << 64), ("third", 9 | 2 << 64)] {
            let (target, listen) = (name(text), Default::default());
            let new = NewTarget {
                id: Uuid::from_u128(id),
                name: target.clone(),
                nqn: None,
                iqn: None,
                listen,
                any_host: false,
                read_only: false,
            };
            let attach = Action::AttachVolume { target, volume: VolumeName::parse("a").unwrap(), nsid: None };
            for action in [Action::CreateTarget(new), attach] {
                state.apply(&Command { time_ms: 1, action }).unwrap();
            }
        }
        let after =
            block_on(targets(&state, &KeyRing::default(), &infos(&state), &BTreeSet::new(), false, &[]));
        let vm = "iqn.2026-11.io.ashlar:vm";
        assert_eq!(after.targets[vm], before.targets[vm]);
        let units = after.targets.values().flat_map(|target| target.units.values());
        let numbers: BTreeSet<_> =
            units.filter(|unit| unit.name == "a").map(|unit| unit.port_group).collect();
        assert_eq!(numbers.len(), 3);
        let ports = after.targets.values().flat_map(|target| (1..=4).map(|tag| target.port_at(tag)));
        assert_eq!(ports.collect::<BTreeSet<_>>().len(), 3 * 4);
    }

    #[test]
    fn hosts_can_only_switch_between_accessible_states() {
        let mut state = bench();
        let iqn = "iqn.2026-11.io.ashlar:vm";
        let change = |state: &State, group, to| port_group_change(state, iqn, group, to);
        // The operator has taken group 11 out of service.
        assert_eq!(change(&state, 11, AluaState::Optimized), None);
        assert_eq!(change(&state, 10, AluaState::Unavailable), None);
        assert_eq!(change(&state, 12, AluaState::NonOptimized), None);
        assert_eq!(port_group_change(&state, "iqn.2026-11.io.ashlar:no", 10, AluaState::NonOptimized), None);
        let action = change(&state, 10, AluaState::NonOptimized).unwrap();
        state.apply(&Command { time_ms: 0, action }).unwrap();
        let view =
            block_on(targets(&state, &KeyRing::default(), &infos(&state), &BTreeSet::new(), false, &[]));
        assert_eq!(view.targets[iqn].port_groups[&10], AluaState::NonOptimized);
    }

    #[test]
    fn allowed_hosts_have_their_credentials() {
        let state = bench();
        let view =
            block_on(targets(&state, &KeyRing::default(), &BTreeMap::new(), &BTreeSet::new(), false, &[]));
        let target = &view.targets["iqn.2026-11.io.ashlar:vm"];
        let Access::Hosts(hosts) = &target.access else { panic!("{:?}", target.access) };
        assert_eq!(
            hosts.keys().collect::<Vec<_>>(),
            ["iqn.2014-08.org.example:one", "iqn.2014-08.org.example:two"]
        );
        assert_eq!(hosts["iqn.2014-08.org.example:one"], Host::default());
        let two = &hosts["iqn.2014-08.org.example:two"];
        let (chap, mutual) = (two.chap.as_ref().unwrap(), two.mutual.as_ref().unwrap());
        assert_eq!(
            (chap.user.as_str(), chap.secret.bytes()),
            ("iqn.2014-08.org.example:two", &b"of-the-host-1"[..])
        );
        assert_eq!(
            (mutual.user.as_str(), mutual.secret.bytes()),
            ("iqn.2026-11.io.ashlar:vm", &b"of-the-target-1"[..])
        );
        let shown = format!("{view:?}");
        assert!(!shown.contains("of-the-host") && !shown.contains("of-the-target"), "{shown}");
    }

    #[test]
    fn a_target_that_admits_any_host_has_all_chap_secrets() {
        let mut state = bench();
        let action = Action::SetAnyHost { target: name("Vm"), any_host: true };
        state.apply(&Command { time_ms: 0, action }).unwrap();
        let view =
            block_on(targets(&state, &KeyRing::default(), &BTreeMap::new(), &BTreeSet::new(), false, &[]));
        let target = &view.targets["iqn.2026-11.io.ashlar:vm"];
        assert!(matches!(target.access, Access::AnyHost(_)));
        assert_eq!(target.access.allowed_host("iqn.2014-08.org.example:two"), Some(Host::default()));
        let two = target.credentials_of("iqn.2014-08.org.example:two").unwrap();
        assert_eq!(two.chap.unwrap().secret.bytes(), b"of-the-host-1");
        assert_eq!(two.mutual.unwrap().user, "iqn.2026-11.io.ashlar:vm");
        assert_eq!(target.credentials_of("iqn.2014-08.org.example:one"), None);
    }

    #[test]
    fn the_secrets_of_a_project_apply_only_to_its_targets_and_those_that_list_the_host() {
        use super::super::nvme_keys::tests::{OPEN_TARGETS, with_open_targets};

        let state = with_open_targets(|host| state::testing::chap_host(host.name.as_str(), "of-the-host-1"));
        let view =
            block_on(targets(&state, &KeyRing::default(), &BTreeMap::new(), &BTreeSet::new(), false, &[]));
        let has_secret = |host: &str| {
            OPEN_TARGETS.map(|text| {
                let target = &view.targets[state.exports().targets()[&name(text)].iqn.as_str()];
                target.credentials_of(&format!("iqn.1998-01.com.vmware:{host}")).is_some()
            })
        };
        assert_eq!(has_secret("acme.h"), [true, true, false, false]);
        assert_eq!(has_secret("h"), [true; 4]);
    }

    #[test]
    fn open_to_all_overrides_the_allow_list() {
        let state = bench();
        let view =
            block_on(targets(&state, &KeyRing::default(), &BTreeMap::new(), &BTreeSet::new(), true, &[]));
        assert!(view.targets.values().all(|target| matches!(target.access, Access::AnyHost(_))));
    }

    #[test]
    fn large_group_numbers_are_folded_apart() {
        assert_eq!((fold(1), fold(65535), fold(65536), fold(u32::MAX)), (1, 65535, 1, 65535));
    }

    #[test]
    fn portal_tags_come_from_the_control_state() {
        let address = |text: &str| text.parse::<SocketAddr>().unwrap();
        let listen = vec![address("10.0.0.1:0"), address("10.1.0.1:3261")];
        let state = state_of(vec![Action::Report(NodeReport::SetPortals {
            listen: listen.iter().rev().copied().collect(),
        })]);
        let iscsi = Iscsi { listen, advertise: vec![address("192.0.2.1:3261")], ..Iscsi::default() };
        let portals = portals(&state, &[address("10.0.0.1:49152"), iscsi.listen[1]], &iscsi);
        let seen: Vec<_> = portals.iter().map(|portal| (portal.tag, portal.advertise)).collect();
        assert_eq!(seen, [(2, Some(iscsi.advertise[0])), (1, Some(iscsi.advertise[0]))]);
    }
}
