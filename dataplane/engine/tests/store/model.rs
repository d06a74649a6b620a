//! A model of the operations requested from and acknowledged by a store, which defines its valid states after
//! a crash.

use std::collections::BTreeMap;

use ashlar_engine::chunks::{Chunk, Chunks, Seal, StoreError};
use ashlar_engine::ids::{ChunkId, Epoch, LaneId, LaneKey, SegmentId, SegmentKind, SegmentSecret};
use ashlar_engine::store::ChunkStore;
use ashlar_env::{Disk, Env};

/// Returns the id of the log chunk for `segment` of lane `key`.
pub fn id(key: u64, segment: u64) -> ChunkId {
    let lane = LaneId { key: LaneKey(key), index: 0 };
    ChunkId::original(lane, SegmentId(segment), SegmentKind::Log, 0)
}

/// Returns the test pattern byte at offset `at` of a chunk. The pattern differs per chunk and granule.
fn byte(id: ChunkId, incarnation: u64, at: u32) -> u8 {
    let seed = id.lane.key.0 * 31 + id.segment.0 * 7 + incarnation * 131 + u64::from(at / 512) * 17;
    (seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 56) as u8
}

/// Fills `bytes` with the chunk's test pattern, starting at offset `at`.
pub fn fill(id: ChunkId, incarnation: u64, at: u32, bytes: &mut [u8]) {
    for (offset, to) in (at..).zip(bytes) {
        *to = byte(id, incarnation, offset);
    }
}

/// The state of a request: not issued, issued, or acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request<T> {
    None,
    Issued(T),
    Acknowledged(T),
}

#[derive(Clone, Debug)]
struct ChunkModel {
    epoch: u64,
    /// Distinguishes successive chunks that have the same id.
    incarnation: u64,
    created: Request<()>,
    /// Acknowledged appends by offset.
    appended: BTreeMap<u32, u32>,
    sealed: Request<Seal>,
    deleted: Request<()>,
}

/// The expected state of all chunks and fences.
#[derive(Clone, Default)]
pub struct Model {
    chunks: BTreeMap<ChunkId, ChunkModel>,
    fences: BTreeMap<u64, (u64, u64)>,
    incarnations: u64,
    /// Number of acknowledgements verified after crashes.
    pub checked: u64,
}

impl Model {
    pub fn create(&mut self, id: ChunkId, epoch: u64) -> u64 {
        self.incarnations += 1;
        let known = ChunkModel {
            epoch,
            incarnation: self.incarnations,
            created: Request::Issued(()),
            appended: BTreeMap::new(),
            sealed: Request::None,
            deleted: Request::None,
        };
        self.chunks.insert(id, known);
        self.incarnations
    }

    fn known(&mut self, id: ChunkId) -> &mut ChunkModel {
        self.chunks.get_mut(&id).expect("the model knows the chunk")
    }

    pub fn created(&mut self, id: ChunkId) {
        self.known(id).created = Request::Acknowledged(());
    }

    pub fn appended(&mut self, id: ChunkId, at: u32, len: u32) {
        self.known(id).appended.insert(at, len);
    }

    pub fn seal(&mut self, id: ChunkId, seal: Seal) {
        self.known(id).sealed = Request::Issued(seal);
    }

    pub fn sealed(&mut self, id: ChunkId, seal: Seal) {
        self.known(id).sealed = Request::Acknowledged(seal);
    }

    pub fn delete(&mut self, id: ChunkId) {
        self.known(id).deleted = Request::Issued(());
    }

    pub fn deleted(&mut self, id: ChunkId) {
        self.known(id).deleted = Request::Acknowledged(());
    }

    pub fn fence(&mut self, key: u64, epoch: u64) {
        self.fences.entry(key).or_default().1 = epoch;
    }

    pub fn fenced(&mut self, key: u64, epoch: u64) {
        self.fences.entry(key).or_default().0 = epoch;
    }

