//! Session tests against a byte-level initiator. Tests of hostile inputs carry their row number in their
//! name.

mod confirmation;
mod host;
mod hostile;
mod task_management;
mod text;

use ashlar_env::memcpy::{CopyPath, thread_copied_bytes};

use super::receive::PDUS_BETWEEN_LARGE;
use super::*;
use crate::scsi::Status;
use crate::wire::NO_TAG;
use crate::wire::bhs::FINAL;
use crate::wire::opcode;
use crate::wire::request::ScsiCommand;
use crate::wire::response::{DataIn, OVERFLOW, R2t, ScsiResponse, UNDERFLOW};
use host::bytes::Digests;
use host::{Host, pattern};

#[test]
fn writes_and_reads_at_every_split() {
    for digests in Digests::ALL {
        for step in [1, 3, 47, 48, 49, 1000, 1 << 20] {
            let mut host = Host::logged_in(digests, "InitialR2T=No ImmediateData=Yes MaxBurstLength=20480");
            host.step = step;
            let data = pattern(5000);
            host.write(1, 5000, &data, true);
            host.expect_good(1);
            assert_eq!(host.written.pop().unwrap(), data);
            // Immediate data, then unsolicited Data-Out, then solicited Data-Out.
            let big = pattern(60_001);
            host.write(2, big.len() as u32, &big[..4096], false);
            host.data_out(2, NO_TAG, 0, 4096, &big[4096..8192], false);
            host.data_out(2, NO_TAG, 1, 8192, &big[8192..20_000], true);
            let mut at = 20_000;
            let mut number = 0;
            while at < big.len() {
                let solicited = host.take(opcode::R2T);
                let r2t: R2t = solicited.header();
                assert_eq!((r2t.itt.get(), r2t.offset.get() as usize, r2t.r2t_sn.get()), (2, at, number));
                let end = at + r2t.wanted_bytes.get() as usize;
                assert!(end <= big.len() && end - at <= 20_480);
                let middle = at + (end - at) / 2;
                host.data_out(2, r2t.ttt.get(), 0, at as u32, &big[at..middle], false);
                host.data_out(2, r2t.ttt.get(), 1, middle as u32, &big[middle..end], true);
                (at, number) = (end, number + 1);
            }
            host.expect_good(2);
            assert_eq!(host.written.pop().unwrap(), big);
            assert_eq!(host.read(3, 60_001, 60_001), pattern(60_001));
            assert_eq!(host.session.outstanding(), 0);
            assert_eq!(host.session.incoming_bytes, 0);
        }
    }
}

#[test]
fn several_r2ts_are_sent_at_a_time_and_answered_in_order() {
    let mut host = Host::logged_in(Digests::default(), "MaxBurstLength=1024 MaxOutstandingR2T=3");
    let data = pattern(5500);
    host.command(1, ScsiCommand::WRITE, 5500, 5500);
    let mut solicited = VecDeque::new();
    for number in 0..6 {
        while let Some(received) = host.try_take() {
            solicited.push_back(received.header::<R2t>());
        }
        assert_eq!(solicited.len(), 3.min(6 - number));
        let r2t = solicited.pop_front().unwrap();
        let (at, len) = (r2t.offset.get() as usize, r2t.wanted_bytes.get() as usize);
        assert_eq!((r2t.r2t_sn.get() as usize, at, len), (number, number * 1024, 1024.min(5500 - at)));
        host.data_out(1, r2t.ttt.get(), 0, at as u32, &data[at..at + len], true);
    }
    let response: ScsiResponse = host.take(opcode::SCSI_RESPONSE).header();
    assert_eq!((response.itt.get(), response.status, response.exp_data_sn.get()), (1, 0, 6));
    assert_eq!(host.written.pop().unwrap(), data);
    // Respond to the second R2T before the first.
    host.command(2, ScsiCommand::WRITE, 2048, 2048);
    host.take(opcode::R2T);
    let second: R2t = host.take(opcode::R2T).header();
    host.data_out(2, second.ttt.get(), 0, 1024, &data[..1024], true);
    let response: ScsiResponse = host.take(opcode::SCSI_RESPONSE).header();
    assert_eq!((response.status, host.written.len(), host.session.outstanding()), (2, 0, 0));
    host.read(3, 512, 512);
}

