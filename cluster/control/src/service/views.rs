//! API views, built from the control state and the data plane's report.

use core::net::SocketAddr;
use std::collections::BTreeMap;

use super::data_plane::down_since_ms;
use super::dedup::domain_views;
use super::healing_views::{member_state, rebuild_view};
use super::health::{
    fault_findings, has_full_redundancy, host_findings, single_points_of_failure, upkeep_findings,
    volume_findings,
};
use super::space::{capacity_view, last_known_view, present_space};
use super::{ClusterStatus, Live, LiveTarget};
use ashlar_api::{
    AnaGroupView, AttachmentView, ChapMode, ControllerView, CountsView, DhchapView, Health, HostView,
    LoadView, MemberView, NamespaceView, NodeClassView, NodeView, Phase, ScrubView, SessionView, StatusView,
    TargetView, VhostDeviceView, VolumeLoadView, VolumeView,
};
use ashlar_state::{DeviceClass, Host, Node, NodeLoad, State, Target, TlsPolicy, Volume};

/// Returns the view of one volume.
pub fn volume_view(state: &State, live: &Live, volume: &Volume) -> VolumeView {
    let attached = state.exports().attachments(volume.id);
    let group = &state.catalog().groups()[&volume.group()];
    let selected = live.storage.backends.get(&volume.id.0);
    VolumeView {
        id: volume.id.0,
        name: volume.name.to_string(),
        group: volume.group().to_string(),
        labels: group.labels.to_map(),
        node: state.membership().node_name(group.owner),
        size_bytes: volume.size_bytes,
        rounded_up_from_bytes: None,
        block_size_bytes: volume.block_size_bytes,
        backing: volume.backing.clone(),
        read_only: volume.read_only,
        encrypted: group.is_encrypted(),
        created_ms: volume.created_ms,
        origin: state.catalog().source_of(volume),
        flattened_from: volume.flattened_from.as_deref().map(String::from),
        operation: state.flattening_of(volume.id).map(|operation| operation.id),
        redundancy: ashlar_api::RedundancyView::of(group),
        protected: state.is_protected(volume),
        snapshots: group.snapshots_of(volume.id).count() as u64,
        space: live.storage.volumes.get(&volume.id).copied().unwrap_or_default(),
        last_known: live.last_known.as_ref().and_then(|last| last.volume(&live.storage, volume)),
        limits: volume.limits,
        attached: attached
            .into_iter()
            .map(|(target, nsid)| AttachmentView { target: target.to_string(), nsid })
            .collect(),
        backend: selected.map(|selected| selected.backend),
        fallback_reason: selected.and_then(|selected| selected.fallback_reason.clone()),
        io: live.io_of(volume.id).map(|io| io.counters),
        fault: live
            .volume_fault(state, volume)
            .map(str::to_owned)
            .or_else(|| live.parent_fault(state, volume)),
        findings: volume_findings(state, live, volume),
    }
}

