//! Taking a device out: what it holds moves to the others, while volumes are in use.

use std::rc::Rc;

use ashlar_config::Bytes;
use ashlar_control::service::Progress;
use ashlar_engine::chunks::Chunks;
use ashlar_engine::lane_set::reserve_slots;
use ashlar_engine::store::pool::PoolError;
use ashlar_env::Spawn;
use ashlar_state::{ApiErrorKind, Reason};
use uuid::Uuid;

use super::home::Home;
use crate::node::reservations::Control;

/// How often segments that are being written are ended and moved, before the drain is given up: each round leaves fewer.
const ROUNDS_MAX: u32 = 16;

/// Chunks that a group's writers have open beside what is full, for each copy: of the log, maps, what moves, and checkpoints.
const OPEN_CHUNKS: u64 = 8;

/// Rounds of compaction that gain nothing, in sequence, before there is taken to be nothing to gain.
const FRUITLESS_MAX: u32 = 3;

/// Chunks that a group takes at most once all of it is compacted, which leaves alone what has less than a sixteenth to gain.
const fn packed_chunks(live_bytes: u64, chunk_bytes: u64) -> u64 {
    (live_bytes + live_bytes / 15).div_ceil(chunk_bytes) + OPEN_CHUNKS
}

impl Home {
    /// What lives in each group of this reactor, in bytes, and how many copies it has.
    pub fn live(&self) -> Vec<(u64, u8)> {
        let on_devices = self.groups.reports().into_values().filter(|lane| lane.physical_bytes > 0);
        on_devices.map(|lane| (lane.live_bytes, lane.replicas)).collect()
    }

    /// Whether the other devices can hold the `live` data of all groups, and are enough for groups of so many copies.
    pub fn check_drain(&self, device: Uuid, copies: usize, live: &[(u64, u8)]) -> Result<(), Reason> {
        let pool = self.groups.pool();
        let Some((used, room)) = self.room_beside(device) else {
            let why = "the device is missing, so its data cannot be moved";
            return Err(Reason::new(ApiErrorKind::NotFound, why).hint(
                "reconnect it at any path; `ashlar device add PATH` brings it back online with its \
                     data. If it is permanently lost, --force abandons the data that has no other \
                     replica",
            ));
        };
        let takes = pool.writable_devices() - usize::from(pool.accepts_chunks(device));
        if takes < copies {
            let why = format!("groups need {copies} replicas, but only {takes} device(s) would remain");
            return Err(Reason::new(ApiErrorKind::Conflict, why)
                .hint("add another device first: ashlar device add PATH"));
        }
        let others = pool.stores().into_iter().map(|store| store.info());
        let others: Vec<_> = others.filter(|info| info.device != device && !info.failed).collect();
        let hold: u64 =
            others.iter().map(|info| u64::from(info.slots.saturating_sub(reserve_slots(info.slots)))).sum();
        let chunk_bytes = others.first().map_or(1, |info| u64::from(info.chunk_bytes));
        let packed =
            live.iter().map(|(bytes, copies)| packed_chunks(*bytes, chunk_bytes) * u64::from(*copies));
        let needed = packed.sum::<u64>() + pool.reserved_chunks();
        if hold < needed && room < used {
            let [needed, hold] = [needed, hold].map(|chunks| Bytes::new(chunks * chunk_bytes).rounded());
            let why = format!(
                "stored data and reservations need {needed}, but the remaining devices hold only {hold}"
            );
            return Err(Reason::new(ApiErrorKind::NoSpace, why).hint("add a device first, or delete data"));
        }
        Ok(())
    }

    /// Chunks that `device` holds, and those that are free on the others and promised to nobody.
    fn room_beside(&self, device: Uuid) -> Option<(u64, u64)> {
        let pool = self.groups.pool();
        let stores = pool.stores();
        let drained = stores.iter().find(|store| store.info().device == device)?;
        let used = drained.used_slots();
        let others =
            stores.iter().map(|store| store.info()).filter(|info| info.device != device && !info.failed);
        let room: u64 = others.map(|info| u64::from(info.free)).sum();
        Some((u64::from(used), room.saturating_sub(pool.reserved_chunks())))
    }

