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

mod commands;
mod disconnects;
mod exhaustion;
mod fixture;
mod lifecycle;
mod logins;
mod pdus;
mod rows;
mod scenarios;

use exhaustion::Attack;

#[test]
fn login_texts() {
    fixture::run(1, |fixture| rows::run(fixture, logins::texts()));
}

#[test]
fn login_headers() {
    fixture::run(2, |fixture| rows::run(fixture, logins::headers()));
}

#[test]
fn secrets() {
    fixture::run(3, |fixture| rows::run(fixture, logins::secrets()));
}

#[test]
fn texts_and_pings() {
    fixture::run(4, |fixture| rows::run(fixture, pdus::texts()));
}

#[test]
fn lengths() {
    fixture::run(5, |fixture| rows::run(fixture, pdus::lengths()));
}

#[test]
fn unexpected_data_out() {
    fixture::run(6, |fixture| rows::run(fixture, pdus::data()));
}

#[test]
fn order_and_functions() {
    fixture::run(7, |fixture| rows::run(fixture, pdus::order()));
}

#[test]
fn digests() {
    fixture::run(8, |fixture| rows::run(fixture, pdus::digests()));
}

#[test]
fn opcodes() {
    fixture::run(9, |fixture| rows::run(fixture, pdus::opcodes()));
}

#[test]
fn parameter_lists() {
    fixture::run(10, |fixture| rows::run(fixture, commands::parameters()));
}

#[test]
fn unsupported_commands() {
    fixture::run(11, |fixture| rows::run(fixture, commands::unsupported()));
}

#[test]
fn ranges() {
    fixture::run(12, |fixture| rows::run(fixture, commands::ranges()));
}

#[test]
fn sessions() {
    fixture::run(13, scenarios::sessions);
}

#[test]
fn session_lifecycle_races() {
    fixture::run(18, lifecycle::sessions);
}

#[test]
fn floods() {
    fixture::run(14, scenarios::floods);
}

#[test]
fn multi_command_cases() {
    fixture::run(15, scenarios::commands);
}

#[test]
fn disconnects_within_a_pdu() {
    fixture::run(16, disconnects::connections);
}

#[test]
fn slow_hosts() {
    fixture::run(17, scenarios::slow);
}

#[test]
fn exhaustion_by_writes_without_solicited_data() {
    fixture::run(19, |fixture| exhaustion::run(fixture, Attack::Writes { unsolicited: false }));
}

#[test]
fn exhaustion_by_writes_without_unsolicited_data() {
    fixture::run(20, |fixture| exhaustion::run(fixture, Attack::Writes { unsolicited: true }));
}

#[test]
fn exhaustion_by_writes_behind_a_stalled_ordered_write() {
    fixture::run(21, |fixture| exhaustion::run(fixture, Attack::BehindOrdered));
}

#[test]
fn exhaustion_by_unread_reads() {
    fixture::run(22, |fixture| exhaustion::run(fixture, Attack::Reads));
}

#[test]
fn exhaustion_by_discovery_sessions() {
    fixture::run(24, |fixture| async move {
        fixture.case("discovery under many names", exhaustion::discovery_flood(&fixture)).await
    });
}

#[test]
fn many_well_behaved_sessions() {
    fixture::run(23, exhaustion::busy);
}
