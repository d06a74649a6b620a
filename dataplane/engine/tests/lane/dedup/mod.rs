//! Deduplication among lanes on one pool, which call each other over a stand-in for the network.

mod random;
mod scenarios;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::time::Duration;

use ashlar_engine::dedup::message::Request;
use ashlar_engine::dedup::{Call, CallError, Domains, Participation};
use ashlar_engine::format::extent_header::EXTENT_BLOCKS;
use ashlar_engine::ids::{LaneId, LaneKey};
use ashlar_engine::lane::VerifyReport;
use ashlar_env::disk::{Disk, DiskError, Durability};
use ashlar_env::units::{ByteRange, VolumeId};
use ashlar_env::{Buf, Clock, Rng};
use ashlar_sim::{Crash, SimEnv};

use crate::harness::helpers::{id, pool};
use crate::harness::world::{SimLane, Store, World};

const BLOCK: usize = 4096;
const STORE: LaneKey = LaneKey(0x100);
const STORE_BYTES: u64 = 1 << 30;

/// Identifies the contents of a block. 0 is zeros.
type Content = u64;

/// Returns a block that compresses to about half.
fn block_of(content: Content) -> Vec<u8> {
    let mut state = content;
    let mut block = vec![0; BLOCK];
    for word in block[..BLOCK / 2].as_chunks_mut::<8>().0.iter_mut().filter(|_| content > 0) {
        word.copy_from_slice(&state.to_le_bytes());
        state = state.wrapping_mul(0x5851_F42D_4C95_7F2D).wrapping_add(0x1405_7B7E_F767_814F);
    }
    block
}

async fn write(lane: &SimLane, volume: u32, first: u64, contents: &[Content]) -> Result<(), DiskError> {
    let data: Vec<_> = contents.iter().map(|content| block_of(*content)).collect();
    let data = Buf::from_heap(data.concat().into());
    lane.disk(volume, 4096).write(first * BLOCK as u64, data, Durability::Fua).await
}

async fn read(lane: &SimLane, volume: u32, first: u64, count: usize) -> Result<Vec<Content>, DiskError> {
    let buf = pool().try_alloc(count * BLOCK).unwrap();
    let data = lane.disk(volume, 4096).read(first * BLOCK as u64, buf).await?;
    let content_of = |block: &[u8; BLOCK]| {
        let content = u64::from_le_bytes(block[..8].try_into().unwrap());
        assert!(block[..] == block_of(content), "a block was never written");
        content
    };
    Ok(data.as_chunks::<BLOCK>().0.iter().map(content_of).collect())
}

const fn range(first: u64, count: u64) -> ByteRange {
    ByteRange { start: first * BLOCK as u64, len: count * BLOCK as u64 }
}

async fn sleep(env: &SimEnv, duration: Duration) {
    env.sleep_until(env.now().plus(duration)).await;
}

/// A domain: the store, and participants with the keys from 1, each of which has volume 1.
struct Domain {
    world: World,
    this: Weak<Self>,
    participants: u64,
    stores: RefCell<Vec<Store>>,
    lanes: RefCell<BTreeMap<LaneKey, SimLane>>,
    /// The lanes that calls do not reach.
    unreachable: RefCell<BTreeSet<LaneKey>>,
    /// True if messages are delayed and lost.
    is_unreliable: Cell<bool>,
    may_share: Cell<bool>,
}

impl Domain {
    async fn create(world: World, participants: u64, volume_blocks: u64) -> Rc<Self> {
        let stores = RefCell::new(world.format().await);
        let (lanes, unreachable, is_unreliable) = Default::default();
        let may_share = Cell::new(true);
        let domain = Rc::new_cyclic(|this| {
            let this = this.clone();
            Self { world, this, participants, stores, lanes, unreachable, is_unreliable, may_share }
        });
        for key in domain.keys() {
            let stores = domain.stores.borrow().clone();
            let lane = domain.world.create_lane(&stores, LaneId { key, index: 0 }).await;
            let size_bytes = if key == STORE { STORE_BYTES } else { volume_blocks * BLOCK as u64 };
            lane.create_volume(id(1), size_bytes).await.unwrap();
            domain.insert(key, lane);
        }
        domain
    }

    fn keys(&self) -> impl Iterator<Item = LaneKey> + use<> {
        (1..=self.participants).map(LaneKey).chain([STORE])
    }

    fn insert(&self, key: LaneKey, lane: SimLane) {
        lane.set_domains(Rc::new(Link(self.this.clone())));
        lane.start_block_store();
        self.lanes.borrow_mut().insert(key, lane);
    }

