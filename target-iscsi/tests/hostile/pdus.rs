//! PDUs that violate the transport protocol in full feature phase: I09 to I19, I28 and I29.

use ashlar_iscsi::wire::bhs::{CONTINUE, FINAL};
use ashlar_iscsi::wire::request::{ScsiCommand, function};
use ashlar_iscsi::wire::{NO_TAG, opcode};

use super::fixture::{RESET_UNIT, limits};
use super::rows::Expect::{self, Closed, Good, Ignored, K, M, O, Out, R, Rc};
use super::rows::Given::{self, Discovery, Full, R2t};
use super::rows::{R2T_BYTES, Row, row};
use crate::bytes;
use crate::requests::{self, Ctx};

const SESSIONS: &[Given] = &[Discovery, Full, R2t];
/// The number of bytes that the first R2T requests.
const SOLICITED_BYTES: usize = R2T_BYTES as usize / 2;
/// UNEXPECTED UNSOLICITED DATA
const UNSOLICITED: Expect = K(0xB, 0xC, 0xC);
/// DATA PHASE ERROR
const SEQUENCE: Expect = K(0xB, 0x4B, 0);

/// Encodes Data-Out for the case's own command.
fn own_data(c: &Ctx, data: &[u8]) -> Vec<u8> {
    requests::data_out(&Ctx { write: c.tag, ..c.clone() }, 0, 0, data, true)
}

/// Text requests and pings: I09, I10 and I16.
pub fn texts() -> Vec<Row> {
    const PROTOCOL: &[Expect] = &[R(4), R(0xB)];
    vec![
        row("I09 C bit with empty text", SESSIONS, &[R(4)], |c| requests::text(c, NO_TAG, CONTINUE, &[])),
        row("I10a F and C", SESSIONS, PROTOCOL, |c| requests::text(c, NO_TAG, FINAL | CONTINUE, b"a=b\0")),
        row("I10a an unknown transfer tag", SESSIONS, PROTOCOL, |c| requests::text(c, 1234, FINAL, &[])),
        row("I10a another task tag during a text sequence", SESSIONS, PROTOCOL, |c| {
            let begun = requests::text(&Ctx { tag: 8, ..c.clone() }, NO_TAG, CONTINUE, b"a=");
            [begun, requests::text(c, NO_TAG, FINAL, b"b\0")].concat()
        }),
        row("I10b SendTargets= with 8 KiB", SESSIONS, PROTOCOL, |c| {
            let long = [b"SendTargets=", &[b'x'; 8179][..], b"\0"].concat();
            requests::text(c, NO_TAG, FINAL, &long)
        }),
        row("I10b a text of more than 8 KiB", SESSIONS, PROTOCOL, |c| {
            requests::text(c, NO_TAG, FINAL, &[b'x'; 8193])
        }),
        row("I10b a login-only key", SESSIONS, &[Good, R(4)], |c| {
            requests::text(c, NO_TAG, FINAL, b"MaxBurstLength=512\0")
        }),
        row("I16 a non-immediate keep-alive", SESSIONS, &[R(4)], |c| {
            let mut ping = requests::ping(&Ctx { tag: NO_TAG, ..c.clone() });
            ping.opcode = opcode::NOP_OUT;
            bytes::pdu(c.digests, &ping, &[])
        }),
        row("I16 a ping without F", SESSIONS, &[R(4)], |c| {
            let mut ping = requests::ping(c);
            ping.flags = 0;
            bytes::pdu(c.digests, &ping, &[1, 2, 3])
        }),
        row("I16 a ping above MaxRecvDataSegmentLength", SESSIONS, &[Rc(4)], |c| {
            requests::truncated(c.digests, &bytes::pdu(c.digests, &requests::ping(c), &[]), (256 << 10) + 1)
        }),
    ]
}

