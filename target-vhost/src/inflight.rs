//! The record of the requests that a device has taken from its queues and not completed.
//!
//! It is shared memory that the front end retains, without interpreting it, and passes to the node's next process. After
//! [`MAGIC`], it has a 16-bit state for each possible head descriptor of each possible queue. Every change of a request's
//! state is one store, so the process may die at any point.

use ashlar_env::ipc::{MemoryFault, SharedMemory};

use crate::wire::{QUEUE_SIZE_MAX, QUEUES_MAX};

/// The start of the record, which identifies its format.
pub(crate) const MAGIC: [u8; 8] = *b"ASHLARq1";
const QUEUE_BYTES: u64 = 2 * QUEUE_SIZE_MAX as u64;
/// The size of the record.
pub(crate) const BYTES: u64 = MAGIC.len() as u64 + QUEUES_MAX as u64 * QUEUE_BYTES;

const IDLE: u16 = 0;
const STARTED: u16 = 1;

/// Returns the state of a request whose completion is about to raise the used index from `used_index`. One bit of the
/// index suffices to tell whether that has happened.
const fn completing(used_index: u16) -> u16 {
    2 + used_index % 2
}

/// The record of one queue. Without memory, it records nothing.
pub(crate) struct Inflight<'a, M> {
    pub memory: Option<&'a M>,
    pub queue: usize,
}

impl<M: SharedMemory> Inflight<'_, M> {
    fn offset(&self, head: u16) -> u64 {
        MAGIC.len() as u64 + self.queue as u64 * QUEUE_BYTES + 2 * u64::from(head)
    }

    #[inline]
    fn set(&self, head: u16, state: u16) -> Result<(), MemoryFault> {
        self.memory.map_or(Ok(()), |memory| memory.store(self.offset(head), state))
    }

    /// Records that the request at `head` was taken from the available ring.
    #[inline]
    pub fn start(&self, head: u16) -> Result<(), MemoryFault> {
        self.set(head, STARTED)
    }

    /// Records the completion of the request at `head`. `publish` must raise the used index from `used_index`.
    #[inline]
    pub fn complete(
        &self,
        head: u16,
        used_index: u16,
        publish: impl FnOnce() -> Result<(), MemoryFault>,
    ) -> Result<(), MemoryFault> {
        self.set(head, completing(used_index))?;
        publish()?;
        self.set(head, IDLE)
    }

    /// Returns the heads of the requests whose completion the guest has not been shown, or `None` without a record.
    pub fn recover(&self, size: u16, used_index: u16) -> Result<Option<Vec<u16>>, MemoryFault> {
        let Some(memory) = self.memory else { return Ok(None) };
        let mut heads = Vec::new();
        for head in 0..size {
            match memory.load(self.offset(head))? {
                IDLE => {}
                state if state == STARTED || state == completing(used_index) => {
                    self.start(head)?;
                    heads.push(head);
                }
                _ => self.set(head, IDLE)?,
            }
        }
        Ok(Some(heads))
    }
}

#[cfg(test)]
mod tests {
    use ashlar_sim::SimMemory;

    use super::*;

    #[test]
    fn a_request_is_repeated_unless_its_completion_was_published() {
        for (used_index, is_published) in [(6, false), (6, true), (u16::MAX, false), (u16::MAX, true)] {
            let memory = SimMemory::new(BYTES);
            let inflight = Inflight { memory: Some(&memory), queue: usize::from(QUEUES_MAX) - 1 };
            for head in [0, 5, 1023] {
                inflight.start(head).unwrap();
            }
            inflight.complete(0, used_index - 1, || Ok(())).unwrap();
            // The process dies just before or after the store to the used index.
            assert_eq!(inflight.complete(5, used_index, || Err(MemoryFault)), Err(MemoryFault));
            let used_index = used_index.wrapping_add(is_published.into());
            let expected = if is_published { vec![1023] } else { vec![5, 1023] };
            assert_eq!(inflight.recover(1024, used_index), Ok(Some(expected.clone())));
            // Other requests complete before the next process dies too.
            assert_eq!(inflight.recover(1024, used_index.wrapping_add(1)), Ok(Some(expected)));
            assert_eq!(Inflight { queue: 0, ..inflight }.recover(1024, used_index), Ok(Some(Vec::new())));
        }
    }
}
