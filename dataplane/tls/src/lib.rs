//! Sans-IO TLS 1.3 with the pre-shared keys of NVMe/TCP, on top of the system's libssl.
//!
//! [`psk`] derives identities and secrets from a configured key. A server passes the first bytes of a connection
//! to [`accept`], and a client calls [`Session::client`]. The resulting [`Session`] exchanges records through a
//! non-blocking [`Wire`] that the caller supplies.
//!
//! Every handshake has an ephemeral key exchange. There are no certificates, tickets or early data.

#![deny(unsafe_code)]

mod accept;
#[allow(unsafe_code)]
mod libssl;
pub mod psk;
mod records;
mod session;
#[cfg(test)]
mod tests;

pub use accept::{Acceptance, HELLO_FIRST_BYTE, Peer, accept};
pub use records::Wire;
pub use session::HELLO_BYTES_MAX;
pub use session::Session;