/// Returns the view of one target.
pub fn target_view(state: &State, live: &Live, target: &Target) -> TargetView {
    let nothing = LiveTarget::default();
    let here = live.targets.get(&target.name).unwrap_or(&nothing);
    let mut namespaces = Vec::with_capacity(target.namespaces.len());
    let mut groups = BTreeMap::new();
    for (nsid, id) in &target.namespaces {
        let volume = &state.catalog().volumes()[id];
        let group = volume.group();
        let name = state.catalog().exported_name(volume);
        namespaces.push(NamespaceView {
            nsid: *nsid,
            volume: name,
            volume_id: id.0,
            size_bytes: volume.size_bytes,
            node: state
                .catalog()
                .bound_node(volume)
                .filter(|_| state.membership().nodes().len() > 1)
                .map(|node| state.membership().node_name(node)),
        });
        groups.entry(group.clone()).or_insert_with(|| AnaGroupView {
            ana_group_id: target.ana_group_id(&state.catalog().groups()[&group]),
            state: target.ana_state(&group),
            group: group.to_string(),
        });
    }
    let node = state.catalog().node_of_target(target);
    let [nvme_addresses, rdma_addresses, iscsi_addresses] = target_addresses(state, target, here);
    let may_serve = |node: &&_| {
        let is_gateway = || state.membership().gateways().any(|gateway| gateway.node_id == **node);
        **node == state.local_node() || state.membership().incarnation_of(**node).is_some() && is_gateway()
    };
    TargetView {
        id: target.id,
        name: target.name.to_string(),
        nqn: target.nqn.to_string(),
        iqn: target.iqn.to_string(),
        serial: target.serial.clone(),
        namespaces,
        any_host: live.open_to_all || target.access.any_host,
        read_only: target.read_only,
        hosts: target.access.hosts.iter().map(ToString::to_string).collect(),
        listen: target.listen.iter().copied().collect(),
        node: node.map(|node| state.membership().node_name(node)),
        nvme_addresses,
        rdma_addresses,
        iscsi_addresses,
        groups: groups.into_values().collect(),
        created_ms: target.created_ms,
        tls: target.tls,
        connections: here.connections,
        controllers: here.controllers.iter().map(|controller| controller_view(state, controller)).collect(),
        sessions: here.sessions.iter().map(|session| session_view(state, session)).collect(),
        vhost_devices: here.vhost_devices.iter().map(|device| vhost_device_view(state, device)).collect(),
        vhost_directory: live.vhost_directory.clone().filter(|_| target.tls != TlsPolicy::Required),
        unreported_nodes: live
            .unknown
            .keys()
            .filter(may_serve)
            .map(|node| state.membership().node_name(*node))
            .collect(),
    }
}

/// Returns the NVMe/TCP, NVMe/RDMA and iSCSI addresses of `target` on all gateways, whether they are up or not. Those
/// of the local node come from `here`, because it may not have recorded them.
fn target_addresses(state: &State, target: &Target, here: &LiveTarget) -> [Vec<SocketAddr>; 3] {
    let mut nvme = here.nvme_addresses.clone();
    let mut iscsi = here.iscsi_addresses.clone();
    let mut rdma = here.rdma_addresses.clone();
    for node in state.membership().gateways().filter(|node| node.node_id != state.local_node()) {
        let profile = &node.profile;
        let of = |recorded| target.addresses_on(profile, recorded).into_iter().map(|(_, address)| address);
        nvme.extend(of(&profile.nvme_addresses));
        rdma.extend(of(&profile.rdma_addresses));
        iscsi.extend(of(&profile.iscsi_addresses));
    }
    if target.tls == TlsPolicy::Required {
        rdma.clear();
        iscsi.clear();
    }
    [nvme, rdma, iscsi]
}

fn controller_view(state: &State, controller: &super::LiveController) -> ControllerView {
    let host = state.exports().hosts().values().find(|host| is_host(host, &controller.host_nqn));
    ControllerView {
        controller_id: controller.controller_id,
        host_nqn: controller.host_nqn.clone(),
        host: host.map(|host| host.name.to_string()),
        io_queues: controller.io_queues,
        age_ms: controller.age_ms,
        authenticated: controller.authenticated,
        tls: controller.tls,
        rdma: controller.rdma,
        uses_previous_key: controller.uses_previous_key,
    }
}

fn session_view(state: &State, session: &super::LiveSession) -> SessionView {
    let host = state.exports().hosts().values().find(|host| is_initiator(host, &session.initiator));
    SessionView {
        tsih: session.tsih,
        isid: hex::encode(session.isid),
        initiator: session.initiator.clone(),
        host: host.map(|host| host.name.to_string()),
        portal: session.portal,
        age_ms: session.age_ms,
    }
}

fn vhost_device_view(state: &State, device: &super::LiveVhostDevice) -> VhostDeviceView {
    VhostDeviceView {
        host: device.host.clone(),
        nsid: device.nsid,
        node: state.membership().node_name(device.gateway),
        queues: device.queues,
        age_ms: device.age_ms,
    }
}

/// Initiator names compare without regard to case (RFC 7143, section 4.2.7.1).
fn is_initiator(host: &Host, name: &str) -> bool {
    host.iqn.as_ref().is_some_and(|own| own.as_str().eq_ignore_ascii_case(name))
}

