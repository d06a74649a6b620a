//! Publications: mutual exclusion and fencing between the hosts of a volume.
//!
//! A publication is a target with one volume, one host and a name that is never reused. Deleting the target
//! fences the host off for good, and a late request cannot affect a later publication. A host acquires a volume
//! in four steps:
//!
//! 1. It attaches the volume to a new target that admits no host.
//! 2. It lists the targets, and withdraws if there is a rival. Reads are linearizable, so of two racing hosts,
//!    the later one to attach sees the other.
//! 3. It has all gateways confirm that they have applied the deletions so far.
//! 4. It admits itself.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use ashlar_api::{
    AttachVolumeRequest, CreateHostRequest, CreateTargetRequest, HostView, TargetView, VolumeView,
};
use ashlar_client::Client;
use uuid::Uuid;

use super::{Cluster, find_volume, is_local};
use crate::error::unless;
use crate::names::{Claim, qualified};
use crate::{Access, Connection, Error, ErrorKind, Host, HostId, NodeId, Result, Transport};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time after which another host's unfinished publication counts as abandoned.
const ABANDONED_AFTER: Duration = Duration::from_secs(20);
/// The additional time for which a takeover waits for the reports of all gateways.
const REPORT_WAIT_MAX: Duration = Duration::from_secs(20);
/// The number of collisions with other hosts after which a call fails.
const ATTEMPTS_MAX: u32 = 8;

/// The condition under which a volume is taken from its user, who is then fenced off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Takeover {
    /// The volume must have been unpublished.
    Never,
    /// The user is a host that has no connection to any gateway during this time. The call waits for that.
    After(Duration),
    /// Always. The volume is also detached from the targets that an operator has created.
    Force,
}

/// A host's access to a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Publication {
    /// The name of the host.
    pub host: String,
    /// The kind of access.
    pub access: Access,
    /// True if a gateway reports a connection.
    pub is_connected: bool,
}

impl Cluster {
    /// Adds `host` to the cluster's hosts, unless it is there.
    pub fn register(&self, host: &HostId) -> Result<()> {
        let name = self.qualify(&host.name())?;
        self.on_one_node(|client| register(client, host, &name).map(drop))
    }

    /// Grants `host` access to a volume, once every host with conflicting access has been fenced off.
    ///
    /// Fails with [`ErrorKind::InUse`] if `takeover` does not displace such a host, and with
    /// [`ErrorKind::Exists`] if `host` itself has another kind of access.
    pub fn publish(
        &self,
        name: &str,
        host: &HostId,
        access: Access,
        takeover: Takeover,
    ) -> Result<Connection> {
        let prefix = self.project_prefix()?;
        let host_name = qualified(prefix, &host.name());
        self.on_one_node(|client| {
            let volume = client.volume(name)?;
            check_no_members(client, &volume)?;
            let host_node = register(client, host, &host_name)?.node;
            let claim = Claim { access, volume_id: volume.id, host_key: host.key() };
            for attempt in 0..ATTEMPTS_MAX {
                if let Some(target) = try_acquire(client, &volume, (prefix, &host_name), claim, takeover)? {
                    return connection(client, target, access, host_node.as_deref());
                }
                let random = f64::from(Uuid::new_v4().as_bytes()[0]) / 255.0;
                sleep((POLL_INTERVAL * (1 << attempt.min(4))).mul_f64(random));
            }
            Err(in_use(&volume, "other hosts are competing for it"))
        })
    }

    /// Publishes a volume to `host` and connects it. Returns the connection and the block device. A failure
    /// leaves no new publication.
    pub fn attach(
        &self,
        name: &str,
        host: &dyn Host,
        access: Access,
        takeover: Takeover,
        transport: Transport,
    ) -> Result<(Connection, PathBuf)> {
        self.enroll(host)?;
        let connection = self.publish(name, host.id(), access, takeover)?;
        let device = host.connect(&connection, transport).inspect_err(|_| {
            if let Ok(None) = host.device(connection.volume_id) {
                // Should this fail too, the publication has no connection, and can be taken over.
                let _ = self.unpublish_by_id(connection.volume_id, Some(host.id()));
            }
        })?;
        Ok((connection, device))
    }

