//! The typed and validated configuration of a node.

pub(crate) mod value;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;

use crate::{Bytes, Cores};

/// Default port of the NVMe/TCP target, and the standard port of NVMe/RDMA.
pub(crate) const NVME_TCP_PORT: u16 = 4420;
/// Default port of the NVMe/TCP discovery service.
pub(crate) const DISCOVERY_PORT: u16 = 8009;
/// Default port of the iSCSI target.
pub(crate) const ISCSI_PORT: u16 = 3260;
/// Default port of the API.
pub(crate) const API_PORT: u16 = 7070;
/// Suggested port for connections between nodes.
pub(crate) const CLUSTER_PORT: u16 = 7071;

const WEEK_SECONDS: u64 = 7 * 86_400;
const YEAR_SECONDS: u64 = 365 * 86_400;

/// The file that holds the volumes of an embedded node, in its data directory.
const EMBEDDED_DISK: &str = "disk0";
/// Size of the embedded node's file. The node reduces it if there is less free space.
const EMBEDDED_DISK_SIZE: Bytes = Bytes::from_mib(64 << 10);

/// The whole configuration of a node.
///
/// [`Default`] corresponds to an empty file. [`Config::embedded`] is used when there is no file.
/// Read a file with [`Config::parse`]: deserialization alone omits the devices and the rules that span several keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Config {
    /// `[node]`: the node's name and state directory.
    pub node: Node,
    /// `[reactors]`: the threads that do I/O.
    pub reactors: Reactors,
    /// `[memory]`: memory reserved at startup.
    pub memory: Memory,
    /// `[[device]]`: the disks for log-structured volumes.
    #[serde(skip)]
    pub devices: Vec<Device>,
    /// `[scrub]`: background verification of data at rest, to detect corruption.
    pub scrub: Scrub,
    /// `[space]`: the low-space warning.
    pub space: Space,
    /// `[targets]`: the default names of targets.
    pub targets: Targets,
    /// `[nvmeof]`: the NVMe target, over TCP and RDMA.
    pub nvmeof: Nvmeof,
    /// `[iscsi]`: the iSCSI target.
    pub iscsi: Iscsi,
    /// `[vhost]`: the vhost-user-blk target.
    pub vhost: Vhost,
    /// `[api]`: the HTTP interface that the command line and other tools use.
    pub api: Api,
    /// `[cluster]`: connections between nodes.
    pub cluster: Cluster,
    /// `[repair]`: rebuilding the replicas of lost nodes.
    pub repair: Repair,
    /// `[placement]`: automatic moves of healthy groups.
    pub placement: Placement,
    /// `[security]`: the source of the master keys.
    pub security: Security,
    /// `[log]`: logging to standard error.
    pub log: Log,
}

/// `[node]`
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Node {
    /// `name`: the node's name. `None` means the machine's host name.
    #[serde(deserialize_with = "value::name")]
    pub name: Option<String>,
    /// `data`: the directory of the control state.
    #[serde(deserialize_with = "value::directory")]
    pub data: PathBuf,
    /// `labels`: user-defined key-value pairs, such as the node's rack.
    #[serde(deserialize_with = "value::labels")]
    pub labels: BTreeMap<String, String>,
    /// `roles`: not empty. With `None`, a new node gets all roles, and an existing node's are unchanged.
    #[serde(deserialize_with = "value::roles")]
    pub roles: Option<BTreeSet<Role>>,
}

/// A function that a node may perform in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// `"storage"`: the node may have devices and volumes.
    Storage,
    /// `"gateway"`: the node accepts connections from hosts.
    Gateway,
    /// `"control"`: the node may vote on changes to the control state.
    Control,
}

/// `[reactors]`
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Reactors {
    /// `cores`: which cores get a reactor.
    pub cores: Cores,
    /// `pin`: whether each reactor stays on one core.
    pub pin: bool,
    /// `numa_node`: the NUMA node that reactors run on.
    pub numa_node: NumaNode,
    /// `spin`: how long an idle reactor polls before it sleeps.
    pub spin: Spin,
}

