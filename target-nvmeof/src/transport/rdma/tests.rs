//! The transport alone, with the test in the roles of the queue pair and of the server.

use super::*;
use crate::io::completion;
use crate::transport::STALL_TIMEOUT;
use crate::wire::sqe::io;

const NOW: Instant = Instant(1_000_000_000);
const MEMORY: RemoteMemory = RemoteMemory { address: 0x1000, key: 0xAABB_CCDD };

fn private_data(format: u16, qid: u16, receive_size: u16, send_size: u16) -> Vec<u8> {
    let mut bytes = [format, qid, receive_size, send_size].map(u16::to_le_bytes).concat();
    // InfiniBand pads private data.
    bytes.resize(56, 0);
    bytes
}

fn keyed(opcode: u8, cid: u16, length: u32) -> Sqe {
    let sgl = KeyedSgl { memory: MEMORY, length, invalidate: true }.encode();
    Sqe { opcode, flags: 0x40, cid: cid.into(), sgl, ..Sqe::zeroed() }
}

fn in_capsule(cid: u16, length: u32) -> Sqe {
    let sgl = Sgl { length: length.into(), identifier: SGL_IN_CAPSULE, ..Sgl::new_zeroed() };
    Sqe { sgl, ..keyed(io::WRITE, cid, 0) }
}

struct Queue {
    transport: RdmaTransport,
    messages: Vec<Vec<u8>>,
}

impl Queue {
    /// Returns a connected queue with 4 entries, a send depth of 8, a read depth of 2, and `buffers` buffers.
    fn new(is_io: bool, buffers: usize) -> Self {
        let limits = Limits::default();
        let setup = negotiate(&private_data(0, 1, 4, 3), 2, &limits).unwrap();
        let pool = BufPool::on_heap(PoolPlan { limits: [0, 0, buffers, 0, 0] });
        let mut transport = RdmaTransport::new(&setup, &limits, pool, NOW);
        transport.connected(4, false, is_io);
        Self { transport, messages: Vec::new() }
    }

    /// Delivers a capsule in a new receive buffer, and returns the next event.
    fn send(&mut self, sqe: &Sqe, data: &[u8]) -> Option<Event> {
        let message = [sqe.as_bytes(), data].concat();
        self.transport.received(self.messages.len() as u16, &message, NOW);
        self.messages.push(message);
        self.transport.next_event(NOW)
    }

    fn admit(&mut self, sqe: &Sqe, data: &[u8], transfer: Transfer) -> (Slot, Admission) {
        let Some(Event::Command(slot)) = self.send(sqe, data) else { panic!("no command") };
        (slot, self.transport.admit(slot, transfer, NOW))
    }

    /// Supplies the buffers that are available, and returns the work to post.
    fn work(&mut self) -> Vec<Work> {
        while let Some(buf) = self.transport.try_allocate() {
            let messages = &self.messages;
            self.transport.supply_buffer(buf, |index| messages[usize::from(index)].as_slice(), NOW);
        }
        std::iter::from_fn(|| self.transport.poll_work()).collect()
    }

    fn succeed(&mut self, slot: Slot, data: Option<Buf>) {
        self.transport.complete(slot, completion(Status::SUCCESS), data, NOW);
    }
}

#[test]
fn connection_requests_are_validated() {
    let limits = Limits { io_queues_max: 4, ..Limits::default() };
    let setup = negotiate(&private_data(0, 4, 128, 127), 16, &limits).unwrap();
    assert_eq!((setup.receives, setup.read_depth, setup.private_data.len()), (128, 16, 32));
    assert_eq!(setup.private_data[..4], [0, 0, 128, 0]);
    for (data, read_depth, error) in [
        (vec![0; 31], 1, CmError::Length),
        (private_data(1, 0, 32, 31), 1, CmError::RecordFormat),
        (private_data(0, 5, 32, 31), 1, CmError::QueueId),
        (private_data(0, 0, 32, 0), 1, CmError::SendQueueSize),
        (private_data(0, 1, 129, 128), 1, CmError::SendQueueSize),
        (private_data(0, 1, 1, u16::MAX), 1, CmError::SendQueueSize),
        (private_data(0, 1, 0, 31), 1, CmError::ReceiveQueueSize),
        (private_data(0, 1, 32, 31), 0, CmError::ReadDepth),
    ] {
        assert_eq!(negotiate(&data, read_depth, &limits), Err(error));
    }
}