/// Additional headers, directions and lengths: I11 and I12.
pub fn lengths() -> Vec<Row> {
    let segments: [(&str, &[u8], &[Expect]); 7] = [
        ("a zero-length additional header", &[0, 0, 1, 0], &[R(9)]),
        ("an additional header of FFFFh bytes", &[0xFF, 0xFF, 1, 0], &[R(9)]),
        ("a truncated additional header", &[0, 250, 1, 0], &[R(9)]),
        ("a bidirectional read length header", &[0, 5, 2, 0, 0, 0, 2, 0], &[R(5)]),
        ("an additional header of type 3Fh", &[0, 1, 0x3F, 0], &[R(5)]),
        ("a CDB of more than 260 bytes", &[1, 0, 1, 0, 0, 0, 0, 0], &[R(5), R(9)]),
        ("1020 bytes of additional headers", &[0; 1020], &[R(5), R(9)]),
    ];
    let mut rows: Vec<Row> = Vec::new();
    for (what, segment, expect) in segments {
        rows.push(row(format!("I11 {what}"), &[Full, R2t], expect, move |c| {
            let header = requests::command(c, ScsiCommand::READ, &requests::blocks(0x88, 0, 1), 512);
            bytes::pdu_with(c.digests, &header, segment, &[])
        }));
    }
    for (what, flags) in [("no direction", 0), ("both directions", ScsiCommand::READ | ScsiCommand::WRITE)] {
        rows.push(row(format!("I12a {what}"), &[Full, R2t], &[R(9)], move |c| {
            let header = requests::command(c, flags, &requests::blocks(0x8A, 0, 1), 512);
            bytes::pdu(c.digests, &header, &[])
        }));
    }
    for (what, keys, blocks, len) in [
        ("more than the expected transfer length", "ImmediateData=Yes", 1, 516),
        ("more than FirstBurstLength", "FirstBurstLength=1024", 16, 1028),
        ("not negotiated", "ImmediateData=No", 1, 512),
    ] {
        let id = format!("I12b immediate data, {what}");
        let bytes = move |c: &Ctx| requests::write(c, blocks, &vec![0xEE; len]);
        rows.push(row(id, &[Full], &[R(4), R(9)], bytes).keys(keys));
    }
    for len in [(256 << 10) + 1, 0xFF_FFFF] {
        rows.push(row(format!("I12c a data segment of {len} bytes"), &[Full, R2t], &[Rc(4)], move |c| {
            requests::truncated(c.digests, &requests::write(c, 8, &[]), len)
        }));
    }
    rows
}

