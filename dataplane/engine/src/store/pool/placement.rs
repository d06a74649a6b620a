//! The placement rule: which device gets a new chunk. It is a pure function, [`choose`].
//!
//! **Capacity.** Placing each segment of N replicas on the N devices with the most free slots fills a pool as
//! far as the replica count allows, for any mix of device sizes (see `reservation.rs`). The rule stays close
//! to that.
//!
//! **Bandwidth.** A new device would be the emptiest for terabytes, and take all writes. While others have room, a
//! device therefore gets at most 3/(n+2) of the recent chunks of a pool with n devices.
//!
//! **Safety.** The log tracks failures by store, and it has several segments open at a time: the
//! current one, the preallocated one, and earlier ones with records in flight. If one device held replica 0
//! of one of them and replica 1 of another, its failure would take out both replicas. So a device that holds
//! an open log chunk is *pinned* to that chunk's store. A replica moves only to a device that no
//! other replica pins, and its old device becomes available to the others once its segments there are sealed.

use std::collections::VecDeque;

use uuid::Uuid;

use crate::ids::{SegmentId, StoreSet};

/// Free slot counts of a device, compared in field order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FreeSlots {
    /// Slots available to host writes.
    pub for_hosts: u32,
    /// Slots available to this chunk, which may be allowed to use the reserve.
    pub for_chunk: u32,
}

/// A working device that has a slot for the chunk.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub device: Uuid,
    pub free: FreeSlots,
    /// True if the device is far from full.
    pub has_room: bool,
    /// True while the device is creating another chunk. It may be hanging, so idle devices are preferred: a
    /// segment whose other replicas timed out on a device must not have its only replica there.
    pub is_busy: bool,
    /// True if that has lasted long. It tells a device that hangs from one that is busy for a moment.
    pub is_lagging: bool,
}

/// An open chunk of a lane's log.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pin {
    pub device: Uuid,
    pub segment: SegmentId,
    pub replica: u8,
}

/// The chunk to place.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request<'a> {
    pub segment: SegmentId,
    /// The chunk's store number.
    pub replica: u8,
    /// For a new log segment, the stores that the pool places.
    pub replicas: StoreSet,
    /// True if the writer is recovering from a failure or is out of space.
    pub is_urgent: bool,
    /// Devices that hold another replica of the segment, or that have already rejected the chunk.
    pub excluded: &'a [Uuid],
    /// For a new log segment, the open chunks of the log, newest first. Empty for all other chunks.
    pub pins: &'a [Pin],
    /// A device that has had its share of the recent chunks.
    pub overused: Option<Uuid>,
}

/// The devices of the most recent chunks, oldest first.
#[derive(Default)]
pub(super) struct RecentChunks(VecDeque<Uuid>);

impl RecentChunks {
    /// The number of chunks that a device may have among the last `n + 2`, in a pool of n devices.
    const SHARE: usize = 3;

    /// Records that `device`, one of `devices`, gets a chunk.
    pub fn record(&mut self, device: Uuid, devices: usize) {
        self.0.push_back(device);
        self.0.drain(..self.0.len().saturating_sub(devices + 1));
    }

    /// Returns a device that would exceed its share with the next chunk, in a pool of `devices`.
    pub fn overused(&self, devices: usize) -> Option<Uuid> {
        let recent = || self.0.iter().rev().take(devices + 1);
        recent().find(|device| recent().filter(|other| other == device).count() >= Self::SHARE).copied()
    }
}

impl Request<'_> {
    /// Returns true if `device` may hold the chunk, given a free slot.
    pub fn allows(&self, device: Uuid) -> bool {
        let is_pinned_by_other = |pin: &Pin| pin.device == device && pin.replica != self.replica;
        !self.excluded.contains(&device) && !self.pins.iter().any(is_pinned_by_other)
    }

    /// Returns true if the log has all its replicas on usable devices. Only then may a replica move
    /// voluntarily. In a degraded log, the last replica could move to the very device that was dropped for
    /// being slow, and a move would pin a device that the missing replica needs.
    fn is_healthy(&self, candidates: &[Candidate]) -> bool {
        let is_complete =
            |segment| self.pins.iter().filter(|pin| pin.segment == segment).count() == self.replicas.len();
        !self.is_urgent
            && self.pins.iter().all(|pin| pin.segment == self.segment || is_complete(pin.segment))
            && self.replicas.iter().all(|replica| self.current(replica, candidates).is_some())
    }

    /// Returns the device of the newest open log chunk of `replica`, if that device is a candidate.
    fn current<'c>(&self, replica: u8, candidates: &'c [Candidate]) -> Option<&'c Candidate> {
        let pin = self.pins.iter().find(|pin| pin.replica == replica)?;
        candidates.iter().find(|candidate| candidate.device == pin.device)
    }
}