/// NUMA placement of reactors on a machine with several NUMA nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NumaNode {
    /// Prefer the NUMA nodes of the disks and network cards.
    Auto,
    /// Ignore NUMA and take cores in numerical order.
    Any,
    /// Use the NUMA node with this kernel number.
    Number(u32),
}

/// Behaviour of an idle reactor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spin {
    /// Poll for this long, then sleep in the kernel until something happens. Zero sleeps at once.
    For(Duration),
    /// Never sleep: lowest latency, one core busy all the time.
    Always,
}

/// `[memory]`. `None` stands for `"auto"`: the node derives the size from the memory it is granted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Memory {
    /// `buffers`: total size of the node's I/O buffers, divided evenly between its reactors.
    #[serde(deserialize_with = "value::memory")]
    pub buffers: Option<Bytes>,
    /// `map_cache`: memory for the map leaves of log-structured volumes, divided evenly between the groups.
    #[serde(deserialize_with = "value::memory")]
    pub map_cache: Option<Bytes>,
    /// `dedup_index`: memory for the index of each dedup domain whose block store the node serves.
    #[serde(deserialize_with = "value::memory")]
    pub dedup_index: Option<Bytes>,
}

impl Memory {
    /// With less than this, `buffers = "auto"` counts as reduced.
    pub const AUTO_BUFFERS: Bytes = Bytes::from_mib(512);
    /// With less than this, `map_cache = "auto"` counts as reduced.
    pub const AUTO_MAP_CACHE: Bytes = Bytes::from_mib(256);
}

/// `[scrub]`
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Scrub {
    /// `rate`: bytes read per second, over all devices, unless `period` needs more. 0 disables scrubbing.
    #[serde(deserialize_with = "value::rate")]
    pub rate: Bytes,
    /// `period`: the time in which all data of the node's groups is to be verified.
    #[serde(deserialize_with = "value::seconds::<_, 1, YEAR_SECONDS>")]
    pub period: Duration,
}

/// `[space]`
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Space {
    /// `warn_below`: warn when free space drops below this percentage. 0 disables the warning.
    #[serde(rename = "warn_below", deserialize_with = "value::percent::<_, 50>")]
    pub warn_below_percent: u8,
}

/// `[nvmeof]`
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Nvmeof {
    /// `listen`: addresses for host I/O, which also serve discovery. Not empty.
    #[serde(deserialize_with = "value::addresses::<_, NVME_TCP_PORT>")]
    pub listen: Vec<SocketAddr>,
    /// `discovery`: further addresses, for discovery only. May be empty.
    #[serde(deserialize_with = "value::addresses::<_, DISCOVERY_PORT>")]
    pub discovery: Vec<SocketAddr>,
    /// `advertise`: the addresses in discovery records, as seen by hosts. If empty, the address that the host
    /// connected to is used, with the ports of `listen`.
    #[serde(deserialize_with = "value::advertised::<_, NVME_TCP_PORT>")]
    pub advertise: Vec<SocketAddr>,
    /// `referrals`: other discovery services that the discovery log names. May be empty.
    #[serde(deserialize_with = "value::referrals::<_, DISCOVERY_PORT>")]
    pub referrals: Vec<SocketAddr>,
    /// `rdma_listen`: addresses of RDMA devices for NVMe/RDMA, which also serve discovery. May be empty.
    #[serde(deserialize_with = "value::rdma_addresses::<_, NVME_TCP_PORT>")]
    pub rdma_listen: Vec<SocketAddr>,
    /// `[nvmeof.limits]`
    pub limits: Limits,
}

