//! The target's view of the configuration: an immutable snapshot that is replaced on every change.

use core::fmt;
use core::net::SocketAddr;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use ashlar_env::share::ProjectNumber;
use ashlar_env::volume::VolumeInfo;
pub use ashlar_target_common::target_map::TargetMap;

/// All iSCSI targets of this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Targets {
    /// The targets by lower-case iSCSI name. Names are case-insensitive (RFC 7143, section 4.2.7).
    pub targets: TargetMap<Target>,
    /// The portals on which this node listens.
    pub portals: Vec<Portal>,
}

/// The latest configuration of a reactor. Its sessions share this handle, so that a change need not visit them.
#[derive(Clone, Debug, Default)]
pub struct CurrentTargets(Rc<RefCell<Arc<Targets>>>);

impl CurrentTargets {
    /// Returns the configuration.
    #[must_use]
    pub fn get(&self) -> Arc<Targets> {
        Arc::clone(&self.0.borrow())
    }

    /// Replaces the configuration, for all clones of this handle.
    pub fn set(&self, targets: Arc<Targets>) {
        self.0.replace(targets);
    }
}

impl From<Arc<Targets>> for CurrentTargets {
    fn from(targets: Arc<Targets>) -> Self {
        Self(Rc::new(RefCell::new(targets)))
    }
}

impl Targets {
    /// Returns the portal that serves local address `local`.
    #[must_use]
    pub fn portal_at(&self, local: SocketAddr) -> Option<&Portal> {
        let local = canonical(local);
        self.portals.iter().find(|portal| covers(portal.listen, local))
    }

    /// Returns the address to which to redirect an initiator that connected to `local`, where `target` is not
    /// served. Prefers a portal of the same address family, and then one of this node.
    #[must_use]
    pub fn redirect_address(&self, target: &Target, local: SocketAddr) -> Option<SocketAddr> {
        let local = canonical(local);
        let here = self.portal_at(local).and_then(|portal| portal.advertise);
        let found = self.portals.iter().flat_map(|portal| {
            // If a wildcard portal advertises one address, the local address behind that one is unknown.
            let all = portal.listen.ip().is_unspecified() && portal.advertise.is_none();
            let is_own =
                move |own: &SocketAddr| all && !own.ip().is_unspecified() && covers(portal.listen, *own);
            let own = target.listen.iter().copied().filter(is_own);
            portal.address_of(target, local).into_iter().chain(own)
        });
        let remote = target.remote_nodes.iter().flat_map(|node| &node.portals).map(|(_, address)| *address);
        let found =
            found.chain(remote.filter(|address| !address.ip().is_loopback() || local.ip().is_loopback()));
        // A redirect to the address that the initiator already used would loop.
        let found = found.filter(|found| *found != local && Some(*found) != here);
        found.min_by_key(|found| found.is_ipv4() != local.is_ipv4())
    }

    /// Looks up a target by name, ignoring case. Returns the lower-case name and the target.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<(&str, &Target)> {
        let found = self.targets.get_key_value(&name.to_lowercase());
        found.map(|(name, target)| (name.as_str(), target))
    }
}

/// One network portal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Portal {
    /// The target portal group tag (TPGT), 1 to 65535. Each portal has its own, because sessions do not span
    /// portals. It determines the SCSI port identifier ([`Target::port_at`]), so it must be unique among all
    /// nodes that serve the target.
    pub tag: u16,
    /// The bound address; unspecified (0.0.0.0) for all interfaces.
    pub listen: SocketAddr,
    /// The address to report to initiators instead of the one to which they connected.
    pub advertise: Option<SocketAddr>,
}

impl Portal {
    /// Returns the address of `target` at this portal for an initiator that connected to `local`, or `None`
    /// if the portal does not serve the target.
    pub(crate) fn address_of(&self, target: &Target, local: SocketAddr) -> Option<SocketAddr> {
        let reached = match self.listen {
            listen if listen.ip().is_unspecified() => SocketAddr::new(local.ip(), listen.port()),
            listen => canonical(listen),
        };
        target.is_reached_at(reached).then_some(self.advertise.unwrap_or(reached))
    }
}

/// One target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The iSCSI name as configured.
    pub name: String,
    /// The human-readable name (TargetAlias), in printable ASCII.
    pub alias: String,
    /// The initiators that may log in.
    pub access: Access,
    /// The portal addresses at which initiators may log in. An unspecified address matches any with that
    /// port. If empty, all portals are allowed.
    pub listen: BTreeSet<SocketAddr>,
    /// The logical units, by LUN, from 1; at most 16383.
    pub units: BTreeMap<u16, Unit>,
    /// The relative target port identifiers of its ports, by portal group tag, from 1; see [`Self::port_at`].
    pub ports: BTreeMap<u16, u16>,
    /// The target port groups (ALUA), by number, from 1.
    pub port_groups: BTreeMap<u16, AluaState>,
    /// The other nodes that export the target.
    pub remote_nodes: Vec<RemoteNode>,
    /// The project whose share new sessions use.
    pub project: Option<ProjectNumber>,
}

