//! Tests the real server against input from valid, broken and malicious hosts. They run in the simulator,
//! deterministically and in virtual time, so timeouts cost nothing.
//!
//! Case numbers refer to the project's list of hostile NVMe/TCP inputs. During every case, three witnesses
//! write and read back data: another host on another volume, another host on the same volume, and the same
//! host on other connections. They must see no error and no latency above 1 s. After every case the disks
//! must be unchanged, a host from the same address must be able to connect and read, and the numbers of
//! connections, controllers, tasks and buffers must be back at their baseline.
//!
//! Cases that depend on unimplemented features:
//!
//! | Cases | Input | Requires |
//! |---|---|---|
//! | N23, N24 | malformed, stale, reflected and unfinished authentication messages | DH-HMAC-CHAP |
//! | N25 | commands before authentication, queues that skip it | DH-HMAC-CHAP |
//! | N30 | plaintext, wrong keys and identities, alerts and stalls in the handshake | TLS |
//!
//! Until then, authentication commands are rejected (01h), Connect never requests authentication, and the
//! Discovery log page reports no secure channel. The controller manager's unit tests cover this.

mod bench;
#[path = "../common/bytes.rs"]
mod bytes;
mod commands;
mod crowds;
mod cut;
mod life;
mod lists;
mod pdus;
#[path = "../common/raw.rs"]
mod raw;
mod rows;
mod scenes;

use ashlar_nvmeof::wire::sqe::io as opcode;

#[test]
fn handshake() {
    bench::run(1, |arena| rows::run(arena, pdus::HANDSHAKE));
}

#[test]
fn data_that_nobody_asked_for() {
    bench::run(2, |arena| rows::run(arena, pdus::DATA));
}

#[test]
fn digests() {
    bench::run(3, |arena| rows::run(arena, pdus::DIGESTS));
}

#[test]
fn capsules() {
    bench::run(4, |arena| rows::run(arena, pdus::CAPSULES));
}

#[test]
fn types_of_pdus() {
    bench::run(5, |arena| rows::run(arena, pdus::TYPES));
}

#[test]
fn admin_commands() {
    bench::run(6, |arena| rows::run(arena, commands::ADMIN));
}

#[test]
fn io_commands() {
    bench::run(7, |arena| rows::run(arena, commands::IO));
}

#[test]
fn connects() {
    bench::run(8, scenes::connects);
}

#[test]
fn floods() {
    bench::run(9, scenes::floods);
}

#[test]
fn fused_commands() {
    bench::run(10, scenes::fused);
}

#[test]
fn controllers_and_queues() {
    bench::run(12, life::controllers);
}

#[test]
fn long_lists() {
    bench::run(13, lists::lists);
}

#[test]
fn reservations_at_their_limits() {
    bench::run(14, lists::registrants);
}

#[test]
fn connections_cut_off() {
    bench::run(15, cut::connections);
}

#[test]
fn slow_and_vanishing_hosts() {
    bench::run(11, scenes::slow);
}

#[test]
fn crowds_that_send_no_data() {
    bench::run(16, |arena| crowds::crowds(arena, opcode::WRITE));
}

#[test]
fn crowds_that_take_no_data() {
    bench::run(17, |arena| crowds::crowds(arena, opcode::READ));
}

/// The hosts request 127 MiB, of which the target may buffer almost nothing. The simulator itself uses about
/// 7 MiB.
#[test]
fn crowds_that_read_no_log_pages() {
    let memory = allocation_counter::measure(|| bench::run(18, crowds::log_pages));
    assert!(memory.bytes_max < 16 << 20, "{} bytes", memory.bytes_max);
}
