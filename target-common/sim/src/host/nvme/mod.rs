//! The NVMe host model. It initialises controllers like a real host, keeps several commands in flight on
//! several queues, reconnects after a failure, and records every command in the checker.

#[allow(dead_code, reason = "shared with tests that use more of it")]
#[path = "../../../../../target-nvmeof/tests/common/bytes.rs"]
mod bytes;
mod queue;
mod rdma;
mod request;
mod thorough;

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use ashlar_env::Rng;
use ashlar_env::timeout::within;
use ashlar_nvmeof::wire::fabrics::{CATTR_DISABLE_SQ_FLOW_CONTROL, CONTROLLER_ANY, property};
use ashlar_nvmeof::wire::sqe::{admin, io};
use ashlar_nvmeof::wire::{Sqe, Status};
use ashlar_sim::SimEnv;
use ashlar_sim::check::volume::WriteEnd;
use ashlar_sim::conformance::{join_all, sleep};
use zerocopy::little_endian::U32;

use super::{Answer, Host, Initiator, Kind, Path, ReadTicket, Request, WriteTicket, nqn_of};
use bytes::{Digests, Identity};
use queue::{Options, Queue, Reply};

/// The port of NVMe targets, for TCP and RDMA.
pub const PORT: u16 = 4420;
/// How long a host waits for one reply, by default.
const TIMEOUT: Duration = Duration::from_secs(30);
const ENABLE: u32 = 4 << 20 | 6 << 16 | 1;
const ADMIN_ENTRIES: u16 = 32;
const FUA: u32 = 1 << 30;
/// The status code type of path errors.
const PATH_RELATED: u8 = 3;

/// The NVMe initiator of a host.
pub(super) struct NvmeInitiator<'a> {
    host: &'a Host,
    env: &'a SimEnv,
    may_use_keep_alive: bool,
    /// The writes of the current association that have no reply.
    unknown: RefCell<Vec<WriteTicket>>,
}

/// A controller with its queues.
pub(super) struct Association {
    admin: Queue,
    io: Vec<Queue>,
    kato: Duration,
    /// The host never checked for a volatile cache, so every write must be durable on completion.
    write_through: bool,
    stopped: Cell<bool>,
    /// The host has begun to reset the controller.
    resetting: Cell<bool>,
}

fn command(opcode: u8, nsid: u32) -> Sqe {
    let mut sqe = Sqe::zeroed();
    sqe.opcode = opcode;
    sqe.nsid = U32::new(nsid);
    sqe
}

impl Initiator for NvmeInitiator<'_> {
    type Connection = Association;

    async fn connect(&self, path: Path) -> Option<Association> {
        self.associate(SocketAddr::new(path.node.ip(path.network), PORT)).await
    }

    async fn run_workload(&self, association: Association) {
        self.run_association(association).await;
    }

    async fn fetch(&self, association: &Association, lba: u64, blocks: u64) -> Option<Vec<u8>> {
        let sqe = self.ranged(io::READ, lba, blocks, 0);
        let reply =
            self.reply(self.queue(association).call(sqe, Vec::new(), self.host.bytes_of(blocks))).await?;
        if !reply.status().is_success() {
            self.check_failure("read", reply.status(), association);
            return None;
        }
        Some(reply.data)
    }

    async fn send(&self, association: &Association, request: &Request) -> Answer {
        self.send_request(association, request).await
    }

    async fn is_optimized(&self, association: &Association) -> Option<bool> {
        self.is_ana_optimized(association).await
    }
}

impl<'a> NvmeInitiator<'a> {
    pub fn new(host: &'a Host) -> Self {
        Self { host, env: &host.env, may_use_keep_alive: true, unknown: RefCell::default() }
    }

    pub fn without_keep_alive(host: &'a Host) -> Self {
        Self { may_use_keep_alive: false, ..Self::new(host) }
    }

    fn io_command(&self, opcode: u8) -> Sqe {
        command(opcode, self.host.export.nsid)
    }

