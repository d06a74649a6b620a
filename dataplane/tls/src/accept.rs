//! The server's choice of a key.
//!
//! An identity can stand for several secrets: those of the current and the previous key, in either derivation.
//! libssl takes one secret per identity, and chooses the cipher suite before it asks for it. So a connection
//! without a key parses the ClientHello first, and a new one then tries each secret. A wrong secret fails at the
//! binder, before any key exchange.

use ashlar_crypto::interchange::TlsKey;

use crate::psk::{self, Derivation, Identity, Psk, Suite};
use crate::session::HELLO_BYTES_MAX;
use crate::{Session, libssl};

/// The first byte of every TLS connection. It is not the type of any NVMe/TCP PDU.
pub const HELLO_FIRST_BYTE: u8 = 0x16;
/// The names in a client's identity, and its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The host's NQN.
    pub host_nqn: String,
    /// The NQN of the subsystem that the session is for.
    pub subsystem_nqn: String,
    /// The configured key.
    pub key: TlsKey,
}

/// The result of [`accept`].
pub enum Acceptance {
    /// More bytes are needed.
    Incomplete,
    /// The hello was made with the peer's key. It may be a replay until [`Session::handshake`] completes.
    Accepted(Box<Session>, Peer),
    /// The connection must be closed.
    Refused {
        /// The bytes to send first. They do not reveal whether the host has a key.
        alert: Vec<u8>,
        /// The host's and the subsystem's NQN as claimed, or empty strings.
        names: (String, String),
        /// The reason, for the operator.
        reason: &'static str,
    },
}

/// Examines all bytes `received` on a new connection. `keys` returns the valid keys for a host NQN and a subsystem
/// NQN. Nothing is retained of an incomplete hello.
#[must_use]
pub fn accept<'a>(received: &[u8], keys: &dyn Fn(&str, &str) -> &'a [TlsKey]) -> Acceptance {
    let close = |reason| Acceptance::Refused { alert: Vec::new(), names: Default::default(), reason };
    if received.len() > HELLO_BYTES_MAX {
        return close("the TLS hello is too long");
    }
    let Ok(parser) = Session::server(None, received) else { return close("libssl cannot be initialized") };
    let offered = libssl::offered(parser.stream.ssl());
    if offered.is_empty() && !parser.has_failed() {
        return Acceptance::Incomplete;
    }
    let refuse = |identity: Option<Identity<'_>>, reason| Acceptance::Refused {
        alert: parser.stream.get_ref().unsent().to_vec(),
        names: identity.map(|it| (it.host_nqn.to_owned(), it.subsystem_nqn.to_owned())).unwrap_or_default(),
        reason,
    };
    let identities = || offered.iter().filter_map(|text| Identity::parse(text));
    let Some(identity) = identities().find(|it| !keys(it.host_nqn, it.subsystem_nqn).is_empty()) else {
        return match identities().next() {
            None => {
                refuse(None, "the host did not offer TLS 1.3 with an NVMe pre-shared key and a key exchange")
            }
            claimed => {
                refuse(claimed, "no TLS key is available for the host, or the target does not use TLS")
            }
        };
    };
    let Identity { version, host_nqn, subsystem_nqn } = identity;
    for key in keys(host_nqn, subsystem_nqn) {
        for derivation in [Derivation::Standard, Derivation::Legacy] {
            if let Some(psk) = psk::derive(key, host_nqn, subsystem_nqn, version, derivation)
                && offered.iter().any(|text| text == psk.identity.as_bytes())
                && let Some(session) = try_secret(psk, received)
            {
                let host_nqn = host_nqn.to_owned();
                let subsystem_nqn = subsystem_nqn.to_owned();
                return Acceptance::Accepted(
                    Box::new(session),
                    Peer { host_nqn, subsystem_nqn, key: key.clone() },
                );
            }
        }
    }
    refuse(Some(identity), "the host's TLS key is wrong, or it offered no supported cipher suite and group")
}

/// Returns a session if the hello in `received` was made with `psk`.
fn try_secret(psk: Psk, received: &[u8]) -> Option<Session> {
    let fallback = (psk.suite == Suite::Aes256).then(|| Psk { suite: Suite::ChaCha20, ..psk.clone() });
    let start = |psk| Session::server(Some(psk), received).ok().filter(|session| !session.has_failed());
    start(psk).or_else(|| start(fallback?))
}