fn is_host(host: &Host, nqn: &str) -> bool {
    host.nqn.as_ref().is_some_and(|own| own.as_str() == nqn)
}

/// Returns the view of one host.
pub fn host_view(state: &State, live: &Live, host: &Host) -> HostView {
    let controllers = live.targets.values().flat_map(|target| &target.controllers);
    let sessions = live.targets.values().flat_map(|target| &target.sessions);
    let node = host.node.and_then(|node| state.membership().nodes().get(&node));
    HostView {
        id: host.id,
        name: host.name.to_string(),
        nqn: host.nqn.as_ref().map(ToString::to_string),
        iqn: host.iqn.as_ref().map(ToString::to_string),
        node: node.filter(|it| !it.removed).map(|it| it.name.to_string()),
        targets: state.exports().targets_allowing(&host.name).map(|target| target.name.to_string()).collect(),
        controllers: controllers.filter(|controller| is_host(host, &controller.host_nqn)).count() as u64,
        chap: match &host.chap {
            None => ChapMode::None,
            Some(chap) if chap.mutual.is_none() => ChapMode::OneWay,
            Some(_) => ChapMode::Mutual,
        },
        chap_user: host.chap_user().map(str::to_owned),
        limits: host.limits,
        sessions: sessions.filter(|session| is_initiator(host, &session.initiator)).count() as u64,
        created_ms: host.created_ms,
        dhchap: host.dhchap.as_ref().map(|it| DhchapView {
            bidirectional: it.keys.current.controller.is_some(),
            hash: it.hash,
            group: it.group,
        }),
        tls: host.tls.is_some(),
        rotating: host.is_rotating(),
        copied_from: host.provenance.as_ref().map(|it| it.remote.to_string()),
        findings: host_findings(state, host),
    }
}

/// Returns the node's cumulative load counters.
#[must_use]
pub fn load_view(state: &State, live: &Live) -> LoadView {
    let served =
        state.catalog().volumes().values().filter(|volume| state.catalog().is_listed(volume)).filter_map(
            |volume| {
                let io = live.io_of(volume.id)?;
                Some(VolumeLoadView {
                    name: volume.name.to_string(),
                    io: io.counters,
                    read_latency: io.read_latency,
                    write_latency: io.write_latency,
                })
            },
        );
    LoadView { uptime_ms: live.uptime_ms, reactors: live.loads.clone(), volumes: served.collect() }
}

/// Returns the view of one node of the cluster. `cluster` is `None` if the control task did not answer.
pub fn member_view(state: &State, cluster: Option<&ClusterStatus>, node: &Node) -> MemberView {
    let id = node.node_id;
    let profile = &node.profile;
    let member = cluster.and_then(|cluster| cluster.members.get(&id));
    let resolve =
        |addresses: &[SocketAddr]| addresses.iter().map(|address| profile.resolve(*address)).collect();
    let devices = || state.devices().of_node(id).filter(|device| device.is_open());
    let usage = |class| {
        let load = state.placer().class_load(id, class);
        let data_bytes = load.bytes.saturating_add(load.draining_bytes);
        let utilization_percent =
            (load.capacity_bytes > 0).then(|| NodeLoad { bytes: data_bytes, ..load }.percent());
        let devices = devices().filter(|device| class.includes(device.class)).count() as u64;
        NodeClassView { devices, usable_bytes: load.capacity_bytes, data_bytes, utilization_percent }
    };
    let all = usage(DeviceClass::ANY);
    let classes: BTreeMap<_, _> =
        devices().map(|device| (device.class.to_string(), usage(device.class))).collect();
    MemberView {
        id: node.id,
        name: node.name.to_string(),
        state: member_state(cluster, node),
        draining: node.draining,
        maintenance_until_ms: node.maintenance_until_ms,
        fault: member.and_then(|member| member.unreachable.clone()),
        down_since_ms: down_since_ms(state, id),
        voter: member.is_some_and(|member| member.is_voter),
        leader: cluster.is_some_and(|cluster| cluster.leader == Some(id)),
        roles: profile.roles.clone(),
        labels: profile.labels.iter().map(|(key, value)| (key.to_string(), value.clone())).collect(),
        version: profile.version.clone(),
        max_cluster_version: *profile.supported_versions().end(),
        peer_address: profile.peer_address,
        api_address: profile.api_address.map(|address| profile.resolve(address)),
        nvme_addresses: resolve(&profile.nvme_addresses),
        rdma_addresses: profile.rdma_addresses.clone(),
        iscsi_addresses: resolve(&profile.iscsi_addresses),
        devices: devices().count() as u64,
        device_bytes: devices().fold(0, |sum, device| device.size_bytes.saturating_add(sum)),
        usable_bytes: all.usable_bytes,
        data_bytes: all.data_bytes,
        utilization_percent: classes.values().map(|class| class.utilization_percent).max().flatten(),
        classes,
        volumes: state.catalog().usage_of(id).volumes as u64,
        replicas: state.catalog().stored_group_count(id) as u64,
        owned_groups: state.catalog().stored_groups_of(id).filter(|(_, group)| group.owner == id).count()
            as u64,
        created_ms: node.created_ms,
    }
}