#[test]
fn large_data_is_received_in_place_and_only_headers_are_staged() {
    let mut host = Host::logged_in(Digests::default(), "ImmediateData=Yes FirstBurstLength=262144");
    let data = pattern(128 << 10);
    host.write(1, data.len() as u32, &data, true);
    host.expect_good(1);
    assert_eq!(host.session.recv_slices()[1].len(), 48);
    // The second write arrives except for 48 bytes. Only one header may be staged after them.
    let copied = thread_copied_bytes(CopyPath::IscsiReceive);
    let mut bytes = host.command_header(2, ScsiCommand::WRITE, data.len() as u32, data.len() as u32);
    bytes.length = crate::wire::bhs::Length::for_data(data.len() as u32);
    let bytes = host::bytes::pdu(Digests::default(), &bytes, &data);
    let (limit, rest) = bytes.split_at(bytes.len() - 48);
    host.feed(limit);
    assert_eq!(host.session.recv_slices().map(|slice| slice.len()), [48, 48]);
    host.feed(rest);
    host.expect_good(2);
    assert!(host.written.iter().all(|written| *written == data));
    // A small write that follows large ones is not copied either.
    host.write(3, 512, &data[..512], true);
    host.expect_good(3);
    assert_eq!(thread_copied_bytes(CopyPath::IscsiReceive), copied);
    for tag in 4..3 + u32::from(PDUS_BETWEEN_LARGE) {
        host.read(tag, 512, 512);
    }
    assert!(host.session.recv_slices()[1].len() > 48);
    host.write(9, 512, &data[..512], true);
    host.expect_good(9);
    assert_eq!(thread_copied_bytes(CopyPath::IscsiReceive), copied + 512);
}

/// Solicited data is received without a copy at any split and with any digests, even with no large PDU
/// before.
#[test]
fn solicited_data_is_not_copied() {
    for digests in Digests::ALL {
        for step in [1, 47, 100, 5000, 1 << 20] {
            let mut host = Host::logged_in(digests, "InitialR2T=Yes ImmediateData=No MaxBurstLength=65536");
            host.step = step;
            let data = pattern(100_001);
            let copied = thread_copied_bytes(CopyPath::IscsiReceive);
            for tag in 0..3 {
                host.command(tag, ScsiCommand::WRITE, data.len() as u32, data.len() as u32);
                for (number, part) in data.chunks(65536).enumerate() {
                    let r2t: R2t = host.take(opcode::R2T).header();
                    assert_eq!(r2t.wanted_bytes.get() as usize, part.len());
                    host.data_out(tag, r2t.ttt.get(), 0, number as u32 * 65536, part, true);
                }
                host.expect_good(tag);
                assert_eq!(host.written.pop().unwrap(), data);
            }
            assert_eq!(thread_copied_bytes(CopyPath::IscsiReceive), copied, "step {step}");
        }
    }
}

#[test]
fn unsolicited_data_beyond_the_limit_gets_busy() {
    let mut host = Host::with_pool("InitialR2T=No FirstBurstLength=262144", [200, 200, 200, 200, 40]);
    let part = pattern(4096);
    let limit = UNSOLICITED_BYTES_MAX as u32 / (256 << 10);
    for tag in 0..limit {
        host.write(tag, 1 << 20, &part, false);
    }
    assert_eq!((host.session.unsolicited_bytes, host.try_take().is_none()), (UNSOLICITED_BYTES_MAX, true));
    host.write(limit, 1 << 20, &part, false);
    host.data_out(limit, NO_TAG, 0, 4096, &pattern(4096), true);
    let refused: ScsiResponse = host.take(opcode::SCSI_RESPONSE).header();
    assert_eq!((refused.status, refused.itt.get()), (Status::Busy as u8, limit));
    for tag in 0..limit {
        host.manage(1000 + tag, crate::wire::request::function::ABORT_TASK, tag);
    }
    assert_eq!((host.session.unsolicited_bytes, host.session.incoming_bytes), (0, 0));
}

