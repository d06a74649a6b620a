//! Fits the node to the resources it is granted: reactors, buffers, caches and connection limits.
//!
//! [`Budget::fit`] is a pure function. It shrinks defaults and connection limits, and rejects explicit
//! settings that cannot fit. The memory figures are estimates of peak use, not limits that an allocator
//! enforces.

#[cfg(test)]
mod tests;

use ashlar_api as api;
use ashlar_config::{Bytes, Config, Cores, Memory, Spin};
use ashlar_engine::dedup::DedupConfig;
use ashlar_engine::lane::{LaneConfig, RebuildBudget};
use ashlar_env::buf::PoolPlan;
use ashlar_node::TargetLimits;
use ashlar_runtime::Resources;
use ashlar_state::{ApiErrorKind, Reason, State};

const MIB: u64 = 1 << 20;

/// The control reactor needs the descriptors, locked memory and small allocations of a data reactor, but has
/// no slabs. Elsewhere in this module, "reactors" are the data reactors.
const CONTROL_REACTORS: u64 = 1;

/// The program, the control state, the log queue and the API.
const PROCESS_BYTES: u64 = 24 * MIB;
/// A reactor's rings, links and small heap pools.
const REACTOR_BYTES: u64 = 4 * MIB;
/// The host I/O buffers that a reactor gets on a machine with many cores and enough memory.
const REACTOR_BUFFER_BYTES: u64 = 64 * MIB;
/// The tables of chunks and segments and the inner map nodes take 1 byte for this many bytes of a full device.
const DEVICE_BYTES_PER_TABLE_BYTE: u64 = (1 << 40) / (128 * MIB);
/// A shard, which its rebuild holds in memory as a whole.
const SHARD_BYTES: u64 = 16 * MIB;
/// Stacks, which count against an address space limit although they are barely touched.
const STACK_BYTES: u64 = 2 * MIB;
/// A connection's staging buffer and command table.
const CONNECTION_BYTES: u64 = 256 << 10;
/// The receive buffers and queues of an NVMe/RDMA connection, which are locked in memory.
const RDMA_CONNECTION_BYTES: u64 = 640 << 10;
/// Below this cgroup limit, sockets get fixed buffers: the kernel autotunes them to several MiB each, and
/// charges them to the cgroup.
const SOCKETS_FIXED_BELOW_BYTES: u64 = 2048 * MIB;
/// The fixed size of a socket's buffer, in each direction.
const SOCKET_BUFFER_BYTES: u32 = 128 << 10;
/// The memory of a map leaf: 512 entries and their container.
const LEAF_BYTES: u64 = 8 << 10;
/// The smallest map cache that the configuration accepts.
const MAP_CACHE_BYTES_MIN: u64 = 4 * MIB;
/// With smaller automatic buffers, iSCSI solicits all data. Each session may send 16 MiB unsolicited, so a few
/// would exhaust the pool, and their commands would end with BUSY instead of waiting.
const UNSOLICITED_BUFFER_BYTES_MIN: u64 = 256 * MIB;
/// For this many bytes of its buffers, a reactor may hold one iSCSI first burst of each size class.
const BUFFER_BYTES_PER_FIRST_BURST: u64 = 512 << 10;
/// The lowest limit on first bursts per reactor and size class.
const FIRST_BURSTS_MIN: u64 = 16;
/// The guests of vhost-user-blk may map this many times the limit on memory. The node's page tables take 1/512 of what
/// is mapped, and so at most 1/16 of the limit, which is half of the headroom for the kernel.
const GUEST_BYTES_PER_MEMORY_BYTE: u64 = 32;
/// Locked memory for the io_uring queues of one reactor.
const REACTOR_LOCKED_BYTES: u64 = 512 << 10;

/// Threads outside the data reactors: main, log, API, the control reactor with its executor's helper, the
/// control store and its worker, Diffie-Hellman, and blocking calls.
const PROCESS_THREADS: u64 = 12;
/// A reactor, its executor's helper and its disk helper.
const REACTOR_THREADS: u64 = 3;
/// Kernel threads that a reactor's io_uring needs for files.
const RING_WORKERS_MIN: u64 = 2;

