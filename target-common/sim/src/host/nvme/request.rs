//! Scripted commands and path states over NVMe.

use ashlar_nvmeof::wire::Status;
use ashlar_nvmeof::wire::sqe::{admin, io};
use zerocopy::little_endian::U32;

use super::{Association, NvmeInitiator, PATH_RELATED, command};
use crate::host::{Answer, Request};

const WRITE_EXCLUSIVE: u32 = 1 << 8;
const PREEMPT_AND_ABORT: u32 = 2;
/// The size of the header and of each registrant in an extended reservation report.
const REPORT_ENTRY_BYTES: usize = 64;
const REPORT_BYTES: usize = 8 * REPORT_ENTRY_BYTES;
const ANA_LOG_BYTES: usize = 1024;

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("4 bytes"))
}

impl NvmeInitiator<'_> {
    pub(super) async fn send_request(&self, association: &Association, request: &Request) -> Answer {
        let key = u64::from(self.host.number);
        let action = |opcode, cdw10, keys: &[u64]| {
            let mut sqe = self.io_command(opcode);
            sqe.cdw10 = U32::new(cdw10);
            (sqe, keys.iter().flat_map(|key| key.to_le_bytes()).collect(), 0)
        };
        let (sqe, out, into) = match request {
            Request::Read(lba) => (self.ranged(io::READ, *lba, 1, 0), Vec::new(), self.host.bytes_of(1)),
            Request::ReadBlocks(lba, blocks) => {
                let blocks = u64::from(*blocks);
                (self.ranged(io::READ, *lba, blocks, 0), Vec::new(), self.host.bytes_of(blocks))
            }
            Request::Write(lba, data) => {
                (self.ranged(io::WRITE, *lba, self.host.blocks_in(data), 0), data.clone(), 0)
            }
            Request::Register => action(io::RESERVATION_REGISTER, 0, &[0, key]),
            Request::Reserve => action(io::RESERVATION_ACQUIRE, WRITE_EXCLUSIVE, &[key, 0]),
            Request::Release => action(io::RESERVATION_RELEASE, WRITE_EXCLUSIVE, &[key]),
            Request::Preempt(victim) => {
                action(io::RESERVATION_ACQUIRE, WRITE_EXCLUSIVE | PREEMPT_AND_ABORT, &[key, *victim])
            }
            Request::ReadKeys | Request::ReadHolder => {
                let mut sqe = self.io_command(io::RESERVATION_REPORT);
                (sqe.cdw10, sqe.cdw11) = (U32::new(REPORT_BYTES as u32 / 4 - 1), U32::new(1));
                (sqe, Vec::new(), REPORT_BYTES)
            }
        };
        let Some(reply) = self.reply(self.queue(association).call(sqe, out, into)).await else {
            return Answer::Lost;
        };
        match (reply.status(), request) {
            (Status::SUCCESS, Request::Read(_) | Request::ReadBlocks(..)) => Answer::Data(reply.data),
            (Status::SUCCESS, Request::ReadKeys | Request::ReadHolder) => {
                let count = u16::from_le_bytes([reply.data[5], reply.data[6]]).into();
                let registrants = reply.data.chunks(REPORT_ENTRY_BYTES).skip(1).take(count);
                let listed = registrants.filter(|it| matches!(request, Request::ReadKeys) || it[2] & 1 != 0);
                Answer::Keys(listed.map(|it| u32_at(it, 8).into()).collect())
            }
            (Status::SUCCESS, _) => Answer::Done,
            (Status::RESERVATION_CONFLICT, _) => Answer::Conflict,
            (Status::INVALID_NAMESPACE, _) => Answer::UnknownVolume,
            (Status::LBA_OUT_OF_RANGE, _) => Answer::OutOfRange,
            (Status::ABORTED_PREEMPT, _) => Answer::Aborted,
            (status, _) if status.sct() == PATH_RELATED => Answer::PathError,
            (status, _) => Answer::Error(format!("{status:?}")),
        }
    }

    /// Returns true if the namespace's ANA group is optimized on this controller.
    pub(super) async fn is_ana_optimized(&self, association: &Association) -> Option<bool> {
        let namespace = self.identify(&association.admin, 0, self.host.export.nsid).await?;
        let mut get_log = command(admin::GET_LOG_PAGE, 0);
        // Log page 0Ch, with Return Groups Only.
        get_log.cdw10 = U32::new(0x0C | 1 << 8 | (ANA_LOG_BYTES as u32 / 4 - 1) << 16);
        let log = self.call_expecting_success(&association.admin, get_log, Vec::new(), ANA_LOG_BYTES).await?;
        let count = u16::from_le_bytes([log.data[8], log.data[9]]).into();
        let mut groups = log.data[16..].as_chunks::<32>().0.iter().take(count);
        Some(groups.any(|group| u32_at(group, 0) == u32_at(&namespace, 92) && group[16] & 15 == 1))
    }
}