    /// Fences `host`, or all hosts, off a volume. Succeeds if the volume or the publication does not exist.
    ///
    /// If a gateway does not confirm, the call fails, but its repetition succeeds. [`Self::publish`] does not
    /// rely on it, and obtains its own confirmation.
    pub fn unpublish(&self, name: &str, host: Option<&HostId>) -> Result<()> {
        self.volume(name)?.map_or(Ok(()), |volume| self.unpublish_by_id(volume.id, host))
    }

    /// Fences `host`, or all hosts, off a volume that may have been renamed or deleted. Without a `host`, also ends all memberships
    /// in its share.
    pub fn unpublish_by_id(&self, volume_id: Uuid, host: Option<&HostId>) -> Result<()> {
        if host.is_none() {
            self.deny_members(volume_id, |_| true)?;
        }
        self.unpublish_where(volume_id, |user| host.is_none_or(|host| user.is_host(host.key())))
    }

    /// Fences a machine off a volume or a share, also under the IDs that it had with other seeds. Kubernetes detaches the volumes
    /// of a reinstalled machine with its new ID.
    pub fn unpublish_machine(&self, volume_id: Uuid, node: &NodeId) -> Result<()> {
        let key = node.host().key();
        let tag = node.machine_tag();
        self.deny_members(volume_id, |member| member.contains(&tag))?;
        self.unpublish_where(volume_id, |user| {
            user.is_host(key) || user.target.hosts.iter().any(|host| host.contains(&tag))
        })
    }

    fn unpublish_where(&self, volume_id: Uuid, is_selected: impl Fn(&User) -> bool) -> Result<()> {
        self.on_one_node(|client| {
            let users = users(client, volume_id)?;
            let mut selected = users.iter().filter(|user| user.claim.is_some() && is_selected(user));
            selected.try_for_each(|user| delete_target(client, &user.target.name))
        })
    }

    /// Returns the hosts that have access to a volume through [`Self::publish`].
    pub fn publications(&self, name: &str) -> Result<Vec<Publication>> {
        self.on_one_node(|client| {
            let Some(volume) = find_volume(client, name)? else { return Ok(Vec::new()) };
            let publication = |user: &User| {
                let host = user.target.hosts.first().filter(|_| user.is_attached)?.clone();
                Some(Publication { host, access: user.claim?.access, is_connected: user.is_connected() })
            };
            Ok(users(client, volume.id)?.iter().filter_map(publication).collect())
        })
    }

    /// Removes a volume's device from `host` if that has been fenced off, so that its I/O fails instead of
    /// waiting. The caller need not hold the volume's lock.
    pub fn disconnect_if_fenced(&self, volume_id: Uuid, host: &dyn Host) -> Result<()> {
        host.disconnect_if_fenced(volume_id, &|| Ok(self.connection(volume_id, host.id())?.is_none()))
    }

    /// Returns the current paths of `host` to a volume, or `None` if it has no access.
    pub fn connection(&self, volume_id: Uuid, host: &HostId) -> Result<Option<Connection>> {
        let host = self.qualify(&host.name())?;
        self.on_one_node(|client| {
            let Some(known) = unless(ErrorKind::NotFound, client.host(&host))? else { return Ok(None) };
            let mut claims = known.targets.iter().filter_map(|name| Some((name, Claim::parse(name)?)));
            let own = claims.find(|(_, claim)| claim.volume_id == volume_id);
            own.map(|(name, claim)| {
                connection(client, client.target(name)?, claim.access, known.node.as_deref())
            })
            .transpose()
        })
    }
}

