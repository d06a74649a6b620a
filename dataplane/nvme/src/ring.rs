//! A submission queue and its completion queue: rings in control memory, phase tags, doorbells.

use crate::command::{self, Entry};
use crate::completion::{self, Completion};
use crate::layout::Layout;
use crate::platform::Platform;
use crate::register::{head_doorbell, tail_doorbell};

/// The submission and completion rings of one queue pair.
#[derive(Clone, Debug)]
pub(crate) struct Ring {
    id: u16,
    depth: u16,
    submissions_at: usize,
    completions_at: usize,
    tail: u16,
    /// The tail last written to the doorbell.
    rung_tail: u16,
    head: u16,
    rung_head: u16,
    /// The phase tag that marks a new completion.
    phase: bool,
}

/// The doorbell configuration: registers only, or shadow doorbells in memory as well.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Doorbells {
    pub(crate) stride_bytes: u32,
    /// Whether shadow doorbells are enabled (Doorbell Buffer Config).
    pub(crate) shadow: bool,
}

impl Ring {
    pub(crate) fn new(id: u16, depth: u16, submissions_at: usize, completions_at: usize) -> Self {
        Self {
            id,
            depth,
            submissions_at,
            completions_at,
            tail: 0,
            rung_tail: 0,
            head: 0,
            rung_head: 0,
            phase: true,
        }
    }

    pub(crate) fn id(&self) -> u16 {
        self.id
    }

    pub(crate) fn depth(&self) -> u16 {
        self.depth
    }

    pub(crate) fn submissions_at(&self) -> usize {
        self.submissions_at
    }

    pub(crate) fn completions_at(&self) -> usize {
        self.completions_at
    }

    /// Resets the ring positions after the rings were emptied.
    pub(crate) fn rewind(&mut self) {
        *self = Self::new(self.id, self.depth, self.submissions_at, self.completions_at);
    }

    /// Empties both rings. The queue pair must not be in use by the controller.
    pub(crate) fn reset<P: Platform>(&mut self, platform: &mut P, depth: u16) {
        *self = Self::new(self.id, depth, self.submissions_at, self.completions_at);
        for at in 0..usize::from(depth) {
            let at = self.completions_at + at * completion::ENTRY_BYTES;
            platform.store(at, &[0; completion::ENTRY_BYTES]);
        }
    }

    /// Appends an entry. The caller keeps fewer than `depth` commands in flight, so the ring cannot overflow.
    pub(crate) fn push<P: Platform>(&mut self, platform: &mut P, entry: &Entry) {
        let at = self.submissions_at + usize::from(self.tail) * command::ENTRY_BYTES;
        platform.store(at, &entry.0);
        self.tail = (self.tail + 1) % self.depth;
    }

    /// Returns true if entries were appended since the doorbell was last rung.
    pub(crate) fn needs_doorbell(&self) -> bool {
        self.tail != self.rung_tail
    }

    /// Rings the tail and head doorbells if they changed, with at most one write each for the whole batch.
    pub(crate) fn ring_doorbell<P: Platform>(&mut self, platform: &mut P, doorbells: Doorbells) {
        if self.tail != self.rung_tail {
            let slot = 2 * u32::from(self.id);
            let register = tail_doorbell(self.id, doorbells.stride_bytes);
            write_doorbell(platform, doorbells, (slot, register), self.rung_tail, self.tail);
            self.rung_tail = self.tail;
        }
        if self.head != self.rung_head {
            let slot = 2 * u32::from(self.id) + 1;
            let register = head_doorbell(self.id, doorbells.stride_bytes);
            write_doorbell(platform, doorbells, (slot, register), self.rung_head, self.head);
            self.rung_head = self.head;
        }
    }

    /// Consumes the next completion if its phase tag marks it as new.
    pub(crate) fn pop<P: Platform>(&mut self, platform: &mut P, check_phase: bool) -> Option<Completion> {
        let at = self.completions_at + usize::from(self.head) * completion::ENTRY_BYTES;
        let last = platform.load_u32(at + 12);
        if check_phase && (last & (1 << 16) != 0) != self.phase {
            return None;
        }
        let mut bytes = [0; completion::ENTRY_BYTES];
        platform.load(at, &mut bytes);
        // Keep the dword whose phase tag was checked: the controller may be changing the entry.
        bytes[12..].copy_from_slice(&last.to_le_bytes());
        self.head += 1;
        if self.head == self.depth {
            self.head = 0;
            self.phase = !self.phase;
        }
        Some(Completion::parse(&bytes))
    }
}

