//! The changes of compaction that checkpoints must make durable: the open relocation targets, and whether a
//! committed checkpoint has all relocations and rewritten addresses.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::lane::LaneError;
use crate::lane::batch_stream::{BatchWriter, Stream, StreamStatus};
use crate::lane::config::RELOCATION_STREAMS_MAX;

/// The relocation streams, one per age class, which keep hot data apart from cold data.
pub(super) type Streams<C> = [Option<Stream<C>>; RELOCATION_STREAMS_MAX];

/// The relocations and rewritten addresses that checkpoints have yet to record.
pub(crate) struct Relocations<E: Env, C: Chunks> {
    batches: Rc<BatchWriter<E, C>>,

    /// The streams that relocated data is written to. A running round takes them.
    streams: RefCell<Streams<C>>,
    /// True if the last committed checkpoint records every relocation.
    are_committed: Cell<bool>,
    /// True if maps contain rewritten block addresses that no committed checkpoint has yet.
    has_uncommitted_addresses: Cell<bool>,
}

impl<E: Env, C: Chunks> Relocations<E, C> {
    pub(crate) fn new(batches: &Rc<BatchWriter<E, C>>) -> Self {
        Self {
            batches: Rc::clone(batches),
            streams: RefCell::default(),
            are_committed: Cell::default(),
            has_uncommitted_addresses: Cell::default(),
        }
    }

    /// Seals the relocation targets that are open. The next round starts new ones.
    pub(crate) async fn seal_streams(&self) -> Result<(), LaneError> {
        for stream in self.streams.take().into_iter().flatten() {
            self.batches.seal_stream(stream).await?;
        }
        Ok(())
    }

    /// Records that data is about to be relocated, and lends the streams to the compaction round.
    pub(super) fn begin_round(&self) -> Streams<C> {
        self.are_committed.set(false);
        self.streams.take()
    }

    /// Takes the streams back from a compaction round.
    pub(super) fn end_round(&self, streams: Streams<C>) {
        let others = self.streams.replace(streams);
        assert!(others.iter().all(Option::is_none), "two compaction rounds have overlapped");
    }

    /// Returns true if the last committed checkpoint records every relocation.
    pub(super) fn are_committed(&self) -> bool {
        self.are_committed.get()
    }

    /// Records that the address of a block has been rewritten.
    pub(super) fn note_readdressed(&self) {
        self.has_uncommitted_addresses.set(true);
    }

    /// Returns the status of the open relocation streams; none while a round is writing to them.
    pub(crate) fn streams(&self) -> Vec<StreamStatus> {
        self.streams.borrow().iter().flatten().map(Stream::status).collect()
    }

    /// Returns true if a crash would revert readdressed blocks. The log must not refer to their new
    /// addresses, and only a full checkpoint can persist them.
    pub(crate) fn has_uncommitted_addresses(&self) -> bool {
        self.has_uncommitted_addresses.get()
    }

    /// Records that a committed checkpoint has all relocations and rewritten addresses so far.
    pub(crate) fn checkpoint_committed(&self) {
        self.are_committed.set(true);
        self.has_uncommitted_addresses.set(false);
    }
}