/// Adds `host` under `name`, unless it is there. Returns its record.
pub(super) fn register(client: &Client, host: &HostId, name: &str) -> Result<HostView> {
    let find = || -> Result<Option<HostView>> {
        let Some(known) = unless(ErrorKind::NotFound, client.host(name))? else { return Ok(None) };
        // The remote has chosen its credentials, and must not gain access to this cluster's volumes with them.
        if let Some(remote) = &known.copied_from {
            let cause = format!("a failover has copied a host of that name from remote {remote}");
            return Err(Error::new(ErrorKind::Conflict, format!("register host {host}"), cause)
                .hint("delete that host, or choose another --host-id"));
        }
        Ok((known.nqn == Some(host.nqn())).then_some(known))
    };
    let request = CreateHostRequest {
        name: name.to_owned(),
        nqn: Some(host.nqn()),
        iqn: Some(host.iqn()),
        ..Default::default()
    };
    if let Some(known) = find()? {
        return Ok(known);
    }
    if let Some(created) = unless(ErrorKind::Exists, client.create_host(&request))? {
        return Ok(created);
    }
    find()?.ok_or_else(|| {
        let cause = "another host has that name or its NQN";
        Error::new(ErrorKind::Conflict, format!("register host {host}"), cause)
            .hint("choose another --host-id")
    })
}

/// A target that exports a volume, or was created for it.
struct User {
    target: TargetView,
    /// `None` for a target that an operator has created.
    claim: Option<Claim>,
    is_attached: bool,
}

impl User {
    fn is_host(&self, host_key: u64) -> bool {
        self.claim.is_some_and(|claim| claim.host_key == host_key)
    }

    fn is_admitted(&self) -> bool {
        self.is_attached && !self.target.hosts.is_empty()
    }

    fn is_connected(&self) -> bool {
        let TargetView { controllers, sessions, vhost_devices, .. } = &self.target;
        !controllers.is_empty() || !sessions.is_empty() || !vhost_devices.is_empty()
    }

    fn excludes(&self, wanted: Claim) -> bool {
        let is_shared =
            wanted.access != Access::Exclusive && self.claim.is_some_and(|it| it.access == wanted.access);
        self.is_attached && (!is_shared || self.is_host(wanted.host_key))
    }

    /// Returns true if it may be fenced off after it has been seen without a connection for the time `idle`.
    fn may_be_fenced(&self, volume: &VolumeView, takeover: Takeover, idle: Duration) -> Result<bool> {
        let delay = self.takeover_delay(volume, takeover)?;
        let unreported = &self.target.unreported_nodes;
        let is_unknown = takeover != Takeover::Force && self.is_admitted() && !unreported.is_empty();
        if is_unknown && idle.saturating_sub(delay) > REPORT_WAIT_MAX {
            let cause =
                format!("its user may be connected to {}, which did not report", unreported.join(", "));
            return Err(Error::new(ErrorKind::Unavailable, format!("acquire volume {}", volume.name), cause)
                .hint("check `ashlar status`, and try again"));
        }
        Ok(idle >= delay && !is_unknown)
    }

    /// Returns for how long it must be seen without a connection before it is fenced off.
    fn takeover_delay(&self, volume: &VolumeView, takeover: Takeover) -> Result<Duration> {
        let TargetView { name, hosts, .. } = &self.target;
        match takeover {
            Takeover::Force => Ok(Duration::ZERO),
            _ if self.claim.is_none() => Err(in_use(volume, &format!("it is in use by target {name}"))
                .hint(format!("stop its hosts, then run `ashlar target detach {name} {}`", volume.name))),
            Takeover::After(delay) if !self.is_connected() => Ok(delay),
            _ if !self.is_admitted() => Ok(ABANDONED_AFTER),
            _ => Err(in_use(volume, &format!("it is in use by host {}", hosts.join(", "))).hint(format!(
                "release it there, or fence that host off with `ashlar target delete --force {name}`"
            ))),
        }
    }
}

fn in_use(volume: &VolumeView, cause: &str) -> Error {
    Error::new(ErrorKind::InUse, format!("acquire volume {}", volume.name), cause)
}