/// Standard streams, signals, the control state, event loops, and files that are open briefly.
const PROCESS_FILES: u64 = 32;
/// A reactor's rings, epoll set and eventfds.
const REACTOR_FILES: u64 = 12;
/// A device or image. NVMe passthrough opens both the block and the character device.
const DISK_FILES: u64 = 2;

/// The fewest connections, of both targets together, with which a node starts.
const CONNECTIONS_MIN: u64 = 32;
const API_CONNECTIONS_MIN: u64 = 16;

const MORE_FILES: &str =
    "raise the hard limit (`ulimit -Hn`, LimitNOFILE= of systemd, --ulimit nofile= of Docker)";

/// The sizes that a node runs with.
#[derive(Clone, Debug)]
pub struct Budget {
    /// Number of data reactors.
    pub reactors: usize,
    /// Host I/O buffers of all reactors, in bytes. The engine's slabs are as large again.
    pub buffer_bytes: u64,
    /// Size of the cache of map leaves, in bytes.
    pub map_cache_bytes: u64,
    /// The peak use with full devices, in bytes. Connections and memory volumes come on top.
    pub planned_bytes: u64,
    /// Memory for the index of one dedup domain.
    dedup_index_bytes: u64,
    /// Fixed size of each socket buffer in bytes; `None` leaves it to the kernel.
    pub socket_buffer_bytes: Option<u32>,
    /// Kernel threads per reactor's io_uring; `None` leaves it to the kernel.
    pub ring_workers_max: Option<u32>,
    /// Connections that the API serves at once.
    pub api_connections: usize,
    /// Limits of both targets.
    pub targets: TargetLimits,
    /// One sentence for each setting that is below its configured or default value, with the cause.
    pub reduced: Vec<String>,
    memory: MemoryLimit,
    memory_volume_bytes: u64,
    open_files: u64,
    disks_max: u64,
}

/// The consumers of memory that only a cluster with erasure coding or deduplication has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct FeatureUse {
    /// The number of shards that the node may rebuild at a time.
    shard_rebuilds: usize,
    dedup_indexes: usize,
}

impl FeatureUse {
    /// Returns the use by the local node, which may take over any erasure-coded group, or a first block store.
    pub(crate) fn of(state: &State) -> Self {
        let devices = state.local_devices().filter(|device| device.is_open()).count();
        let has_shards = state.catalog().groups().values().any(|group| group.policy.erasure_code.is_some());
        let block_stores = state.local_groups().filter(|(_, group)| group.is_block_store()).count();
        Self {
            shard_rebuilds: if has_shards { RebuildBudget::streams_for(devices) } else { 0 },
            dedup_indexes: block_stores.max(state.catalog().has_dedup_domains().into()),
        }
    }
}

/// The tightest limit on memory.
#[derive(Clone, Copy, Debug)]
struct MemoryLimit {
    bytes: u64,
    source: &'static str,
    hugepage_bytes: u64,
}

impl MemoryLimit {
    fn of(resources: &Resources, reactors: u64) -> Self {
        let stacks = (PROCESS_THREADS + reactors * REACTOR_THREADS) * STACK_BYTES;
        let address_space = resources.address_space_bytes.map(|bytes| bytes.saturating_sub(stacks));
        let limits = [
            (resources.physical_bytes, "the machine's memory"),
            (resources.cgroup_bytes, "the cgroup's memory limit"),
            (address_space, "the memory left under the address space limit (`ulimit -v`, `ulimit -d`)"),
        ];
        let limits = limits.into_iter().filter_map(|(bytes, source)| Some((bytes?, source)));
        let (bytes, source) = limits.min().unwrap_or((u64::MAX, "memory"));
        // Hugepages take address space like any other memory.
        let hugepage_bytes = if address_space.is_some() { 0 } else { resources.hugepage_bytes };
        Self { bytes, source, hugepage_bytes }
    }

