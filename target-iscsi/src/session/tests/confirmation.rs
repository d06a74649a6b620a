//! Session confirmation by pings.

use std::time::Duration;

use super::*;
use crate::wire::response::NopIn;

fn take_ping(host: &mut Host) -> u32 {
    host.take(opcode::NOP_IN).header::<NopIn>().ttt.get()
}

#[test]
fn a_response_confirms_only_what_was_requested_before_its_ping() {
    let mut host = Host::logged_in(Digests::default(), "");
    host.session.ping(host.now);
    let keep_alive = take_ping(&mut host);
    (1..=3).for_each(|number| host.session.confirm(number, host.now));
    let first = take_ping(&mut host);
    assert!(host.try_take().is_none());
    host.answer_ping(keep_alive);
    assert!(host.confirmed.is_empty());

    host.answer_ping(first);
    let second = take_ping(&mut host);
    host.answer_ping(first);
    assert_eq!(host.confirmed, [1]);
    host.answer_ping(second);
    assert_eq!(host.confirmed, [1, 3]);
    assert!(host.try_take().is_none());
}

#[test]
fn a_response_is_not_stuck_behind_a_write_without_a_buffer() {
    let mut host = Host::with_pool("", [1, 0, 0, 0, 0]);
    let _held = host.pool.try_alloc(4096).unwrap();
    host.write(1, 4096, &pattern(4096), true);
    assert_eq!(host.session.wants_buffer(), Some(4096));
    host.session.confirm(1, host.now);
    host.work();
    host.write(2, 4096, &pattern(4096), true);
    let ping = take_ping(&mut host);
    host.answer_ping(ping);
    assert_eq!((host.confirmed.as_slice(), host.written.len(), host.session.outstanding()), (&[1][..], 0, 0));
}

#[test]
fn an_active_initiator_that_never_responds_becomes_exempt() {
    let mut host = Host::logged_in(Digests::default(), "");
    let exempt = [1, 2, 3].map(|number| {
        host.write(number, 512, &pattern(512), true);
        host.session.confirm(number.into(), host.now);
        host.work();
        host.now = host.now.plus(Duration::from_secs(2));
        host.ignores_pings
    });
    assert_eq!(exempt, [false, false, true]);
}
