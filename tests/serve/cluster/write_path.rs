//! A write revokes copy tokens and waits for rate limits on its gateway, and again on the owner. The tests on a single
//! node cover the gateway's steps, and those on two nodes cover the owner's.

use super::gateways::{login, retried, with_retries, write};
use super::*;
use crate::harness::copy_tokens::{copy, create_token};
use crate::harness::initiator::{GOOD, Initiator};

/// ILLEGAL REQUEST, INVALID TOKEN OPERATION, TOKEN REVOKED.
const TOKEN_REVOKED: (u8, u16) = (5, 0x2306);
const SYNCHRONIZE_CACHE: [u8; 10] = [0x35, 0, 0, 0, 0, 0, 0, 0, 0, 0];
const ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
const DATA: [u8; BLOCK_BYTES] = [0xA5; BLOCK_BYTES];

fn export(node: &Node, volume_options: &str) {
    run(node, &format!("volume create db {volume_options}"));
    run(node, "target create db --any-host");
    run(node, "target attach db db");
}

fn single_node() -> (NodeDir, Node) {
    let dir = NodeDir::new();
    let node = dir.start();
    export(&node, "--memory --size 16MiB");
    (dir, node)
}

/// Starts two nodes. Only the first has a device, so the owner cannot change.
fn owner_and_gateway() -> ([NodeDir; 2], [Node; 2]) {
    let dirs = ["a", "b"].map(member);
    let owner = dirs[0].start();
    let gateway = join(&dirs[1], &owner);
    add_device(&owner, "a", &dirs[0]);
    export(&owner, "--size 16MiB");
    (dirs, [owner, gateway])
}

/// Logs in and writes block 0, so that the owner serves the volume and has confirmed the session.
fn writing_session(node: &Node, host: &str) -> Initiator {
    let mut session = login(node, host);
    assert_eq!(write(node, &mut session), GOOD);
    session
}

fn read(node: &Node, session: &mut Initiator, lba: u32) -> Vec<u8> {
    with_retries(node, || session.try_read(1, lba)).data
}

/// Limits the volume, and puts it so far into debt on `node` that further I/O waits there for 17 minutes.
fn exhaust_limit(node: &Node, session: &mut Initiator) {
    const WRITE_SAME_4_MIB_AT_4_MIB: [u8; 10] = [0x41, 0, 0, 0, 0x20, 0, 0, 0x20, 0, 0];
    run(node, "volume set db --bandwidth-max 4KiB");
    assert_eq!(retried(node, session, &WRITE_SAME_4_MIB_AT_4_MIB, &ZEROS, 0).status, GOOD);
}

fn lift_limit(node: &Node) {
    run(node, "volume set db --bandwidth-max none");
}

/// Starts a write that waits for the exhausted limit, and returns its task tag.
fn queue_write(session: &mut Initiator, lba: u32) -> u32 {
    let tag = session.start_write(1, lba, &DATA);
    // A flush takes the same way and is not throttled. When it completes, the write has arrived.
    assert_eq!(session.command(1, &SYNCHRONIZE_CACHE, &[], 0).status, GOOD);
    tag
}

fn assert_overwrite_revokes_token(owner: &Node, gateway: &Node) {
    let (mut writer, mut copier) = (writing_session(gateway, "writer"), writing_session(owner, "copier"));
    let token = create_token(&mut copier).unwrap();
    let mut copy_after_write = |lba| {
        assert_eq!(with_retries(gateway, || writer.write(1, lba, &DATA)).status, GOOD);
        with_retries(owner, || copy(&mut copier, 1, &token, false))
    };
    // The token covers the first 2048 blocks.
    assert_eq!(copy_after_write(8192).status, GOOD);
    assert_eq!(copy_after_write(1).sense, Some(TOKEN_REVOKED));
}

#[test]
fn an_overwrite_revokes_a_copy_token_on_a_single_node() {
    let (_dir, node) = single_node();
    assert_overwrite_revokes_token(&node, &node);
}

#[test]
fn an_overwrite_through_another_node_revokes_a_copy_token() {
    let (_dirs, [owner, gateway]) = owner_and_gateway();
    assert_overwrite_revokes_token(&owner, &gateway);
}

fn assert_aborted_write_never_runs(owner: &Node, gateway: &Node) {
    let (mut spender, mut writer) = (writing_session(owner, "spender"), writing_session(gateway, "writer"));
    // Each node keeps its own account, so another gateway still lets the writes pass.
    exhaust_limit(owner, &mut spender);
    let aborted = queue_write(&mut writer, 1);
    queue_write(&mut writer, 2);
    writer.abort(1, aborted);
    lift_limit(owner);
    assert_eq!(writer.next_response().status, GOOD);
    assert_eq!([1, 2].map(|lba| read(gateway, &mut writer, lba)), [ZEROS, DATA]);
}

#[test]
fn an_abort_ends_a_write_that_a_single_node_throttles() {
    let (_dir, node) = single_node();
    assert_aborted_write_never_runs(&node, &node);
}

#[test]
fn an_abort_ends_a_forwarded_write_that_the_owner_throttles() {
    let (_dirs, [owner, gateway]) = owner_and_gateway();
    assert_aborted_write_never_runs(&owner, &gateway);
}

#[test]
fn a_throttled_write_waits_until_its_silent_host_answers() {
    let (_dir, node) = single_node();
    let mut writer = writing_session(&node, "writer");
    exhaust_limit(&node, &mut writer);
    queue_write(&mut writer, 1);
    // The target pauses the writes of a silent host before it pings that host.
    writer.wait_for_ping();
    lift_limit(&node);
    let mut reader = login(&node, "reader");
    assert_eq!(read(&node, &mut reader, 1), ZEROS);
    // The initiator answers the ping while it waits for the response.
    assert_eq!(writer.next_response().status, GOOD);
    assert_eq!(read(&node, &mut reader, 1), DATA);
}