/// Other sessions hold the only 1 MiB buffer and free it while writes are still arriving. No later write may
/// take it and then queue behind the writes that wait for it.
#[test]
fn waiting_writes_do_not_hold_the_buffers_that_they_wait_for() {
    const BURST: usize = 256 << 10;
    let data = pattern(4 * BURST);
    // After 1 write, the next could get its whole buffer early. After 32, its first burst could spill.
    for freed_after in [1, 32] {
        let mut host = Host::with_pool("FirstBurstLength=262144 MaxBurstLength=1048576", [0, 0, 0, 32, 1]);
        let mut held = host.pool.try_alloc(data.len());
        for tag in 0..40 {
            held.take_if(|_| tag == freed_after);
            host.write(tag, data.len() as u32, &data[..BURST], true);
        }
        for tag in 0..40 {
            if let Some(buf) = host.pool.try_alloc(data.len()) {
                host.session.supply_buffer(buf, host.now);
            }
            let r2t: R2t = host.take(opcode::R2T).header();
            for (n, part) in (0..).zip(data[BURST..].chunks(BURST)) {
                host.data_out(tag, r2t.ttt.get(), n, (n + 1) * BURST as u32, part, n == 2);
            }
            host.expect_good(tag);
            assert!(host.written.pop().unwrap() == data);
        }
        assert_eq!((host.session.unsolicited_bytes, host.session.incoming_bytes), (0, 0));
    }
}

#[test]
fn a_write_with_its_whole_buffer_does_not_queue_behind_one_without() {
    let mut host = Host::with_pool("InitialR2T=No", [0, 0, 0, 0, 1]);
    let held = host.pool.try_alloc(1 << 20);
    host.write(1, 1 << 20, &[], false);
    drop(held);
    host.write(2, 1 << 20, &[], false);
    for tag in [1, 2] {
        host.data_out(tag, NO_TAG, 0, 0, &pattern(512), true);
    }
    assert_eq!(host.take(opcode::R2T).header::<R2t>().itt.get(), 2);
}

#[test]
fn no_data_is_solicited_while_receiving_is_paused_for_a_buffer() {
    let mut host = Host::with_pool("InitialR2T=No", [0, 0, 0, 0, 1]);
    let held = host.pool.try_alloc(512);
    host.manual = true;
    host.command(1, 0, 0, 0);
    host.command(2, ScsiCommand::WRITE, 512, 512);
    host.write(3, 512, &[], false);
    drop(held);
    let running = host.running.pop().unwrap();
    let good = Completion { status: Status::Good, sense: None, data: Data::None };
    host.session.complete(running, good, host.now);
    let buffer = host.pool.try_alloc(512).expect("no R2T has taken it");
    host.manual = false;
    host.session.supply_buffer(buffer, host.now);
    host.data_out(3, NO_TAG, 0, 0, &pattern(512), true);
    assert_eq!(host.written.len(), 1);
}

#[test]
fn dormant_commands_hold_no_buffer_that_earlier_ones_could_need() {
    let mut host = Host::with_pool("MaxBurstLength=1048576", [200, 200, 200, 200, 40]);
    let mut header = host.command_header(1, ScsiCommand::WRITE, 512, 512);
    header.flags = header.flags & !7 | 2;
    host.send(&header, &[]);
    let first: R2t = host.take(opcode::R2T).header();
    for tag in 10..50 {
        host.command(tag, ScsiCommand::WRITE, 1 << 20, 1 << 20);
    }
    let part = pattern(256 << 10);
    let serve_r2ts = |host: &mut Host| {
        let received = std::iter::from_fn(|| host.try_take());
        let solicited = received.filter(|received| received.bhs.kind() == opcode::R2T);
        let solicited: Vec<R2t> = solicited.map(|received| received.header()).collect();
        for r2t in &solicited {
            for n in 0..4 {
                host.data_out(r2t.itt.get(), r2t.ttt.get(), n, n << 18, &part, n == 3);
            }
        }
        solicited.len()
    };
    host.write(50, 512, &pattern(512), true);
    assert_eq!((serve_r2ts(&mut host), host.written.len()), (0, 0));
    assert_eq!(host.pool.free_count(), 4 * 200 + 40 - 1, "only the first command has a buffer");
    host.data_out(1, first.ttt.get(), 0, 0, &pattern(512), true);
    while host.written.len() < 42 {
        assert!(host.session.outstanding() > 0);
        serve_r2ts(&mut host);
    }
    assert_eq!((host.session.incoming_bytes, host.written[0].len()), (0, 512));
}