    /// Returns the bytes that may be planned for. 1/8 is headroom for the kernel and for fragmentation.
    fn usable_bytes(self) -> u64 {
        self.bytes - self.bytes / 8
    }
}

impl std::fmt::Display for MemoryLimit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} is {}", self.source, size(self.bytes))
    }
}

/// How memory is divided for a given number of reactors.
struct MemoryPlan {
    limit: MemoryLimit,
    reactors: u64,
    buffer_bytes: u64,
    map_cache_bytes: u64,
    table_bytes: u64,
    connection_bytes: u64,
}

impl MemoryPlan {
    /// Returns the largest plan that fits, or else the smallest one, which [`Self::fits`] rejects.
    fn choose(
        config: &Config,
        resources: &Resources,
        reactors: u64,
        connection_bytes: u64,
        table_bytes: u64,
    ) -> Self {
        let limit = MemoryLimit::of(resources, reactors);
        let buffers_min = config.nvmeof.limits.buffers_min().get();
        let whole_mib = |bytes: u64| bytes / MIB * MIB;
        let buffers_wanted = Memory::AUTO_BUFFERS.get().max(reactors * REACTOR_BUFFER_BYTES);
        let mut buffers = (limit.bytes / 8).max(limit.hugepage_bytes / 2).min(buffers_wanted);
        let mut map_cache =
            if limit.bytes == u64::MAX { Memory::AUTO_MAP_CACHE.get() } else { limit.bytes / 16 };
        loop {
            let Memory { buffers: set_buffers, map_cache: set_map_cache, .. } = config.memory;
            let plan = Self {
                limit,
                reactors,
                buffer_bytes: set_buffers.map_or(whole_mib(buffers).max(buffers_min), Bytes::get),
                map_cache_bytes: set_map_cache
                    .map_or(whole_mib(map_cache).max(MAP_CACHE_BYTES_MIN), Bytes::get),
                table_bytes: 0,
                connection_bytes,
            };
            // The devices may be sparse or nearly empty, so their tables never keep the node from starting.
            let spare = limit.usable_bytes().saturating_sub(plan.needed_bytes());
            if (plan.fits() && spare >= table_bytes.min(limit.bytes / 2)) || buffers == 0 {
                return Self { table_bytes: table_bytes.min(spare), ..plan };
            }
            (buffers, map_cache) = (buffers / 2, map_cache / 2);
        }
    }

    /// Returns the bytes of both slabs of all reactors that do not lie in hugepages.
    fn slab_bytes(&self) -> u64 {
        let per_reactor = usize::try_from(self.buffer_bytes / self.reactors).unwrap_or(usize::MAX);
        let slab = (PoolPlan::for_bytes(per_reactor).total_bytes() as u64).next_multiple_of(2 * MIB);
        (2 * self.reactors).saturating_sub(self.limit.hugepage_bytes / slab) * slab
    }

    /// Returns the map cache plus half as much for changes that await a checkpoint.
    fn map_bytes(&self) -> u64 {
        self.map_cache_bytes * 3 / 2
    }

    /// Returns the peak use without connections and memory volumes, in bytes.
    fn fixed_bytes(&self) -> u64 {
        PROCESS_BYTES
            + (self.reactors + CONTROL_REACTORS) * REACTOR_BYTES
            + self.slab_bytes()
            + self.map_bytes()
            + self.table_bytes
    }

    fn needed_bytes(&self) -> u64 {
        self.fixed_bytes() + CONNECTIONS_MIN * self.connection_bytes
    }

    fn fits(&self) -> bool {
        self.needed_bytes() <= self.limit.usable_bytes()
    }

    /// Returns how many connections fit. They get at most 1/4 of the limit, so that memory volumes get some.
    fn connections(&self) -> u64 {
        let spare = self.limit.usable_bytes() - self.fixed_bytes();
        (spare.min(self.limit.bytes / 4) / self.connection_bytes).max(CONNECTIONS_MIN)
    }