#[test]
fn short_data_is_padded_and_precedes_the_response() {
    let mut queue = Queue::new(true, 0);
    let (slot, admission) = queue.admit(&keyed(io::READ, 7, 512), &[], Transfer::ToHost(512));
    assert!(matches!(admission, Admission::Ready(None)));
    assert_eq!(queue.transport.sqe(slot).sgl.length.get(), 512);
    queue.succeed(slot, Some(Buf::from_static(&[9; 12])));
    let work = queue.work();
    let [
        Work::Receive(0),
        Work::Write(data, first),
        Work::Write(zeroes, rest),
        Work::Send { message, invalidate },
    ] = &work[..]
    else {
        panic!("{work:?}")
    };
    assert_eq!((data.len(), *first, zeroes.len(), rest.address), (12, MEMORY, 500, MEMORY.address + 12));
    let cqe = Cqe::read_from_bytes(message).unwrap();
    assert_eq!((cqe.cid.get(), cqe.sq_head.get(), *invalidate), (7, 1, Some(MEMORY.key)));
    assert_eq!(queue.transport.pending_bytes(), 512);
}

#[test]
fn invalid_sgls_start_no_transfer() {
    let with = |mut sqe: Sqe, change: fn(&mut Sqe)| {
        change(&mut sqe);
        sqe
    };
    let (write, from_host) = (keyed(io::WRITE, 1, 512), Transfer::FromHost(512));
    for (sqe, data_bytes, transfer, status) in [
        (keyed(io::WRITE, 1, 511), 0, from_host, Status::DATA_SGL_LENGTH_INVALID),
        (keyed(io::READ, 1, 2 << 20), 0, Transfer::ToHost(2 << 20), Status::DATA_SGL_LENGTH_INVALID),
        (
            with(write, |it| it.sgl.address = (u64::MAX - 9).into()),
            0,
            from_host,
            Status::DATA_SGL_LENGTH_INVALID,
        ),
        (with(write, |it| it.flags = 0), 0, from_host, Status::INVALID_FIELD),
        (
            with(in_capsule(1, 512), |it| it.sgl.identifier = SGL_TRANSPORT),
            512,
            from_host,
            Status::SGL_TYPE_INVALID,
        ),
        (
            with(in_capsule(1, 512), |it| it.sgl.address = 8_u64.into()),
            1024,
            from_host,
            Status::SGL_OFFSET_INVALID,
        ),
        (in_capsule(1, 512), 511, from_host, Status::DATA_SGL_LENGTH_INVALID),
        (in_capsule(1, 512), 512, Transfer::ToHost(512), Status::INVALID_FIELD),
    ] {
        let mut queue = Queue::new(true, 1);
        let (_, admission) = queue.admit(&sqe, &vec![0; data_bytes], transfer);
        assert!(matches!(admission, Admission::Rejected(found) if found == status), "{sqe:?}: {admission:?}");
        assert!(queue.work().is_empty());
    }
}

#[test]
fn reads_stay_within_the_read_depth() {
    let mut queue = Queue::new(true, 8);
    let slots = [1, 2, 3].map(|cid| queue.admit(&keyed(io::WRITE, cid, 512), &[], Transfer::FromHost(512)).0);
    let mut work = queue.work();
    assert_eq!(work.len(), 2);
    let Work::Read(buf, MEMORY) = work.remove(0) else { panic!("not a read") };
    queue.transport.completed(Completion::Read(buf), NOW);
    assert!(matches!(queue.transport.next_event(NOW), Some(Event::Data(slot, _)) if slot == slots[0]));
    assert!(matches!(queue.work()[..], [Work::Read(..)]));
}

#[test]
fn fabrics_commands_overtake_writes_that_wait_for_a_buffer() {
    let mut queue = Queue::new(true, 0);
    let (write, _) = queue.admit(&in_capsule(1, 3), &[1, 2, 3, 4], Transfer::FromHost(3));
    assert!(queue.work().is_empty() && queue.transport.waits_for_buffer());
    queue.admit(&keyed(admin::FABRICS, 2, 64), &[], Transfer::FromHost(64));
    assert!(matches!(queue.work()[..], [Work::Read(..)]));
    let buf = queue.transport.buffer_request().map(|(pool, len)| pool.alloc_now(len)).unwrap();
    let message = queue.messages[0].as_slice();
    queue.transport.supply_buffer(buf, |_| message, NOW);
    let Some(Event::Data(slot, data)) = queue.transport.next_event(NOW) else { panic!("no data") };
    assert_eq!((slot, data.to_vec()), (write, vec![1, 2, 3]));
}

