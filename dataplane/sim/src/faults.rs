//! Fault profiles: the faults that a run injects, and their rates.
//!
//! A profile is derived from the seed alone ([`Profile::swarm`]), so the seed fully determines a run. In
//! swarm testing each seed enables a random subset of the faults, which finds more bugs than enabling all of
//! them in every run.

use std::time::Duration;

use ashlar_env::buf::PoolPlan;

use crate::rng::{Prng, Rate};

/// The policy that picks the next runnable task. All are fair, because 1 choice in 8 is uniform.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// Picks any task with equal probability.
    Uniform,
    /// Prefers the task that has waited longest, as a real executor does.
    Oldest,
    /// Prefers the task that became runnable last.
    Newest,
}

/// Scheduling and the bounds of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Schedule {
    /// The scheduling policy.
    pub policy: Policy,
    /// Rate of spurious polls, which futures must tolerate.
    pub spurious_poll: Rate,
    /// Number of polls and events after which the run counts as livelocked.
    pub steps_max: u64,
    /// Number of polls and events at one virtual instant after which the run counts as livelocked.
    pub steps_per_instant_max: u64,
    /// Virtual time after which the run counts as hung.
    pub time_max: Duration,
    /// The largest deviation of a node's clock from the true rate, in parts per million, either way.
    pub clock_drift_ppm_max: u32,
}

/// Network behaviour and faults. TCP exposes packet loss only as a delay or a reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NetFaults {
    /// Mean one-way delay of a segment.
    pub delay_mean: Duration,
    /// Bytes that one direction of a connection buffers between sender and receiver.
    pub window_bytes: usize,
    /// Rate of short sends and receives.
    pub partial: Rate,
    /// Rate at which a segment is split at an arbitrary byte.
    pub split: Rate,
    /// Rate at which a poll returns `Pending` although it could make progress.
    pub spurious_pending: Rate,
    /// Rate at which a segment is lost and retransmitted, which delays it by 200 ms to 1 s.
    pub loss: Rate,
    /// Rate, per segment, of connection resets.
    pub reset: Rate,
    /// Rate, per segment, of stalls in one direction.
    pub stall: Rate,
    /// The longest stall.
    pub stall_max: Duration,
    /// Rate at which a connection is refused.
    pub refuse: Rate,
    /// Maximum number of connections waiting for `accept`.
    pub backlog: usize,
}

/// Disk latency and faults. The `disk` module describes the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskFaults {
    /// Mean latency of an operation.
    pub latency_mean: Duration,
    /// The bytes per second that reads and writes transfer, one after another; 0 is unlimited.
    pub bytes_per_second: u64,
    /// Rate of slow operations, which take up to `slow_max`.
    pub slow: Rate,
    /// Maximum latency of a slow operation.
    pub slow_max: Duration,
    /// Rate at which a read hits a latent sector error.
    pub latent_read_error: Rate,
    /// Rate of write errors, which latch the handle as failed.
    pub write_error: Rate,
    /// Whether a write error persists when the disk is reopened.
    pub write_error_persists: bool,
    /// Rate of flush errors, which latch the handle as failed.
    pub flush_error: Rate,
    /// Rate of lost writes, which are acknowledged but never applied.
    pub lost_write: Rate,
    /// Rate at which a write goes to the wrong address.
    pub misdirected_write: Rate,
    /// Rate at which a read returns data from the wrong address.
    pub misdirected_read: Rate,
    /// Rate at which a byte of a sector is corrupted as it is written.
    pub bit_rot: Rate,
    /// Rate at which a flush or FUA write succeeds without making the data durable.
    pub lying_flush: Rate,
    /// Rate at which a sector that is pending at a crash does not survive intact.
    pub drop_at_crash: Rate,
}

/// The complete configuration of a run's scheduling, faults and resource limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Profile {
    /// Scheduling and bounds.
    pub schedule: Schedule,
    /// The network.
    pub net: NetFaults,
    /// Disks.
    pub disk: DiskFaults,
    /// Mean delay of a message between reactors.
    pub mesh_delay_mean: Duration,
    /// Capacity of a link between reactors, in messages.
    pub mesh_capacity: usize,
    /// The buffer pool of each reactor.
    pub pool: PoolPlan,
}