/// Publishes a new doorbell value. With shadow doorbells, the register is written only if the controller's
/// event index lies between the old value and the new one.
fn write_doorbell<P: Platform>(
    platform: &mut P,
    doorbells: Doorbells,
    (slot, register): (u32, u32),
    old: u16,
    new: u16,
) {
    // The admin queue always uses the registers.
    if !doorbells.shadow || slot < 2 {
        platform.write_register(register, u32::from(new));
        return;
    }
    let at = (slot * doorbells.stride_bytes) as usize;
    // The controller may poll at any time, so the entries must be visible before the shadow doorbell.
    platform.barrier();
    platform.store(Layout::DOORBELLS + at, &u32::from(new).to_le_bytes());
    platform.barrier();
    let wanted = platform.load_u32(Layout::EVENT_INDEXES + at) as u16;
    if new.wrapping_sub(wanted).wrapping_sub(1) < new.wrapping_sub(old) {
        platform.write_register(register, u32::from(new));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::nvm;
    use crate::testing::MockPlatform;

    const PLAIN: Doorbells = Doorbells { stride_bytes: 4, shadow: false };

    fn complete(platform: &mut MockPlatform, at: usize, cid: u16, phase: bool) {
        let mut entry = [0; 16];
        entry[12..].copy_from_slice(&(u32::from(cid) | u32::from(phase) << 16).to_le_bytes());
        platform.store(at, &entry);
    }

    #[test]
    fn the_phase_flips_when_the_ring_wraps() {
        let mut platform = MockPlatform::new(16);
        let mut ring = Ring::new(1, 3, 0, 4096);
        ring.reset(&mut platform, 3);
        assert_eq!(ring.pop(&mut platform, true), None);
        for round in 0..4 {
            for slot in 0..3 {
                complete(&mut platform, 4096 + slot * 16, slot as u16, round % 2 == 0);
                assert_eq!(ring.pop(&mut platform, true).map(|c| c.cid), Some(slot as u16));
                assert_eq!(ring.pop(&mut platform, true), None, "an entry from the previous pass is not new");
            }
        }
    }

    #[test]
    fn one_doorbell_for_many_submissions() {
        let mut platform = MockPlatform::new(16);
        let mut ring = Ring::new(1, 8, 0, 4096);
        for _ in 0..5 {
            ring.push(&mut platform, &Entry::new(nvm::FLUSH));
        }
        ring.ring_doorbell(&mut platform, PLAIN);
        ring.ring_doorbell(&mut platform, PLAIN);
        assert_eq!(platform.writes, [(0x1008, 5)]);
    }

    #[test]
    fn shadow_doorbells_write_the_register_only_past_the_event_index() {
        let mut platform = MockPlatform::new(16);
        let mut ring = Ring::new(1, 8, 0, 4096);
        let doorbells = Doorbells { stride_bytes: 4, shadow: true };
        ring.push(&mut platform, &Entry::new(nvm::FLUSH));
        ring.ring_doorbell(&mut platform, doorbells);
        assert_eq!(platform.writes, [(0x1008, 1)], "event index 0 was passed");
        ring.push(&mut platform, &Entry::new(nvm::FLUSH));
        ring.ring_doorbell(&mut platform, doorbells);
        assert_eq!(platform.writes.len(), 1, "the controller polls the shadow doorbell");
        assert_eq!(platform.load_u32(Layout::DOORBELLS + 8), 2);
        platform.store(Layout::EVENT_INDEXES + 8, &2_u32.to_le_bytes());
        ring.push(&mut platform, &Entry::new(nvm::FLUSH));
        ring.ring_doorbell(&mut platform, doorbells);
        assert_eq!(platform.writes.len(), 2);
    }
}
