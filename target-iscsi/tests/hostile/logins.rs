//! Invalid logins: I01 to I06 and I08.

use ashlar_iscsi::login::chap::Algorithm;
use ashlar_iscsi::wire::request::Login;
use ashlar_iscsi::wire::{opcode, text};

use super::fixture::{GUARDED, SECRET, TARGET};
use super::rows::Expect::{Closed, L};
use super::rows::Given::{self, Challenged, Login as Begun, Tcp};
use super::rows::{Row, names, row};
use crate::bytes::{self, Digests};
use crate::requests::{self, Ctx};

const ERROR: u16 = 0x0200;
const AUTH_FAILED: u16 = 0x0201;
const INVALID_DURING_LOGIN: u16 = 0x020B;
/// Flags that request a transit from the security stage to the operational stage, and from there to full
/// feature phase.
const SECURITY_TO_OPERATIONAL: u8 = 0x81;
const OPERATIONAL_TO_FULL_FEATURE: u8 = 0x87;

/// Encodes a first request with the initiator and target names, followed by `keys`.
fn first(c: &Ctx, flags: u8, keys: &str) -> Vec<u8> {
    requests::login(c, flags, &bytes::text(&format!("{} {keys}", names(TARGET))))
}

/// Malformed login text: I01 to I03 and I08c.
pub fn texts() -> Vec<Row> {
    let broken = [
        ("I01 an unknown key of 64 characters", format!("{}=1", "x".repeat(64))),
        ("I08c a key without a value", "novalue".into()),
        ("I08c a duplicate key", "X=1 X=2".into()),
        ("I08c a key that only targets send", "TargetPortalGroupTag=1".into()),
    ];
    let mut rows: Vec<Row> = broken
        .map(|(id, keys)| row(id, &[Tcp], &[L(ERROR)], move |c| first(c, SECURITY_TO_OPERATIONAL, &keys)))
        .into();
    rows.extend([
        row("I02 hundreds of unknown keys", &[Tcp], &[L(ERROR)], |c| {
            let keys: Vec<String> = (0..700).map(|n| format!("X-{n}=1")).collect();
            first(c, OPERATIONAL_TO_FULL_FEATURE, &keys.join(" "))
        }),
        row("I03 no final NUL", &[Tcp, Begun], &[L(ERROR)], |c| {
            let mut text = bytes::text(&format!("{} X=", names(TARGET)));
            text.pop();
            text.resize(8192, b'v');
            requests::login(c, OPERATIONAL_TO_FULL_FEATURE, &text)
        }),
        row("I08c a NUL within a key", &[Tcp], &[L(ERROR)], |c| {
            requests::login(c, SECURITY_TO_OPERATIONAL, b"InitiatorName=iqn.a\0Tar\0getName=b\0")
        }),
        row("I08c 30 requests", &[Tcp], &[L(ERROR)], |c| {
            let more = (0..30).map(|_| requests::login(c, 0, &[]));
            [first(c, 0, "")].into_iter().chain(more).flatten().collect()
        }),
        row("I08a text that is continued without end", &[Tcp], &[L(ERROR)], |c| {
            requests::login(c, 0x40, &[b'x'; 8192]).repeat(4)
        }),
    ]);
    rows
}

/// A modification of a header; [`ResponseChange`] modifies a CHAP response.
type Change = fn(&mut Login);
type ResponseChange = fn(String) -> String;

/// Encodes a Login Request with a modified header.
fn changed(c: &Ctx, change: Change, text: &[u8]) -> Vec<u8> {
    let mut header = requests::login_header(c, OPERATIONAL_TO_FULL_FEATURE);
    change(&mut header);
    bytes::pdu(Digests::default(), &header, text)
}