    /// Checks a store against its acknowledgements. The observed state then becomes the expected state.
    pub async fn check<E: Env, D: Disk>(&mut self, env: &E, store: &ChunkStore<E, D>) -> Result<(), String> {
        if !store.lost().is_empty() {
            return Err(format!("lost slots: {:?}", store.report()));
        }
        let found = store.list(None);
        for stat in &found {
            if !self.chunks.contains_key(&stat.id) {
                return Err(format!("{:?} was never created", stat.id));
            }
        }
        for (&id, known) in &mut self.chunks {
            match (store.open(id), known.created, known.deleted) {
                (None, Request::Acknowledged(()), Request::None) => return Err(format!("{id:?} is gone")),
                (Some(_), _, Request::Acknowledged(())) => {
                    return Err(format!("{id:?} reappeared after its deletion"));
                }
                (None, ..) => known.deleted = Request::Acknowledged(()),
                (Some(chunk), ..) => {
                    (known.created, known.deleted) = (Request::Acknowledged(()), Request::None);
                    self.checked += check_chunk(env, id, known, &chunk, store).await?;
                }
            }
        }
        self.chunks.retain(|_, known| known.deleted == Request::None);
        let free = store.info().slots - found.len() as u32;
        if store.info().free != free {
            return Err(format!("{} slots are free and should be {free}", store.info().free));
        }
        self.check_fences(store).await
    }

    async fn check_fences<E: Env, D: Disk>(&mut self, store: &ChunkStore<E, D>) -> Result<(), String> {
        let fences: BTreeMap<u64, u64> =
            store.fences().into_iter().map(|entry| (entry.key.0, entry.epoch.0)).collect();
        for (key, (acknowledged, requested)) in &mut self.fences {
            let fence = fences.get(key).copied().unwrap_or(0);
            if !(*acknowledged..=*requested).contains(&fence) {
                return Err(format!(
                    "the fence of {key} is {fence}, acknowledged {acknowledged}, requested {requested}"
                ));
            }
            (*acknowledged, *requested) = (fence, fence);
            if fence > 0 {
                let stale = store.create(id(*key, 9999), Epoch(fence - 1), SegmentSecret::NONE).await;
                if stale.err() != Some(StoreError::Fenced { fence }) {
                    return Err(format!("a writer below the fence of {key} was admitted"));
                }
            }
            self.checked += 1;
        }
        Ok(())
    }
}

async fn check_chunk<E: Env, D: Disk>(
    env: &E,
    id: ChunkId,
    known: &mut ChunkModel,
    chunk: &<ChunkStore<E, D> as Chunks>::Chunk,
    store: &ChunkStore<E, D>,
) -> Result<u64, String> {
    let stat = store.stat(id).ok_or("a chunk without a stat")?;
    if stat.epoch != Epoch(known.epoch) {
        return Err(format!("{id:?} has epoch {:?}", stat.epoch));
    }
    match (stat.sealed, known.sealed) {
        (None, Request::None | Request::Issued(_)) => known.sealed = Request::None,
        (Some(seal), Request::Issued(requested)) if seal == requested => {
            known.sealed = Request::Acknowledged(seal)
        }
        (Some(seal), Request::Acknowledged(acknowledged)) if seal == acknowledged => {}
        (found, request) => return Err(format!("{id:?} is sealed {found:?}, and was: {request:?}")),
    }
    let end = stat.sealed.map_or(u32::MAX, |seal| seal.length);
    for (&at, &len) in known.appended.range(..end) {
        let len = len.min(end - at);
        let buf = env.buffers().alloc(len as usize).await;
        let data = chunk.read(at, buf).await.map_err(|error| format!("{id:?}: {error}"))?;
        let mut wanted = vec![0; len as usize];
        fill(id, known.incarnation, at, &mut wanted);
        if data[..] != wanted[..] {
            return Err(format!("{id:?} has wrong data at {at}"));
        }
    }
    Ok(known.appended.len() as u64 + 2)
}