    fn error(&self, config: &Config) -> Reason {
        let needed = (self.needed_bytes() * 8).div_ceil(7).next_multiple_of(MIB);
        let cause = format!(
            "{}, and the node needs {}: {} for I/O buffers (twice memory.buffers = {}), {} for maps \
             (memory.map_cache = {}), and the rest for {} reactor(s), connections and headroom",
            self.limit,
            size(needed),
            size(self.slab_bytes()),
            size(self.buffer_bytes),
            size(self.map_bytes()),
            size(self.map_cache_bytes),
            self.reactors,
        );
        let explicit = [
            (config.memory.buffers.is_some(), "memory.buffers"),
            (config.memory.map_cache.is_some(), "memory.map_cache"),
            (self.reactors > 1, "reactors.cores"),
        ];
        let explicit: Vec<_> = explicit.iter().filter(|(is_set, _)| *is_set).map(|(_, key)| *key).collect();
        let hint = match explicit[..] {
            [] => "give the node more memory".to_owned(),
            _ => format!("give the node more memory, or lower or remove {}", explicit.join(", ")),
        };
        Reason::new(ApiErrorKind::Limit, cause).hint(hint)
    }
}

/// How file descriptors are divided for a given number of reactors.
struct FilePlan {
    limit: u64,
    api_connections: u64,
    /// Descriptors for everything except connections and disks.
    fixed: u64,
    /// Descriptors for the known disks and for those that are added later.
    disks: u64,
}

impl FilePlan {
    fn new(config: &Config, limit: u64, reactors: u64, disks: u64) -> Self {
        let listeners =
            config.nvmeof.listen.len() + config.nvmeof.discovery.len() + config.iscsi.listen.len();
        // An RDMA listener has its event channel and its mailbox, and its device has two descriptors.
        let listeners = listeners + 4 * config.nvmeof.rdma_listen.len();
        // With vhost-user-blk, each reactor has a file through which it signals guests.
        let signallers = if config.vhost.directory.is_some() { reactors } else { 0 };
        let api_connections = (limit / 16).clamp(API_CONNECTIONS_MIN, api::CONNECTIONS_MAX as u64);
        let fixed =
            PROCESS_FILES + (reactors + CONTROL_REACTORS) * REACTOR_FILES + listeners as u64 + signallers;
        // The spare is optional: a node must start with every disk that it accepted in its last run.
        let left = limit.saturating_sub(fixed + api_connections + disks * DISK_FILES + CONNECTIONS_MIN);
        let spare = (limit / 16).max(16).min(left);
        Self { limit, api_connections, fixed, disks: disks * DISK_FILES + spare }
    }

    fn reserved(&self) -> u64 {
        self.fixed + self.api_connections + self.disks
    }

    fn connections(&self) -> u64 {
        self.limit.saturating_sub(self.reserved())
    }

    fn error(&self) -> Reason {
        let cause = format!(
            "the limit on open files is {}, and the node needs at least {}: {} for itself and its reactors, {} for \
             disks, {} for the API and {CONNECTIONS_MIN} for hosts",
            self.limit,
            self.reserved() + CONNECTIONS_MIN,
            self.fixed,
            self.disks,
            self.api_connections,
        );
        Reason::new(ApiErrorKind::Limit, cause).hint(MORE_FILES)
    }
}

