//! The control state of an Ashlar node, its durable store, and the HTTP API over it.
//!
//! | Module | Holds | May use |
//! |---|---|---|
//! | [`state`] | the pure state machine: [`State`](state::State), [`Command`](state::Command), `apply` | no clock, I/O or randomness |
//! | [`store`] | the state on disk: a log of commands and a snapshot, in redb | files |
//! | [`service`] | the control task that owns both, and the [`Node`](service::Node) it drives | tokio |
//! | [`http`] | `/v1`, `/healthz`, `/readyz`, `/metrics` | sockets, tokio |
//! | [`api`] | request and response types shared by server and client | nothing |
//! | [`client`] | blocking client of `/v1` for the command line | sockets |
//!
//! Every change follows the same path. A request becomes an [`Action`](state::Action), and the node prepares
//! the resources that it needs. The state machine validates and applies it on a copy of the state, and the
//! store persists it. Only then is the copy published, the node notified of the [`Event`](state::Event)s, and
//! the response sent. Raft will replace the store without changes to the other layers.

pub mod api;
pub mod client;
pub mod http;
pub mod metrics;
pub mod service;
pub mod state;
pub mod store;
mod timeout;