/// Invalid headers, and other PDUs during login: I06, I08a and I08b.
pub fn headers() -> Vec<Row> {
    let mut rows: Vec<Row> = Vec::new();
    for flags in [0x08, 0x8B, 0xC1, 0x80, 0x82, 0x85, 0x84] {
        let id = format!("I06 flags {flags:02X}h");
        rows.push(row(id, &[Tcp], &[L(ERROR)], move |c| first(c, flags, "")));
    }
    let changes: [(&str, Change); 6] = [
        ("another task tag", |header| header.itt = 99.into()),
        ("another ISID", |header| header.isid[5] ^= 1),
        ("another version", |header| header.version_max = 1),
        ("another TSIH", |header| header.tsih = 1.into()),
        ("another CID", |header| header.cid = 2.into()),
        ("an earlier stage", |header| header.flags = SECURITY_TO_OPERATIONAL),
    ];
    for (what, change) in changes {
        let id = format!("I06 {what} in the second request");
        rows.push(row(id, &[Begun], &[L(ERROR)], move |c| changed(c, change, &[])));
    }
    rows.push(row("I06 only newer versions", &[Tcp], &[L(0x0205)], |c| {
        let later = |header: &mut Login| (header.version_min, header.version_max) = (1, 2);
        changed(c, later, &bytes::text(&names(TARGET)))
    }));
    for (id, flags) in [
        ("I06 the security stage is skipped", OPERATIONAL_TO_FULL_FEATURE),
        ("I06 AuthMethod=None when CHAP is required", SECURITY_TO_OPERATIONAL),
    ] {
        rows.push(row(id, &[Tcp], &[L(AUTH_FAILED)], move |c| {
            let keys = format!("{} AuthMethod=None", names(GUARDED));
            requests::login(c, flags, &bytes::text(&keys))
        }));
    }
    for len in [8193, 0xFF_FFFF] {
        let id = format!("I08a a text of {len} bytes");
        rows.push(row(id, &[Tcp, Begun], &[L(ERROR), Closed], move |c| {
            requests::truncated(c.digests, &first(c, SECURITY_TO_OPERATIONAL, ""), len)
        }));
    }
    rows.push(row("I08a additional headers", &[Tcp, Begun], &[L(ERROR), Closed], |c| {
        bytes::pdu_with(c.digests, &requests::login_header(c, SECURITY_TO_OPERATIONAL), &[0; 8], &[])
    }));
    let others = (0..0x40).filter(|kind| *kind != opcode::LOGIN);
    rows.extend(others.map(|kind| {
        let id = format!("I08b opcode {kind:02X}h before login");
        let given: &[Given] = if kind < 8 { &[Tcp, Begun, Challenged] } else { &[Tcp] };
        row(id, given, &[L(INVALID_DURING_LOGIN), Closed], move |c| requests::bare(c, kind, &[1; 100]))
    }));
    rows
}

/// Encodes a request with a modified CHAP response and additional keys.
fn response(c: &Ctx, change: impl Fn(String) -> String, name: &str, more: &str) -> Vec<u8> {
    let (id, challenge) = &c.challenge;
    let right = text::to_hex(&Algorithm::Sha256.respond(*id, SECRET, challenge));
    let keys = format!("{name} CHAP_R={} {}", change(right), more.replace("{own}", &text::to_hex(challenge)));
    requests::login(c, SECURITY_TO_OPERATIONAL, &bytes::text(&keys))
}

/// CHAP: I04 and I05.
pub fn secrets() -> Vec<Row> {
    let responses: [(&str, ResponseChange); 9] = [
        ("longer than the digest", |right| right + "0000"),
        ("shorter than the digest", |right| format!("0x{}", &right[4..])),
        ("of 2000 bytes", |_| format!("0x{}", "00".repeat(2000))),
        ("too long in base64", |_| format!("0b{}", "A".repeat(64))),
        ("with an odd number of digits", |_| "0xABC".into()),
        ("that is empty", |_| "0x".into()),
        ("with invalid hex digits", |_| "0xZZ".into()),
        ("with invalid base64", |_| "0b!!!!".into()),
        ("without its prefix", |right| right[2..].into()),
    ];
    let mut rows: Vec<Row> = Vec::new();
    for (what, change) in responses {
        rows.push(row(format!("I04 a response {what}"), &[Challenged], &[L(AUTH_FAILED)], move |c| {
            response(c, change, "CHAP_N=culprit", "")
        }));
    }
    let long = format!("CHAP_I=1 CHAP_C=0x{}", "00".repeat(1025));
    for (id, name, more) in [
        ("I05a identifier 256", "CHAP_N=culprit", "CHAP_I=256 CHAP_C=0x01"),
        ("I05a identifier -1", "CHAP_N=culprit", "CHAP_I=-1 CHAP_C=0x01"),
        ("I05a identifier 0x100", "CHAP_N=culprit", "CHAP_I=0x100 CHAP_C=0x01"),
        ("I05a a challenge without an identifier", "CHAP_N=culprit", "CHAP_C=0x01"),
        ("I05a a challenge of 1025 bytes", "CHAP_N=culprit", &long),
        ("I05b a reflected challenge", "CHAP_N=culprit", "CHAP_I=1 CHAP_C={own}"),
        ("I05b no name", "", ""),
        ("I05c a hex-encoded name", "CHAP_N=0x63756c70726974", ""),
    ] {
        let more = more.to_owned();
        rows.push(row(id, &[Challenged], &[L(AUTH_FAILED)], move |c| {
            response(c, |right| right, name, &more)
        }));
    }
    rows
}
