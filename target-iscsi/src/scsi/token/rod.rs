//! ROD tokens (SPC-4, section 5.16.6; SBC-3, section 6.6.10) and the table of valid tokens.
//!
//! A token represents blocks of a unit as of its creation. No data is retained: the blocks are read at copy
//! time (access upon reference), and a host write to any of them revokes the token. A token has 512 bytes, of
//! which 384 are random.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ashlar_env::Instant;
use ashlar_env::share::{self, ProjectNumber};
use ashlar_env::units::{BlockRange, Lba, VolumeId};
use ashlar_env::volume::{Operation, VolumeInfo};
use ashlar_env::watch::{WatchedRanges, WriteWatch};

use super::list::TIMEOUT_S_MAX;
use crate::scsi::copy::env::CopyEnv;
use crate::scsi::copy::list::CSCD_BY_DESIGNATOR;
use crate::scsi::sense::{Asc, Failure, Sense};
use crate::scsi::{lock, vpd};

/// Bytes of a token.
pub const TOKEN_BYTES: usize = 512;
/// ROD TYPE: access upon reference.
pub const ACCESS_UPON_REFERENCE: u32 = 0x0001_0000;
/// ROD TYPE: the well known block device zero token, which any initiator can construct.
pub const ZEROS: u32 = 0xFFFF_0001;
/// ROD TOKEN LENGTH: bytes that follow it.
const LENGTH: u16 = (TOKEN_BYTES - 8) as u16;
/// Offset of the random bytes in a token.
const SECRET: usize = 128;

/// Maximum tokens per nexus. Creating another revokes the oldest.
pub const TOKENS_PER_NEXUS_MAX: usize = 64;
/// Maximum tokens per node.
pub const TOKENS_MAX: usize = 1024;

/// The bytes of a token.
pub type Token = [u8; TOKEN_BYTES];

/// Extra time for which a token's blocks are watched after its timeout, to cover a use just before expiry.
const WATCH_SLACK: Duration = Duration::from_secs(10);

/// The representation of data (ROD) behind a token.
#[derive(Clone, Debug)]
pub struct Rod {
    /// The volume.
    pub volume: VolumeId,
    /// The non-empty block ranges in order, and whether they have been modified.
    pub blocks: Arc<WatchedRanges>,
}

impl Rod {
    /// Extends the watch on the source blocks while a copy uses the token.
    pub fn keep(&self, now: Instant) {
        self.blocks.extend(now.plus(Duration::from_secs(TIMEOUT_S_MAX.into()) + WATCH_SLACK));
    }
}

#[derive(Debug)]
struct Entry {
    token: Box<Token>,
    rod: Rod,
    /// The session that created the token.
    session: u64,
    project: Option<ProjectNumber>,
    timeout: Duration,
    used: Instant,
}

/// The tokens of a node.
#[derive(Debug, Default)]
pub struct Tokens {
    table: Mutex<Table>,
    watch: Arc<WriteWatch>,
}

#[derive(Debug, Default)]
struct Table {
    by_id: BTreeMap<u64, Entry>,
    last_id: u64,
    /// The volumes whose writes this node does not see.
    foreign: BTreeSet<VolumeId>,
}

/// The data that a valid token represents.
#[derive(Clone, Debug)]
pub enum Found {
    /// Blocks of a logical unit.
    Blocks(Rod),
    /// An unlimited run of zeros.
    Zeros,
}

const fn invalid_token(qualifier: u8) -> Failure {
    Failure::Check(Sense::illegal(Asc(0x23, qualifier)))
}

/// INVALID TOKEN OPERATION, UNSUPPORTED TOKEN TYPE.
const UNSUPPORTED: Failure = invalid_token(0x01);
/// INVALID TOKEN OPERATION, TOKEN UNKNOWN.
pub const UNKNOWN: Failure = invalid_token(0x04);
/// INVALID TOKEN OPERATION, TOKEN CORRUPT.
const CORRUPT: Failure = invalid_token(0x05);
/// INVALID TOKEN OPERATION, TOKEN REVOKED.
pub const REVOKED: Failure = invalid_token(0x06);
/// INVALID TOKEN OPERATION, TOKEN EXPIRED.
const EXPIRED: Failure = invalid_token(0x07);
/// INVALID TOKEN OPERATION, INVALID TOKEN LENGTH.
const WRONG_LENGTH: Failure = invalid_token(0x0A);

