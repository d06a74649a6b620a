//! Data that is rarely overwritten, so that nodes fill up and rebuilds take time.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_state::{Action, NodeRole, VolumeName};

use crate::cluster::testbed::Testbed;
use crate::host::{Answer, Host, Link, Path, Request, Volume};
use crate::nodes::operator::Object;
use crate::nodes::tenant::Tenant;

/// The offset of the filler in its volume, beyond the blocks that other hosts use.
const START_BYTES: u64 = 4 << 20;
/// The size of the volume, unless the filler needs more.
const VOLUME_BYTES: u64 = 32 << 20;
/// The size of each write.
pub const PIECE_BYTES: u64 = 64 << 10;

pub struct Filler<'a> {
    bed: &'a Testbed,
    host: Host,
    volume: Rc<Volume>,
    pieces: u64,
    /// How often each piece has been overwritten.
    versions: BTreeMap<u64, u64>,
}

impl<'a> Filler<'a> {
    /// Grows `volume`, the tenant's first, and writes `bytes` to it.
    pub async fn write(bed: &'a Testbed, tenant: &Tenant, volume: &Rc<Volume>, bytes: u64) -> Self {
        let name = VolumeName::parse(&format!("{}/v1", tenant.name())).expect("a valid name");
        let size_bytes = VOLUME_BYTES.max((START_BYTES + bytes).next_multiple_of(1 << 20));
        let resize = Action::ResizeVolume { volume: name.clone(), size_bytes, allow_shrink: false };
        tenant.operator().change(Object::Volume(name), Some(size_bytes), resize).await;
        let host = tenant.new_host_on(bed.env.clone(), tenant.any_protocol(), volume).await;
        let mut filler = Self { bed, host, volume: Rc::clone(volume), pieces: 0, versions: BTreeMap::new() };
        filler.append(bytes, Duration::ZERO).await;
        filler
    }

    /// Writes `bytes` more, with a `pause` after each piece.
    pub async fn append(&mut self, bytes: u64, pause: Duration) {
        let first = self.pieces;
        self.pieces += bytes / PIECE_BYTES;
        let mut link = None;
        for piece in first..self.pieces {
            self.send(&mut link, &self.write_of(piece)).await;
            self.bed.sleep(pause).await;
        }
    }

    /// Overwrites `bytes` in random pieces. Returns the duration of the slowest write.
    pub async fn overwrite(&mut self, bytes: u64) -> Duration {
        let pieces = (0..bytes / PIECE_BYTES).filter_map(|_| self.bed.choose(0..self.pieces));
        let pieces: Vec<_> = pieces.collect();
        let mut writes = Vec::new();
        for piece in pieces {
            *self.versions.entry(piece).or_default() += 1;
            writes.push(self.write_of(piece));
        }
        let (mut link, mut slowest) = (None, Duration::ZERO);
        for write in &writes {
            let began = self.bed.now();
            self.send(&mut link, write).await;
            slowest = slowest.max(self.bed.now().since(began));
        }
        slowest
    }

    fn write_of(&self, piece: u64) -> Request {
        let blocks = self.first_block(piece)..self.first_block(piece + 1);
        Request::Write(blocks.start, blocks.flat_map(|lba| self.block(piece, lba)).collect())
    }

    /// Slowly writes more and reads everything, so that encoding and degraded reads overlap with faults.
    pub async fn churn(&mut self) {
        for _ in 0..2 {
            self.append(1 << 20, Duration::from_millis(200)).await;
            self.read(Duration::from_millis(100)).await;
        }
    }

    /// Reads and checks one random block of each piece.
    pub async fn verify(&self) {
        self.bed.in_time("reading the filler", self.read(Duration::ZERO)).await;
    }

    async fn read(&self, pause: Duration) {
        let mut link = None;
        for piece in 0..self.pieces {
            let blocks = self.first_block(piece)..self.first_block(piece + 1);
            let lba = self.bed.choose(blocks).expect("a piece is not empty");
            if self.send(&mut link, &Request::Read(lba)).await != Answer::Data(self.block(piece, lba)) {
                return self.bed.fail("register", format!("block {lba} of the filler has changed")).await;
            }
            if !pause.is_zero() {
                self.bed.sleep(pause).await;
            }
        }
    }

    fn first_block(&self, piece: u64) -> u64 {
        (START_BYTES + piece * PIECE_BYTES) / u64::from(self.volume.block_bytes)
    }

    fn block(&self, piece: u64, lba: u64) -> Vec<u8> {
        let version = self.versions.get(&piece).copied().unwrap_or(0);
        let word = (lba ^ u64::from(self.host.number()) << 32 ^ version << 48).to_le_bytes();
        word.repeat(self.volume.block_bytes as usize / word.len())
    }

    /// Sends `request` until it succeeds. A failure is allowed only if the volume tolerates path errors.
    async fn send<'h>(&'h self, link: &mut Option<Link<'h>>, request: &Request) -> Answer {
        let is_write = matches!(request, Request::Write(..));
        loop {
            if link.is_none() {
                let gateways = self.bed.with_role(NodeRole::Gateway).into_iter().filter(|it| it.is_ready());
                if let Some(gateway) = self.bed.choose(gateways) {
                    *link = self.host.link(Path { node: gateway.id, network: 0 }).await;
                }
            }
            if let Some(connected) = link {
                match connected.send(request).await {
                    answer @ (Answer::Done | Answer::Data(_)) => return answer,
                    // A write may reach a gateway that does not know the new size yet.
                    Answer::OutOfRange if is_write && self.volume.tolerance.get().path_errors => *link = None,
                    answer @ (Answer::PathError | Answer::OutOfRange | Answer::Error(_)) => {
                        connected.check_failure(&answer);
                        *link = None;
                    }
                    _ if self.volume.tolerance.get().path_errors => *link = None,
                    answer => return self.bed.fail("status", format!("the filler: {answer:?}")).await,
                }
            }
            self.bed.sleep(Duration::from_millis(100)).await;
        }
    }
}
