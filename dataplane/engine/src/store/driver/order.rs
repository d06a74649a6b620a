//! The order of the changes to a chunk, which take two ways through the node.
//!
//! Each way is FIFO. A request that would take another way than those in flight for its chunk waits until they have
//! completed. That costs no time in practice, because a seal or a deletion waits for the appends in flight anyway.
//!
//! Only the changes of one writer are ordered. A fence orders those of different epochs, and a new owner must not wait for
//! an append that hangs on a device which it has left behind.

use std::collections::VecDeque;

use rustc_hash::FxHashMap;

use crate::ids::{ChunkId, Epoch};

/// A chunk, and the epoch in which it is changed.
pub(super) type Writer = (ChunkId, Epoch);

/// The way of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Way {
    /// An append goes straight to the driver.
    Direct,
    /// A creation, a seal or a deletion passes through the pool.
    ThroughPool,
}

/// The changes that one reactor has in flight, and the requests of type `T` that wait for them.
pub(super) struct ChangeOrder<T> {
    chunks: FxHashMap<Writer, InFlight<T>>,
}

struct InFlight<T> {
    way: Way,
    count: usize,
    waiting: VecDeque<(Way, T)>,
}

impl<T> Default for ChangeOrder<T> {
    fn default() -> Self {
        Self { chunks: FxHashMap::default() }
    }
}

impl<T> ChangeOrder<T> {
    /// Returns true if no change of `writer` is in flight.
    pub fn is_idle(&self, writer: Writer) -> bool {
        !self.chunks.contains_key(&writer)
    }

    /// Returns `request` if it may be sent now. Otherwise [`Self::finish`] returns it later.
    pub fn admit(&mut self, writer: Writer, way: Way, request: T) -> Option<T> {
        let chunk = self.chunks.entry(writer).or_insert(InFlight { way, count: 0, waiting: VecDeque::new() });
        if chunk.way != way || !chunk.waiting.is_empty() {
            chunk.waiting.push_back((way, request));
            return None;
        }
        chunk.count += 1;
        Some(request)
    }

    /// Records that a change of `writer` has completed. Returns the requests that may be sent now, in order.
    pub fn finish(&mut self, writer: Writer) -> Vec<T> {
        let chunk = self.chunks.get_mut(&writer).expect("the change was admitted");
        chunk.count -= 1;
        if chunk.count > 0 {
            return Vec::new();
        }
        let Some(&(way, _)) = chunk.waiting.front() else {
            self.chunks.remove(&writer);
            return Vec::new();
        };
        (chunk.way, chunk.count) = (way, chunk.waiting.iter().take_while(|next| next.0 == way).count());
        chunk.waiting.drain(..chunk.count).map(|(_, request)| request).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::Way::{Direct, ThroughPool};
    use super::*;
    use crate::ids::{LaneKey, SegmentId};
    use crate::store::table::first_of;

    #[test]
    fn a_request_waits_for_those_of_its_chunk_on_the_other_way() {
        let (mut order, id) = (ChangeOrder::default(), (first_of(LaneKey(1)), Epoch(1)));
        let ways = [Direct, Direct, ThroughPool, ThroughPool, Direct];
        let sent: Vec<_> = (0..).zip(ways).filter_map(|(number, way)| order.admit(id, way, number)).collect();
        assert_eq!(sent, [0, 1]);
        for other in [(ChunkId { segment: SegmentId(2), ..id.0 }, id.1), (id.0, Epoch(2))] {
            assert_eq!(order.admit(other, ThroughPool, 9), Some(9));
        }
        assert_eq!(ways.map(|_| order.finish(id)), [vec![], vec![2, 3], vec![], vec![4], vec![]]);
        assert!(order.is_idle(id));
    }
}
