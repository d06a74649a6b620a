//! A connection's command table, indexed by slot, and the set of command identifiers in use.

use ashlar_env::BufMut;

use super::Slot;
use crate::wire::Sqe;

/// Maximum number of outstanding commands before Connect has succeeded. Only Connect itself is valid then.
const COMMANDS_BEFORE_CONNECT: u16 = 2;

pub(super) struct Commands {
    entries: Vec<Entry>,
    free: Vec<u16>,
    /// Bitmap of the CIDs in use. Before the queue is connected, the table is searched instead.
    in_use: Option<Box<[u64; 1024]>>,
}

pub(super) struct Entry {
    pub sqe: Sqe,
    pub state: State,
}

pub(super) enum State {
    Free,
    /// The capsule has arrived with `in_capsule_bytes` bytes of data; `digest_ok` is the result of the data
    /// digest check.
    Arrived {
        in_capsule_bytes: u32,
        digest_ok: bool,
    },
    /// In-capsule data is waiting for a buffer.
    WaitInCapsuleBuffer,
    /// The R2T, or any transfer from an RDMA host, is deferred until a buffer is available.
    WaitBuffer {
        len: u32,
    },
    Receiving {
        buf: BufMut,
        received: u32,
        digest_ok: bool,
    },
    /// An RDMA READ is fetching the data.
    Reading,
    Executing,
    /// Executing, but a new command with the same identifier replaces it.
    Parked,
}

/// Why a command cannot be accepted.
pub(super) enum InsertError {
    /// The queue is full.
    Full,
    /// The CID is already in use.
    InUse,
}

impl Commands {
    pub fn before_connect() -> Self {
        let mut commands = Self { entries: Vec::new(), free: Vec::new(), in_use: None };
        commands.add(COMMANDS_BEFORE_CONNECT);
        commands
    }

    fn add(&mut self, entries: u16) {
        for slot in self.entries.len() as u16..entries {
            self.entries.push(Entry { sqe: Sqe::zeroed(), state: State::Free });
            self.free.push(slot);
        }
    }

    pub fn resize(&mut self, entries: u16) {
        self.free.reserve_exact(usize::from(entries));
        self.add(entries);
        let mut in_use: Box<[u64; 1024]> = Box::new([0; 1024]);
        for entry in self.entries.iter().filter(|entry| !matches!(entry.state, State::Free)) {
            set(&mut in_use, entry.sqe.cid.get(), true);
        }
        self.in_use = Some(in_use);
    }

    pub fn arrive(&mut self, sqe: &Sqe, in_capsule_bytes: u32, digest_ok: bool) -> Result<Slot, InsertError> {
        if self.is_in_use(sqe.cid.get()) {
            return Err(InsertError::InUse);
        }
        let slot = self.free.pop().ok_or(InsertError::Full)?;
        self.entries[usize::from(slot)] =
            Entry { sqe: *sqe, state: State::Arrived { in_capsule_bytes, digest_ok } };
        if let Some(in_use) = &mut self.in_use {
            set(in_use, sqe.cid.get(), true);
        }
        Ok(Slot(slot))
    }

    fn is_in_use(&self, cid: u16) -> bool {
        match &self.in_use {
            Some(bits) => bits[usize::from(cid >> 6)] & (1 << (cid & 63)) != 0,
            None => self.entries.iter().any(|e| !matches!(e.state, State::Free) && e.sqe.cid.get() == cid),
        }
    }

    pub fn get(&self, slot: Slot) -> &Entry {
        &self.entries[usize::from(slot.0)]
    }

    pub fn get_mut(&mut self, slot: Slot) -> &mut Entry {
        &mut self.entries[usize::from(slot.0)]
    }

    /// Finds a command by CID with a linear search. Intended for admin queues, which have few commands.
    pub fn find(&self, cid: u16) -> Option<Slot> {
        let has_cid = |entry: &Entry| !matches!(entry.state, State::Free) && entry.sqe.cid.get() == cid;
        self.entries.iter().position(has_cid).map(|at| Slot(at as u16))
    }

    /// Returns the entry for a transfer tag (TTAG), or `None` if the tag is out of range.
    pub fn by_tag(&self, tag: u16) -> Option<&Entry> {
        self.entries.get(usize::from(tag))
    }

    pub fn release(&mut self, slot: Slot) -> Entry {
        let sqe = self.get(slot).sqe;
        let entry = std::mem::replace(self.get_mut(slot), Entry { sqe, state: State::Free });
        assert!(!matches!(entry.state, State::Free), "a command must be completed only once");
        assert!(
            !matches!(entry.state, State::Receiving { .. } | State::Reading),
            "a command must not complete while it is receiving data"
        );
        if let Some(in_use) = &mut self.in_use {
            set(in_use, sqe.cid.get(), false);
        }
        self.free.push(slot.0);
        entry
    }

    pub fn park(&mut self, slot: Slot) {
        let state = &mut self.get_mut(slot).state;
        assert!(matches!(state, State::Executing), "only an executing command can be parked");
        *state = State::Parked;
    }

    /// Releases the command `cid` if it is parked. Returns whether it was.
    pub fn release_parked(&mut self, cid: u16) -> bool {
        let parked = self.find(cid).filter(|slot| matches!(self.get(*slot).state, State::Parked));
        parked.map(|slot| self.release(slot)).is_some()
    }

    pub fn outstanding(&self) -> usize {
        self.entries.len() - self.free.len()
    }
}

fn set(bits: &mut [u64; 1024], cid: u16, on: bool) {
    let word = &mut bits[usize::from(cid >> 6)];
    let bit = 1 << (cid & 63);
    if on { *word |= bit } else { *word &= !bit }
}
