//! The target's view of the configuration: an immutable snapshot that is replaced on every change.

use core::net::SocketAddr;
use std::collections::{BTreeMap, BTreeSet};

pub use ashlar_crypto::dh::Group as DhGroup;
pub use ashlar_crypto::interchange::{DhchapKey, Hash, TlsKey};
use ashlar_env::share::ProjectNumber;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::VolumeInfo;
pub use ashlar_target_common::target_map::{SLICE_VOLUMES, TargetMap};
pub use ashlar_tls::Peer as TlsPeer;

/// The well-known NQN of the discovery subsystem.
pub const DISCOVERY_NQN: &str = "nqn.2014-08.org.nvmexpress.discovery";

/// The kind of network over which a host reaches a port. The discriminant is its TRTYPE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Fabric {
    /// NVMe/RDMA.
    Rdma = 1,
    /// NVMe/TCP.
    Tcp = 3,
}

/// All subsystems of this node, by NQN.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Targets {
    /// The subsystems.
    pub subsystems: TargetMap<Subsystem>,
    /// The node's I/O ports. Every port also serves discovery.
    pub ports: Vec<Port>,
    /// Other NVMe/TCP discovery services, listed as referrals in the Discovery log page.
    pub referrals: Vec<SocketAddr>,
    /// The credentials of hosts, by NQN. They apply even to a subsystem that allows any host, within their [`Scope`].
    pub hosts: TargetMap<HostCredentials>,
}

impl Targets {
    /// Returns the credentials of the host `host_nqn`, unless the subsystem `nqn` ignores them.
    pub(crate) fn credentials(&self, host_nqn: &str, nqn: &str) -> Option<&HostCredentials> {
        let host = self.hosts.get(host_nqn)?;
        let Some(scope) = &host.scope else { return Some(host) };
        let is_ignored = self.subsystems.get(nqn).is_some_and(|subsystem| {
            subsystem.access == Access::AnyHost
                && subsystem.project != Some(scope.project)
                && !scope.listed_by.contains(nqn)
        });
        (!is_ignored).then_some(host)
    }

    /// Returns the DH-HMAC-CHAP settings of a host for the subsystem `nqn`, unless it has none or they are unavailable.
    pub(crate) fn dhchap(&self, host_nqn: &str, nqn: &str) -> Option<&Dhchap> {
        self.credentials(host_nqn, nqn).filter(|host| !host.unavailable)?.dhchap.as_ref()
    }

    /// Returns true if `local` belongs to one of the I/O ports on `fabric`. Any other listening address serves only
    /// discovery.
    #[must_use]
    pub fn is_io_port(&self, fabric: Fabric, local: SocketAddr) -> bool {
        let local = canonical(local);
        self.ports.iter().any(|port| port.fabric == fabric && covers(port.listen, local))
    }

    /// Returns the pre-shared keys of the host `host_nqn` for the subsystem `nqn`, the current one first.
    #[must_use]
    pub fn tls_keys(&self, host_nqn: &str, nqn: &str) -> &[TlsKey] {
        self.credentials(host_nqn, nqn)
            .filter(|host| !host.unavailable)
            .map_or(&[], |host| host.tls.as_slice())
    }

    /// Returns true if the host `host_nqn` must use TLS for the subsystem `nqn`, and false if it must not.
    #[must_use]
    pub fn needs_tls(&self, host_nqn: &str, nqn: &str) -> bool {
        match self.subsystems.get(nqn).map_or(TlsPolicy::Off, |subsystem| subsystem.tls) {
            TlsPolicy::Off => false,
            TlsPolicy::Optional => {
                self.credentials(host_nqn, nqn).is_some_and(HostCredentials::may_have_tls_key)
            }
            TlsPolicy::Required => true,
        }
    }

