//! The parameters with which a node runs.

use std::fmt;

use ashlar_api::{Finding, codes};
use ashlar_config::Config;
use ashlar_engine::lane::LaneConfig;
use ashlar_env::buf::PoolPlan;

/// The descriptors for the connections of vhost-user-blk, which suffice for 7000 disks with 4 queues.
const VHOST_CONNECTION_DESCRIPTORS: u64 = 128 << 10;

/// The configuration of a node, after the platform has fitted it to the machine.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The configuration file. `targets` and `lanes` take precedence over its limits.
    pub config: Config,
    /// True if the node runs without a configuration file. Its device file may then be created smaller than
    /// configured.
    pub embedded: bool,
    /// True if every target admits any host, regardless of the control state. This is never persisted,
    /// because the next run may be reachable from other machines.
    pub open_to_all: bool,
    /// True to use devices that are ahead of the control state, and to delete the lanes that it does not list.
    pub drop_newer: bool,
    /// The first session number. It must exceed all session numbers of this node's earlier runs, and be less
    /// than 2^62.
    pub first_session: u64,
    /// The limits of both targets.
    pub targets: TargetLimits,
    /// The limits of the requests on behalf of hosts. The simulator lowers them to provoke cyclic waits.
    pub flow: FlowLimits,
    /// The engine's memory limits and checkpoint interval.
    pub lanes: LaneConfig,
    /// The slot size of newly formatted devices, in bytes. The simulator lowers it to reach compaction sooner.
    pub slot_bytes: u32,
    /// One sentence for each setting that the platform has lowered, for `ashlar status`.
    pub reduced_limits: Vec<String>,
    /// Deliberate bugs. Only the simulator enables any.
    #[doc(hidden)]
    pub planted: Planted,
}

ashlar_env::planted_bugs! {
    /// Deliberate bugs that the simulation must detect.
    pub struct Planted {
        /// An owner releases results without a valid lease.
        skip_lease_check,
        /// Releases the parent of a flattened clone although its snapshots still inherit from it.
        release_pin_early,
        /// A session counts as confirmed without a round trip to its host.
        skip_confirmation,
        /// An open session counts as confirmed if its host answers no probes.
        trust_unprovable_sessions,
        /// Forwarded reads take their buffers from the pool for hosts.
        share_host_buffers,
        /// Startup deletes the lanes that the local control state does not list, although that may lag.
        delete_on_lagging_state,
        /// Sweeps delete the lanes that a recovered control state does not place on their node.
        collect_on_recovered_state,
        /// An owner that makes no progress neither hands its groups over nor resigns.
        never_hand_over,
        /// A node that has peers treats its startup as a power loss to the reservations of log-structured volumes.
        drop_reservations_at_startup,
        /// A volume that one lane refuses stays in the other lanes of its group.
        keep_refused_parts,
    }
}

/// One reactor's limits of the requests that commands wait for. See `docs/design/flow-control.md`.
#[derive(Clone, Copy, Debug)]
pub struct FlowLimits {
    /// The limits of forwarded operations, and of reads of bases.
    pub forwarding: ashlar_forwarding::Limits,
    /// The buffers that are kept for forwarded reads and reads of bases. Further ones come from the heap.
    pub read_pool: PoolPlan,
    /// The window of a connection for accesses to block stores, in bytes; not 0.
    pub block_store_window_bytes: u32,
}

impl Default for FlowLimits {
    fn default() -> Self {
        Self {
            forwarding: ashlar_forwarding::Limits::default(),
            read_pool: PoolPlan::for_bytes(64 << 20),
            block_store_window_bytes: 32 << 20,
        }
    }
}

/// The connection and queue limits of the targets.
#[derive(Clone, Debug)]
pub struct TargetLimits {
    /// The limits of the NVMe/TCP target.
    pub nvmeof: ashlar_nvmeof::limits::Limits,
    /// The limits of the iSCSI target.
    pub iscsi: ashlar_iscsi::limits::Limits,
    /// The descriptors that the hosts of vhost-user-blk share, including those of their sockets.
    pub vhost_descriptors: u64,
    /// The address space that they share for the memory of their guests. It bounds the node's page tables for that memory.
    pub vhost_mapped_bytes: u64,
}

impl TargetLimits {
    /// Returns the limits that `config` asks for.
    #[must_use]
    pub fn of(config: &Config) -> Self {
        let nvmeof = &config.nvmeof.limits;
        let iscsi = &config.iscsi.limits;
        Self {
            nvmeof: ashlar_nvmeof::limits::Limits {
                max_transfer_bytes: u32::try_from(nvmeof.max_transfer.get()).unwrap_or(u32::MAX),
                io_queue_entries_max: nvmeof.queue_depth,
                io_queues_max: nvmeof.io_queues,
                controllers_max: nvmeof.max_controllers,
                connections_max: nvmeof.max_connections,
                connections_per_host_max: nvmeof.max_connections_per_host,
                unauthenticated_per_address_max: nvmeof.max_handshakes_per_address,
                handshake_timeout: nvmeof.handshake_timeout,
            },
            iscsi: ashlar_iscsi::limits::Limits {
                connections_max: iscsi.max_connections,
                unauthenticated_per_address_max: iscsi.max_logins_per_address,
                sessions_max: iscsi.max_sessions.into(),
                sessions_per_initiator_max: iscsi.max_sessions_per_host.into(),
                queue_depth: iscsi.queue_depth,
                login_timeout: iscsi.login_timeout,
                ..ashlar_iscsi::limits::Limits::default()
            },
            vhost_descriptors: match config.vhost.directory {
                Some(_) => u64::from(config.vhost.max_sockets) + VHOST_CONNECTION_DESCRIPTORS,
                None => 0,
            },
            vhost_mapped_bytes: u64::MAX,
        }
    }

    /// Returns a finding for each protocol for which the node named `node` uses 90 % of its connection limit or more.
    pub(crate) fn findings(&self, node: &str, nvme: usize, iscsi: usize) -> impl Iterator<Item = Finding> {
        let targets = [
            ("NVMe/TCP", "nvmeof", nvme as u64, self.nvmeof.connections_max),
            ("iSCSI", "iscsi", iscsi as u64, self.iscsi.connections_max),
        ];
        let nearly_full = targets.into_iter().filter(|(.., used, most)| used * 10 >= u64::from(*most) * 9);
        nearly_full.map(move |(protocol, table, used, most)| {
            let cause = format!(
                "Node {node} uses {used} of at most {most} {protocol} connections ({table}.limits.max_connections)."
            );
            Finding::new(&codes::node::CONNECTIONS_NEAR_LIMIT, node, cause)
        })
    }
}

/// A protocol over which hosts reach volumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// NVMe over TCP.
    Nvme,
    /// iSCSI.
    Iscsi,
    /// vhost-user-blk.
    Vhost,
}

impl Protocol {
    /// Returns the protocol's table in the configuration file.
    #[must_use]
    pub fn table(self) -> &'static str {
        match self {
            Self::Nvme => "[nvmeof]",
            Self::Iscsi => "[iscsi]",
            Self::Vhost => "[vhost]",
        }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Nvme => "NVMe/TCP",
            Self::Iscsi => "iSCSI",
            Self::Vhost => "vhost-user-blk",
        })
    }
}