/// Unexpected and out-of-sequence Data-Out: I13 and I14.
pub fn data() -> Vec<Row> {
    let ee = |len: usize| vec![0xEE; len];
    let mut rows = vec![
        row("I13a data for an unknown task", &[Full, R2t], &[Ignored], move |c| {
            requests::data_out(&Ctx { write: 99, ..c.clone() }, 0, 0, &ee(SOLICITED_BYTES), true)
        }),
        row("I13a unsolicited data for an unknown task", &[Full, R2t], &[Ignored], move |c| {
            requests::data_out(&Ctx { write: 99, ttt: NO_TAG, ..c.clone() }, 0, 0, &ee(SOLICITED_BYTES), true)
        }),
        row("I13a data after F", &[R2t], &[SEQUENCE, UNSOLICITED], move |c| {
            let first = requests::data_out(c, 0, 0, &ee(SOLICITED_BYTES), true);
            [first, requests::data_out(c, 1, SOLICITED_BYTES as u32, &ee(SOLICITED_BYTES), true)].concat()
        }),
        row("I13b data for a read", &[Full], &[Good], move |c| {
            let data = own_data(c, &ee(512));
            [requests::read(c, 1), data.clone(), data].concat()
        }),
        row("I13c unsolicited data with InitialR2T=Yes", &[Full], &[UNSOLICITED], move |c| {
            [requests::write(c, 8, &[]), own_data(c, &ee(4096))].concat()
        })
        .keys("InitialR2T=Yes"),
        row("I13c unsolicited data beyond FirstBurstLength", &[Full], &[SEQUENCE, UNSOLICITED], move |c| {
            let mut header = requests::write_header(c, 16);
            header.flags &= !FINAL;
            let command = bytes::pdu(c.digests, &header, &[]);
            [command, own_data(c, &ee(1028))].concat()
        })
        .keys("InitialR2T=No FirstBurstLength=1024"),
    ];
    for (what, tag, offset, len, last) in [
        ("for another transfer tag", 0x10, 0, SOLICITED_BYTES, true),
        ("at a later offset", 0, 512, 512, true),
        ("whose end wraps", 0, u32::MAX - 511, 1024, true),
        ("beyond the R2T", 0, 0, SOLICITED_BYTES + 4, true),
        ("that ends early", 0, 0, 512, true),
    ] {
        rows.push(row(format!("I13a data {what}"), &[R2t], &[SEQUENCE, UNSOLICITED], move |c| {
            requests::data_out(&Ctx { ttt: c.ttt ^ tag, ..c.clone() }, 0, offset, &ee(len), last)
        }));
    }
    for numbers in [[0, 0], [27, 28], [u32::MAX, 0], [1, 0]] {
        rows.push(row(format!("I14 DataSN {numbers:?}"), &[R2t], &[SEQUENCE], move |c| {
            let half = SOLICITED_BYTES / 2;
            let first = requests::data_out(c, numbers[0], 0, &ee(half), false);
            [first, requests::data_out(c, numbers[1], half as u32, &ee(half), true)].concat()
        }));
    }
    rows
}

/// CmdSN, SNACK, task management and logout: I15, I17 and I18.
pub fn order() -> Vec<Row> {
    let mut rows = Vec::new();
    let depth = u32::from(limits().queue_depth);
    for (what, ahead) in
        [("beyond the window", depth), ("before the window", u32::MAX), ("2^31 away", 1 << 31)]
    {
        rows.push(row(format!("I15a CmdSN {what}"), &[Full, R2t], &[Ignored], move |c| {
            let c = Ctx { cmd_sn: c.cmd_sn.wrapping_add(ahead), ..c.clone() };
            requests::write(&c, 8, &[0xEE; 4096])
        }));
    }
    rows.push(row("a duplicate task tag", &[R2t], &[R(4), R(7), R(9)], |c| {
        requests::write(&Ctx { tag: c.write, ..c.clone() }, 8, &[0xEE; 4096])
    }));
    rows.push(row("a response to a ping that was never sent", SESSIONS, &[Ignored], |c| {
        let mut pong = requests::ping(&Ctx { tag: NO_TAG, ..c.clone() });
        pong.ttt = 1234.into();
        bytes::pdu(c.digests, &pong, &[0xEE; 100])
    }));
    rows.push(row("I17a SNACK", SESSIONS, &[R(3), R(4)], |c| {
        let mut pdu = requests::bare(c, opcode::SNACK, &[]);
        pdu.truncate(48);
        pdu[44..48].fill(0xFF);
        requests::truncated(c.digests, &pdu, 0)
    }));
    let functions: [(&str, u8, u16, &[Expect]); 6] = [
        ("I17b TASK REASSIGN", function::TASK_REASSIGN, 1, &[M(4)]),
        ("I17b CLEAR ACA", function::CLEAR_ACA, 1, &[M(5)]),
        ("I17b function 7Fh", 0x7F, 1, &[M(5)]),
        ("I17b an unmapped LUN", function::LOGICAL_UNIT_RESET, 9, &[M(2)]),
        ("I17c ABORT TASK of an unknown task", function::ABORT_TASK, 1, &[M(0), M(1), M(0xFF)]),
        ("I17d a reset", function::LOGICAL_UNIT_RESET, RESET_UNIT, &[M(0)]),
    ];
    for (id, function, unit, expect) in functions {
        rows.push(row(id, &[Full, R2t], expect, move |c| requests::manage(c, function, unit, 777)));
    }
    rows.push(row("I17c ABORT TASK of itself", &[Full], &[M(0), M(1), M(0xFF)], |c| {
        requests::manage(c, function::ABORT_TASK, 1, c.tag)
    }));
    rows.push(row("I18a a logout for recovery", &[Full], &[O(2)], |c| requests::logout(c, 2, 1)));
    rows.push(row("I18a a logout of another connection", &[Full], &[O(1)], |c| requests::logout(c, 1, 9)));
    rows.push(row("I18a a logout for reason 7Fh", SESSIONS, &[R(9)], |c| requests::logout(c, 0x7F, 1)));
    rows.push(row("I18b a write after a logout", &[Full, R2t], &[Out], |c| {
        [requests::logout(c, 0, 1), requests::write(c, 8, &[0xEE; 4096])].concat()
    }));
    rows
}