impl Budget {
    /// Sizes a node with `config`, which selects `cores` cores, and with `disks` known devices and images. The devices
    /// have `device_bytes` in all.
    ///
    /// # Errors
    /// The limit that is too low, with the figures and the settings to change.
    pub fn fit(
        config: &Config,
        resources: &Resources,
        cores: usize,
        disks: usize,
        device_bytes: u64,
    ) -> Result<Self, Reason> {
        let cores = cores as u64;
        let disks = disks as u64;
        let mut reduced = Vec::new();
        let mut targets = TargetLimits::of(config);
        let resources = &set_aside_guest_memory(config, resources, &mut targets, &mut reduced);
        let is_automatic = config.reactors.cores == Cores::All;
        let open_files = resources.open_files.unwrap_or(u64::MAX);
        let has_fixed_sockets = resources.cgroup_bytes.is_some_and(|bytes| bytes < SOCKETS_FIXED_BELOW_BYTES);
        let socket_buffer_bytes = has_fixed_sockets.then_some(SOCKET_BUFFER_BYTES);
        let rdma_bytes = if config.nvmeof.rdma_listen.is_empty() { 0 } else { RDMA_CONNECTION_BYTES };
        let connection_bytes =
            CONNECTION_BYTES + rdma_bytes.max(2 * u64::from(socket_buffer_bytes.unwrap_or(0)));

        let mut reactors = cores;
        if is_automatic {
            let (most, cause) = reactors_max(resources);
            if most < cores {
                reactors = most.max(1);
                reduced.push(format!("{reactors} of {cores} cores run a reactor: {cause}"));
            }
        }
        check_reactors(config, resources, reactors, &mut reduced)?;
        let table_bytes = device_bytes / DEVICE_BYTES_PER_TABLE_BYTE;
        let memory = MemoryPlan::choose(config, resources, reactors, connection_bytes, table_bytes);
        if !memory.fits() {
            return Err(memory.error(config));
        }
        let mut files = FilePlan::new(config, open_files, reactors, disks);
        if files.connections() < CONNECTIONS_MIN {
            return Err(files.error());
        }
        let limit = memory.limit;
        if memory.table_bytes < table_bytes {
            let usable = size(memory.table_bytes * DEVICE_BYTES_PER_TABLE_BYTE);
            let all = size(device_bytes);
            reduced
                .push(format!("memory suffices for the metadata of {usable} of the devices' {all}: {limit}"));
        }
        let sizes = [
            ("memory.buffers", config.memory.buffers, memory.buffer_bytes, Memory::AUTO_BUFFERS),
            ("memory.map_cache", config.memory.map_cache, memory.map_cache_bytes, Memory::AUTO_MAP_CACHE),
        ];
        for (key, _, bytes, most) in
            sizes.iter().filter(|(_, set, bytes, most)| set.is_none() && *bytes < most.get())
        {
            reduced.push(format!("{key} is {} instead of {most}: {limit}", size(*bytes)));
        }
        let vhost_max = (files.connections() / 2).min(files.connections() - CONNECTIONS_MIN);
        if vhost_max < targets.vhost_descriptors {
            reduced.push(format!(
                "vhost-user-blk has {vhost_max} open files instead of {}: the limit on open files is {open_files}",
                targets.vhost_descriptors
            ));
            targets.vhost_descriptors = vhost_max;
        }
        // The next startup sets aside the full number before it looks at memory.
        let files_for_disks_and_hosts =
            open_files - files.fixed - files.api_connections - targets.vhost_descriptors;
        let hosts_max = files.connections() - targets.vhost_descriptors;
        files.api_connections = files.api_connections.min((limit.bytes / (4 * MIB)).max(API_CONNECTIONS_MIN));

        let (connections, cause) = match hosts_max < memory.connections() {
            true => (hosts_max, format!("the limit on open files is {open_files}")),
            false => (memory.connections(), limit.to_string()),
        };
        let connections = fit_connections(config, &mut targets, connections, &cause, &mut reduced);
        if config.memory.buffers.is_none() && memory.buffer_bytes < UNSOLICITED_BUFFER_BYTES_MIN {
            targets.iscsi.unsolicited_data = false;
            reduced.push(format!("iSCSI runs with ImmediateData=No and InitialR2T=Yes: {limit}"));
        }
        let first_bursts = memory.buffer_bytes / reactors / BUFFER_BYTES_PER_FIRST_BURST;
        targets.iscsi.first_bursts_max = first_bursts.max(FIRST_BURSTS_MIN) as usize;
        // A node may serve many domains, so beyond a small size their indexes grow slowly.
        let dedup_index_bytes =
            (memory.map_cache_bytes.min(Memory::AUTO_MAP_CACHE.get()) / 4).max(memory.map_cache_bytes / 32);
        let workers = |threads: u64| (threads - PROCESS_THREADS) / reactors - REACTOR_THREADS;
        Ok(Self {
            reactors: reactors as usize,
            buffer_bytes: memory.buffer_bytes,
            map_cache_bytes: memory.map_cache_bytes,
            planned_bytes: memory.fixed_bytes(),
            dedup_index_bytes: config.memory.dedup_index.map_or(dedup_index_bytes, Bytes::get),
            socket_buffer_bytes,
            ring_workers_max: resources.threads.and_then(|threads| workers(threads).try_into().ok()),
            api_connections: files.api_connections as usize,
            targets,
            reduced,
            memory: limit,
            memory_volume_bytes: limit.usable_bytes() - memory.fixed_bytes() - connections * connection_bytes,
            open_files,
            disks_max: (files_for_disks_and_hosts - connections.max(CONNECTIONS_MIN)) / DISK_FILES,
        })
    }

