//! Sends input from broken or malicious hosts to the real server in the simulator. The tests are
//! deterministic and run in virtual time, so timeouts cost nothing.
//!
//! The case numbers refer to the project's list of hostile iSCSI inputs. During every case, three witnesses
//! (another host on another volume, another host on the same volume, and the same host on another session)
//! write and verify data. They must see no error and no latency above 1 s. After every case, the media and
//! the reservations must be unchanged, a host from the same address must be able to log in and read, and the
//! counts of connections, sessions, tasks and buffers must be back at their baseline.
//!
//! `ASHLAR_ROUNDS=1000` runs every case 1000 times, which takes hours. The default is 1.
//!
//! Further cases that need no connection are among the unit tests of the session, the login and the device
//! server (`hostile` and `tests` in `src`).

mod bench;
#[path = "../common/bytes.rs"]
mod bytes;
mod commands;
mod crowds;
mod cut;
mod life;
mod logins;
mod pdus;
mod raw;
mod requests;
mod rows;
mod scenes;

use crowds::Greed;

#[test]
fn texts_of_login() {
    bench::run(1, |arena| rows::run(arena, logins::texts()));
}

#[test]
fn headers_of_login() {
    bench::run(2, |arena| rows::run(arena, logins::headers()));
}

#[test]
fn secrets() {
    bench::run(3, |arena| rows::run(arena, logins::secrets()));
}

#[test]
fn texts_and_pings() {
    bench::run(4, |arena| rows::run(arena, pdus::texts()));
}

#[test]
fn lengths() {
    bench::run(5, |arena| rows::run(arena, pdus::lengths()));
}

#[test]
fn data_that_nobody_asked_for() {
    bench::run(6, |arena| rows::run(arena, pdus::data()));
}

#[test]
fn order_and_functions() {
    bench::run(7, |arena| rows::run(arena, pdus::order()));
}

#[test]
fn digests() {
    bench::run(8, |arena| rows::run(arena, pdus::digests()));
}

#[test]
fn opcodes() {
    bench::run(9, |arena| rows::run(arena, pdus::opcodes()));
}

#[test]
fn parameter_lists() {
    bench::run(10, |arena| rows::run(arena, commands::parameters()));
}

#[test]
fn unsupported_commands() {
    bench::run(11, |arena| rows::run(arena, commands::unsupported()));
}

#[test]
fn ranges() {
    bench::run(12, |arena| rows::run(arena, commands::ranges()));
}

#[test]
fn sessions() {
    bench::run(13, scenes::sessions);
}

#[test]
fn sessions_in_a_hurry() {
    bench::run(18, life::sessions);
}

#[test]
fn floods() {
    bench::run(14, scenes::floods);
}

#[test]
fn commands_of_several_steps() {
    bench::run(15, scenes::commands);
}

#[test]
fn connections_cut_off() {
    bench::run(16, cut::connections);
}

#[test]
fn slow_hosts() {
    bench::run(17, scenes::slow);
}

#[test]
fn crowds_that_send_no_data() {
    bench::run(19, |arena| crowds::crowds(arena, Greed::Writes { unasked: false }));
}

#[test]
fn crowds_that_send_no_data_unasked() {
    bench::run(20, |arena| crowds::crowds(arena, Greed::Writes { unasked: true }));
}

#[test]
fn crowds_whose_first_write_has_no_data() {
    bench::run(21, |arena| crowds::crowds(arena, Greed::Behind));
}

#[test]
fn crowds_that_take_no_data() {
    bench::run(22, |arena| crowds::crowds(arena, Greed::Reads));
}

#[test]
fn crowds_that_discover() {
    bench::run(24, |arena| async move {
        arena.case("discovery under many names", crowds::discoverers(&arena)).await
    });
}

#[test]
fn crowds_that_mean_well() {
    bench::run(23, crowds::busy);
}
