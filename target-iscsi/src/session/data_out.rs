//! Data-Out PDUs (RFC 7143, section 11.7).

use ashlar_env::clock::Instant;
use zerocopy::{FromBytes, IntoBytes};

use super::incoming::DataOutError;
use super::receive::Sink;
use super::tasks::State;
use super::{Receive, Session, TaskId};
use crate::scsi::{Completion, Data, Status};
use crate::wire::NO_TAG;
use crate::wire::request::DataOut;

impl Session {
    /// Handles a Data-Out header; `len` bytes of data follow.
    ///
    /// Data for an unknown task, or for one that needs no more, is discarded: the initiator may have sent it
    /// before it saw the task complete. The LUN field is ignored, because Windows sets it incorrectly.
    pub(super) fn data_out(&mut self, len: u32, now: Instant) {
        let pdu = DataOut::read_from_bytes(self.current.as_bytes()).expect("every BHS is 48 bytes");
        let Some(id) = self.task_of(&pdu) else { return self.skip_data(len) };
        let Some(incoming) = self.tasks.incoming(id) else { return self.skip_data(len) };
        match incoming.check(&pdu) {
            Ok(ends) if len > 0 => self.receive = Receive::payload(Sink::Task { id, ends }, len),
            Ok(ends) => {
                self.timeouts.pdu_since = None;
                self.data_pdu_ended(id, ends, now);
            }
            Err(error) => {
                self.fail(id, aborted_command(error), now);
                self.skip_data(len);
            }
        }
    }

    fn skip_data(&mut self, len: u32) {
        if len == 0 {
            self.timeouts.pdu_since = None;
        }
        self.discard(len);
    }

    fn task_of(&self, pdu: &DataOut) -> Option<TaskId> {
        let tag = pdu.itt.get();
        let ttt = pdu.ttt.get();
        let id = if ttt == NO_TAG { self.tasks.find(tag) } else { self.tasks.at((ttt >> 16) as u16, tag) };
        // An invalid target transfer tag for an existing task must fail that task.
        let id = id.or_else(|| self.tasks.find(tag))?;
        matches!(self.tasks.get(id).state, State::Incoming(_)).then_some(id)
    }
}

/// Builds ABORTED COMMAND in fixed format, with the additional sense from RFC 7143, section 11.4.7.2.
fn aborted_command(error: DataOutError) -> Completion {
    let (asc, ascq) = match error {
        // WRITE ERROR - UNEXPECTED UNSOLICITED DATA
        DataOutError::Unexpected => (0x0C, 0x0C),
        // DATA PHASE ERROR
        DataOutError::Sequence => (0x4B, 0x00),
    };
    let mut sense = vec![0; 18];
    (sense[0], sense[2], sense[7], sense[12], sense[13]) = (0x70, 0x0B, 10, asc, ascq);
    Completion { status: Status::CheckCondition, sense: Some(sense.into()), data: Data::None }
}
