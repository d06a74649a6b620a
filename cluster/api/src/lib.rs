//! The HTTP API of a node, as an adapter around the control plane, and its client.
//!
//! | Module | Contents |
//! |---|---|
//! | [`http`] | the server: `/v1`, `/healthz`, `/readyz`, `/metrics` |
//! | [`client`] | a blocking client of `/v1` for the command line |

pub mod client;
pub mod http;
mod timeout;