/// The ports of a target on another node. This node only reports them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteNode {
    /// The portal group tag and the address of each portal.
    pub portals: Vec<(u16, SocketAddr)>,
    /// The number and state of the node's target port groups, by the number of this node's group with the same
    /// logical units. A group is missing if the node does not export its units.
    pub port_groups: BTreeMap<u16, (u16, AluaState)>,
}

impl Target {
    /// Returns the relative target port identifier for the portal with tag `portal_tag`; by default the tag
    /// itself. A volume exported by several targets is one logical unit to hosts, and reservations identify a
    /// path by this number alone, so it is unique across all targets and nodes.
    #[must_use]
    pub fn port_at(&self, portal_tag: u16) -> u16 {
        self.ports.get(&portal_tag).copied().unwrap_or(portal_tag)
    }

    /// Returns true if this target accepts logins at local address `local`.
    #[must_use]
    pub fn is_reached_at(&self, local: SocketAddr) -> bool {
        let local = canonical(local);
        self.listen.is_empty() || self.listen.iter().any(|address| covers(*address, local))
    }

    /// Returns the CHAP credentials of the initiator with this lower-case name, whether or not CHAP is
    /// required.
    #[must_use]
    pub fn credentials_of(&self, initiator: &str) -> Option<Host> {
        let host = match &self.access {
            Access::AnyHost(known) => {
                let mut host = known.get(initiator)?.clone();
                host.mutual.iter_mut().for_each(|own| own.user.clone_from(&self.name));
                host
            }
            Access::Hosts(hosts) => hosts.get(initiator)?.clone(),
        };
        host.chap.is_some().then_some(host)
    }
}

/// Converts an IPv4-mapped IPv6 address to IPv4.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Returns true if `address` matches `listen`. An unspecified `listen` matches any address of its family on
/// its port, and `::` matches both families.
fn covers(listen: SocketAddr, address: SocketAddr) -> bool {
    let family = listen.is_ipv6() || address.is_ipv4();
    listen.port() == address.port()
        && (canonical(listen).ip() == canonical(address).ip() || listen.ip().is_unspecified() && family)
}

/// One logical unit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unit {
    /// The backing volume and its current geometry. The unit's identifiers derive from the volume ID.
    pub volume: VolumeInfo,
    /// The volume's human-readable name. Informational only, never part of the unit's identity.
    pub name: String,
    /// Its target port group.
    pub port_group: u16,
    /// True if the unit, when thin, shares its space with others. Hosts are notified when that space becomes
    /// low.
    pub shares_space: bool,
}

/// The access policy of a target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Access {
    /// Any initiator, without authentication. The listed initiators (by lower-case name) may optionally use
    /// CHAP; for mutual CHAP, the target's user name is its iSCSI name.
    AnyHost(Arc<BTreeMap<String, Host>>),
    /// Only the listed initiators, by lower-case name.
    Hosts(BTreeMap<String, Host>),
}

impl Access {
    /// Allows any initiator, with no optional credentials.
    #[must_use]
    pub fn any_host() -> Self {
        Self::AnyHost(Arc::default())
    }

    /// Returns the authentication required of the initiator with this lower-case name, or `None` if it may
    /// not log in.
    #[must_use]
    pub fn allowed_host(&self, initiator: &str) -> Option<Host> {
        match self {
            Self::AnyHost(_) => Some(Host::default()),
            Self::Hosts(hosts) => hosts.get(initiator).cloned(),
        }
    }
}

/// The authentication settings of an authorised initiator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Host {
    /// The initiator's CHAP name and secret, if CHAP is required.
    pub chap: Option<Credentials>,
    /// Mutual CHAP: the target's name and secret for this initiator.
    pub mutual: Option<Credentials>,
}

/// A CHAP name and its secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credentials {
    /// CHAP_N.
    pub user: String,
    /// The secret.
    pub secret: Secret,
}

/// A CHAP secret. Its `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(Box<[u8]>);

impl Secret {
    /// Creates a secret from `bytes`.
    #[must_use]
    pub fn new(bytes: &[u8]) -> Self {
        Self(bytes.into())
    }

    /// Returns the secret's bytes, for computing CHAP digests only.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// Asymmetric access states, with their codes (SPC-4, section 6.37).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum AluaState {
    /// Active/optimized: the preferred path.
    #[default]
    Optimized = 0x0,
    /// Active/non-optimized: a usable but more costly path.
    NonOptimized = 0x1,
    /// Unavailable: this path does not serve I/O.
    Unavailable = 0x3,
    /// Transitioning between states.
    Transitioning = 0xF,
}