impl Tokens {
    /// Returns the watch that every volume must notify before it modifies data. Otherwise tokens survive
    /// changes to their source.
    #[must_use]
    pub fn watch(&self) -> Arc<WriteWatch> {
        Arc::clone(&self.watch)
    }

    /// Creates a token for `ranges` of a volume, with inactivity timeout `timeout`.
    ///
    /// # Errors
    /// INSUFFICIENT RESOURCES TO CREATE ROD TOKEN.
    pub fn make(
        &self,
        copy_env: &CopyEnv,
        session: u64,
        project: Option<ProjectNumber>,
        info: &VolumeInfo,
        ranges: Box<[BlockRange]>,
        timeout: Duration,
    ) -> Result<Box<Token>, Failure> {
        let now = copy_env.now();
        let mut table = lock(&self.table);
        if table.foreign.contains(&info.id) {
            return Err(Sense::illegal(Asc::NO_TOKEN_RESOURCES).into());
        }
        table.evict(session, project, now)?;
        table.last_id += 1;
        let id = table.last_id;
        let token = write(copy_env, id, info, &ranges);
        let blocks = self.watch.watch(info.id, ranges, now.plus(timeout + WATCH_SLACK));
        let rod = Rod { volume: info.id, blocks };
        table.by_id.insert(id, Entry { token: token.clone(), rod, session, project, timeout, used: now });
        Ok(token)
    }

    /// Validates a token and restarts its inactivity timer. If `delete` is set, this is the token's last use.
    ///
    /// # Errors
    /// INVALID TOKEN OPERATION, with the reason in the qualifier.
    pub fn find(&self, token: &Token, now: Instant, delete: bool) -> Result<Found, Failure> {
        let kind = u32::from_be_bytes([token[0], token[1], token[2], token[3]]);
        if u16::from_be_bytes([token[6], token[7]]) != LENGTH {
            return Err(WRONG_LENGTH);
        }
        match kind {
            ZEROS => return Ok(Found::Zeros),
            ACCESS_UPON_REFERENCE => {}
            _ => return Err(UNSUPPORTED),
        }
        let id = token[8..16].iter().fold(0, |id, &byte| id << 8 | u64::from(byte));
        let mut table = lock(&self.table);
        let last_id = table.last_id;
        let Some(entry) = table.by_id.get_mut(&id) else {
            // IDs are sequential and not secret, so a previously issued ID is reported as revoked.
            return Err(if (1..=last_id).contains(&id) { REVOKED } else { UNKNOWN });
        };
        if !tokens_equal(&entry.token, token) {
            return Err(CORRUPT);
        }
        if entry.is_expired(now) {
            table.by_id.remove(&id);
            return Err(EXPIRED);
        }
        if entry.rod.blocks.is_changed() {
            table.by_id.remove(&id);
            return Err(REVOKED);
        }
        entry.used = now;
        entry.rod.blocks.extend(now.plus(entry.timeout + WATCH_SLACK));
        let rod = entry.rod.clone();
        if delete {
            table.by_id.remove(&id);
        }
        Ok(Found::Blocks(rod))
    }

    /// Revokes all tokens of a volume that is no longer served.
    pub fn revoke(&self, volume: VolumeId) {
        lock(&self.table).by_id.retain(|_, entry| entry.rod.volume != volume);
    }

    /// Sets whether `volume` may be written without this node's knowledge, because another node owns it. Its
    /// tokens are then revoked, also for copies in progress, and no new ones are created.
    pub fn set_foreign(&self, volume: VolumeId, is_foreign: bool, now: Instant) {
        let mut table = lock(&self.table);
        if !is_foreign {
            table.foreign.remove(&volume);
        } else if table.foreign.insert(volume) {
            let ranges = BlockRange::new(Lba(0), u64::MAX).into_iter().collect();
            self.watch.record(volume, &Operation::Unmap { ranges }, || now);
        }
    }