fn flip(mut pdu: Vec<u8>, at: usize) -> Vec<u8> {
    pdu[at] ^= 8;
    pdu
}

/// Digests: I19.
pub fn digests() -> Vec<Row> {
    let mut rows = Vec::new();
    for at in [3, 45, 48, 51] {
        let id = format!("I19a a header with byte {at} wrong");
        rows.push(
            row(id, &[Full, R2t], &[Closed], move |c| flip(requests::read(c, 1), at)).with(|d| d.header),
        );
    }
    rows.push(
        row("I19a an additional header with a byte wrong", &[Full], &[Closed], |c| {
            let header = requests::command(c, 0, &[0; 6], 0);
            flip(bytes::pdu_with(c.digests, &header, &[0, 5, 1, 0, 1, 2, 3, 4], &[]), 52)
        })
        .with(|d| d.header),
    );
    // From the end: the digest, the padding, the data.
    for back in [1, 4, 5, 6, 7, 8] {
        let id = format!("I19b data with byte {back} from the end wrong");
        let bytes = move |c: &Ctx| {
            let pdu = requests::write(c, 1, &[0xEE; 510]);
            let at = pdu.len() - back;
            flip(pdu, at)
        };
        rows.push(row(id, &[Full, R2t], &[Rc(2)], bytes).with(|d| d.data));
    }
    let text = |c: &Ctx| {
        let pdu = requests::text(c, NO_TAG, FINAL, b"SendTargets=\0");
        let at = pdu.len() - 9;
        flip(pdu, at)
    };
    rows.push(row("I19b a text with a byte wrong", SESSIONS, &[Rc(2)], text).with(|d| d.data));
    let data = |c: &Ctx| {
        let pdu = requests::data_out(c, 0, 0, &[0xEE; SOLICITED_BYTES], true);
        let at = pdu.len() - 9;
        flip(pdu, at)
    };
    rows.push(row("I19b Data-Out with a byte wrong", &[R2t], &[Rc(2)], data).with(|d| d.data));
    rows
}

/// Opcodes that are not requests or are invalid in the current phase: I28 and I29.
pub fn opcodes() -> Vec<Row> {
    let mut rows = Vec::new();
    for kind in (7..0x40).filter(|kind| *kind != opcode::SNACK) {
        rows.push(
            row(format!("I28 opcode {kind:02X}h"), &[Full], &[R(4), R(5)], move |c| {
                requests::bare(c, kind, &[0xEE; 100])
            })
            .with(|digests| digests.header == digests.data),
        );
    }
    rows.push(row("I28 a login in full feature phase", SESSIONS, &[R(4)], |c| {
        bytes::pdu(c.digests, &requests::login_header(c, 0x87), b"InitiatorName=iqn.a\0")
    }));
    for kind in [opcode::SCSI_COMMAND, opcode::TASK_MANAGEMENT, opcode::DATA_OUT] {
        rows.push(row(format!("I29 opcode {kind:02X}h in discovery"), &[Discovery], &[Rc(4)], move |c| {
            requests::bare(c, kind, &[])
        }));
    }
    rows
}