    /// Chunks of `device` for which there is no room on the others now.
    fn lacks(&self, device: Uuid) -> u64 {
        self.room_beside(device).map_or(0, |(used, room)| used.saturating_sub(room))
    }

    /// Has groups compact until the other devices have room for what `device` holds, or nothing more is gained: a device in use fills
    /// with what has been overwritten.
    async fn make_way(&self, device: Uuid) -> Result<(), String> {
        self.groups.pool().close(device).map_err(|error| error.to_string())?;
        let (mut lacks, mut fruitless) = (self.lacks(device), 0);
        while lacks > 0 && fruitless < FRUITLESS_MAX {
            let make_space = |home: Rc<Self>| async move { home.groups.reclaim_space(None).await };
            self.seats.run_on_all(make_space).await.map_err(|reason| reason.cause)?;
            let now = self.lacks(device);
            fruitless = if now < lacks { 0 } else { fruitless + 1 };
            lacks = lacks.min(now);
        }
        Ok(())
    }

    /// Checks that a device that was drained holds nothing: the control plane is about to give it up. Then it gets nothing any more.
    pub fn check_drained(&self, device: Uuid) -> Result<(), String> {
        let pool = self.groups.pool();
        match pool.lanes_on(device).len() {
            0 => pool.close(device).map_err(|error| error.to_string()),
            groups => Err(format!("{groups} group(s) wrote to the device again during the drain")),
        }
    }

    /// Begins to move what `device` holds; says so to the control plane when it has ended.
    pub fn drain(self: Rc<Self>, device: Uuid, operation: u64, control: Control) {
        let home = Rc::clone(&self);
        self.env().spawn(async move {
            let took_data = home.groups.pool().accepts_chunks(device);
            let failure = home.move_all(device, operation).await.err();
            if failure.is_some() {
                home.unless_it_stops(&control).await;
            }
            if failure.is_some() && took_data {
                // It stays in use.
                home.use_again(device);
            }
            home.drains.borrow_mut().remove(&operation);
            home.finish(operation, failure, &control).await;
        });
    }

    /// Ends the segments that the groups of this reactor write.
    async fn roll_all(&self) -> Result<(), String> {
        for group in self.groups.open_lanes() {
            if let Some(lane) = self.groups.lane(group) {
                lane.roll().await.map_err(|error| error.to_string())?;
            }
        }
        Ok(())
    }

    async fn move_all(&self, device: Uuid, operation: u64) -> Result<(), String> {
        let mut why = "segments of the device are still being written".to_owned();
        for _ in 0..ROUNDS_MAX {
            self.make_way(device).await?;
            let note = |progress: ashlar_engine::store::pool::Progress| {
                let chunk = 16u64 << 20;
                let done_bytes = progress.bytes_moved;
                let left = (progress.chunks_total - progress.chunks_moved) as u64 * chunk;
                let total_bytes = done_bytes + left;
                self.drains.borrow_mut().insert(operation, Progress { done_bytes, total_bytes });
            };
            let drained = match self.groups.pool().drain(device, note).await {
                Ok(drained) => drained,
                // Hosts have taken the room meanwhile; there may be more to be gained.
                Err(error @ PoolError::NoTarget { .. }) => {
                    why = error.to_string();
                    continue;
                }
                Err(error) => return Err(error.to_string()),
            };
            if !drained.unreadable.is_empty() {
                return Err(format!("{} segments of the device cannot be read", drained.unreadable.len()));
            }
            if drained.open.is_empty() {
                return Ok(());
            }
            let rolled = self.seats.run_on_all(|home| async move { home.roll_all().await }).await;
            rolled.map_err(|reason| reason.cause)?.into_iter().collect::<Result<(), _>>()?;
        }
        Err(why)
    }
}