/// `[nvmeof.limits]`: resource limits per node and per host.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Limits {
    /// `max_connections`: concurrent TCP connections of all hosts. Each queue uses one connection.
    #[serde(deserialize_with = "value::number::<_, _, 2, 65536>")]
    pub max_connections: u32,
    /// `max_connections_per_host`: concurrent TCP connections of one host NQN.
    #[serde(deserialize_with = "value::number::<_, _, 2, 65536>")]
    pub max_connections_per_host: u32,
    /// `max_controllers`: concurrent controllers of all targets and hosts.
    #[serde(deserialize_with = "value::number::<_, _, 1, 65519>")]
    pub max_controllers: u16,
    /// `max_handshakes_per_address`: connections from one address whose Connect command has not been accepted
    /// yet.
    #[serde(deserialize_with = "value::number::<_, _, 1, 65536>")]
    pub max_handshakes_per_address: u32,
    /// `handshake_timeout`: time allowed from the start of a connection until its Connect command is
    /// accepted.
    #[serde(deserialize_with = "value::seconds::<_, 1, 300>")]
    pub handshake_timeout: Duration,
    /// `io_queues`: I/O queues that one controller grants to its host; hosts ask for one per CPU.
    #[serde(deserialize_with = "value::number::<_, _, 1, 128>")]
    pub io_queues: u16,
    /// `queue_depth`: commands outstanding in one I/O queue (MQES + 1 in the standard's terms).
    #[serde(deserialize_with = "value::number::<_, _, 128, 1024>")]
    pub queue_depth: u16,
    /// `max_transfer`: maximum data size of one command (MDTS). A power of two.
    #[serde(deserialize_with = "value::transfer_size")]
    pub max_transfer: Bytes,
}

impl Limits {
    /// Returns the smallest `memory.buffers`: 16 of the largest transfers. With fewer, one host with large
    /// commands would stall all others.
    pub const fn buffers_min(&self) -> Bytes {
        Bytes::new(self.max_transfer.get() * 16)
    }
}

/// `[iscsi]`
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Iscsi {
    /// `listen`: the portals. Each forms its own portal group, whose tag is unaffected by added portals.
    /// Empty disables iSCSI.
    #[serde(deserialize_with = "value::addresses::<_, ISCSI_PORT>")]
    pub listen: Vec<SocketAddr>,
    /// `advertise`: the addresses in SendTargets responses, as seen by hosts. If empty, the address that the
    /// host connected to is used, with the ports of `listen`.
    #[serde(deserialize_with = "value::advertised::<_, ISCSI_PORT>")]
    pub advertise: Vec<SocketAddr>,
    /// `[iscsi.limits]`
    pub limits: IscsiLimits,
}

/// `[iscsi.limits]`: resource limits per node and per initiator.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct IscsiLimits {
    /// `max_connections`: concurrent TCP connections of all initiators, including those not yet logged in.
    #[serde(deserialize_with = "value::number::<_, _, 2, 65536>")]
    pub max_connections: u32,
    /// `max_sessions`: concurrent sessions of all initiators. Each has one connection.
    #[serde(deserialize_with = "value::number::<_, _, 1, 65534>")]
    pub max_sessions: u16,
    /// `max_sessions_per_host`: concurrent sessions of one initiator name, over all targets.
    #[serde(deserialize_with = "value::number::<_, _, 1, 65534>")]
    pub max_sessions_per_host: u16,
    /// `max_logins_per_address`: connections from one address that have not logged in.
    #[serde(deserialize_with = "value::number::<_, _, 1, 65536>")]
    pub max_logins_per_address: u32,
    /// `login_timeout`: time allowed from the start of a connection until its login completes.
    #[serde(deserialize_with = "value::seconds::<_, 1, 300>")]
    pub login_timeout: Duration,
    /// `queue_depth`: commands outstanding in one session (the window from ExpCmdSN to MaxCmdSN).
    #[serde(deserialize_with = "value::number::<_, _, 32, 1024>")]
    pub queue_depth: u16,
}

/// `[targets]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Targets {
    /// `prefix`: the common part of default NQNs and IQNs. `None` leaves that of the cluster unchanged.
    pub prefix: Option<String>,
}

/// `[vhost]`
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Vhost {
    /// `directory`: the absolute path under which the sockets are created. `None` disables the target.
    #[serde(deserialize_with = "value::absolute_directory")]
    pub directory: Option<String>,
    /// `max_sockets`: sockets of all hosts and volumes.
    #[serde(deserialize_with = "value::number::<_, _, 1, 262144>")]
    pub max_sockets: u32,
    /// `require_prealloc`: whether the node refuses to allocate pages of a guest's memory.
    pub require_prealloc: bool,
}

