//! The control plane of a node.
//!
//! | Module | Contents |
//! |---|---|
//! | [`store`] | the control state on disk: a log of commands and a snapshot, in redb |
//! | [`service`] | the control task, which owns the state and the store, and the node that it drives |
//! | [`api`] | request and response types shared by the server and the client |

pub mod api;
pub mod metrics;
pub mod service;
pub mod store;