#[test]
fn a_host_that_acknowledges_nothing_gets_no_receive_buffers_back_and_times_out() {
    let (mut queue, mut receives) = (Queue::new(true, 0), 0);
    for cid in 0..12 {
        let (slot, _) = queue.admit(&keyed(io::FLUSH, cid, 0), &[], Transfer::None);
        queue.succeed(slot, None);
        receives += queue.work().iter().filter(|work| matches!(work, Work::Receive(_))).count();
    }
    assert_eq!(receives, 9, "one for each posted response, and one for the next");
    let later = NOW.plus(Duration::from_secs(1));
    queue.transport.completed(Completion::Sent, later);
    assert!(matches!(queue.work()[..], [Work::Send { .. }, Work::Receive(9)]));
    assert_eq!(queue.transport.deadline(), later.plus(STALL_TIMEOUT));
    queue.transport.handle_timeout(NOW.plus(STALL_TIMEOUT));
    assert!(!queue.transport.is_finished());
    queue.transport.handle_timeout(later.plus(STALL_TIMEOUT));
    assert!(queue.transport.is_finished());
}

#[test]
fn unacknowledged_data_pauses_an_admin_queue() {
    let mut queue = Queue::new(false, 0);
    let (slot, _) = queue.admit(&keyed(admin::GET_LOG_PAGE, 1, 1 << 20), &[], Transfer::ToHost(1 << 20));
    queue.succeed(slot, Some(Buf::zeroes(1 << 20)));
    assert!(queue.send(&keyed(admin::KEEP_ALIVE, 2, 0), &[]).is_none());
    let Work::Write(data, _) = queue.work().remove(1) else { panic!("not a write") };
    queue.transport.completed(Completion::Written(data), NOW);
    assert!(matches!(queue.transport.next_event(NOW), Some(Event::Command(_))));
}

#[test]
fn a_reused_identifier_is_a_conflict_unless_its_command_is_parked() {
    let (mut queue, sqe) = (Queue::new(false, 0), keyed(admin::ASYNC_EVENT, 1, 0));
    let (slot, _) = queue.admit(&sqe, &[], Transfer::None);
    assert!(queue.send(&sqe, &[]).is_none());
    assert!(matches!(queue.work()[..], [Work::Receive(1), Work::Send { invalidate: None, .. }]));
    queue.transport.park(slot);
    assert!(matches!(queue.send(&sqe, &[]), Some(Event::Abandoned(1))));
    assert!(matches!(queue.transport.next_event(NOW), Some(Event::Command(_))));
    assert!(matches!(queue.work()[..], [Work::Receive(0)]));
}

#[test]
fn a_short_capsule_or_too_many_commands_end_the_connection() {
    let mut queue = Queue::new(true, 0);
    queue.transport.received(0, &[0; 63], NOW);
    assert!(queue.transport.is_finished());
    let mut queue = Queue::new(true, 0);
    let reported = [1, 2, 3, 4, 5].map(|cid| queue.send(&keyed(io::FLUSH, cid, 0), &[]).is_some());
    assert_eq!((reported, queue.transport.is_finished()), ([true, true, true, true, false], true));
}

#[test]
fn only_a_silent_admin_queue_is_probed() {
    assert_eq!(Queue::new(true, 0).transport.deadline(), Instant::FAR_FUTURE);
    let (mut queue, due) = (Queue::new(false, 0), NOW.plus(PROBE_INTERVAL));
    assert_eq!(queue.transport.deadline(), due);
    queue.transport.handle_timeout(due);
    assert!(matches!(&queue.work()[..], [Work::Write(data, _)] if data.is_empty()));
    assert_eq!(queue.transport.deadline(), due.plus(STALL_TIMEOUT));
}

#[test]
fn only_an_io_queue_takes_buffers_of_the_pool() {
    for is_io in [false, true] {
        let mut queue = Queue::new(is_io, 1);
        queue.transport.buffers = BufPool::on_heap(PoolPlan { limits: [1, 0, 0, 0, 0] });
        queue.admit(&keyed(admin::FABRICS, 1, 1024), &[], Transfer::FromHost(1024));
        let work = queue.work();
        assert!(matches!(work[..], [Work::Read(..)]));
        assert_eq!(queue.transport.buffers.free_count(), usize::from(!is_io));
    }
}