impl Default for Vhost {
    fn default() -> Self {
        Self { directory: None, max_sockets: 16384, require_prealloc: true }
    }
}

/// `[api]`
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Api {
    /// `listen`: where the API is served.
    #[serde(deserialize_with = "value::address::<_, _, API_PORT>")]
    pub listen: SocketAddr,
    /// `names`: host names that the API accepts, in addition to IP addresses, `localhost`, the node's name
    /// and the machine's name.
    #[serde(deserialize_with = "value::host_names")]
    pub names: Vec<String>,
    /// `certificate_file`: an operator's certificate chain. Set if and only if `key_file` is.
    #[serde(deserialize_with = "value::pem_file")]
    pub certificate_file: Option<PathBuf>,
    /// `key_file`: the key of that certificate.
    #[serde(deserialize_with = "value::pem_file")]
    pub key_file: Option<PathBuf>,
}

/// `[cluster]`
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Cluster {
    /// `listen`: the address for connections from other nodes. With `None`, the node opens no such port.
    #[serde(deserialize_with = "value::address::<_, _, CLUSTER_PORT>")]
    pub listen: Option<SocketAddr>,
    /// `advertise`: the address that other nodes connect to. `None` means `listen`, which is then not a
    /// wildcard address.
    #[serde(deserialize_with = "value::peer_address::<_, CLUSTER_PORT>")]
    pub advertise: Option<SocketAddr>,
    /// `peers`: where to look for nodes that do not answer at their recorded addresses, each as `HOST:PORT`.
    #[serde(deserialize_with = "value::hosts::<_, CLUSTER_PORT>")]
    pub peers: Vec<String>,
    /// `encrypt_data`: whether volume data is encrypted between nodes. It is sent in the clear only between two
    /// nodes that both disable this.
    pub encrypt_data: bool,
    /// `max_version`: the latest cluster version that the node offers. `None` is the latest of its release.
    #[serde(deserialize_with = "value::version")]
    pub max_version: Option<u16>,
    /// `certificate_lifetime`: the lifetime of the node's certificates from the cluster's CA.
    #[serde(deserialize_with = "value::seconds::<_, 10, YEAR_SECONDS>")]
    pub certificate_lifetime: Duration,
}

impl Default for Cluster {
    fn default() -> Self {
        Self {
            listen: None,
            advertise: None,
            peers: Vec::new(),
            encrypt_data: true,
            max_version: None,
            certificate_lifetime: Duration::from_secs(90 * 86_400),
        }
    }
}

/// `[repair]`
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Repair {
    /// `automatic`: whether the replicas and the vote of a lost node go to other nodes without an operator.
    pub automatic: bool,
    /// `grace`: how long a node may be down before it counts as lost.
    #[serde(deserialize_with = "value::seconds::<_, 1, WEEK_SECONDS>")]
    pub grace: Duration,
    /// `bandwidth`: bytes per second that this node copies for the groups that it owns. `None` is unlimited.
    #[serde(deserialize_with = "value::bandwidth")]
    pub bandwidth: Option<Bytes>,
    /// `device_timeout`: how long a device may complete no I/O before it goes offline.
    #[serde(deserialize_with = "value::seconds::<_, 1, WEEK_SECONDS>")]
    pub device_timeout: Duration,
}

impl Default for Repair {
    fn default() -> Self {
        Self {
            automatic: true,
            grace: Duration::from_secs(600),
            bandwidth: None,
            device_timeout: Duration::from_secs(10),
        }
    }
}

/// `[security]`. At most one source is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Security {
    /// `master_key_file`: the file that has the master keys.
    #[serde(deserialize_with = "value::disk")]
    pub master_key_file: Option<PathBuf>,
    /// `master_key_command`: the program that prints them, and its arguments; empty if there is none.
    #[serde(deserialize_with = "value::command")]
    pub master_key_command: Vec<String>,
}

