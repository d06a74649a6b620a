//! Tracks the updates of one volume across hosts and sessions, for the rule against late writes.
//!
//! The register checker lets an unanswered write take effect at any time. A cluster promises more: once a host
//! has given up a write, and a later write of that host to the same block has completed, no read returns the
//! first one.

use std::collections::BTreeMap;
use std::ops::Range;

use super::Value;

/// A position in the order of events.
pub type Tick = u64;

/// A command that changes blocks.
#[derive(Clone, Debug)]
pub struct Update {
    /// The host that sent it.
    pub host: u32,
    /// The blocks that it changes.
    pub blocks: Range<u64>,
    /// The value that it gives them.
    pub value: Value,
}

/// The updates of one volume.
#[derive(Default)]
pub struct Updates {
    now: Tick,
    /// The updates that a host still waits for, by their start.
    live: BTreeMap<Tick, Update>,
    /// The updates that were given up, with the time of that.
    abandoned: Vec<(Tick, Update)>,
    /// For a block and a value: the time from which no new read may return it.
    superseded: BTreeMap<(u64, Value), Tick>,
}

impl Updates {
    /// Returns a time after all earlier events.
    pub fn tick(&mut self) -> Tick {
        self.now += 1;
        self.now
    }

    /// Records the start of an update, and returns the time that identifies it.
    pub fn begin(&mut self, update: Update) -> Tick {
        let began = self.tick();
        self.live.insert(began, update);
        began
    }

    /// Records the acknowledgement of an update. Returns true if it has superseded an abandoned one.
    pub fn complete(&mut self, began: Tick) -> bool {
        let (update, now, before) = (self.end(began), self.tick(), self.superseded.len());
        for (_, old) in self.abandoned.iter().filter(|(at, old)| *at < began && old.host == update.host) {
            for lba in old.blocks.start.max(update.blocks.start)..old.blocks.end.min(update.blocks.end) {
                self.superseded.entry((lba, old.value)).or_insert(now);
            }
        }
        self.superseded.len() > before
    }

    /// Records that the host has closed the update's session, or has received an error for it.
    pub fn abandon(&mut self, began: Tick) {
        let (update, now) = (self.end(began), self.tick());
        // Zeros do not identify the update that wrote them.
        if update.value != Value::ZERO {
            self.abandoned.push((now, update));
        }
    }

    /// Stops tracking an update.
    pub fn end(&mut self, began: Tick) -> Update {
        self.live.remove(&began).expect("an update ends once")
    }

    /// Returns true if a read that started at `began` must not find `value` in block `lba`.
    pub fn is_superseded(&self, lba: u64, value: Value, began: Tick) -> bool {
        self.superseded.get(&(lba, value)).is_some_and(|since| *since < began)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_write_of_the_same_host_supersedes() {
        let write = |host, blocks, value| Update { host, blocks, value: Value(value) };
        let mut updates = Updates::default();
        let old = updates.begin(write(1, 0..4, 1));
        let concurrent = updates.begin(write(1, 0..1, 2));
        updates.abandon(old);
        let (other_host, retry) = (updates.begin(write(2, 1..2, 3)), updates.begin(write(1, 2..3, 4)));
        let early_read = updates.tick();
        assert_eq!([concurrent, other_host, retry].map(|it| updates.complete(it)), [false, false, true]);
        let read = updates.tick();
        assert_eq!(
            [0, 1, 2, 3].map(|lba| updates.is_superseded(lba, Value(1), read)),
            [false, false, true, false]
        );
        assert!(!updates.is_superseded(2, Value(1), early_read));
    }
}