    /// Checks that a connection may carry a queue of `host_nqn` for the subsystem `nqn`. `tls` is what its
    /// handshake has proved, if it had one. Discovery works with and without TLS.
    ///
    /// # Errors
    /// The reason, for the operator.
    pub fn check_tls(&self, host_nqn: &str, nqn: &str, tls: Option<&TlsPeer>) -> Result<(), &'static str> {
        let is_needed = self.needs_tls(host_nqn, nqn);
        match tls {
            None if is_needed => Err("the host must use TLS for this target"),
            Some(peer) if peer.host_nqn != host_nqn || peer.subsystem_nqn != nqn => {
                Err("the NQNs of Connect differ from those of the TLS identity")
            }
            Some(peer) if !self.tls_keys(host_nqn, nqn).contains(&peer.key) => {
                Err("the host's TLS key was revoked")
            }
            Some(_) if !is_needed && nqn != DISCOVERY_NQN => Err("the target does not use TLS"),
            _ => Ok(()),
        }
    }
}

/// The secrets with which a host proves its NQN.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostCredentials {
    /// True if the host has keys that this node cannot unwrap. The host is disconnected, and refused with a
    /// status that lets it retry.
    pub unavailable: bool,
    /// If set, every queue of the host must authenticate with DH-HMAC-CHAP.
    pub dhchap: Option<Dhchap>,
    /// The host's pre-shared keys for TLS: the current one, then the previous one during a rotation. A
    /// connection stays open only while its key is listed.
    pub tls: Vec<TlsKey>,
    /// Set if the host belongs to a project.
    pub scope: Option<Scope>,
}

/// Which of the subsystems that allow any host use the credentials of a project's host. A project can register any
/// unused NQN, so its keys could otherwise lock the real owner of that NQN out of all those subsystems.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scope {
    /// The subsystems of this project do.
    pub project: ProjectNumber,
    /// So do the subsystems with these NQNs, which list the host although they allow any.
    pub listed_by: BTreeSet<String>,
}

impl HostCredentials {
    /// Returns false if the host is known to have no pre-shared key.
    pub(crate) fn may_have_tls_key(&self) -> bool {
        self.unavailable || !self.tls.is_empty()
    }
}

/// Which connections to a subsystem use TLS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TlsPolicy {
    /// No connection does.
    #[default]
    Off,
    /// Those of hosts that have a pre-shared key. Such a host is refused without TLS, because anyone could
    /// otherwise claim its NQN.
    Optional,
    /// All connections do.
    Required,
}

/// A host's DH-HMAC-CHAP settings. A queue stays connected only while the host key that it last proved is the
/// current or the previous one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dhchap {
    /// The current keys.
    pub current: DhchapKeys,
    /// The keys that remain valid until a rotation is finished.
    pub previous: Option<DhchapKeys>,
    /// The hash function to select. A host that does not offer it must offer a stronger one.
    pub hash: Hash,
    /// The Diffie-Hellman group to select. A host that does not offer it must offer a stronger one.
    pub group: DhGroup,
}

impl Dhchap {
    /// Returns true if `host_key` is the current or the previous host key.
    pub(crate) fn accepts(&self, host_key: &DhchapKey) -> bool {
        self.keys().any(|keys| keys.host == *host_key)
    }

    /// Returns the valid keys, the current ones first.
    pub fn keys(&self) -> impl Iterator<Item = &DhchapKeys> {
        std::iter::once(&self.current).chain(&self.previous)
    }
}

/// A host key, and the controller key that goes with it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DhchapKeys {
    /// The key that the host proves.
    pub host: DhchapKey,
    /// The key that the controller proves if the host asks for bidirectional authentication.
    pub controller: Option<DhchapKey>,
}

/// One listening address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Port {
    /// The port ID (PORTID) in Discovery log page entries and Identify, unique in the cluster.
    pub id: u16,
    /// The kind of network.
    pub fabric: Fabric,
    /// The bound address; unspecified (0.0.0.0) for all interfaces.
    pub listen: SocketAddr,
    /// The address to advertise to hosts instead of the one they connected to.
    pub advertise: Option<SocketAddr>,
}