#[test]
fn data_in_is_split_into_segments_and_bursts() {
    for keys in ["MaxRecvDataSegmentLength=1024 MaxBurstLength=2560", "MaxRecvDataSegmentLength=515"] {
        let mut host = Host::logged_in(Digests::default(), keys);
        let (segment, burst) = if keys.contains("Burst") { (1024, 2560) } else { (512, 256 << 10) };
        host.command(1, ScsiCommand::READ, 10_000, 10_000);
        let (mut at, mut number) = (0, 0);
        loop {
            let received = host.take(opcode::DATA_IN);
            let pdu: DataIn = received.header();
            assert_eq!((pdu.offset.get(), pdu.data_sn.get(), pdu.ttt.get()), (at, number, NO_TAG));
            let len = received.data.len() as u32;
            assert!(len <= segment);
            at += len;
            number += 1;
            let at_end = at % burst == 0 || at == 10_000;
            assert_eq!(pdu.flags & FINAL != 0, at_end, "at {at}");
            assert_eq!(pdu.flags & DataIn::STATUS != 0, at == 10_000);
            if at == 10_000 {
                break;
            }
        }
        assert!(host.try_take().is_none());
    }
}

/// (command flags, expected length, needed length, response flags, residual)
const RESIDUALS: [(u8, u32, u32, u8, u32); 8] = [
    (ScsiCommand::READ, 512, 512, 0, 0),
    (ScsiCommand::READ, 512, 100, UNDERFLOW, 412),
    (ScsiCommand::READ, 100, 512, OVERFLOW, 412),
    (ScsiCommand::READ, 0, 512, OVERFLOW, 512),
    (0, 0, 512, OVERFLOW, 512),
    (ScsiCommand::READ, 512, 0, UNDERFLOW, 512),
    (ScsiCommand::WRITE, 512, 100, UNDERFLOW, 412),
    (ScsiCommand::WRITE, 100, 512, OVERFLOW, 412),
];

#[test]
fn residuals_are_exact() {
    for (flags, expected, needed, with, residual) in RESIDUALS {
        let mut host = Host::logged_in(Digests::default(), "");
        host.command(1, flags, expected, needed);
        if flags == ScsiCommand::WRITE {
            let r2t: R2t = host.take(opcode::R2T).header();
            let len = needed.min(expected);
            assert_eq!(r2t.wanted_bytes.get(), len);
            host.data_out(1, r2t.ttt.get(), 0, 0, &pattern(len as usize), true);
        }
        let mut moved = 0;
        let response: ScsiResponse = loop {
            let received = host.try_take().expect("a response");
            if received.bhs.kind() == opcode::SCSI_RESPONSE {
                break received.header();
            }
            moved += received.data.len() as u32;
            if received.bhs.flags & DataIn::STATUS != 0 {
                assert_eq!((with, moved), (0, needed));
                break zerocopy::FromZeros::new_zeroed();
            }
        };
        let case = (flags, expected, needed);
        assert_eq!((response.flags & !FINAL, response.residual.get()), (with, residual), "{case:?}");
        if flags == ScsiCommand::READ {
            assert_eq!(moved, needed.min(expected), "{case:?}");
        }
    }
}

#[test]
fn sense_data_is_prefixed_with_its_length() {
    let mut host = Host::logged_in(Digests::default(), "");
    host.manual = true;
    host.command(1, ScsiCommand::READ, 512, 512);
    let id = host.running.remove(0);
    let sense = Some(vec![0x70; 18].into());
    let completion = Completion { status: Status::CheckCondition, sense, data: Data::None };
    host.session.complete(id, completion, host.now);
    let received = host.take(opcode::SCSI_RESPONSE);
    let response: ScsiResponse = received.header();
    assert_eq!((response.status, response.flags & UNDERFLOW, response.residual.get()), (2, UNDERFLOW, 512));
    assert_eq!(received.data, [&[0, 18][..], &[0x70; 18]].concat());
}

#[test]
fn excess_data_is_drained_before_the_command_completes() {
    let mut host = Host::logged_in(Digests::default(), "InitialR2T=No");
    let data = pattern(3000);
    host.write_wanting(1, 3000, 0, &data[..1000], false);
    assert!(host.try_take().is_none(), "unsolicited data is still outstanding");
    host.data_out(1, NO_TAG, 0, 1000, &data[1000..], true);
    let response: ScsiResponse = host.take(opcode::SCSI_RESPONSE).header();
    assert_eq!((response.status, response.residual.get()), (0, 3000));
    assert_eq!(host.written.pop().unwrap(), []);
    // The command needs less data than was sent.
    host.write_wanting(2, 3000, 512, &data, true);
    let response: ScsiResponse = host.take(opcode::SCSI_RESPONSE).header();
    assert_eq!(response.residual.get(), 2488);
    assert_eq!(host.written.pop().unwrap(), data[..512]);
}

