//! Copies of a segment that is damaged in the same place in all replicas.
//!
//! Such damage must not keep the rest of the segment from being rebuilt or moved. The copy has every record, batch and
//! block that some replica has intact. The map has the checksum of each block, so reads of the others keep failing.

use ashlar_env::buf::PoolPlan;
use ashlar_env::spawn::yield_now;
use ashlar_env::{BufPool, Env};

use crate::chunks::Chunks;
use crate::format::merge::{find_header, merge_batch, merge_record};
use crate::format::unit::{CheckUnit, Unit};
use crate::ids::{SegmentId, SegmentKind};
use crate::lane::segment_reader::{PIECE_BYTES, SegmentReader};
use crate::log::Inventory;
use crate::salvage::read_skipping_bad_sectors;

/// How often each replica is read. A read error or wrong data may be transient.
pub(crate) const READS: usize = 3;

impl<E: Env, C: Chunks> SegmentReader<E, C> {
    /// Assembles a sealed segment of `len` bytes despite damage. Also returns true if the result is intact. Returns `None`
    /// if a replica that may lack the damage is unreachable, if nothing can be read, or if a replica that must move may
    /// have returned other data than it stores.
    pub(crate) async fn assemble_damaged(
        &self,
        segment: SegmentId,
        kind: SegmentKind,
        len: u32,
    ) -> Option<(Vec<u8>, bool)> {
        let secret = self.base.segments.secret(segment)?;
        let copies = self.read_replicas(segment, len).await?;
        let align_bytes = self.base.align_bytes;
        let mut bytes = Vec::with_capacity(len as usize);
        let mut has_valid_header = false;
        let mut is_intact = true;
        while bytes.len() < len as usize {
            let at = bytes.len();
            let rests: Vec<_> = copies.iter().map(|copy| &copy[at..len as usize]).collect();
            let unit =
                rests.iter().find_map(|rest| match self.check_unit(secret, kind, at as u32..len, rest) {
                    Unit::Intact(total) => Some(rest[..total].to_vec()),
                    _ => None,
                });
            let unit = unit.or_else(|| {
                let key = secret.at(at as u32);
                rests.iter().find_map(|rest| match kind {
                    SegmentKind::Log => {
                        merge_record(&find_header(rest, secret, at as u32, align_bytes)?, &rests)
                    }
                    _ => merge_batch(rest, &rests, key, align_bytes),
                })
            });
            has_valid_header |= unit.is_some();
            let unit = unit.unwrap_or_else(|| most_plausible(&rests, align_bytes).to_vec());
            is_intact &= matches!(self.check_unit(secret, kind, at as u32..len, &unit), Unit::Intact(_));
            bytes.extend(unit);
            yield_now().await;
        }
        // Misdirected reads return zeros, or other bytes each time. A move would delete the intact data behind them.
        let segments = &self.base.segments;
        let is_implausible = !has_valid_header
            && !segments.moving_replicas(segment).is_empty()
            && (copies.len() > segments.chunks_found(segment) || bytes.iter().all(|byte| *byte == 0));
        (!is_implausible).then_some((bytes, is_intact))
    }

    /// Returns the distinct results of reading the replicas of `segment`, with zeros in place of unreadable sectors.
    async fn read_replicas(&self, segment: SegmentId, len: u32) -> Option<Vec<Vec<u8>>> {
        let segments = &self.base.segments;
        let mut copies = Vec::new();
        let stores = segments.stores_of(segment).with(segments.copyset_of(segment));
        for store in stores.iter().map(|at| segments.store(at)) {
            let inventory = segments.with_timeout(store.refresh_listing(self.base.id.key)).await.ok()?;
            (inventory != Inventory::Partial).then_some(())?;
        }
        // Only the chunks that are located now are read. If node B returned during the reads, the check after them would find
        // nothing unreachable, and a damaged copy would replace B's intact chunk, which nobody has read.
        (!segments.has_unreachable_source(segment)).then_some(())?;
        let sources = segments.sources(segment);
        let align = segments.align_bytes();
        let cipher = (segments.cipher(), segment);
        let pool = BufPool::on_heap(PoolPlan { limits: [1; 5] });
        let mut has_read_any = false;
        for replica in std::iter::repeat_n(sources, READS).flatten() {
            let mut copy = Vec::with_capacity(len as usize);
            for at in (0..len).step_by(PIECE_BYTES) {
                let range = (at, (len - at).min(PIECE_BYTES as u32).next_multiple_of(align));
                let read = read_skipping_bad_sectors(&replica.chunk, cipher, &pool, range, align, &mut copy);
                let unreadable_bytes =
                    segments.read_unless_unresponsive(segment, replica.store_number, read).await?.ok()?;
                has_read_any |= unreadable_bytes < range.1;
            }
            if !copies.contains(&copy) {
                copies.push(copy);
            }
        }
        // A disk that fails every read may only have a bad cable. A copy of zeros would save nothing, and replace its data.
        (has_read_any && !segments.has_unreachable_source(segment)).then_some(copies)
    }
}

/// Returns the first sector of one of `rests`, where no header says what it should be: the one that most of them agree
/// on, apart from zeros.
fn most_plausible<'a>(rests: &[&'a [u8]], sector_bytes: usize) -> &'a [u8] {
    let sectors = || rests.iter().map(|rest| &rest[..sector_bytes.min(rest.len())]);
    let rank =
        |sector: &&[u8]| (sector.iter().any(|byte| *byte != 0), sectors().filter(|it| it == sector).count());
    sectors().max_by_key(rank).expect("there is a replica")
}