/// An NVM subsystem. The user interface and the documentation call it a target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subsystem {
    /// Its serial number: at most 20 printable ASCII characters.
    pub serial: String,
    /// True if a volatile write cache is reported to hosts. Otherwise every write is durable on completion.
    pub volatile_cache: bool,
    /// The hosts allowed to connect.
    pub access: Access,
    /// Restricts the subsystem to these addresses among the node's ports. An unspecified IP address matches
    /// any address with that port number. Empty means no restriction.
    pub listen: BTreeSet<SocketAddr>,
    /// The namespaces, by NSID (from 1).
    pub namespaces: BTreeMap<u32, Namespace>,
    /// The ANA groups, by ANAGRPID (from 1).
    pub ana_groups: BTreeMap<u32, AnaState>,
    /// The ports at which other nodes export the subsystem.
    pub remote_ports: Vec<RemotePort>,
    /// Which connections use TLS.
    pub tls: TlsPolicy,
    /// The project whose share new controllers and connections use.
    pub project: Option<ProjectNumber>,
}

/// A port of another node. This node only announces it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemotePort {
    /// The port ID (PORTID).
    pub id: u16,
    /// The kind of network.
    pub fabric: Fabric,
    /// The address to which hosts connect.
    pub address: SocketAddr,
}

impl Subsystem {
    /// Returns true if the subsystem is exported on the local address `local`.
    #[must_use]
    pub fn is_exported_at(&self, local: SocketAddr) -> bool {
        let local = canonical(local);
        let is_it = |address: &SocketAddr| covers(*address, local);
        self.listen.is_empty() || self.listen.iter().any(is_it)
    }

    /// Returns the subsystem's addresses on the port bound to `bound`; see [`addresses_on`].
    pub fn addresses_on(&self, bound: SocketAddr) -> impl Iterator<Item = SocketAddr> {
        addresses_on(&self.listen, bound)
    }
}

/// Returns the addresses at which the port bound to `bound` exports a subsystem restricted to `listen`:
/// either the port's own address, or those addresses in `listen` that the port covers.
pub fn addresses_on(listen: &BTreeSet<SocketAddr>, bound: SocketAddr) -> impl Iterator<Item = SocketAddr> {
    let whole = listen.is_empty() || listen.iter().any(|address| covers(*address, bound));
    let own = listen.iter().copied().filter(move |address| !whole && covers(bound, *address));
    whole.then_some(bound).into_iter().chain(own)
}

/// Converts an IPv4-mapped IPv6 address to IPv4.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Returns true if `address` equals `listen`, or if `listen` is a wildcard of the same address family and
/// port. `::` covers both families.
fn covers(listen: SocketAddr, address: SocketAddr) -> bool {
    let family = listen.is_ipv6() || address.is_ipv4();
    listen.port() == address.port()
        && (canonical(listen).ip() == canonical(address).ip() || listen.ip().is_unspecified() && family)
}

/// The access control list of a subsystem.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Access {
    /// Any host may connect.
    AnyHost,
    /// Only hosts with these NQNs may connect.
    Hosts(BTreeSet<String>),
}

impl Access {
    /// Returns true if the host `host_nqn` may connect. An allow list never admits an empty NQN.
    #[must_use]
    pub fn allows(&self, host_nqn: &str) -> bool {
        match self {
            Self::AnyHost => true,
            Self::Hosts(hosts) => !host_nqn.is_empty() && hosts.contains(host_nqn),
        }
    }
}

/// One namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Namespace {
    /// The backing volume and its current geometry. The namespace's UUID and NGUID derive from the volume ID.
    pub volume: VolumeInfo,
    /// Its ANA group.
    pub ana_group: u32,
}

impl Namespace {
    /// Returns the namespace UUID, which is the volume ID.
    #[must_use]
    pub fn uuid(&self) -> [u8; 16] {
        let VolumeId(uuid) = self.volume.id;
        *uuid.as_bytes()
    }

    /// Returns the NGUID (Base, section 4.5.1), which is the 16 bytes of the volume ID.
    #[must_use]
    pub fn nguid(&self) -> [u8; 16] {
        self.uuid()
    }
}

/// Asymmetric namespace access states, with the codes of the ANA log page (Base, section 8.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum AnaState {
    /// Accessible through the preferred path.
    Optimized = 0x1,
    /// Accessible, with lower performance.
    NonOptimized = 0x2,
    /// Currently not accessible through this path.
    Inaccessible = 0x3,
    /// Permanently inaccessible through this path.
    PersistentLoss = 0x4,
    /// In transition between states.
    Change = 0xF,
}
