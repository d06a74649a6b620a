//! The further commands and checks of a thorough host over NVMe.

use std::time::Duration;

use ashlar_nvmeof::wire::fabrics::property;
use ashlar_nvmeof::wire::sqe::{admin, io};
use ashlar_sim::check::stamp::{SECTOR_BYTES, Stamp};
use ashlar_sim::conformance::sleep;
use zerocopy::little_endian::U32;

use super::queue::{CID_LIMIT, Queue};
use super::{Association, ENABLE, FUA, NvmeInitiator, command};
use crate::host::Initiator;
use crate::host::thorough::{PRIVATE_BLOCKS, Target};

/// CC.SHN for a normal shutdown.
const SHUTDOWN: u32 = 1 << 14;

impl NvmeInitiator<'_> {
    /// Checks the Identify Controller data in `controller`, and the list and sizes of the namespaces.
    pub(super) async fn check_identity(
        &self,
        queue: &Queue,
        target: &Target,
        cntlid: u16,
        controller: &[u8],
    ) -> Option<()> {
        if controller[78..80] != cntlid.to_le_bytes() || !controller[768..].starts_with(target.nqn.as_bytes())
        {
            self.host.fail("identify", "wrong Identify Controller data");
        }
        let list = self.identify(queue, 2, 0).await?;
        let expected: Vec<u8> =
            target.namespaces.keys().chain([&0]).flat_map(|id| id.to_le_bytes()).collect();
        if !list.starts_with(&expected) {
            self.host.fail("identify", format!("the list of namespaces begins with {:?}", &list[..16]));
        }
        for (&nsid, namespace) in &target.namespaces {
            if self.identify(queue, 0, nsid).await?[..8] != namespace.private.end.to_le_bytes() {
                self.host.fail("identify", format!("namespace {nsid} has a wrong size"));
            }
        }
        Some(())
    }

    /// Issues commands that other hosts never send. Returns `None` if one of them was not completed.
    pub(super) async fn issue_rare(&self, association: &Association, lba: u64, blocks: u64) -> Option<()> {
        match self.random_below(10) {
            0 => self.abort(association).await,
            1 => {
                let sqe = self.ranged(io::VERIFY, lba, blocks, 0);
                let status = self.reply(self.queue(association).call(sqe, Vec::new(), 0)).await?.status();
                if !status.is_success() {
                    self.check_failure("verify", status, association);
                }
                status.is_success().then_some(())
            }
            2 => {
                let ranges: Vec<_> =
                    (0..2 + self.random_below(2)).map(|_| self.host.random_range()).collect();
                self.deallocate(association, &ranges).await.then_some(())
            }
            3..7 => {
                // All hosts contend for the first blocks.
                let (lba, blocks) = (self.random_below(2), 1 + self.random_below(2));
                let expected =
                    self.host.check_read(lba, blocks, self.fetch(association, lba, blocks)).await?;
                let is_equal = self.compare_and_write(association, lba, expected).await?;
                self.env.marks().hit(if is_equal {
                    "host: won a contended block"
                } else {
                    "host: lost a contended block"
                });
                Some(())
            }
            _ => {
                let free = &self.host.namespace().expect("the host is thorough").free;
                let Some(first) = free.borrow_mut().pop() else { return Some(()) };
                // A command that was not completed may still run, so its range is never used again.
                self.use_private(association, first, lba.saturating_sub(PRIVATE_BLOCKS - 1)).await?;
                free.borrow_mut().push(first);
                Some(())
            }
        }
    }

    /// Writes the private range at `first`. Then copies it to `to`, or issues a compare whose result is known.
    async fn use_private(&self, association: &Association, first: u64, to: u64) -> Option<()> {
        self.write(association, first, PRIVATE_BLOCKS).await.then_some(())?;
        let fetch = self.fetch(association, first, PRIVATE_BLOCKS);
        let mut data = self.host.check_read(first, PRIVATE_BLOCKS, fetch).await?;
        if self.random_below(3) == 0 {
            return self.copy(association, first, &data, to).await;
        }
        let is_changed = self.random_below(2) == 0;
        if is_changed {
            let at = self.random_below(data.len() as u64) as usize;
            data[at] ^= 1 << self.random_below(8);
        }
        let is_equal = match self.random_below(2) {
            0 => self.compare(association, first, data).await?,
            _ => self.compare_and_write(association, first, data).await?,
        };
        if is_equal == is_changed {
            self.host.fail("compare", format!("lba={first}: the data was reported as equal: {is_equal}"));
        }
        Some(())
    }

    /// Copies the private range at `from`, which holds the `data` of one write.
    async fn copy(&self, association: &Association, from: u64, data: &[u8], to: u64) -> Option<()> {
        let value = Stamp::parse(&data[..SECTOR_BYTES])?.0.value();
        let fua = self.random_below(3) == 0;
        let ticket =
            self.host.begin_copy(from..from + PRIVATE_BLOCKS, value, to, fua || association.write_through);
        let mut list = vec![0; 32];
        list[8..16].copy_from_slice(&from.to_le_bytes());
        list[16] = PRIVATE_BLOCKS as u8 - 1;
        let sqe = self.ranged(io::COPY, to, 1, if fua { FUA } else { 0 });
        let reply = self.reply(self.queue(association).call(sqe, list, 0)).await;
        self.finish_write("copy", association, ticket, reply.as_ref())
            .then(|| self.env.marks().hit("host: copied"))
    }

    /// Sends an Abort for a command that may be in flight. The target must let that command continue.
    async fn abort(&self, association: &Association) -> Option<()> {
        const NOT_ABORTED: u32 = 1;
        let (qid, cid) = (self.random_below(association.io.len() as u64 + 1), self.random_below(CID_LIMIT));
        let mut sqe = command(admin::ABORT, 0);
        sqe.cdw10 = U32::new((cid << 16 | qid) as u32);
        let reply = self.reply(association.admin.call(sqe, Vec::new(), 0)).await?;
        if reply.status().is_success() && reply.cqe.dw0.get() == NOT_ABORTED {
            self.env.marks().hit("host: abort answered");
        } else if !association.resetting.get() {
            self.host.fail("status", format!("Abort: {:?}", reply.cqe));
        }
        Some(())
    }

    /// Shuts the controller down, or stays silent until its keep-alive timer expires, or does neither.
    pub(super) async fn leave(&self, association: &Association) -> Option<()> {
        let queue = &association.admin;
        match self.random_below(6) {
            _ if queue.is_dead() || association.resetting.get() => {}
            0..3 => {
                self.set_property(queue, property::CONFIGURATION, ENABLE | SHUTDOWN).await?;
                self.await_status(queue, 0xC, 0x8).await?;
                self.env.marks().hit("host: clean shutdown");
            }
            3 if self.host.is_rough() && (1..10).contains(&association.kato.as_secs()) => {
                sleep(self.env, 2 * association.kato + Duration::from_secs(1)).await;
                if queue.is_dead() {
                    self.env.marks().hit("host: keep-alive timeout ended the controller");
                }
            }
            _ => {}
        }
        Some(())
    }
}