impl Profile {
    /// Returns a profile without faults, with small delays and a seeded order. Operations are still split and
    /// reordered as far as the interfaces allow.
    #[must_use]
    pub fn fault_free() -> Self {
        Self {
            schedule: Schedule {
                policy: Policy::Uniform,
                spurious_poll: Rate::percent(1),
                steps_max: 20_000_000,
                steps_per_instant_max: 1_000_000,
                time_max: Duration::from_secs(24 * 3600),
                clock_drift_ppm_max: 0,
            },
            net: NetFaults {
                delay_mean: Duration::from_micros(50),
                window_bytes: 256 << 10,
                partial: Rate::percent(5),
                split: Rate::percent(5),
                spurious_pending: Rate::percent(1),
                loss: Rate::NEVER,
                reset: Rate::NEVER,
                stall: Rate::NEVER,
                stall_max: Duration::from_secs(1),
                refuse: Rate::NEVER,
                backlog: 128,
            },
            disk: DiskFaults {
                latency_mean: Duration::from_micros(80),
                bytes_per_second: 0,
                slow: Rate::NEVER,
                slow_max: Duration::from_millis(500),
                latent_read_error: Rate::NEVER,
                write_error: Rate::NEVER,
                write_error_persists: false,
                flush_error: Rate::NEVER,
                lost_write: Rate::NEVER,
                misdirected_write: Rate::NEVER,
                misdirected_read: Rate::NEVER,
                bit_rot: Rate::NEVER,
                lying_flush: Rate::NEVER,
                drop_at_crash: Rate::percent(50),
            },
            mesh_delay_mean: Duration::from_micros(2),
            mesh_capacity: 64,
            // Of the largest class, one host may hold 4 buffers and must leave 1.
            pool: PoolPlan { limits: [64, 32, 16, 8, 5] },
        }
    }

    /// Returns the swarm profile of `seed`, which randomly enables network faults, slow disks, clock drift
    /// and tiny limits. Disks keep their guarantees, so a correct system must lose nothing.
    #[must_use]
    pub fn swarm(seed: u64) -> Self {
        let mut rng = Prng::split(seed, "profile", 0);
        let mut profile = Self::fault_free();
        profile.schedule.policy = match rng.below(10) {
            0..6 => Policy::Uniform,
            6..8 => Policy::Oldest,
            _ => Policy::Newest,
        };
        profile.schedule.spurious_poll = random_rate(&mut rng, 10);
        profile.schedule.clock_drift_ppm_max = if rng.hits(Rate::percent(50)) { 200 } else { 0 };
        profile.net.swarm(&mut rng);
        profile.disk.latency_mean = Duration::from_nanos(rng.between(1_000, 2_000_000));
        profile.disk.slow = random_rate(&mut rng, 5);
        profile.disk.drop_at_crash = Rate::percent(rng.between(20, 100) as u32);
        profile.mesh_delay_mean = Duration::from_nanos(rng.between(0, 100_000));
        if rng.hits(Rate::percent(40)) {
            profile.shrink_limits(&mut rng);
        }
        profile
    }

    /// Returns [`Self::swarm`] plus reported disk errors: unreadable sectors, and failed writes and flushes.
    #[must_use]
    pub fn swarm_with_disk_errors(seed: u64) -> Self {
        let mut profile = Self::swarm(seed);
        let mut rng = Prng::split(seed, "profile", 1);
        profile.disk.latent_read_error = random_rate(&mut rng, 5);
        profile.disk.write_error = random_rate(&mut rng, 2);
        profile.disk.write_error_persists = rng.hits(Rate::percent(50));
        profile.disk.flush_error = random_rate(&mut rng, 5);
        profile
    }

    /// Shrinks windows, queues and pools to reach edge cases quickly. Every buffer class keeps at least 1
    /// buffer.
    fn shrink_limits(&mut self, rng: &mut Prng) {
        self.net.window_bytes = rng.between(1, 8192) as usize;
        self.net.backlog = rng.between(1, 4) as usize;
        self.mesh_capacity = rng.between(1, 4) as usize;
        self.pool = PoolPlan { limits: [6, 4, 3, 2, 2] };
    }
}

impl NetFaults {
    fn swarm(&mut self, rng: &mut Prng) {
        self.delay_mean = Duration::from_nanos(rng.between(0, 3_000_000));
        self.window_bytes = rng.between(4 << 10, 512 << 10) as usize;
        self.partial = random_rate(rng, 50);
        self.split = random_rate(rng, 50);
        self.spurious_pending = random_rate(rng, 20);
        self.loss = random_rate(rng, 5);
        self.reset = Rate(random_rate(rng, 1).0 / 4);
        self.stall = Rate(random_rate(rng, 1).0 / 2);
        self.stall_max = Duration::from_millis(rng.between(1, 20_000));
        self.refuse = random_rate(rng, 20);
    }
}

/// Returns a rate that is zero with probability 50 %, and otherwise uniform up to `percent_max`.
fn random_rate(rng: &mut Prng, percent_max: u32) -> Rate {
    let on = rng.hits(Rate::percent(50));
    let rate = rng.below(u64::from(percent_max) * 10_000 + 1) as u32;
    if on { Rate(rate) } else { Rate::NEVER }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_has_one_profile_and_seeds_differ() {
        assert_eq!(Profile::swarm(1), Profile::swarm(1));
        let with_resets = (0..1000).filter(|&s| Profile::swarm(s).net.reset > Rate::NEVER).count();
        assert!((400..600).contains(&with_resets), "{with_resets}");
        assert!((0..1000).all(|s| Profile::swarm(s).disk.lost_write == Rate::NEVER));
    }
}