/// `[placement]`
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Placement {
    /// `rebalance`: whether replicas and owners move to even out the nodes.
    pub rebalance: bool,
    /// `spread_size`: the data for which a group gets each further copyset.
    #[serde(deserialize_with = "value::spread_size")]
    pub spread_size: Bytes,
    /// `follow_hosts`: whether a group moves to the node from which its I/O comes.
    pub follow_hosts: bool,
    /// `follow_after`: how long the I/O must come from there first.
    #[serde(deserialize_with = "value::seconds::<_, 1, WEEK_SECONDS>")]
    pub follow_after: Duration,
}

impl Default for Placement {
    fn default() -> Self {
        Self {
            rebalance: true,
            spread_size: Bytes::from_mib(1 << 20),
            follow_hosts: true,
            follow_after: Duration::from_secs(60),
        }
    }
}

/// `[log]`
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Log {
    /// `format`: text or JSON.
    pub format: LogFormat,
    /// `level`: the minimum severity that is logged.
    pub level: LogLevel,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// `"text"`: human-readable lines.
    #[default]
    Text,
    /// `"json"`: one JSON object per line.
    Json,
}

/// The minimum severity of logged events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogLevel {
    /// `"error"`: something failed that an operator must see.
    Error,
    /// `"warn"`: also conditions that may need an operator's action.
    Warn,
    /// `"info"`: also normal events of interest to an operator.
    #[default]
    Info,
    /// `"debug"`: also events of interest to a developer.
    Debug,
    /// `"trace"`: everything.
    Trace,
}

impl LogLevel {
    /// Returns the name used in the file and by `tracing`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warn => "warn",
            Self::Info => "info",
            Self::Debug => "debug",
            Self::Trace => "trace",
        }
    }
}

const fn any(port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), port)
}

const fn loopback(port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port)
}

impl Config {
    /// Returns the configuration of `ashlar serve` without a file. The control state and one sparse device
    /// file are in `data`, and all listeners are on loopback.
    pub fn embedded(data: impl Into<PathBuf>) -> Self {
        let node = Node { data: data.into(), ..Node::default() };
        let devices =
            vec![Device::File { path: node.data.join(EMBEDDED_DISK), size: EMBEDDED_DISK_SIZE, class: None }];
        let nvmeof =
            Nvmeof { listen: vec![loopback(NVME_TCP_PORT)], discovery: Vec::new(), ..Nvmeof::default() };
        let iscsi = Iscsi { listen: vec![loopback(ISCSI_PORT)], ..Iscsi::default() };
        Self { node, devices, nvmeof, iscsi, ..Self::default() }
    }

    /// Returns warnings about valid but risky settings, one sentence each.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if !self.api.listen.ip().is_loopback() {
            warnings.push(format!(
                "the API on {} is reachable from the network; remote clients must use HTTPS, and need a \
                 token and the file ca.pem from the data directory",
                self.api.listen
            ));
        }
        warnings
    }

    /// Returns true if the node's addresses belong in the control state. Ports that the kernel chooses would
    /// change that state at every startup, which is worthwhile only if other nodes can read it.
    pub fn publishes_addresses(&self) -> bool {
        let mut listen = self.nvmeof.listen.iter().chain(&self.iscsi.listen).chain([&self.api.listen]);
        self.cluster.listen.is_some() || listen.all(|address| address.port() != 0)
    }

    /// Returns true if the targets of all protocols listen only on loopback addresses.
    pub fn is_loopback_only(&self) -> bool {
        let nvmeof = self.nvmeof.listen.iter().chain(&self.nvmeof.discovery).chain(&self.nvmeof.rdma_listen);
        nvmeof.chain(&self.iscsi.listen).all(|address| address.ip().is_loopback())
    }
}

impl Default for Node {
    fn default() -> Self {
        Self { name: None, data: PathBuf::from("/var/lib/ashlar"), labels: BTreeMap::new(), roles: None }
    }
}

impl Default for Reactors {
    fn default() -> Self {
        Self {
            cores: Cores::All,
            pin: true,
            numa_node: NumaNode::Auto,
            spin: Spin::For(Duration::from_micros(50)),
        }
    }
}

impl Default for Scrub {
    fn default() -> Self {
        Self { rate: Bytes::from_mib(16), period: Duration::from_secs(2 * WEEK_SECONDS) }
    }
}

