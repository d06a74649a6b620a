//! The parameters of a run, derived from its seed.

use ashlar_env::units::BlockSize;
use ashlar_sim::{DiskGeometry, Prng, Rate};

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
    "node: process crash",
    "node: power failure",
    "net: reset in mid-stream",
    "net: stall",
    "disk: cached write lost at a crash",
];

/// The size and shape of a run.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub nvme_hosts: u64,
    pub iscsi_hosts: u64,
    /// Number of commands per host.
    pub commands: u64,
    pub blocks: u64,
    pub block_bytes: u32,
    pub reactors: u16,
    /// The reactor that owns the volume.
    pub home: u16,
    pub crashes: u64,
    pub volatile_cache: bool,
}

impl Plan {
    /// Generates a plan with hosts of one or both protocols.
    pub fn random(rng: &mut Prng) -> Self {
        let (nvme_hosts, iscsi_hosts) = match rng.below(3) {
            0 => (rng.between(1, 4), 0),
            1 => (0, rng.between(1, 4)),
            _ => (rng.between(1, 2), rng.between(1, 2)),
        };
        let reactors = rng.between(1, 3) as u16;
        Self {
            nvme_hosts,
            iscsi_hosts,
            commands: rng.between(20, 150),
            blocks: rng.between(2, 40),
            block_bytes: if rng.hits(Rate::percent(50)) { 512 } else { 4096 },
            reactors,
            home: rng.below(u64::from(reactors)) as u16,
            crashes: rng.below(3),
            volatile_cache: rng.hits(Rate::percent(60)),
        }
    }

    pub fn hosts(&self) -> u64 {
        self.nvme_hosts + self.iscsi_hosts
    }

    pub fn block(&self) -> BlockSize {
        BlockSize::new(self.block_bytes).expect("a supported block size")
    }

    /// Returns the geometry of the disk that backs the volume.
    pub fn disk(&self) -> DiskGeometry {
        let mut geometry = DiskGeometry::of_bytes(self.blocks * u64::from(self.block_bytes));
        (geometry.block_bytes, geometry.sector_bytes) = (self.block_bytes, self.block_bytes);
        geometry.volatile_cache = self.volatile_cache;
        geometry
    }
}