    /// Returns the number of tokens. For metrics and tests.
    #[must_use]
    pub fn count(&self) -> usize {
        lock(&self.table).by_id.len()
    }
}

impl Entry {
    fn is_expired(&self, now: Instant) -> bool {
        now.since(self.used) > self.timeout
    }
}

impl Table {
    fn evict(&mut self, session: u64, project: Option<ProjectNumber>, now: Instant) -> Result<(), Failure> {
        let own = |table: &Self| -> Vec<u64> {
            table.by_id.iter().filter(|(_, entry)| entry.session == session).map(|(id, _)| *id).collect()
        };
        let of_session = own(self);
        if of_session.len() >= TOKENS_PER_NEXUS_MAX {
            self.by_id.remove(&of_session[0]);
        }
        let is_full = |table: &Self| {
            let held = table.by_id.values().filter(|entry| project.is_some() && entry.project == project);
            !share::fits(held.count(), 1, TOKENS_MAX - table.by_id.len())
        };
        if is_full(self) {
            self.by_id.retain(|_, entry| !entry.is_expired(now));
        }
        if is_full(self) {
            return Err(Sense::illegal(Asc::NO_TOKEN_RESOURCES).into());
        }
        Ok(())
    }
}

/// Compares two tokens in constant time.
fn tokens_equal(one: &Token, other: &Token) -> bool {
    one.iter().zip(other).fold(0, |differs, (a, b)| differs | (a ^ b)) == 0
}

fn write(copy_env: &CopyEnv, id: u64, info: &VolumeInfo, ranges: &[BlockRange]) -> Box<Token> {
    let mut token = Box::new([0; TOKEN_BYTES]);
    token[..4].copy_from_slice(&ACCESS_UPON_REFERENCE.to_be_bytes());
    token[6..8].copy_from_slice(&LENGTH.to_be_bytes());
    token[8..16].copy_from_slice(&id.to_be_bytes());
    // The source unit as an EXTENDED COPY CSCD descriptor: binary, NAA.
    token[16] = CSCD_BY_DESIGNATOR;
    token[20..24].copy_from_slice(&[0x01, 0x03, 0, 16]);
    token[24..40].copy_from_slice(&vpd::naa(info.id));
    token[45..48].copy_from_slice(&info.block_size.bytes().to_be_bytes()[1..]);
    let blocks: u64 = ranges.iter().map(|range| range.blocks()).sum();
    token[56..64].copy_from_slice(&(blocks << info.block_size.shift()).to_be_bytes());
    // READ CAPACITY (16) parameter data without its first field.
    token[96..100].copy_from_slice(&info.block_size.bytes().to_be_bytes());
    copy_env.fill(&mut token[SECRET..]);
    token
}