impl Default for Space {
    fn default() -> Self {
        Self { warn_below_percent: 20 }
    }
}

impl Default for Nvmeof {
    fn default() -> Self {
        Self {
            listen: vec![any(NVME_TCP_PORT)],
            discovery: vec![any(DISCOVERY_PORT)],
            advertise: Vec::new(),
            referrals: Vec::new(),
            rdma_listen: Vec::new(),
            limits: Limits::default(),
        }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_connections: 32768,
            max_connections_per_host: 2048,
            max_controllers: 8192,
            max_handshakes_per_address: 64,
            handshake_timeout: Duration::from_secs(10),
            io_queues: 64,
            queue_depth: 1024,
            max_transfer: Bytes::from_mib(1),
        }
    }
}

impl Default for Iscsi {
    fn default() -> Self {
        Self { listen: vec![any(ISCSI_PORT)], advertise: Vec::new(), limits: IscsiLimits::default() }
    }
}

impl Default for IscsiLimits {
    fn default() -> Self {
        Self {
            max_connections: 8192,
            max_sessions: 8192,
            max_sessions_per_host: 512,
            max_logins_per_address: 64,
            login_timeout: Duration::from_secs(15),
            queue_depth: 128,
        }
    }
}

impl Default for Api {
    fn default() -> Self {
        Self { listen: loopback(API_PORT), names: Vec::new(), certificate_file: None, key_file: None }
    }
}

/// The I/O backend for an NVMe disk that is bound to the kernel driver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Backend {
    /// io_uring passthrough if it works, otherwise the block device.
    Auto,
    /// The block device.
    #[default]
    Block,
}

/// A disk for log-structured volumes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Device {
    /// `path`: a block device or an existing file, used in full. Or `pci`: a namespace of an NVMe controller
    /// that uses Ashlar's user-space driver, stored as `pci:ADDRESS` with an optional `/NAMESPACE`.
    Path {
        /// Its path.
        path: PathBuf,
        /// `backend`: the I/O backend.
        backend: Backend,
        /// `class`: its class, in place of the detected one.
        class: Option<String>,
    },
    /// `file`: a file that is created sparse with the given size if it does not exist.
    File {
        /// Its path.
        path: PathBuf,
        /// `size`: the size at creation.
        size: Bytes,
        /// `class`: its class, in place of `ssd`.
        class: Option<String>,
    },
}

impl Device {
    /// Returns the device's class, if the configuration sets one.
    pub fn class(&self) -> Option<&str> {
        match self {
            Self::Path { class, .. } | Self::File { class, .. } => class.as_deref(),
        }
    }

    /// Returns the device's path.
    pub fn path(&self) -> &Path {
        match self {
            Self::Path { path, .. } | Self::File { path, .. } => path,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn embedded_node_listens_on_loopback_only() {
        let config = Config::embedded("ashlar-data");
        assert_eq!(config.node.data, PathBuf::from("ashlar-data"));
        let disk = Device::File { path: "ashlar-data/disk0".into(), size: Bytes::new(64 << 30), class: None };
        assert_eq!(config.devices, [disk]);
        assert_eq!(Config::default().devices, []);
        assert_eq!(config.nvmeof.listen, ["127.0.0.1:4420".parse().unwrap()]);
        assert_eq!(config.api.listen, "127.0.0.1:7070".parse().unwrap());
        assert_eq!(config.iscsi.listen, ["127.0.0.1:3260".parse().unwrap()]);
        assert_eq!(config.cluster.listen, None);
        assert!(config.is_loopback_only());
        let open = Iscsi::default();
        assert!(!Config { iscsi: open, ..config }.is_loopback_only());
        assert!(!Config::default().is_loopback_only());
    }

    #[test]
    fn non_loopback_api_raises_a_warning() {
        let mut config = Config::default();
        assert_eq!(config.warnings(), Vec::<String>::new());
        config.api.listen = "0.0.0.0:7070".parse().unwrap();
        assert!(config.warnings()[0].contains("0.0.0.0:7070"));
    }
}
