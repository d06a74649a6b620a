//! ODX tokens through the whole server.

use std::time::Duration;

use ashlar_env::Clock;
use ashlar_iscsi::scsi::token::rod::TOKEN_BYTES;
use ashlar_iscsi::view::Access;
use ashlar_iscsi::wire::opcode;
use ashlar_iscsi::wire::request::{ScsiCommand, function};
use ashlar_iscsi::wire::response::R2t;
use ashlar_sim::conformance::sleep;
use ashlar_volume::qos::{RateLimit, RateLimits};

use super::host::Initiator;
use super::run;

/// Sends a token command with list identifier 1. Returns its status, and its ASC and ASCQ.
async fn send(raw: &mut Initiator, action: u8, list: &[u8]) -> (u8, u16) {
    let mut cdb = [0; 16];
    (cdb[0], cdb[1], cdb[9], cdb[12], cdb[13]) = (0x83, action, 1, (list.len() >> 8) as u8, list.len() as u8);
    raw.command(20, ScsiCommand::WRITE, &cdb, list.len() as u32).await;
    let r2t: R2t = raw.take(opcode::R2T).await.header();
    raw.data(&r2t, list, true).await;
    raw.status().await
}

/// Builds a range descriptor for `blocks` blocks from LBA `first`.
fn range(first: u8, blocks: u8) -> [u8; 16] {
    let mut range = [0; 16];
    (range[7], range[11]) = (first, blocks);
    range
}

/// Creates a token for a range.
async fn populate(raw: &mut Initiator, range: [u8; 16]) -> Vec<u8> {
    let list = [&[0, 30, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 16][..], &range].concat();
    assert_eq!(send(raw, 0x10, &list).await, (0, 0));
    let information = [0x84, 7, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0];
    raw.command(21, ScsiCommand::READ, &information, 1024).await;
    let info_data = raw.take(opcode::DATA_IN).await.data;
    raw.status().await;
    info_data[info_data.len() - TOKEN_BYTES..].to_vec()
}

/// Sends WRITE USING TOKEN, which waits for the copy unless `flags` has IMMED. Returns the status, and the
/// ASC and ASCQ.
async fn write(raw: &mut Initiator, flags: u8, token: &[u8], range: [u8; 16]) -> (u8, u16) {
    let mut list = vec![0; 16];
    list[2] = flags;
    list.extend(token);
    list.extend([0, 0, 0, 0, 0, 0, 0, 16]);
    list.extend(range);
    let len = list.len() as u16 - 2;
    list[..2].copy_from_slice(&len.to_be_bytes());
    send(raw, 0x11, &list).await
}

#[test]
fn a_write_of_another_host_revokes_a_token() {
    run(Access::any_host(), |fixture| async move {
        let mut one = fixture.log_in("iqn.a", 1).await;
        // This session runs on another reactor.
        let mut other = fixture.log_in("iqn.b", 1).await;
        for changed in [false, true] {
            let token = populate(&mut one, range(0, 8)).await;
            if changed {
                let r2t = other.begin_write(5).await;
                other.data(&r2t, &[7; 512], true).await;
                assert_eq!(other.status().await.0, 0);
            }
            let expected = if changed { (2, 0x2306) } else { (0, 0) };
            assert_eq!(write(&mut one, 0, &token, range(64, 8)).await, expected);
        }
    });
}

#[test]
fn a_throttled_background_copy_does_not_delay_a_reset() {
    run(Access::any_host(), |fixture| async move {
        let mut one = fixture.log_in("iqn.a", 1).await;
        let token = populate(&mut one, range(0, 100)).await;
        fixture.limit(RateLimits { ios: None, bytes: Some(RateLimit { rate: 1000, burst: 1000 }) });
        // The first copy uses up about a minute of the rate limit, so the second is throttled for that long.
        for first in [100, 200] {
            assert_eq!(write(&mut one, 1, &token, range(first, 50)).await, (0, 0));
            fixture.pause(1).await;
        }
        let before = fixture.env.now();
        assert_eq!(one.manage(function::LOGICAL_UNIT_RESET).await, 0);
        assert!(fixture.env.now().since(before) < Duration::from_secs(1));
    });
}

/// After a reset or a new login has cancelled a background copy, the copy must not overwrite later host
/// writes.
#[test]
fn a_copy_in_the_background_ends_before_a_reset_or_a_login_is_answered() {
    for logs_in_again in [false, true] {
        run(Access::any_host(), move |fixture| async move {
            let mut one = fixture.log_in("iqn.a", 1).await;
            fixture.slow_down(Duration::from_millis(50));
            for round in 1..20 {
                // The ranges overlap, so the copy reads and then writes.
                let token = populate(&mut one, range(1, 200)).await;
                assert_eq!(write(&mut one, 1, &token, range(0, 200)).await, (0, 0));
                sleep(&fixture.env, Duration::from_millis(5 * u64::from(round))).await;
                if logs_in_again {
                    one = fixture.log_in("iqn.a", 1).await;
                } else {
                    assert_eq!(one.manage(function::LOGICAL_UNIT_RESET).await, 0);
                    while one.test_unit_ready().await != (0, 0) {}
                }
                let r2t = one.begin_write(5).await;
                one.data(&r2t, &[round; 512], true).await;
                assert_eq!(one.status().await.0, 0);
                fixture.pause(5).await;
                assert!(one.read().await == [round; 512], "stale data in round {round}");
            }
        });
    }
}
