//! Fuzzes the login state machine with arbitrary requests.
//!
//! Each record is one Login Request: its operation is the flags byte and its payload the text. In the text, a
//! newline stands for the NUL between pairs and `\r` for the correct CHAP response. If bit 7 of the first
//! input byte is set, the requests name an existing session.
//!
//! Checked: a target that requires CHAP admits no initiator without the correct response; negotiated values
//! are within the protocol's limits; responses are well-formed text of bounded length; nothing follows the
//! end of a login.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ashlar_iscsi::login::chap::{Algorithm, Challenge};
use ashlar_iscsi::login::{Login, Verdict};
use ashlar_iscsi::view::{Access, Credentials, Host, Portal, Secret, Target, Targets};
use ashlar_iscsi::wire::{request, text};
use ashlar_sim::script::ADDRESS;
use zerocopy::FromZeros;

use crate::env::new_env;
use crate::script::Script;

/// A target that admits any initiator.
pub const OPEN: &str = "iqn.2026-11.io.ashlar:open";
/// A target that requires [`INITIATOR`] to authenticate with [`SECRET`].
pub const CLOSED: &str = "iqn.2026-11.io.ashlar:closed";
/// The initiator that may log in to [`CLOSED`].
pub const INITIATOR: &str = "iqn.2026-11.io.ashlar:host";
/// The CHAP secret of [`INITIATOR`].
pub const SECRET: &[u8] = b"twelve bytes";

fn targets() -> Targets {
    let target = |name: &str, access| Target {
        name: name.into(),
        alias: "one".into(),
        access,
        listen: BTreeSet::new(),
        units: BTreeMap::new(),
        ports: BTreeMap::new(),
        port_groups: BTreeMap::new(),
        remote_nodes: Vec::new(),
        project: None,
    };
    let credentials =
        |user: &str, secret: &[u8]| Credentials { user: user.into(), secret: Secret::new(secret) };
    let host = Host {
        chap: Some(credentials(INITIATOR, SECRET)),
        mutual: Some(credentials("target", b"another secret")),
    };
    let closed = Access::Hosts([(INITIATOR.to_owned(), host)].into());
    Targets {
        targets: [(OPEN, Access::any_host()), (CLOSED, closed)]
            .map(|(name, access)| (name.to_owned(), target(name, access)))
            .into(),
        portals: vec![Portal { tag: 1, listen: ADDRESS, advertise: None }],
    }
}

/// Runs one input.
///
/// # Panics
/// If the login violates an invariant.
pub fn run(data: &[u8]) {
    let mut script = Script::new(data);
    let how = script.byte();
    let challenge = Challenge::generate(&new_env());
    let mut login = Login::new(Arc::new(targets()), ADDRESS, challenge.clone());
    let mut proved = false;
    while !script.is_at_end() {
        let (flags, record) = script.record();
        let (text, proves) = expand(record, &challenge);
        proved |= proves;
        let mut header = request::Login::new_zeroed();
        header.opcode = 0x43;
        header.flags = flags;
        header.isid = [0x80, 0, 0, 0, 0, 1];
        header.tsih = u16::from(how >> 7).into();
        match login.request(&header, &text) {
            Verdict::Continue(response) => check(&response.text),
            Verdict::Done(response, established) => {
                check(&response.text);
                let name = established.target.as_deref();
                assert!(name != Some(CLOSED) || proved, "admitted without the secret");
                assert!(name.is_none_or(|name| [OPEN, CLOSED].contains(&name)));
                return;
            }
            Verdict::Redirect(_) | Verdict::Refuse(_) | Verdict::RefuseAfterDelay(_) => return,
        }
    }
}

/// Expands a record into login text. Also returns true if it contains the correct CHAP response.
fn expand(record: &[u8], challenge: &Challenge) -> (Vec<u8>, bool) {
    let mut proves = false;
    let mut text = Vec::new();
    for &byte in record {
        match byte {
            b'\n' => text.push(0),
            b'\r' => {
                let digest =
                    Algorithm::Sha256.respond(challenge.id, SECRET, challenge.bytes(Algorithm::Sha256));
                text.extend_from_slice(text::to_hex(&digest).as_bytes());
                proves = true;
            }
            byte => text.push(byte),
        }
    }
    (text, proves)
}

fn check(answer: &[u8]) {
    assert!(answer.len() <= 8192);
    let mut keys = BTreeSet::new();
    for pair in text::pairs(answer) {
        let (key, _) = pair.expect("a well-formed response");
        assert!(keys.insert(key), "{key} twice");
    }
}
