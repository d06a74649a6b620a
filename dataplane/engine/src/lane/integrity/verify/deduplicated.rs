//! Verifies that the domain's block store has the data that deduplicated entries refer to.
//!
//! One replica is read. The others are verified with the store's own lane.

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::ids::BLOCK_BYTES;
use crate::lane::LaneError;
use crate::map::Entry;

use super::{Corruption, Pass, Reference, Version};

/// Blocks read at a time.
const BATCH_BLOCKS: usize = 32;

impl<E: Env, C: Chunks> Pass<'_, E, C> {
    /// Verifies the deduplicated blocks among `items`.
    pub(super) async fn verify_deduplicated(
        &mut self,
        version: Version,
        items: &[Reference],
    ) -> Result<(), LaneError> {
        let items: Vec<_> = items.iter().copied().filter(|item| item.entry.store_block().is_some()).collect();
        for batch in items.chunks(BATCH_BLOCKS) {
            let began = self.verifier.base.env.now();
            let mismatch = self.find_mismatch(batch).await?;
            self.throttle(began, (batch.len() * BLOCK_BYTES) as u64).await;
            for &item in batch.iter().filter(|_| mismatch.is_some()) {
                // The store frees a block once it has been overwritten here.
                if let Some(what) = self.find_mismatch(&[item]).await?
                    && self.verifier.still_references(version, item).await?
                {
                    let current = Version { snapshot: None, ..version };
                    let in_volume = self.verifier.still_references(current, item).await?;
                    let blocks = item.first..=item.first;
                    self.record(Corruption {
                        in_volume,
                        blocks,
                        what,
                        ..self.verifier.corruption_of(version)
                    });
                }
            }
        }
        Ok(())
    }

    /// Reads `items` from the store, and describes the first one that is corrupt.
    async fn find_mismatch(&self, items: &[Reference]) -> Result<Option<String>, LaneError> {
        self.verifier.base.check()?;
        let entries: Vec<Entry> = items.iter().map(|item| item.entry).collect();
        match self.verifier.dedup.read_deduplicated(&entries, &mut vec![0; items.len() * BLOCK_BYTES]).await {
            Ok(()) => Ok(None),
            Err(LaneError::Corrupt(what)) => Ok(Some(what)),
            Err(_) => {
                Err(LaneError::Unavailable("the block store of the dedup domain is unreachable".into()))
            }
        }
    }
}