    fn ranged(&self, opcode: u8, lba: u64, blocks: u64, flags: u32) -> Sqe {
        let mut sqe = self.io_command(opcode);
        sqe.cdw10 = U32::new(lba as u32);
        sqe.cdw11 = U32::new((lba >> 32) as u32);
        sqe.cdw12 = U32::new((blocks as u32 - 1) | flags);
        sqe
    }

    fn timeout(&self) -> Duration {
        self.host.multipath.timeout.unwrap_or(TIMEOUT)
    }

    fn random_below(&self, bound: u64) -> u64 {
        self.env.random_below(bound)
    }

    async fn reply(&self, call: impl Future<Output = Option<Reply>>) -> Option<Reply> {
        let reply = within(self.env, self.timeout(), call).await;
        if reply.is_none() {
            self.env.marks().hit("host: no reply in time");
        }
        reply.flatten()
    }

    /// Sends an admin or Fabrics command. Returns `None` if it fails or the connection closes first.
    async fn call_expecting_success(
        &self,
        queue: &Queue,
        sqe: Sqe,
        out: Vec<u8>,
        into: usize,
    ) -> Option<Reply> {
        let is_io_connect = !out.is_empty() && sqe.cdw10.get() != 0;
        let reply = self.reply(queue.call(sqe, out, into)).await?;
        if !reply.status().is_success() {
            self.env.marks().hit("host: controller setup rejected");
            // The target may have ended the controller for which an I/O queue connects.
            if self.host.target.is_some() && !is_io_connect {
                self.host.fail("status", format!("{:?} for {sqe:?}", reply.status()));
            }
            return None;
        }
        Some(reply)
    }

    /// Creates and enables a controller. Returns `None` if the network fails or the target has just dropped
    /// the controller.
    async fn associate(&self, path: SocketAddr) -> Option<Association> {
        let is_rough = self.host.is_rough();
        let digests = Digests { header: self.random_below(2) == 0, data: self.random_below(2) == 0 };
        let (hpda, max_r2t) =
            (self.random_below(if is_rough { 32 } else { 4 }) as u8, self.random_below(4) as u8);
        let short_kato = if is_rough { 1000 * (1 + self.random_below(6) as u32) } else { 5000 };
        let kato =
            [0, short_kato, 120_000][self.random_below(3) as usize] * u32::from(self.may_use_keep_alive);
        let offers_rdma = self.host.target.as_ref().is_some_and(|target| target.offers_rdma);
        let mut options = Options {
            uses_rdma: offers_rdma && self.random_below(4) != 0,
            digests,
            hpda,
            max_r2t,
            entries: ADMIN_ENTRIES,
            has_flow_control: self.random_below(2) != 0,
            is_rough,
            read_pause_max: self.host.read_pause_max(),
            lost_cids: Rc::clone(&self.host.lost_cids),
        };
        let admin =
            within(self.env, self.timeout(), Queue::open(self.env, path, 0, options.clone())).await??;
        if kato == 0 {
            self.env.marks().hit("host: keep-alive disabled");
        }
        let cntlid = self.connect_queue(&admin, CONTROLLER_ANY, 0, kato).await?.cqe.dw0.get() as u16;
        if is_rough {
            let capabilities = bytes::property_get(0, property::CAPABILITIES, true);
            self.call_expecting_success(&admin, capabilities, Vec::new(), 0).await?;
            // More entries than the workers can fill with fused pairs.
            options.entries = 17 + self.random_below(112) as u16;
        }
        self.set_property(&admin, property::CONFIGURATION, ENABLE).await?;
        self.await_status(&admin, 1, 1).await?;
        if self.host.multipath.ignores_probes {
            self.env.marks().hit("host: answers no probes");
        } else {
            admin.request_events();
        }
        let write_through = self.random_below(4) == 0;
        if !write_through {
            let controller = self.identify(&admin, 1, 0).await?;
            let cache = controller[525] & 1 != 0;
            let expected = self.namespaces().any(|host| host.volume.volatile_cache);
            if cache != expected && !self.host.may_lack_volume() {
                self.host.fail("identify", format!("unexpected VWC: {cache}"));
            }
            if let Some(target) = &self.host.target {
                self.check_identity(&admin, target, cntlid, &controller).await?;
            }
        }
        let queues = 1 + self.random_below(3 + u64::from(is_rough)) as u16;
        let mut set_queue_count = command(admin::SET_FEATURES, 0);
        set_queue_count.cdw10 = U32::new(7);
        set_queue_count.cdw11 = U32::new(u32::from(queues - 1) * 0x1_0001);
        self.call_expecting_success(&admin, set_queue_count, Vec::new(), 0).await?;
        let mut io = Vec::new();
        for qid in 1..=queues {
            let queue =
                within(self.env, self.timeout(), Queue::open(self.env, path, qid, options.clone())).await??;
            self.connect_queue(&queue, cntlid, qid, 0).await?;
            io.push(queue);
        }
        self.env.marks().hit(if kato == 0 {
            "host: associated without keep-alive"
        } else {
            "host: associated"
        });
        Some(Association {
            admin,
            io,
            kato: Duration::from_millis(u64::from(kato)),
            write_through,
            stopped: Cell::new(false),
            resetting: Cell::new(false),
        })
    }

