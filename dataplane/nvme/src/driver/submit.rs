//! Request submission: validation, command encoding and queueing.

use ashlar_env::Instant;

use super::Driver;
use super::queue::{IoQueue, Stage};
use super::setup::Phase;
use super::types::{Config, Namespace, Request, SubmitError};
use crate::command::{Entry, deallocate_range, io_command};
use crate::identify::ControllerInfo;
use crate::operation::Operation;
use crate::platform::Platform;
use crate::pointer::set_data_pointer;

impl Driver {
    /// Queues a request on I/O queue `queue`. The doorbell is rung by the next [`Self::poll`] or
    /// [`Self::ring_doorbell`]. The controller owns the buffer until the request's outcome is delivered.
    ///
    /// # Errors
    /// [`SubmitError`] if the request was rejected. Nothing was sent, and no outcome follows.
    pub fn submit<P: Platform>(
        &mut self,
        platform: &mut P,
        now: Instant,
        queue: usize,
        request: &Request<'_>,
    ) -> Result<(), SubmitError> {
        match &self.phase {
            Phase::Ready => {}
            Phase::Ended(reason) => return Err(SubmitError::Ended(reason.clone())),
            _ => return Err(SubmitError::NotReady),
        }
        let (Some(info), Some(io)) = (&self.info, self.queues.get_mut(queue)) else {
            return Err(SubmitError::NotReady);
        };
        let namespace = self.namespaces.iter().find(|ns| ns.nsid == request.nsid && !ns.gone);
        let namespace = namespace.ok_or(SubmitError::NoNamespace)?;
        check(info, namespace, request)?;
        if !io.can_submit() {
            return Err(SubmitError::Full);
        }
        if io.absent || io.broken || io.delegated.is_some() {
            return Err(SubmitError::NotReady);
        }
        let deadline = begin(io, platform, now, &self.config, (info, namespace), request)?;
        self.counters.sent += 1;
        self.deadline_check_at = self.deadline_check_at.min(deadline);
        Ok(())
    }

    /// Returns true if I/O queue `queue` can accept a command now.
    #[must_use]
    pub fn can_submit(&self, queue: usize) -> bool {
        let io = self.queues.get(queue);
        self.is_ready()
            && io.is_some_and(|io| io.can_submit() && !io.absent && !io.broken && io.delegated.is_none())
    }

    /// Sends the retries that are due. Returns true if there were any.
    pub(super) fn send_retries<P: Platform>(&mut self, platform: &mut P, now: Instant) -> bool {
        let deadline = now.plus(self.config.io_timeout);
        let mut any = false;
        for io in &mut self.queues {
            if io.waiting == 0 || io.absent || io.broken {
                continue;
            }
            for slot in 0..io.slots.len() as u16 {
                if matches!(io.slots[usize::from(slot)].stage, Stage::Waiting(from) if from <= now) {
                    io.waiting -= 1;
                    send(io, platform, slot, deadline);
                    self.counters.sent += 1;
                    self.counters.retried += 1;
                    any = true;
                }
            }
        }
        if any {
            self.deadline_check_at = self.deadline_check_at.min(deadline);
        }
        any
    }
}

/// Queues the command for a request that passed [`check`]. Returns its deadline.
pub(super) fn begin<P: Platform>(
    io: &mut IoQueue,
    platform: &mut P,
    now: Instant,
    config: &Config,
    (info, namespace): (&ControllerInfo, &Namespace),
    request: &Request<'_>,
) -> Result<Instant, SubmitError> {
    let slot = io.allocate().ok_or(SubmitError::Full)?;
    let list_at = config.layout.list(io.index, slot);
    let entry = match entry(info, namespace, request, platform, list_at) {
        Ok(entry) => entry,
        Err(error) => {
            io.free(slot);
            return Err(error);
        }
    };
    let command = &mut io.slots[usize::from(slot)];
    command.token = request.token;
    command.nsid = request.nsid;
    command.operation = request.operation;
    command.entry = entry;
    command.attempts = 0;
    command.flush_watermark = namespace.cached;
    let deadline = now.plus(config.io_timeout);
    send(io, platform, slot, deadline);
    Ok(deadline)
}

/// Queues the command in `slot` under a new command identifier.
fn send<P: Platform>(io: &mut IoQueue, platform: &mut P, slot: u16, deadline: Instant) {
    let command = &mut io.slots[usize::from(slot)];
    command.generation = command.generation.wrapping_add(1);
    command.attempts = command.attempts.saturating_add(1);
    command.stage = Stage::Running(deadline);
    let mut entry = command.entry;
    entry.set_cid(io.cid(slot));
    io.ring.push(platform, &entry);
}

/// Validates a request against the capabilities of the controller and the namespace.
pub(super) fn check(
    info: &ControllerInfo,
    namespace: &Namespace,
    request: &Request<'_>,
) -> Result<(), SubmitError> {
    let known = match request.operation {
        Operation::Read | Operation::Write { .. } | Operation::Flush => true,
        Operation::Deallocate => info.deallocate,
        Operation::WriteZeroes { .. } => info.write_zeroes,
        Operation::Compare => info.compare,
        Operation::Verify => info.verify,
    };
    if !known {
        return Err(SubmitError::Unsupported);
    }
    if request.operation == Operation::Flush {
        return Ok(());
    }
    let limit = info.blocks_max(request.operation, namespace.info.block_shift);
    let end = request.lba.checked_add(u64::from(request.blocks));
    if request.blocks == 0 || request.blocks > limit || end.is_none_or(|end| end > namespace.info.blocks) {
        return Err(SubmitError::OutOfRange);
    }
    let bytes: usize = request.runs.iter().map(|run| run.len).sum();
    if request.operation.has_data() && bytes != (request.blocks as usize) << namespace.info.block_shift {
        return Err(SubmitError::Misaligned);
    }
    Ok(())
}

/// Builds the command for a request that passed [`check`]. `list_at` is the command's own PRP list page.
fn entry<P: Platform>(
    info: &ControllerInfo,
    namespace: &Namespace,
    request: &Request<'_>,
    platform: &mut P,
    list_at: usize,
) -> Result<Entry, SubmitError> {
    let entry = io_command(&namespace.info, request.nsid, request.operation, request.lba, request.blocks);
    match request.operation {
        Operation::Read | Operation::Write { .. } | Operation::Compare => {
            set_data_pointer(entry, platform, list_at, request.runs, info.sgl)
                .map_err(|_| SubmitError::Misaligned)
        }
        Operation::Deallocate => {
            platform.store(list_at, &deallocate_range(request.lba, request.blocks));
            Ok(entry.prps(platform.control_bus(list_at), 0))
        }
        Operation::Flush | Operation::WriteZeroes { .. } | Operation::Verify => Ok(entry),
    }
}