/// Returns the users of a volume, all from one version of the control state.
fn users(client: &Client, volume_id: Uuid) -> Result<Vec<User>> {
    let user = |target: TargetView| {
        let claim = Claim::parse(&target.name).filter(|claim| claim.volume_id == volume_id);
        let is_attached = target.namespaces.iter().any(|namespace| namespace.volume_id == volume_id);
        (is_attached || claim.is_some()).then_some(User { target, claim, is_attached })
    };
    Ok(client.targets()?.targets.into_iter().filter_map(user).collect())
}

fn delete_target(client: &Client, name: &str) -> Result<()> {
    unless(ErrorKind::NotFound, client.delete_target(name, true)).map(drop)
}

/// Fences off all rivals once `takeover` permits that for each of them. Returns the other users.
fn displace(
    client: &Client,
    volume: &VolumeView,
    takeover: Takeover,
    is_rival: impl Fn(&User) -> bool,
) -> Result<Vec<User>> {
    let mut first_seen = BTreeMap::new();
    loop {
        let asked = Instant::now();
        let (rivals, others): (Vec<_>, Vec<_>) = users(client, volume.id)?.into_iter().partition(&is_rival);
        let mut is_due = true;
        for rival in &rivals {
            // A host that has just been admitted gets the whole delay to connect.
            let since =
                *first_seen.entry((rival.target.id, rival.is_admitted())).or_insert_with(Instant::now);
            is_due &= rival.may_be_fenced(volume, takeover, asked.saturating_duration_since(since))?;
        }
        if !is_due {
            sleep(POLL_INTERVAL);
            continue;
        }
        for User { target, claim, .. } in rivals {
            tracing::warn!(volume = volume.name, hosts = ?target.hosts, "fencing off the previous user");
            match claim {
                Some(_) => delete_target(client, &target.name)?,
                None => drop(unless(ErrorKind::NotFound, client.detach_volume(&target.name, &volume.name))?),
            }
        }
        return Ok(others);
    }
}

/// Fails with [`ErrorKind::InUse`] if `volume` is a share with members. While its server changes, no target shows that the
/// members have it mounted.
fn check_no_members(client: &Client, volume: &VolumeView) -> Result<()> {
    let Some(member) = client.share_by_id(volume.id)?.and_then(|mut share| share.members.pop()) else {
        return Ok(());
    };
    Err(in_use(volume, &format!("it is a share, and in use by host {}", member.host)).hint(format!(
        "if that host no longer mounts it, run `ashlar share deny {} {}`",
        volume.name, member.host
    )))
}

/// Removes all publications of a volume, so that it can be deleted.
pub(super) fn vacate(client: &Client, volume: &VolumeView, takeover: Takeover) -> Result<()> {
    check_no_members(client, volume)?;
    let unattached = displace(client, volume, takeover, |user| user.is_attached)?;
    unattached.iter().try_for_each(|user| delete_target(client, &user.target.name))
}

/// Returns a target that admits `host`, or `None` after a collision with another caller.
fn try_acquire(
    client: &Client,
    volume: &VolumeView,
    (project_prefix, host): (&str, &str),
    claim: Claim,
    takeover: Takeover,
) -> Result<Option<TargetView>> {
    let mut own =
        displace(client, volume, takeover, |user| user.excludes(claim) && !user.is_host(claim.host_key))?;
    own.retain(|user| user.is_host(claim.host_key));
    if let Some(user) = own.iter().find(|user| user.is_admitted()) {
        if user.claim != Some(claim) {
            let cause = format!("host {host} already has it with another kind of access");
            return Err(Error::new(ErrorKind::Exists, format!("acquire volume {}", volume.name), cause)
                .hint("disconnect it first"));
        }
        return Ok(Some(user.target.clone()));
    }
    // These remain from interrupted calls.
    own.iter().try_for_each(|user| delete_target(client, &user.target.name))?;

    let name = claim.new_target_name(project_prefix);
    let read_only = claim.access == Access::ReadOnly;
    client.create_target(&CreateTargetRequest { name: name.clone(), read_only, ..Default::default() })?;
    // A rival may delete the target at any step.
    let admitted =
        unless(ErrorKind::NotFound, admit(client, volume, host, claim, &name)).map(Option::flatten);
    if !matches!(admitted, Ok(Some(_))) {
        let withdrawn = delete_target(client, &name);
        return admitted.and(withdrawn).map(|()| None);
    }
    admitted
}

