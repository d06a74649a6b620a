//! Online check of whole shards. Reading the blocks of a healthy stripe never touches its parity.

use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Env;

use super::{CORRUPTIONS_MAX, CorruptionLocation, Pass};
use crate::chunks::{Chunk, Chunks};
use crate::lane::LaneError;
use crate::lane::pacing::rebuild_budget::RebuildBudget;
use crate::stripe::Stripe;

impl<E: Env, C: Chunks> Pass<'_, E, C> {
    /// Verifies the reachable shards of all stripes, and rebuilds the corrupt ones where possible.
    pub(super) async fn verify_shards(&self) -> Result<(), LaneError> {
        for stripe in self.verifier.base.segments.stripes().all().await {
            // A read error may be transient, so a second read must confirm it.
            if !self.corrupt_shards(&stripe).await.is_empty() {
                for index in self.corrupt_shards(&stripe).await {
                    self.repair_and_report_shard(&stripe, index).await;
                }
            }
            self.verifier.base.check()?;
        }
        Ok(())
    }

    /// Reads the shards of `stripe`, and returns the indexes of the corrupt ones.
    async fn corrupt_shards(&self, stripe: &Stripe<C::Chunk>) -> Vec<u8> {
        // A stripe that has been freed may have been overwritten.
        let is_live = || !stripe.sources().is_empty();
        let pace = async |len: usize, took: Duration| {
            let delay = self.account_read(len as u64, took);
            self.verifier.base.sleep(delay).await;
        };
        if is_live() {
            self.verifier.shards.verify_stripe(stripe, pace).await;
        }
        let is_corrupt =
            |index: u8| stripe.shard(index).is_some_and(|it| it.is_corrupt && !it.chunk.is_failing());
        stripe.indexes().filter(|index| is_live() && is_corrupt(*index)).collect()
    }

    async fn repair_and_report_shard(&self, stripe: &Rc<Stripe<C::Chunk>>, index: u8) {
        let slot = match stripe.shard(index) {
            Some(shard) => shard.chunk.device_slot().await,
            None => None,
        };
        // A failure leaves the shard corrupt, which is reported below.
        let _ =
            self.verifier.shards.rebuild_shard(&(Rc::clone(stripe), index), &RebuildBudget::default()).await;
        self.verifier.requests.submit_copies();
        if stripe.sources().is_empty() {
            return;
        }
        let segment = stripe.record().number;
        let repaired = stripe.shard(index).is_some_and(|shard| shard.is_healthy());
        if !repaired {
            self.verifier.findings.record_corrupt_shard(segment, index);
        }
        let mut report = self.report.borrow_mut();
        if report.corrupt_shards.len() < CORRUPTIONS_MAX {
            report
                .corrupt_shards
                .push((CorruptionLocation { slot, segment, replica: index, byte: 0 }, repaired));
        } else {
            report.more_corruptions += u64::from(!repaired);
        }
    }
}
