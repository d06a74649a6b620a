//! Tests the real server against input from valid, broken and malicious hosts. They run in the simulator,
//! deterministically and in virtual time, so timeouts cost nothing.
//!
//! Case numbers refer to the project's list of hostile NVMe/TCP inputs. During every case, three witnesses
//! write and read back data: another host on another volume, another host on the same volume, and the same
//! host on other connections. They must see no error and no latency above 1 s. After every case the disks
//! must be unchanged, a host from the same address must be able to connect and read, and the numbers of
//! connections, controllers, tasks and buffers must be back at their baseline.

mod authentication;
mod batches;
mod commands;
mod disconnects;
mod exhaustion;
mod fixture;
mod lifecycle;
mod lists;
mod pdus;
mod rdma;
mod rows;
mod scenarios;
mod tls;

use ashlar_nvmeof::wire::sqe::io as opcode;

#[test]
fn handshake() {
    fixture::run(1, |fixture| rows::run(fixture, pdus::HANDSHAKE));
}

#[test]
fn unexpected_h2c_data() {
    fixture::run(2, |fixture| rows::run(fixture, pdus::DATA));
}

#[test]
fn digests() {
    fixture::run(3, |fixture| rows::run(fixture, pdus::DIGESTS));
}

#[test]
fn capsules() {
    fixture::run(4, |fixture| rows::run(fixture, pdus::CAPSULES));
}

#[test]
fn pdu_types() {
    fixture::run(5, |fixture| rows::run(fixture, pdus::TYPES));
}

#[test]
fn admin_commands() {
    fixture::run(6, |fixture| rows::run(fixture, commands::ADMIN));
}

#[test]
fn io_commands() {
    fixture::run(7, |fixture| rows::run(fixture, commands::IO));
}

#[test]
fn connects() {
    fixture::run(8, scenarios::connects);
}

#[test]
fn authentication_parameters() {
    fixture::run(40, authentication::parameters);
}

#[test]
fn authentication_messages() {
    fixture::run(41, authentication::messages);
}

#[test]
fn authentication_intruders() {
    fixture::run(42, authentication::intruders);
}

#[test]
fn authentication_key_changes() {
    fixture::run(43, authentication::key_changes);
}

#[test]
fn tls_handshakes() {
    fixture::run(50, tls::handshakes);
}

#[test]
fn tls_records() {
    fixture::run(51, tls::records);
}

#[test]
fn tls_policies() {
    fixture::run(52, tls::policies);
}

#[test]
fn rdma_requests() {
    fixture::run(60, rdma::requests);
}

#[test]
fn rdma_capsules() {
    fixture::run(61, rdma::capsules);
}

#[test]
fn rdma_disconnects() {
    fixture::run(62, rdma::disconnects);
}

#[test]
fn rdma_policies() {
    fixture::run(63, rdma::policies);
}

#[test]
fn rdma_strangers() {
    fixture::run(64, rdma::strangers);
}

#[test]
fn a_project_that_takes_all_rdma_connections_leaves_another_working() {
    fixture::run(65, rdma::projects);
}

#[test]
fn floods() {
    fixture::run(9, scenarios::floods);
}

#[test]
fn fused_commands() {
    fixture::run(10, scenarios::fused);
}

#[test]
fn writes_that_arrive_together() {
    fixture::run(70, batches::batches);
}

#[test]
fn controllers_and_queues() {
    fixture::run(12, lifecycle::controllers);
}

#[test]
fn long_lists() {
    fixture::run(13, lists::lists);
}

#[test]
fn reservations_at_their_limits() {
    fixture::run(14, lists::registrants);
}

#[test]
fn disconnects_within_a_pdu() {
    fixture::run(15, disconnects::connections);
}

#[test]
fn slow_and_vanishing_hosts() {
    fixture::run(11, scenarios::slow);
}

#[test]
fn exhaustion_by_writes_without_data() {
    fixture::run(16, |fixture| exhaustion::exhaust_buffers(fixture, opcode::WRITE));
}

#[test]
fn exhaustion_by_unread_reads() {
    fixture::run(17, |fixture| exhaustion::exhaust_buffers(fixture, opcode::READ));
}

/// The hosts request 111 MiB, of which the target may buffer almost nothing. The simulator itself uses about
/// 7 MiB.
#[test]
fn exhaustion_by_unread_log_pages() {
    let memory = allocation_counter::measure(|| fixture::run(18, exhaustion::log_pages));
    assert!(memory.bytes_max < 16 << 20, "{} bytes", memory.bytes_max);
}