/// Returns the device for a chunk, or `None` if no candidate may hold it.
pub(super) fn choose(request: &Request<'_>, candidates: &[Candidate]) -> Option<Uuid> {
    let allowed = candidates.iter().filter(|candidate| request.allows(candidate.device));
    let is_preferred =
        |it: &Candidate| request.overused.is_some_and(|other| other != it.device && it.has_room);
    // Reversed, so that the first of equal devices wins.
    let best = allowed.rev().max_by_key(|it| (!it.is_lagging, !it.is_busy, is_preferred(it), it.free))?;
    let current = request.current(request.replica, candidates);
    let Some(current) = current.filter(|current| request.allows(current.device)) else {
        return Some(best.device);
    };
    // A replica stays while its device is among the N emptiest. If it always took the emptiest one, it would
    // alternate between two devices and keep both pinned.
    let rank = candidates.iter().filter(|candidate| candidate.free >= current.free).count();
    let is_better = rank > request.replicas.len() && !best.is_busy && best.free > current.free;
    let moves = is_better && request.is_healthy(candidates);
    Some(if moves { best.device } else { current.device })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::reservation::max_segments;
    use super::*;

    fn candidates(free: &[u32]) -> Vec<Candidate> {
        let candidate = |(at, &slots): (usize, &u32)| Candidate {
            device: Uuid::from_u128(at as u128),
            free: FreeSlots { for_hosts: slots, for_chunk: slots },
            has_room: slots > 10,
            is_busy: false,
            is_lagging: false,
        };
        free.iter().enumerate().filter(|(_, slots)| **slots > 0).map(candidate).collect()
    }

    /// Places one segment replica by replica, as the pool does. `open`: the log's open segments, newest
    /// first.
    fn place(free: &mut [u32], replicas: usize, open: &VecDeque<Vec<Pin>>) -> Option<Vec<Pin>> {
        let number = SegmentId(open.front().map_or(1, |newest| newest[0].segment.0 + 1));
        let (mut left, mut segment) = (free.to_vec(), Vec::<Pin>::new());
        for replica in 0..replicas as u8 {
            let excluded: Vec<_> = segment.iter().map(|pin| pin.device).collect();
            let pins: Vec<_> = segment.iter().chain(open.iter().flatten()).copied().collect();
            let request = Request {
                segment: number,
                replica,
                replicas: StoreSet::first(replicas),
                is_urgent: false,
                excluded: &excluded,
                pins: &pins,
                overused: None,
            };
            let device = choose(&request, &candidates(&left))?;
            left[device.as_u128() as usize] -= 1;
            segment.push(Pin { device, segment: number, replica });
        }
        free.copy_from_slice(&left);
        Some(segment)
    }

    /// Fills the devices from `logs` logs in turn, each with up to `open_max` unsealed segments when it asks
    /// for the next. Returns the number of segments placed before the first failure.
    fn fill(mut free: Vec<u32>, replicas: usize, logs: usize, open_max: usize) -> u64 {
        let mut logs = vec![VecDeque::new(); logs];
        for placed in 0.. {
            let turn = placed % logs.len();
            let open = &mut logs[turn];
            let segment = place(&mut free, replicas, open).or_else(|| {
                // The log tries again once all segments before the current one are sealed.
                open.truncate(1);
                place(&mut free, replicas, open)
            });
            let Some(segment) = segment else { return placed as u64 };
            open.push_front(segment);
            let pins = || open.iter().flatten();
            assert!(
                pins().all(|a| pins().all(|b| a.device != b.device || a.replica == b.replica)),
                "one device failure would take out two replicas: {open:?}"
            );
            open.truncate(open_max);
        }
        unreachable!("the devices fill up")
    }

    /// Free slots of a device: from the smallest that a node accepts (1 GiB) to 40 times that.
    fn device_slots() -> impl Strategy<Value = u32> {
        prop_oneof![Just(50_u32), 50_u32..200, 50_u32..2000]
    }

    proptest! {
        #[test]
        fn logs_fill_90_percent_of_what_the_replica_count_allows(
            free in proptest::collection::vec(device_slots(), 1..10),
            replicas in 1_usize..=3,
            logs in 1_usize..5,
            open_max in 0_usize..4,
        ) {
            let possible = max_segments(replicas, free.iter().map(|slots| u64::from(*slots)).collect());
            let placed = fill(free, replicas, logs, open_max);
            prop_assert!(placed <= possible && placed * 10 >= possible * 9, "{placed} of {possible}");
        }
    }

    #[test]
    fn an_empty_device_takes_a_bounded_share_while_others_have_room() {
        let share_percent = |others: usize, slots: u32| {
            let (mut free, mut recent) = (vec![slots; others + 1], RecentChunks::default());
            free[0] = 100_000;
            for _ in 0..1000 {
                let request = Request {
                    segment: SegmentId(1),
                    replica: 0,
                    replicas: StoreSet::EMPTY,
                    is_urgent: false,
                    excluded: &[],
                    pins: &[],
                    overused: recent.overused(free.len()),
                };
                let device = choose(&request, &candidates(&free)).unwrap();
                recent.record(device, free.len());
                free[device.as_u128() as usize] -= 1;
            }
            (100_000 - free[0]) / 10
        };
        assert_eq!([1, 3, 11].map(|others| share_percent(others, 1000)), [75, 50, 21]);
        assert_eq!(share_percent(3, 10), 100);
    }

    #[test]
    fn the_last_replica_of_a_degraded_log_stays_on_its_device() {
        let pin = |device, segment, replica| Pin {
            device: Uuid::from_u128(device),
            segment: SegmentId(segment),
            replica,
        };
        let device = |pins: &[Pin], replica, is_urgent, free: &[u32]| {
            let request = Request {
                segment: SegmentId(9),
                replica,
                replicas: StoreSet::first(2),
                is_urgent,
                excluded: &[],
                pins,
                overused: None,
            };
            choose(&request, &candidates(free)).map(|device| device.as_u128())
        };
        let healthy = [pin(0, 2, 1), pin(1, 2, 0)];
        assert_eq!(device(&healthy, 1, false, &[1, 9, 9]), Some(2));
        assert_eq!(device(&healthy, 1, true, &[1, 9, 9]), Some(0));
        // Segment 2 is to restore the second replica, but the log still writes segment 1.
        let degraded = [pin(0, 2, 1), pin(1, 2, 0), pin(0, 1, 1)];
        assert_eq!(device(&degraded, 1, false, &[1, 9, 9]), Some(0));
        assert_eq!(device(&degraded, 0, false, &[9, 0, 0]), None);
    }
}