    /// Returns the host for each namespace that it uses.
    fn namespaces(&self) -> impl Iterator<Item = &'a Host> {
        std::iter::once(self.host).chain(&self.host.siblings)
    }

    async fn connect_queue(&self, queue: &Queue, cntlid: u16, qid: u16, kato: u32) -> Option<Reply> {
        let identity = Identity {
            host_id: (u128::from(self.host.number) + 1).to_le_bytes(),
            host_nqn: nqn_of(self.host.number),
            subsystem: self.host.export.nqn.clone(),
        };
        let mut sqe = bytes::connect(0, qid, queue.options().entries - 1, kato);
        if !queue.options().has_flow_control {
            sqe.cdw11 = U32::new(sqe.cdw11.get() | u32::from(CATTR_DISABLE_SQ_FLOW_CONTROL) << 16);
        }
        self.call_expecting_success(queue, sqe, bytes::connect_data(&identity, cntlid), 0).await
    }

    async fn identify(&self, queue: &Queue, cns: u32, nsid: u32) -> Option<Vec<u8>> {
        let mut sqe = command(admin::IDENTIFY, nsid);
        sqe.cdw10 = U32::new(cns);
        Some(self.call_expecting_success(queue, sqe, Vec::new(), 4096).await?.data)
    }

    async fn set_property(&self, queue: &Queue, offset: u32, value: u32) -> Option<Reply> {
        self.call_expecting_success(queue, bytes::property_set(0, offset, value), Vec::new(), 0).await
    }

    /// Waits until the bits `mask` of CSTS are `wanted`. A thorough host fails the run after 100 s of pauses.
    async fn await_status(&self, queue: &Queue, mask: u32, wanted: u32) -> Option<()> {
        let (polls, pause_ms) = if self.host.target.is_some() { (5000, 20) } else { (u64::MAX, 1) };
        for _ in 0..polls {
            let sqe = bytes::property_get(0, property::STATUS, false);
            if self.call_expecting_success(queue, sqe, Vec::new(), 0).await?.cqe.dw0.get() & mask == wanted {
                return Some(());
            }
            sleep(self.env, Duration::from_millis(pause_ms)).await;
        }
        self.host.fail("liveness", format!("CSTS did not become {wanted:#x} under {mask:#x}"));
        None
    }

    /// Issues commands until the association fails, is reset or has used up its quota.
    async fn run_association(&self, association: Association) {
        let association = &association;
        let quota = Cell::new(1 + self.random_below(60));
        let busy = Cell::new(1 + self.random_below(8));
        self.host.siblings.iter().for_each(|sibling| sibling.current.set(self.host.current.get()));
        let initiators: Vec<_> = self.namespaces().map(Self::new).collect();
        let workers = initiators.iter().cycle().take(busy.get() as usize).map(|initiator| async {
            initiator.issue(association, &quota).await;
            busy.set(busy.get() - 1);
        });
        let resets = self.random_below(4) == 0;
        let drops = self.host.is_rough() && self.random_below(3) == 0;
        let keep_alive = async {
            let mut reset_confirmed = false;
            // Grows, so that a stalled association does not spend the run's steps on keep-alives.
            let mut pause_us_max = 20_000;
            while busy.get() > 0 && !reset_confirmed {
                if resets && self.random_below(8) == 0 {
                    reset_confirmed = self.reset(association).await;
                    association.stopped.set(true);
                    break;
                }
                if drops && self.random_below(8) == 0 {
                    self.env.marks().hit("host: dropped its connections");
                    association.io.iter().chain([&association.admin]).for_each(Queue::close);
                    association.stopped.set(true);
                    break;
                }
                let pause = if association.kato.is_zero() { TIMEOUT } else { association.kato / 2 };
                let pause = Duration::from_micros(self.random_below(pause_us_max)).min(pause);
                pause_us_max = (pause_us_max + pause_us_max / 8).min(2_000_000);
                sleep(self.env, pause).await;
                if !association.kato.is_zero()
                    && self
                        .call_expecting_success(
                            &association.admin,
                            command(admin::KEEP_ALIVE, 0),
                            Vec::new(),
                            0,
                        )
                        .await
                        .is_none()
                {
                    association.stopped.set(true);
                    break;
                }
            }
            reset_confirmed
        };
        let mut keep_alive = Box::pin(keep_alive);
        let mut workers = Box::pin(join_all(workers));
        let (mut worked, mut reset_confirmed) = (false, None);
        poll_fn(|cx| {
            worked = worked || workers.as_mut().poll(cx).is_ready();
            if reset_confirmed.is_none()
                && let Poll::Ready(value) = keep_alive.as_mut().poll(cx)
            {
                reset_confirmed = Some(value);
            }
            if worked && reset_confirmed.is_some() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        // Once the target has confirmed a reset, no command of the old controller may take effect.
        let end = if reset_confirmed == Some(true) { WriteEnd::Fenced } else { WriteEnd::Unknown };
        let mark = if end == WriteEnd::Fenced { "host: fenced write" } else { "host: unknown write" };
        for initiator in &initiators {
            for ticket in initiator.unknown.take() {
                self.env.marks().hit(mark);
                initiator.host.end_write(ticket, end);
            }
        }
        if self.host.target.is_some() {
            self.leave(association).await;
        }
    }

    /// Resets the controller with commands in flight. Returns true if the target confirmed the reset.
    async fn reset(&self, association: &Association) -> bool {
        association.resetting.set(true);
        let reset = async {
            self.set_property(&association.admin, property::CONFIGURATION, 0).await?;
            self.await_status(&association.admin, 1, 0).await
        };
        let confirmed = reset.await.is_some();
        if confirmed {
            self.env.marks().hit("host: controller reset");
        }
        confirmed
    }

    async fn issue(&self, association: &Association, quota: &Cell<u64>) {
        let mut last_read: Option<(u64, Vec<u8>)> = None;
        while quota.get() > 0
            && !association.stopped.get()
            && let Some(command) = self.host.next_command()
        {
            quota.set(quota.get() - 1);
            let (lba, blocks) = (command.lba, command.blocks);
            let completed = match command.kind {
                _ if self.host.target.is_some() && self.random_below(3) == 0 => {
                    self.issue_rare(association, lba, blocks).await.is_some()
                }
                Kind::Read => {
                    let data = self.host.check_read(lba, blocks, self.fetch(association, lba, blocks)).await;
                    last_read = data.map(|data| (lba, data[..self.host.bytes_of(1)].to_vec()));
                    last_read.is_some()
                }
                Kind::Write => self.write(association, lba, blocks).await,
                Kind::WriteZeroes => self.write_zeroes(association, lba, blocks).await,
                Kind::Deallocate => self.deallocate(association, &[(lba, blocks)]).await,
                Kind::Flush => self.flush(association).await,
                Kind::Compare => match last_read.take() {
                    Some((lba, data)) if self.random_below(3) == 0 => {
                        self.compare(association, lba, data).await.is_some()
                    }
                    Some((lba, data)) => self.compare_and_write(association, lba, data).await.is_some(),
                    None => {
                        sleep(self.env, Duration::from_micros(self.random_below(3000))).await;
                        true
                    }
                },
            };
            if !completed {
                self.host.retry(command);
                association.stopped.set(true);
            } else {
                self.host.think().await;
            }
        }
    }

    fn queue<'q>(&self, association: &'q Association) -> &'q Queue {
        let queue = &association.io[self.random_below(association.io.len() as u64) as usize];
        if queue.is_dead() {
            association.stopped.set(true);
        }
        queue
    }

    /// Checks the status of a failed command. Returns true if the command can no longer take effect: a
    /// controller reset has aborted it, or the disk of a pass-through volume has failed it.
    fn check_failure(&self, what: &str, status: Status, association: &Association) -> bool {
        let aborted = [
            Status::COMMAND_SEQUENCE_ERROR,
            Status::ABORTED_SQ_DELETION,
            Status::ABORTED_BY_REQUEST,
            Status::NAMESPACE_NOT_READY,
        ];
        let is_aborted = association.resetting.get() && aborted.contains(&status);
        let error = format!("{what}: {status:?}");
        match status {
            _ if is_aborted => {}
            // The reset ends the session, so an update that is waiting for its confirmation is not executed.
            Status::ANA_INACCESSIBLE if association.resetting.get() && self.host.volume.is_routed() => {}
            _ if status.sct() == PATH_RELATED => self.host.check_path_error(error),
            Status::UNRECOVERED_READ => return self.host.check_media_error(error),
            Status::INVALID_NAMESPACE => self.host.check_unknown_volume(error),
            Status::LBA_OUT_OF_RANGE => self.host.check_out_of_range(error),
            _ => self.host.check_error(error),
        }
        is_aborted
    }

    /// Like [`Self::check_failure`], for a command that writes.
    fn check_write_failure(&self, what: &str, status: Status, association: &Association) -> bool {
        match status {
            Status::WRITE_FAULT => self.host.check_media_error(format!("{what}: {status:?}")),
            _ => self.check_failure(what, status, association),
        }
    }

    /// Records the outcome of a modifying command. Returns true if it succeeded.
    fn finish_write(
        &self,
        what: &str,
        association: &Association,
        ticket: WriteTicket,
        reply: Option<&Reply>,
    ) -> bool {
        let Some(status) = reply.map(Reply::status) else {
            self.unknown.borrow_mut().push(ticket);
            return false;
        };
        let end = if status.is_success() {
            WriteEnd::Done
        } else if self.check_write_failure(what, status, association) {
            WriteEnd::Fenced
        } else {
            WriteEnd::Failed
        };
        self.host.end_write(ticket, end);
        status.is_success()
    }

    async fn write(&self, association: &Association, lba: u64, blocks: u64) -> bool {
        let mut data = vec![0; self.host.bytes_of(blocks)];
        let fua = self.random_below(3) == 0;
        let durable = fua || association.write_through;
        let ticket = self.host.begin_write(lba, &mut data, durable);
        let sqe = self.ranged(io::WRITE, lba, blocks, if fua { FUA } else { 0 });
        let reply = self.reply(self.queue(association).call(sqe, data, 0)).await;
        self.finish_write("write", association, ticket, reply.as_ref())
    }

    async fn write_zeroes(&self, association: &Association, lba: u64, blocks: u64) -> bool {
        let fua = self.random_below(3) == 0;
        let durable = fua || association.write_through;
        let ticket = self.host.begin_zeroes(lba, blocks, durable);
        let flags = if fua { FUA } else { 0 } | (self.random_below(2) as u32) << 25;
        let sqe = self.ranged(io::WRITE_ZEROES, lba, blocks, flags);
        let reply = self.reply(self.queue(association).call(sqe, Vec::new(), 0)).await;
        self.finish_write("write zeroes", association, ticket, reply.as_ref())
    }

    /// Deallocates `ranges`, each of which is a first block and a length.
    async fn deallocate(&self, association: &Association, ranges: &[(u64, u64)]) -> bool {
        let (mut tickets, mut list) = (Vec::new(), Vec::new());
        for &(lba, blocks) in ranges {
            tickets.push(self.host.begin_zeroes(lba, blocks, false));
            list.extend([(blocks << 32).to_le_bytes(), lba.to_le_bytes()].concat());
        }
        let mut sqe = self.io_command(io::DATASET_MANAGEMENT);
        (sqe.cdw10, sqe.cdw11) = (U32::new(ranges.len() as u32 - 1), U32::new(4));
        let reply = self.reply(self.queue(association).call(sqe, list, 0)).await;
        for ticket in tickets {
            self.finish_write("deallocate", association, ticket, reply.as_ref());
        }
        reply.is_some_and(|reply| reply.status().is_success())
    }

    async fn flush(&self, association: &Association) -> bool {
        let ticket = self.host.volume.checker().begin_flush();
        let reply = self.reply(self.queue(association).call(self.io_command(io::FLUSH), Vec::new(), 0)).await;
        let Some(status) = reply.map(|reply| reply.status()) else { return false };
        if status.is_success() {
            self.host.volume.checker().end_flush(ticket);
        } else {
            self.check_write_failure("flush", status, association);
        }
        status.is_success()
    }

    /// Returns true if the blocks at `lba` hold `data`, and `None` if the command was not completed.
    async fn compare(&self, association: &Association, lba: u64, data: Vec<u8>) -> Option<bool> {
        let blocks = self.host.blocks_in(&data);
        let ticket = self.host.begin_read(lba, blocks);
        let sqe = self.ranged(io::COMPARE, lba, blocks, 0);
        let reply = self.reply(self.queue(association).call(sqe, data.clone(), 0)).await;
        let check_failure = |status| self.check_failure("compare", status, association);
        self.finish_compare(ticket, &data, reply.as_ref().map(Reply::status), check_failure)
    }

    fn finish_compare(
        &self,
        ticket: ReadTicket,
        data: &[u8],
        status: Option<Status>,
        check_failure: impl FnOnce(Status) -> bool,
    ) -> Option<bool> {
        let is_equal = status.is_some_and(|status| status.is_success());
        self.host.end_read(ticket, is_equal.then_some(data));
        match status? {
            _ if is_equal => self.env.marks().hit("host: compared equal"),
            Status::COMPARE_FAILURE => self.env.marks().hit("host: miscompare"),
            status => {
                check_failure(status);
                return None;
            }
        }
        Some(is_equal)
    }

    /// Returns true if the blocks at `lba` held `expected`, and `None` if the pair was not completed.
    async fn compare_and_write(
        &self,
        association: &Association,
        lba: u64,
        expected: Vec<u8>,
    ) -> Option<bool> {
        let (mut data, blocks) = (vec![0; expected.len()], self.host.blocks_in(&expected));
        let is_thorough = self.host.target.is_some();
        let fua = is_thorough && self.random_below(3) == 0;
        let (read, write) =
            self.host.begin_compare_and_write(lba, &mut data, fua || association.write_through);
        let mut first = self.ranged(io::COMPARE, lba, blocks, 0);
        let mut second = self.ranged(io::WRITE, lba, blocks, if fua { FUA } else { 0 });
        (first.flags, second.flags) = (1, 2);
        let pair = self.queue(association).call_pair([(first, expected.clone()), (second, data)]);
        let replies = within(self.env, self.timeout(), pair).await.unwrap_or([None, None]);
        let [compared, written] = replies.each_ref().map(|reply| reply.as_ref().map(Reply::status));
        if let (Some(compared), Some(written)) = (compared, written) {
            // Failed Fused Command would deny that a failed write may have taken effect.
            let has_written = compared.is_success() || compared == Status::WRITE_FAULT;
            let wanted = if has_written { compared } else { Status::ABORTED_FAILED_FUSED };
            if is_thorough && !association.resetting.get() && written != wanted {
                self.host.fail("status", format!("a fused pair ended with {compared:?} and {written:?}"));
            }
        }
        let check_failure = |status| self.check_write_failure("fused compare", status, association);
        let is_equal = self.finish_compare(read, &expected, compared, check_failure);
        if written == Some(Status::ABORTED_FAILED_FUSED) {
            self.host.end_write(write, WriteEnd::Rejected);
            return is_equal;
        }
        let is_written = self.finish_write("fused write", association, write, replies[1].as_ref());
        is_equal.filter(|_| is_written)
    }
}