#[test]
fn the_window_closes_and_opens() {
    let mut host = Host::logged_in(Digests::default(), "");
    host.manual = true;
    for tag in 0..128 {
        host.command(tag, ScsiCommand::READ, 512, 512);
    }
    assert_eq!(host.running.len(), 128);
    host.command(500, ScsiCommand::READ, 512, 512);
    assert_eq!(host.running.len(), 128, "a command beyond the window is ignored");
    host.cmd_sn -= 1;
    host.finish_all();
    let received: Vec<_> = std::iter::from_fn(|| host.try_take()).collect();
    assert_eq!(received.len(), 128);
    host.command(500, ScsiCommand::READ, 512, 512);
    assert_eq!(host.running.len(), 1);
}

#[test]
fn without_memory_reading_stops_or_the_command_is_busy() {
    let mut host = Host::logged_in(Digests::default(), "InitialR2T=No");
    let hold: Vec<_> = std::iter::from_fn(|| host.pool.try_alloc(1)).collect();
    host.write(1, 512, &pattern(512), true);
    assert_eq!(host.session.wants_buffer(), Some(512));
    assert!(host.written.is_empty());
    drop(hold);
    host.give_buffers();
    host.expect_good(1);
    assert_eq!(host.written.pop().unwrap(), pattern(512));
    // An earlier command is waiting for data when a later one finds no memory.
    host.write(2, 1024, &pattern(512), false);
    let hold: Vec<_> = std::iter::from_fn(|| host.pool.try_alloc(1)).collect();
    host.write(3, 512, &pattern(512), true);
    let response: ScsiResponse = host.take(opcode::SCSI_RESPONSE).header();
    assert_eq!((response.itt.get(), response.status), (3, Status::Busy as u8));
    host.data_out(2, NO_TAG, 0, 512, &pattern(512), true);
    host.expect_good(2);
    // The R2T is sent once memory is available.
    let rest: Vec<_> = std::iter::from_fn(|| host.pool.try_alloc(1)).collect();
    host.command(4, ScsiCommand::WRITE, 2048, 2048);
    assert_eq!(host.session.wants_buffer(), Some(2048));
    drop((hold, rest));
    host.give_buffers();
    let r2t: R2t = host.take(opcode::R2T).header();
    host.data_out(4, r2t.ttt.get(), 0, 0, &pattern(2048), true);
    host.expect_good(4);
}

#[test]
fn a_silent_initiator_is_pinged_and_times_out() {
    let mut host = Host::logged_in(Digests::default(), "");
    host.now = host.session.deadline();
    host.session.handle_timeout(host.now);
    let ping = host.take(opcode::NOP_IN);
    assert_eq!(ping.bhs.itt.get(), NO_TAG);
    let pdu: crate::wire::response::NopIn = ping.header();
    host.answer_ping(pdu.ttt.get());
    for closed in [None, Some(Closed::TimedOut)] {
        host.now = host.session.deadline();
        host.session.handle_timeout(host.now);
        host.sent();
        assert_eq!(host.closed, closed);
    }
}

#[test]
fn missing_data_out_times_out() {
    let mut host = Host::logged_in(Digests::default(), "");
    host.command(1, ScsiCommand::WRITE, 512, 512);
    host.take(opcode::R2T);
    host.now = host.session.deadline();
    host.session.handle_timeout(host.now);
    assert!(matches!(host.session.next_event(host.now), Some(Event::Closed(Closed::TimedOut))));
    drop(host.session);
    assert_eq!(host.pool.free_count(), Host::BUFFERS);
}

#[test]
fn many_large_writes_are_solicited_within_the_budget() {
    let mut host = Host::with_pool("InitialR2T=No", [200, 200, 200, 16, 40]);
    const LEN: u32 = 8 << 20;
    for tag in 0..100 {
        host.write(tag, LEN, &pattern(60_000), true);
    }
    let mut finished = 0;
    while finished < 100 {
        let solicited: Vec<R2t> = std::iter::from_fn(|| host.try_take())
            .filter(|received| received.bhs.kind() == opcode::R2T)
            .map(|received| received.header())
            .collect();
        assert!(!solicited.is_empty(), "{finished} finished");
        assert!(host.session.incoming_bytes <= RECEIVING_BYTES_MAX + (8 << 20) + UNSOLICITED_BYTES_MAX);
        for r2t in solicited {
            // Abort each task instead of sending its data; only the order of the R2Ts matters.
            host.manage(1000, crate::wire::request::function::ABORT_TASK, r2t.itt.get());
            finished += 1;
        }
    }
    assert_eq!(host.session.incoming_bytes, 0);
}
