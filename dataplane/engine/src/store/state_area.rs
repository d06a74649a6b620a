//! The state area of a device: a list of payloads that the node can extend or replace. It holds a copy of the control
//! state, and needs neither a slot nor an open store.
//!
//! The area has two halves with the same frames, so that damage to one loses nothing. A replacement rewrites one half
//! after the other, the older first, so a crash leaves either list. It also erases all earlier payloads.

use ashlar_codec::crc32c;
use ashlar_env::buf::{BufPool, MAX_BYTES, PoolPlan};
use ashlar_env::join::join;
use ashlar_env::{Disk, Env};

use super::open::{is_first_superblock, superblock};
use super::{ChunkStore, OpenError};
use crate::chunks::StoreError;
use crate::format::store::{PAGE_BYTES, STATE_HEADER_BYTES, StateFrame, Superblock};

/// Why a payload was not stored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StateError {
    /// It does not fit, or the area must be replaced before it can be extended. Nothing was changed.
    #[error("it does not fit into the {0} bytes that the device has for it")]
    NoRoom(u32),
    /// A write failed. The area has either its earlier payloads, or also the new one.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The contents of one half.
#[derive(Default)]
struct Half {
    /// The payloads up to the first invalid frame.
    payloads: Vec<Vec<u8>>,
    /// The sequence number of the last of them.
    sequence: Option<u64>,
    /// Its end, in bytes.
    intact_bytes: u64,
    /// The end of the frames with a valid header, in bytes.
    used_bytes: u64,
}

/// One buffer at a time.
const PLAN: PoolPlan = PoolPlan { limits: [1; 5] };

/// Reads `bytes` at device offset `at`. Returns `None` after an error.
async fn read<D: Disk>(disk: &D, at: u64, bytes: u64) -> Option<Vec<u8>> {
    let pool = BufPool::on_heap(PLAN);
    let mut all = Vec::new();
    while (all.len() as u64) < bytes {
        let buf = pool.alloc((bytes - all.len() as u64).min(MAX_BYTES as u64) as usize).await;
        all.extend_from_slice(&disk.read(at + all.len() as u64, buf).await.ok()?);
    }
    Some(all)
}

async fn read_half<D: Disk>(disk: &D, superblock: &Superblock, half: usize) -> Half {
    let start = superblock.geometry.state_start(half);
    let limit = u64::from(superblock.geometry.state_bytes);
    let mut found = Half::default();
    let mut last = None::<StateFrame>;
    let mut is_intact = true;
    while found.used_bytes < limit {
        let at = start + found.used_bytes;
        let Some(mut bytes) = read(disk, at, PAGE_BYTES.into()).await else { break };
        let header = bytes.first_chunk().expect("a page is larger than a header");
        let Ok(frame) = StateFrame::decode(header) else { break };
        let space_bytes = StateFrame::space_bytes(frame.payload_bytes.into());
        let follows = |last: StateFrame| {
            (last.sequence.checked_add(1), last.payload_crc) == (Some(frame.sequence), frame.previous)
        };
        if frame.device != superblock.device || space_bytes > limit - found.used_bytes {
            break;
        }
        found.used_bytes += space_bytes;
        is_intact &= last.replace(frame).is_none_or(follows);
        if is_intact {
            let page = u64::from(PAGE_BYTES);
            bytes.extend(read(disk, at + page, space_bytes - page).await.unwrap_or_default());
            let payload = bytes[STATE_HEADER_BYTES..].get(..frame.payload_bytes as usize);
            let payload = payload.filter(|payload| crc32c(payload) == frame.payload_crc);
            is_intact = payload.is_some();
            if let Some(payload) = payload {
                (found.sequence, found.intact_bytes) = (Some(frame.sequence), found.used_bytes);
                found.payloads.push(payload.to_vec());
            }
        }
    }
    found
}

/// Reads both halves, and returns them with the number of the newer one.
async fn read_halves<D: Disk>(disk: &D, superblock: &Superblock) -> ([Half; 2], usize) {
    let halves = [read_half(disk, superblock, 0).await, read_half(disk, superblock, 1).await];
    let newer = usize::from(halves[1].sequence > halves[0].sequence);
    (halves, newer)
}

/// The contents of the state area of a disk.
#[derive(Clone, Debug)]
pub struct StoredState {
    /// The superblock of the disk.
    pub superblock: Superblock,
    /// The payloads up to the first that is damaged in both halves.
    pub payloads: Vec<Vec<u8>>,
    /// True if another follows that one, which a crash cannot cause.
    pub is_cut_short: bool,
    /// True if only the second superblock is valid. See [`OpenOptions::is_resized`](super::OpenOptions::is_resized).
    pub lacks_first_superblock: bool,
}

/// Returns true if a header above `sequence` closely follows the first invalid frame of `half`, at byte `end`.
async fn has_later_frame<D: Disk>(
    disk: &D,
    superblock: &Superblock,
    half: usize,
    end: u64,
    sequence: u64,
) -> bool {
    const PIECE_BYTES: u64 = 64 << 10;
    let limit = u64::from(superblock.geometry.state_bytes).min(end + MAX_BYTES as u64);
    for at in (end + u64::from(PAGE_BYTES)..limit).step_by(PIECE_BYTES as usize) {
        let piece = read(disk, superblock.geometry.state_start(half) + at, PIECE_BYTES.min(limit - at)).await;
        let pages = piece.iter().flat_map(|piece| piece.chunks(PAGE_BYTES as usize));
        let mut frames = pages.filter_map(|page| StateFrame::decode(page.first_chunk()?).ok());
        if frames.any(|frame| frame.device == superblock.device && frame.sequence > sequence) {
            return true;
        }
    }
    false
}