/// Builds the block device zero token (SBC-3, section 6.6.10.3).
#[must_use]
pub fn zeros() -> Box<Token> {
    let mut token = Box::new([0; TOKEN_BYTES]);
    token[..4].copy_from_slice(&ZEROS.to_be_bytes());
    token[6..8].copy_from_slice(&LENGTH.to_be_bytes());
    token
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::rc::Rc;

    use ashlar_env::Volume;
    use ashlar_env::units::{BlockSize, Lba};

    use super::*;
    use crate::scsi::testing::TestVolume;

    /// Creates an environment with a manually set clock.
    fn copy_env() -> (CopyEnv, Rc<Cell<u64>>) {
        let now = Rc::new(Cell::new(0));
        let (clock, rng) = (Rc::clone(&now), Cell::new(1_u64));
        let random = move || {
            rng.set(rng.get().wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
            rng.get()
        };
        (CopyEnv::new(move || Instant(clock.get()), random, |_| panic!("no tasks here")), now)
    }

    fn info() -> VolumeInfo {
        TestVolume::new(9, BlockSize::B512, 64).info()
    }

    fn ranges() -> Box<[BlockRange]> {
        Box::from([BlockRange::new(Lba(3), 5).unwrap()])
    }

    /// Returns the error for a token, or `None` if it is valid and represents [`ranges`].
    fn token_error(tokens: &Tokens, token: &Token, now: Instant, delete: bool) -> Option<Failure> {
        match tokens.find(token, now, delete) {
            Ok(Found::Blocks(rod)) => {
                assert_eq!((rod.volume, rod.blocks.ranges()), (info().id, &ranges()[..]));
                None
            }
            Ok(Found::Zeros) => panic!("zeros"),
            Err(failure) => Some(failure),
        }
    }

    #[test]
    fn a_token_is_found_until_it_expires() {
        let (copy_env, now) = copy_env();
        let tokens = Tokens::default();
        let token = tokens.make(&copy_env, 1, None, &info(), ranges(), Duration::from_secs(10)).unwrap();
        for second in [0, 9, 18] {
            now.set(second * 1_000_000_000);
            assert_eq!(token_error(&tokens, &token, copy_env.now(), false), None);
        }
        now.set(29 * 1_000_000_000);
        assert_eq!(token_error(&tokens, &token, copy_env.now(), false), Some(EXPIRED));
        assert_eq!(token_error(&tokens, &token, copy_env.now(), false), Some(REVOKED));
        let last = tokens.make(&copy_env, 1, None, &info(), ranges(), Duration::from_secs(10)).unwrap();
        assert_eq!(token_error(&tokens, &last, copy_env.now(), true), None);
        assert_eq!(token_error(&tokens, &last, copy_env.now(), true), Some(REVOKED));
    }

    #[test]
    fn every_forged_byte_is_detected() {
        let (copy_env, _) = copy_env();
        let tokens = Tokens::default();
        let token = tokens.make(&copy_env, 1, None, &info(), ranges(), Duration::from_secs(10)).unwrap();
        for at in 0..TOKEN_BYTES {
            let mut forged = token.clone();
            forged[at] ^= 1;
            let want = match at {
                0..4 => UNSUPPORTED,
                6 | 7 => WRONG_LENGTH,
                8..15 => UNKNOWN,
                // ID 0 is never issued.
                15 => UNKNOWN,
                _ => CORRUPT,
            };
            assert_eq!(token_error(&tokens, &forged, copy_env.now(), false), Some(want), "{at}");
        }
        assert!(tokens.find(&token, copy_env.now(), false).is_ok());
        assert!(matches!(tokens.find(&zeros(), copy_env.now(), false), Ok(Found::Zeros)));
        assert_eq!(token_error(&tokens, &[0; TOKEN_BYTES], copy_env.now(), false), Some(WRONG_LENGTH));
    }

    #[test]
    fn tokens_are_unique_and_bounded_in_number() {
        let (copy_env, now) = copy_env();
        let tokens = Tokens::default();
        let make =
            |session| tokens.make(&copy_env, session, None, &info(), ranges(), Duration::from_secs(10));
        let (first, second) = (make(0).unwrap(), make(0).unwrap());
        assert!(
            first[SECRET..] != second[SECRET..] && first[SECRET..].windows(64).all(|part| part != [0; 64])
        );
        for _ in 0..TOKENS_PER_NEXUS_MAX {
            make(0).unwrap();
        }
        assert_eq!(tokens.count(), TOKENS_PER_NEXUS_MAX);
        assert_eq!(token_error(&tokens, &first, copy_env.now(), false), Some(REVOKED));
        for session in 1..(TOKENS_MAX / TOKENS_PER_NEXUS_MAX) as u64 {
            (0..TOKENS_PER_NEXUS_MAX).for_each(|_| drop(make(session).unwrap()));
        }
        assert_eq!(tokens.count(), TOKENS_MAX);
        assert_eq!(make(99).unwrap_err(), Sense::illegal(Asc::NO_TOKEN_RESOURCES).into());
        now.set(11 * 1_000_000_000);
        make(99).unwrap();
        assert_eq!(tokens.count(), 1);
        tokens.revoke(info().id);
        assert_eq!(tokens.count(), 0);
    }
}