    fn lane(&self, key: u64) -> SimLane {
        self.lanes.borrow()[&LaneKey(key)].clone()
    }

    /// Abandons a lane if it is open, and recovers it.
    async fn reopen(&self, key: LaneKey) {
        let lane = self.lanes.borrow_mut().remove(&key);
        if let Some(lane) = lane {
            lane.abandon().await;
        }
        let stores = self.stores.borrow().clone();
        self.insert(key, self.world.open_lane(&stores, LaneId { key, index: 0 }).await.unwrap());
    }

    async fn crash(&self, how: Crash) {
        self.world.restart(how);
        self.lanes.take();
        let stores = self.world.stores().await;
        self.stores.replace(stores);
        for key in self.keys() {
            self.reopen(key).await;
        }
    }

    /// Runs a round in which all participants scan all their blocks.
    async fn optimize(&self) -> Result<(), CallError> {
        let rescan = (1..=self.participants).map(LaneKey).collect();
        self.lane(STORE.0).serve(&Request::Round { rescan }.encode()).await?;
        for key in self.keys() {
            self.lane(key.0).optimize().await?;
        }
        Ok(())
    }

    /// Returns the number of data blocks in the store.
    async fn stored_blocks(&self) -> u64 {
        let (disk, mut start, mut count) = (self.lane(STORE.0).disk(1, 4096), 0, 0);
        while start < STORE_BYTES {
            for found in disk.allocation(ByteRange { start, len: STORE_BYTES - start }).await.unwrap() {
                start = found.range.end();
                let blocks =
                    (found.range.start / BLOCK as u64..start / BLOCK as u64).take_while(|_| found.allocated);
                count += blocks.filter(|block| !block.is_multiple_of(EXTENT_BLOCKS)).count() as u64;
            }
        }
        count
    }

    /// Returns the number of deduplicated blocks in the first volume of a participant.
    async fn deduplicated_blocks(&self, participant: u64) -> u64 {
        let lane = self.lane(participant);
        lane.optimize().await.unwrap();
        lane.report().volumes[0].deduplicated_bytes / BLOCK as u64
    }

    async fn verify(&self, participant: u64) -> VerifyReport {
        let report = RefCell::default();
        self.lane(participant).verify(u64::MAX, &report).await.unwrap();
        report.into_inner()
    }

    /// Checks the data and all counters of every lane.
    async fn check(&self) {
        for key in self.keys() {
            let lane = self.lane(key.0);
            let (report, maps) = (lane.check().await.unwrap(), lane.maps().await.unwrap());
            assert!(
                report.is_valid() && maps.miscounted.is_empty(),
                "{key:?}: {report:?} {:?}",
                maps.miscounted
            );
        }
    }

    /// Carries a message to or from `lane`.
    async fn transmit(&self, lane: LaneKey) -> Result<(), CallError> {
        let env = self.world.env();
        let fate = if self.is_unreliable.get() { env.random_below(200) } else { u64::MAX };
        let micros_max = if fate < 20 { 100_000 } else { 100 };
        sleep(&env, Duration::from_micros(env.random_below(micros_max))).await;
        if fate == 0 || self.unreachable.borrow().contains(&lane) {
            Err(CallError::Unavailable)
        } else {
            Ok(())
        }
    }
}

struct Link(Weak<Domain>);

impl Domains for Link {
    fn participation(&self, lane: LaneKey) -> Option<Participation> {
        let may_share = self.0.upgrade()?.may_share.get();
        (lane != STORE).then_some(Participation { store: STORE, may_share })
    }

    fn store_volume(&self, lane: LaneKey) -> Option<VolumeId> {
        (lane == STORE).then(|| id(1))
    }

    fn participants(&self, _: LaneKey) -> Option<Vec<LaneKey>> {
        Some((1..=self.0.upgrade()?.participants).map(LaneKey).collect())
    }

    fn call(&self, key: LaneKey, request: Buf, reply_bytes_max: usize) -> Call {
        let domain = self.0.upgrade();
        Box::pin(async move {
            let domain = domain.ok_or(CallError::Unavailable)?;
            domain.transmit(key).await?;
            let lane = domain.lanes.borrow().get(&key).cloned().ok_or(CallError::Unavailable)?;
            let reply = lane.serve(&request).await;
            assert!(reply.iter().all(|reply| reply.len() <= reply_bytes_max));
            domain.transmit(key).await.and(reply)
        })
    }
}