/// Reads the state area of `disk`. Writes nothing.
///
/// # Errors
/// If the disk has no usable superblock. An unreadable area is an empty one.
pub async fn read_state_area<D: Disk>(disk: &D) -> Result<StoredState, OpenError> {
    let (superblock, defect) = superblock(disk).await?;
    let lacks_first_superblock = defect.is_some() && !is_first_superblock(disk, superblock).await;
    let (mut halves, newer) = read_halves(disk, &superblock).await;
    let sequence = halves[newer].sequence.unwrap_or(0);
    let mut is_cut_short = false;
    for (number, half) in halves.iter().enumerate() {
        is_cut_short |= has_later_frame(disk, &superblock, number, half.intact_bytes, sequence).await;
    }
    Ok(StoredState {
        superblock,
        payloads: std::mem::take(&mut halves[newer].payloads),
        is_cut_short,
        lacks_first_superblock,
    })
}

/// The writer of a device's state area. A store must have at most one, and its calls must run to completion.
pub struct StateArea<E, D> {
    store: ChunkStore<E, D>,
    /// How much of each half may differ from zeros, in bytes.
    used_bytes: [u64; 2],
    /// The half that a replacement begins with. The other one has the newest payloads.
    older: usize,
    sequence: u64,
    /// The checksum of the last payload, if both halves are known to end with it.
    last_crc: Option<u32>,
}

impl<E: Env, D: Disk> StateArea<E, D> {
    /// Returns the writer for the area of `store`, and the payloads that the area has.
    pub async fn open(store: &ChunkStore<E, D>) -> (Self, Vec<Vec<u8>>) {
        let (mut halves, newer) = read_halves(&store.inner.device.disk, &store.inner.superblock.get()).await;
        let area = Self {
            store: store.clone(),
            used_bytes: [halves[0].used_bytes, halves[1].used_bytes],
            older: 1 - newer,
            // Beyond the frames that are unreadable at present.
            sequence: halves[newer].sequence.unwrap_or(0).saturating_add(1 << 32),
            last_crc: None,
        };
        (area, std::mem::take(&mut halves[newer].payloads))
    }

    /// Durably replaces all payloads by `payload`.
    ///
    /// # Errors
    /// [`StateError`]
    pub async fn replace(&mut self, payload: &[u8]) -> Result<(), StateError> {
        let (frame, crc) = self.frame(0, 0, payload)?;
        self.last_crc = None;
        for half in [self.older, 1 - self.older] {
            // From the end, so that the headers still lead to whatever a crash leaves.
            while let Some(rest) = self.used_bytes[half].checked_sub(frame.len() as u64).filter(|it| *it > 0)
            {
                let zeros = vec![0; rest.min(MAX_BYTES as u64) as usize];
                self.write(half, self.used_bytes[half] - zeros.len() as u64, &zeros).await?;
                self.used_bytes[half] -= zeros.len() as u64;
            }
            self.used_bytes[half] = frame.len() as u64;
            self.write(half, 0, &frame).await?;
            self.older = 1 - half;
        }
        self.last_crc = Some(crc);
        Ok(())
    }

    /// Durably adds `payload` to those that this writer has stored.
    ///
    /// # Errors
    /// [`StateError`]. Only [`Self::replace`] can succeed afterwards.
    pub async fn append(&mut self, payload: &[u8]) -> Result<(), StateError> {
        let at = self.used_bytes[0];
        let previous = self.last_crc.take().ok_or_else(|| self.no_room())?;
        let (frame, crc) = self.frame(at, previous, payload)?;
        self.used_bytes = [at + frame.len() as u64; 2];
        join([0, 1].map(|half| self.write(half, at, &frame))).await.into_iter().collect::<Result<(), _>>()?;
        self.last_crc = Some(crc);
        Ok(())
    }

    fn no_room(&self) -> StateError {
        StateError::NoRoom(self.store.inner.superblock.get().geometry.state_bytes)
    }

    /// Returns the next frame for offset `at`, and the checksum of its payload.
    fn frame(&mut self, at: u64, previous: u32, payload: &[u8]) -> Result<(Vec<u8>, u32), StateError> {
        let Superblock { device, geometry, .. } = self.store.inner.superblock.get();
        let space_bytes = StateFrame::space_bytes(payload.len() as u64);
        if at + space_bytes > geometry.state_bytes.into() {
            return Err(self.no_room());
        }
        self.sequence = self.sequence.saturating_add(1);
        let sequence = self.sequence;
        let payload_bytes = payload.len() as u32;
        let payload_crc = crc32c(payload);
        let header = StateFrame { device, sequence, previous, payload_bytes, payload_crc }.encode();
        let mut frame = [&header[..], payload].concat();
        frame.resize(space_bytes as usize, 0);
        Ok((frame, payload_crc))
    }

    async fn write(&self, half: usize, at: u64, bytes: &[u8]) -> Result<(), StoreError> {
        let inner = &self.store.inner;
        let pool = self.store.inner.env.pool(PLAN);
        let start = inner.superblock.get().geometry.state_start(half) + at;
        for (piece, at) in bytes.chunks(MAX_BYTES).zip((start..).step_by(MAX_BYTES)) {
            let mut buf = pool.alloc(piece.len()).await;
            buf.copy_from_slice(piece);
            inner.device.write(at, buf.freeze()).await?;
        }
        Ok(())
    }
}