fn admit(
    client: &Client,
    volume: &VolumeView,
    host: &str,
    claim: Claim,
    target: &str,
) -> Result<Option<TargetView>> {
    client.attach_volume(target, &AttachVolumeRequest { volume: volume.name.clone(), nsid: None })?;
    // The own target is missing if the name has passed to another volume.
    let users = users(client, volume.id)?;
    if !users.iter().filter(|user| user.excludes(claim)).map(|user| user.target.name.as_str()).eq([target]) {
        return Ok(None);
    }
    // This revocation changes nothing, but fails unless all other gateways have applied every earlier one. The
    // responding node has applied them when it answers the next request.
    client.set_any_host(target, false)?;
    Ok(Some(client.allow_host(target, host)?))
}

/// Returns the paths to `target` for a host that is declared to be on `host_node`.
fn connection(
    client: &Client,
    target: TargetView,
    access: Access,
    host_node: Option<&str>,
) -> Result<Connection> {
    let Some(namespace) = target.namespaces.first() else {
        return Err(Error::new(
            ErrorKind::Conflict,
            format!("use target {}", target.name),
            "it has no volume",
        ));
    };
    let nodes = client.nodes()?.nodes;
    let group = target.groups.first().and_then(|it| client.group(&it.group).ok());
    let replica_nodes = group.map(|group| group.replica_nodes).unwrap_or_default();
    let gateways = |addresses: Vec<SocketAddr>| -> Result<_> {
        let mut ranked = BTreeMap::<_, BTreeSet<_>>::new();
        for mut address in addresses {
            if address.ip().is_unspecified() {
                address.set_ip(responding_address(client)?);
            }
            let node = nodes.iter().find(|it| {
                [&it.nvme_addresses, &it.rdma_addresses, &it.iscsi_addresses]
                    .iter()
                    .any(|all| all.contains(&address))
            });
            let name = node.map_or_else(|| address.ip().to_string(), |node| node.name.clone());
            // The group follows the host, and otherwise most likely moves to a replica. The hash spreads the rest.
            let is_likely_owner = [
                host_node == Some(name.as_str()),
                target.node.as_ref() == Some(&name),
                node.and_then(|node| node.peer_address).is_some_and(is_local),
                replica_nodes.contains(&name),
            ];
            let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one((namespace.volume_id, &name));
            ranked.entry((Reverse(is_likely_owner), hash, name)).or_default().insert(address);
        }
        Ok(ranked.into_values().map(Vec::from_iter).collect())
    };
    Ok(Connection {
        volume_id: namespace.volume_id,
        access,
        nsid: namespace.nsid,
        nqn: target.nqn,
        iqn: target.iqn,
        nvme_gateways: gateways(target.nvme_addresses)?,
        rdma_gateways: gateways(target.rdma_addresses)?,
        iscsi_gateways: gateways(target.iscsi_addresses)?,
    })
}

/// Returns the address that replaces a wildcard of the responding node. Its peer address is preferred, because
/// the API may be reached through loopback or a load balancer.
pub(super) fn responding_address(client: &Client) -> Result<IpAddr> {
    let status = client.status()?;
    let peer = status.nodes.iter().find(|node| node.id == status.node.id).and_then(|node| node.peer_address);
    let api = || client.base().rsplit("://").next()?.to_socket_addrs().ok()?.min_by_key(SocketAddr::is_ipv6);
    peer.filter(|peer| !peer.ip().is_loopback()).or_else(api).map(|address| address.ip()).ok_or_else(|| {
        Error::new(ErrorKind::Unavailable, format!("resolve {}", client.base()), "it has no address")
    })
}
