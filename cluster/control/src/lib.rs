//! The control plane of a node.
//!
//! | Module | Contents |
//! |---|---|
//! | [`store`] | the control state on disk |
//! | [`service`] | the control task, which replicates the state and drives the data plane |
//! | [`load_history`] | the host I/O of the last hour |

pub mod load_history;
mod machine;
pub mod metrics;
pub mod service;
pub mod state_copy;
pub mod store;