/// Returns the views of all nodes, in the order of their names.
pub fn member_views(state: &State, cluster: Option<&ClusterStatus>) -> Vec<MemberView> {
    let mut nodes: Vec<_> =
        state.membership().nodes().values().map(|node| member_view(state, cluster, node)).collect();
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    nodes
}

/// Returns the status of the cluster, without the findings about schedules, backups and mirrors. `live` must cover all
/// nodes, and `cluster` is `None` if the control task did not answer.
///
/// Visits all groups and may run the planner, so the control reactor must not call it.
pub fn status_view(state: &State, live: &Live, cluster: Option<&ClusterStatus>, phase: Phase) -> StatusView {
    let (id, name, created_ms) = match state.node() {
        Some(node) => (node.id, node.name.to_string(), node.created_ms),
        None => (uuid::Uuid::nil(), String::new(), 0),
    };
    let usage = state.catalog().total_usage();
    let (shares, share_count) = ashlar_api::ShareSummary::list(state, |_| true);
    let mut view = StatusView {
        shares,
        node: NodeView {
            id,
            name,
            version: env!("CARGO_PKG_VERSION").into(),
            phase,
            uptime_ms: live.uptime_ms,
            created_ms,
            reactors: live.reactors,
            reduced_limits: live.reduced_limits.clone(),
            nvme_listen: live.nvme_listen.clone(),
            rdma_listen: live.rdma_listen.clone(),
            iscsi_listen: live.iscsi_listen.clone(),
            changes: state.applied(),
        },
        leader: cluster.and_then(|cluster| cluster.leader).map(|leader| state.membership().node_name(leader)),
        cluster_version: state.membership().cluster_version(),
        nodes: member_views(state, cluster),
        health: Health::Ok,
        has_full_redundancy: has_full_redundancy(state, live),
        counts: CountsView {
            volumes: state.catalog().visible_volume_count() as u64,
            snapshots: usage.snapshots as u64,
            devices: state.devices().all().values().filter(|device| device.is_open()).count() as u64,
            targets: state.exports().targets().len() as u64,
            hosts: state.exports().hosts().len() as u64,
            shares: share_count,
            connections: live.connections,
            controllers: live.controllers,
            sessions: live.sessions,
        },
        capacity: capacity_view(state, live),
        space: present_space(state, live),
        last_known: last_known_view(state, live),
        dedup_domains: domain_views(state, live),
        scrub: live.storage.scrubs.values().copied().reduce(ScrubView::with_group),
        rebuild: rebuild_view(state, live),
        single_points_of_failure: single_points_of_failure(state, live, cluster),
        findings: Vec::new(),
        omitted_findings: live.omitted_findings.clone(),
    };
    // During a recovery, all groups are closed and most nodes are absent. The recovery's own findings say so.
    if !state.history().is_recovering() || live.lacks_quorum {
        view.add_findings(fault_findings(state, live, cluster));
    }
    view.add_findings(upkeep_findings(state, live));
    view
}
