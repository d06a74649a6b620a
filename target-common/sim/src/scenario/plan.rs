//! The parameters of a run, derived from its seed.

use std::collections::BTreeMap;

use ashlar_env::units::BlockSize;
use ashlar_sim::{Crash, DiskGeometry, Prng, Profile, Rate};

/// Coverage marks: states that a range of seeds must reach between them.
pub const MARKS: &[&str] = &[
    "host: associated",
    "host: controller reset",
    "host: logged in",
    "host: login redirected",
    "host: unit reset",
    "host: unit attention",
    "host: fenced write",
    "host: unknown write",
    "host: no reply in time",
    "host: command retried",
    "host: compared equal",
    "host: miscompare",
    "host: won a contended block",
    "host: lost a contended block",
    "host: copied",
    "host: abort answered",
    "host: clean shutdown",
    "host: died",
    "host: dropped its connections",
    "host: media error",
    "host: keep-alive timeout ended the controller",
    "host: completion by the C2HData SUCCESS flag",
    "node: process crash",
    "node: power failure",
    "node: paused",
    "node: partitioned",
    "net: reset in mid-stream",
    "net: stall",
    "disk: cached write lost at a crash",
];

/// Further marks, which only hundreds of seeds are sure to reach.
pub const RARE_MARKS: &[&str] = &[
    "host: connection lost within a fused pair",
    "host: connection lost within the data of an R2T",
    "host: reused the CID of a lost command",
    "node: a host has reconnected before its old controller ended",
    "node: all connections ended while commands were in doubt",
    "mesh: link full",
];

/// The marks that a range of seeds with RDMA must reach.
pub const RDMA_MARKS: &[&str] = &[
    "host: the target has invalidated a key",
    "host: controller reset",
    "host: unknown write",
    "host: compared equal",
    "host: dropped its connections",
    "node: process crash",
    "node: power failure",
];

/// The number of blocks at the end of each volume that hosts use exclusively.
pub const PRIVATE_BLOCKS: u64 = 32;

/// The crashes with which the first seeds begin. These seeds also have both protocols, a cache and network faults.
const OPENINGS: [&[Crash]; 2] = [&[Crash::Power, Crash::Process], &[Crash::Process, Crash::Power]];

/// The size and shape of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    pub profile: Profile,
    pub has_media_errors: bool,
    pub offers_rdma: bool,
    pub nvme_hosts: u64,
    pub iscsi_hosts: u64,
    /// Number of commands per host.
    pub commands: u64,
    pub reactors: u16,
    pub volumes: Vec<VolumePlan>,
    /// For each target, the index of the volume under each namespace ID.
    pub targets: Vec<BTreeMap<u32, usize>>,
    pub opening: &'static [Crash],
    pub crashes: u64,
}

#[derive(Clone, Copy, Debug)]
pub struct VolumePlan {
    pub disk: DiskGeometry,
    pub block: BlockSize,
    /// Number of blocks before the private ones.
    pub shared_blocks: u64,
    /// The reactor that owns the volume.
    pub home: u16,
}

impl Plan {
    /// Generates a plan with hosts of one or both protocols.
    pub fn random(seed: u64, rng: &mut Prng) -> Self {
        let opening = OPENINGS.get(seed as usize).copied().unwrap_or_default();
        let (nvme_hosts, iscsi_hosts) = match rng.below(3) {
            _ if !opening.is_empty() => (2, 2),
            0 => (rng.between(1, 4), 0),
            1 => (0, rng.between(1, 4)),
            _ => (rng.between(1, 2), rng.between(1, 2)),
        };
        let reactors = rng.between(1, 3) as u16;
        let volume_count = if opening.is_empty() { rng.between(1, 3) } else { 1 };
        let volumes: Vec<_> = (0..volume_count).map(|_| VolumePlan::random(rng, reactors)).collect();
        let has_media_errors = seed % 8 == 7;
        let mut plan = Self {
            profile: profile(seed, has_media_errors, iscsi_hosts == 0 && rng.hits(Rate::percent(70))),
            has_media_errors,
            offers_rdma: false,
            nvme_hosts,
            iscsi_hosts,
            commands: rng.between(20, 150),
            reactors,
            targets: random_targets(rng, volumes.len()),
            volumes,
            opening,
            crashes: rng.below(3),
        };
        if !opening.is_empty() {
            (plan.commands, plan.volumes[0].disk.volatile_cache) = (150, true);
            (plan.profile.net.reset, plan.profile.net.stall) = (Rate(500), Rate(500));
        }
        plan
    }

    /// Returns true if the buffer pool is large enough for iSCSI, whose connections hold buffers for their lifetime.
    pub fn can_serve_iscsi(&self) -> bool {
        self.profile.pool == Profile::fault_free().pool
    }
}

fn profile(seed: u64, has_media_errors: bool, may_shrink_pool: bool) -> Profile {
    let mut profile = Profile::swarm(seed);
    if has_media_errors {
        profile = Profile::swarm_with_disk_errors(seed);
        profile.disk.write_error_persists = false;
        if profile.disk.write_error == Rate::NEVER {
            profile.disk.write_error = Rate::percent(1);
        }
    }
    if may_shrink_pool {
        profile.net.window_bytes = profile.net.window_bytes.max(1024);
    } else {
        profile.pool = Profile::fault_free().pool;
    }
    profile
}

/// Puts each volume into at least one of up to 2 targets, and leaves gaps between the namespace IDs.
fn random_targets(rng: &mut Prng, volumes: usize) -> Vec<BTreeMap<u32, usize>> {
    let mut targets = vec![BTreeMap::new(); rng.between(1, 2) as usize];
    for volume in 0..volumes {
        let home = rng.index(targets.len());
        for (number, target) in targets.iter_mut().enumerate() {
            if number == home || rng.hits(Rate::percent(40)) {
                target.insert(target.len() as u32 * 3 + rng.between(1, 3) as u32, volume);
            }
        }
    }
    targets.retain(|target| !target.is_empty());
    targets
}

impl VolumePlan {
    fn random(rng: &mut Prng, reactors: u16) -> Self {
        // The sizes of the volume's block, the disk's block and its sector. A power failure could tear a volume's
        // block that is larger than a sector, and block volumes do not protect against that.
        let shapes =
            [(BlockSize::B512, 512, 512), (BlockSize::B512, 4096, 512), (BlockSize::B4096, 4096, 4096)];
        let (block, block_bytes, sector_bytes) = shapes[rng.index(shapes.len())];
        let wanted = if rng.hits(Rate::percent(70)) { rng.between(4, 40) } else { rng.between(41, 128) };
        let shared_blocks = wanted.next_multiple_of(u64::from(block_bytes) >> block.shift());
        let disk = DiskGeometry {
            block_bytes,
            sector_bytes,
            volatile_cache: rng.hits(Rate::percent(60)),
            discard_zeroes: rng.hits(Rate::percent(50)),
            ..DiskGeometry::of_bytes((shared_blocks + PRIVATE_BLOCKS) << block.shift())
        };
        Self { disk, block, shared_blocks, home: rng.below(u64::from(reactors)) as u16 }
    }
}