    /// Adds the memory of `features` to the plan, at the expense of memory volumes. A shortfall is only reported: the
    /// node must start to let the operator resolve it.
    pub(crate) fn with_features(mut self, features: FeatureUse) -> Self {
        let index_bytes = self.dedup_index_bytes.saturating_mul(features.dedup_indexes as u64);
        let wanted = index_bytes.saturating_add(features.shard_rebuilds as u64 * SHARD_BYTES);
        let granted = wanted.min(self.memory_volume_bytes);
        self.planned_bytes += granted;
        self.memory_volume_bytes -= granted;
        if granted < wanted {
            let wanted = size(wanted);
            let granted = size(granted);
            let limit = self.memory;
            self.reduced.push(format!(
                "shard rebuilds and dedup indexes may need {wanted}, but {granted} is left: {limit}"
            ));
        }
        self
    }

    /// Returns the engine's settings, with caches and per-lane buffers scaled to the budget.
    pub fn lane_config(&self) -> LaneConfig {
        let default = LaneConfig::default();
        let at_most =
            |limit: usize, bytes: u64| usize::try_from(bytes).map_or(limit, |bytes| bytes.min(limit));
        LaneConfig {
            leaves_max: at_most(usize::MAX, self.map_cache_bytes / LEAF_BYTES),
            scratch_bytes: at_most(default.scratch_bytes, self.buffer_bytes / 4),
            delta_bytes_max: at_most(default.delta_bytes_max, self.map_cache_bytes / 2),
            dedup: DedupConfig { index_bytes: at_most(usize::MAX, self.dedup_index_bytes), ..default.dedup },
            ..default
        }
    }

    /// Checks that a memory volume of `size_bytes` can be filled while others take `used_bytes`.
    pub fn check_memory_volume(&self, size_bytes: u64, used_bytes: u64) -> Result<(), Reason> {
        if size_bytes.saturating_add(used_bytes) <= self.memory_volume_bytes {
            return Ok(());
        }
        let cause = format!(
            "a memory volume of {} does not fit: {}, which leaves {} for memory volumes, and existing ones \
             use {}",
            size(size_bytes),
            self.memory,
            size(self.memory_volume_bytes),
            size(used_bytes),
        );
        Err(Reason::new(ApiErrorKind::Limit, cause).hint(
            "choose a smaller size or a volume on a device, or give the node more memory and restart it",
        ))
    }

    /// Checks that there are file descriptors for one more device or image while `disks` are in use.
    pub fn check_disk(&self, disks: usize) -> Result<(), Reason> {
        if (disks as u64) < self.disks_max {
            return Ok(());
        }
        let cause = format!(
            "the limit on open files is {}, which leaves descriptors for {} devices and images; the others are \
             reserved for hosts and the API",
            self.open_files, self.disks_max
        );
        let hint = format!(
            "{MORE_FILES} and restart the node; a restart alone lowers the connection limits instead"
        );
        Err(Reason::new(ApiErrorKind::Limit, cause).hint(hint))
    }
}

