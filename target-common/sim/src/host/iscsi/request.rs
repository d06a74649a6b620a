//! Scripted commands and path states over iSCSI.

use super::session::Session;
use super::{BUSY, IscsiInitiator, TASK_ABORTED, cdb16};
use crate::host::{Answer, Request};

const RESERVATION_CONFLICT: u8 = 0x18;
const WRITE_EXCLUSIVE: u8 = 1;
/// The allocation length of all reports.
const REPORT_BYTES: u16 = 1024;

impl IscsiInitiator<'_> {
    pub(super) async fn send_request(&self, session: &Session, request: &Request) -> Answer {
        let key = u64::from(self.host.number);
        let reserve_out = |action, key: u64, action_key: u64| {
            let mut cdb = [0; 16];
            (cdb[0], cdb[1], cdb[2], cdb[8]) = (0x5F, action, WRITE_EXCLUSIVE, 24);
            (cdb, [key, action_key, 0].iter().flat_map(|it| it.to_be_bytes()).collect(), 0)
        };
        let reserve_in = |action| (report_cdb([0x5E, action, 0], 7), Vec::new(), REPORT_BYTES.into());
        let (cdb, out, into) = match request {
            Request::Read(lba) => (cdb16(0x88, 0, *lba, 1), Vec::new(), self.host.volume.block_bytes),
            Request::ReadBlocks(lba, blocks) => {
                (cdb16(0x88, 0, *lba, *blocks), Vec::new(), blocks * self.host.volume.block_bytes)
            }
            Request::Write(lba, data) => {
                (cdb16(0x8A, 0, *lba, self.host.blocks_in(data) as u32), data.clone(), 0)
            }
            Request::Register => reserve_out(6, 0, key),
            Request::Reserve => reserve_out(1, key, 0),
            Request::Release => reserve_out(2, key, 0),
            Request::Preempt(victim) => reserve_out(5, key, *victim),
            Request::ReadKeys => reserve_in(0),
            Request::ReadHolder => reserve_in(1),
        };
        let Some(reply) = self.call(session, cdb, out, into).await else { return Answer::Lost };
        let keys = |entry_bytes| {
            let length = u16::from_be_bytes([reply.data[6], reply.data[7]]).into();
            let entries = reply.data[8..][..length].chunks(entry_bytes);
            Answer::Keys(entries.map(|it| u64::from_be_bytes(it[..8].try_into().expect("8 bytes"))).collect())
        };
        match (reply.status, request) {
            (0, Request::Read(_) | Request::ReadBlocks(..)) => Answer::Data(reply.data),
            (0, Request::ReadKeys) => keys(8),
            (0, Request::ReadHolder) => keys(16),
            (0, _) => Answer::Done,
            (RESERVATION_CONFLICT, _) => Answer::Conflict,
            (TASK_ABORTED, _) => Answer::Aborted,
            (BUSY, _) => Answer::Retry,
            _ if reply.key() == Some(6) => Answer::Retry,
            _ if reply.is_path_error() => Answer::PathError,
            _ if reply.key() == Some(5) && reply.sense.get(14) == Some(&0x25) => Answer::UnknownVolume,
            _ if reply.key() == Some(5) && reply.sense.get(14) == Some(&0x21) => Answer::OutOfRange,
            _ => Answer::Error(format!("{reply:?}")),
        }
    }

    /// Returns true if the target port group of this session is active/optimized.
    pub(super) async fn is_alua_optimized(&self, session: &Session) -> Option<bool> {
        let identification = self.report(session, report_cdb([0x12, 1, 0x83], 3)).await?;
        let mut designators = &identification[4..];
        while designators.get(1)? & 15 != 5 {
            designators = &designators[4 + usize::from(designators[3])..];
        }
        let report = self.report(session, report_cdb([0xA3, 0x0A, 0], 8)).await?;
        let mut groups = &report[4..];
        while *groups.get(2..4)? != designators[6..8] {
            groups = &groups[8 + 4 * usize::from(groups[7])..];
        }
        Some(groups[0].trailing_zeros() >= 4)
    }

    async fn report(&self, session: &Session, cdb: [u8; 16]) -> Option<Vec<u8>> {
        loop {
            let reply = self.call(session, cdb, Vec::new(), REPORT_BYTES.into()).await?;
            if reply.key() != Some(6) {
                return reply.is_good().then_some(reply.data);
            }
        }
    }
}

/// Returns a CDB that begins with `head`, and has the low 16 bits of the allocation length at `length_at`.
fn report_cdb(head: [u8; 3], length_at: usize) -> [u8; 16] {
    let mut cdb = [0; 16];
    cdb[..3].copy_from_slice(&head);
    cdb[length_at..length_at + 2].copy_from_slice(&REPORT_BYTES.to_be_bytes());
    cdb
}