/// Limits the address space for the guests of vhost-user-blk by the memory for its page tables, and to half of a limited
/// address space. Returns what is left for the node.
fn set_aside_guest_memory(
    config: &Config,
    resources: &Resources,
    targets: &mut TargetLimits,
    reduced: &mut Vec<String>,
) -> Resources {
    let memory_bytes = resources.physical_bytes.into_iter().chain(resources.cgroup_bytes).min();
    targets.vhost_mapped_bytes = memory_bytes.unwrap_or(u64::MAX).saturating_mul(GUEST_BYTES_PER_MEMORY_BYTE);
    let Some(bytes) = resources.address_space_bytes.filter(|_| config.vhost.directory.is_some()) else {
        return resources.clone();
    };
    let half = bytes / 2;
    if half < targets.vhost_mapped_bytes {
        targets.vhost_mapped_bytes = half;
        reduced.push(format!(
        "vhost-user-blk maps at most {} of guest memory: half of the address space limit (`ulimit -v`, `ulimit -d`)",
        size(half)
    ));
    }
    Resources { address_space_bytes: Some(half), ..resources.clone() }
}

/// Returns how many reactors `cores = "all"` may start, and the limit that decides it.
fn reactors_max(resources: &Resources) -> (u64, String) {
    let memory = MemoryLimit::of(resources, 1);
    let data_reactors = |all: u64| all.saturating_sub(CONTROL_REACTORS);
    let limits = [
        // Rounded down: a reactor that exceeds the quota is stopped for the rest of the period.
        resources.cpu_millicores.map(|quota| (quota / 1000, cpu_quota(quota))),
        resources.threads.map(|threads| (reactors_for_threads(threads), thread_limit(threads))),
        resources
            .locked_bytes
            .map(|bytes| (data_reactors(bytes / REACTOR_LOCKED_BYTES), locked_limit(bytes))),
        resources.open_files.map(|files| {
            (data_reactors(files / 4 / REACTOR_FILES), format!("the limit on open files is {files}"))
        }),
        // With 1/8 of the memory for buffers, each reactor gets at least 8 MiB, the size of the smallest
        // pool.
        Some((
            (memory.bytes / 8).max(memory.hugepage_bytes / 2).min(memory.bytes / 2) / (8 * MIB),
            memory.to_string(),
        )),
    ];
    limits.into_iter().flatten().min().expect("memory always sets a limit")
}

fn reactors_for_threads(threads: u64) -> u64 {
    threads.saturating_sub(PROCESS_THREADS) / (REACTOR_THREADS + RING_WORKERS_MIN)
}

/// Checks `reactors` against the limits on threads, locked memory and CPU time.
fn check_reactors(
    config: &Config,
    resources: &Resources,
    reactors: u64,
    reduced: &mut Vec<String>,
) -> Result<(), Reason> {
    let fewer = if reactors > 1 { ", or lower reactors.cores" } else { "" };
    let error = |cause: String, hint: &str| {
        Err(Reason::new(ApiErrorKind::Limit, cause).hint(format!("{hint}{fewer}")))
    };
    if let Some(threads) = resources.threads.filter(|&threads| reactors_for_threads(threads) < reactors) {
        let needed = PROCESS_THREADS + reactors * (REACTOR_THREADS + RING_WORKERS_MIN);
        let cause =
            format!("{}, and a node with {reactors} reactor(s) needs {needed}", thread_limit(threads));
        return error(cause, "raise the limit (TasksMax= or LimitNPROC= of systemd, --pids-limit of Docker)");
    }
    let locked_bytes = (reactors + CONTROL_REACTORS) * REACTOR_LOCKED_BYTES;
    if let Some(bytes) = resources.locked_bytes.filter(|&bytes| bytes < locked_bytes) {
        let cause = format!(
            "{}, and io_uring needs {} KiB for {reactors} reactor(s) and the control plane",
            locked_limit(bytes),
            locked_bytes >> 10
        );
        return error(cause, "raise the hard limit (LimitMEMLOCK= of systemd, --ulimit memlock= of Docker)");
    }
    if let Some(quota) = resources.cpu_millicores.filter(|&quota| quota < reactors * 1000) {
        let quota = cpu_quota(quota);
        if config.reactors.spin == Spin::Always {
            let cause = format!(
                "{quota}, and {reactors} reactor(s) with spin = \"always\" would stall in every period"
            );
            return error(cause, "raise the quota, or remove reactors.spin");
        }
        reduced.push(format!("{reactors} reactor(s) will be throttled under full load: {quota}"));
    }
    Ok(())
}

/// Lowers the limits of both targets to `available` connections in all, and returns the sum of their limits.
fn fit_connections(
    config: &Config,
    targets: &mut TargetLimits,
    available: u64,
    cause: &str,
    reduced: &mut Vec<String>,
) -> u64 {
    let available = u32::try_from(available).unwrap_or(u32::MAX);
    let TargetLimits { nvmeof, iscsi, .. } = targets;
    let iscsi_wanted = if config.iscsi.listen.is_empty() { 0 } else { iscsi.connections_max };
    // NVMe/TCP gets 3/4, since its hosts open a connection per CPU. Either target gets what the other leaves.
    let nvmeof_max = nvmeof.connections_max.min(available - iscsi_wanted.min(available / 4));
    let iscsi_max = iscsi_wanted.min(available - nvmeof_max);
    let mut lower = |key: &str, limit: &mut u32, most: u32| {
        if most < *limit {
            reduced.push(format!("{key} is {most} instead of {limit}: {cause}"));
            *limit = most;
        }
    };
    // Dependent limits follow, so that discovery or the handshakes of one address cannot take all
    // connections.
    if nvmeof_max < nvmeof.connections_max {
        lower("nvmeof.limits.max_connections", &mut nvmeof.connections_max, nvmeof_max);
        // A Linux host gives up if a queue that was granted cannot connect. 4 controllers must fit.
        let mut io_queues = nvmeof.io_queues_max.into();
        lower("nvmeof.limits.io_queues", &mut io_queues, nvmeof_max / 4 - 1);
        nvmeof.io_queues_max = io_queues as u16;
        nvmeof.controllers_max = u32::from(nvmeof.controllers_max).min(nvmeof_max / 2) as u16;
        nvmeof.unauthenticated_per_address_max = nvmeof.unauthenticated_per_address_max.min(nvmeof_max / 2);
    }
    if iscsi_max < iscsi_wanted {
        lower("iscsi.limits.max_connections", &mut iscsi.connections_max, iscsi_max);
        iscsi.sessions_max = iscsi.sessions_max.min(iscsi_max);
        iscsi.unauthenticated_per_address_max = iscsi.unauthenticated_per_address_max.min(iscsi_max / 2);
    }
    u64::from(nvmeof_max + iscsi_max)
}

fn size(bytes: u64) -> String {
    // Whole MiB, since a figure that is an estimate should not look exact.
    let bytes = if bytes < MIB { bytes } else { bytes / MIB * MIB };
    match bytes / MIB {
        1..1024 => format!("{} MiB", bytes / MIB),
        _ => Bytes::new(bytes).rounded(),
    }
}

fn cpu_quota(millicores: u64) -> String {
    format!("the cgroup's CPU quota is {} % of a core", millicores / 10)
}

fn thread_limit(threads: u64) -> String {
    format!("the limit on threads (pids.max, `ulimit -u`) allows {threads} more")
}

fn locked_limit(bytes: u64) -> String {
    format!("the limit on locked memory (`ulimit -l`) is {}", size(bytes))
}
