//! The control plane of a node.
//!
//! | Module | Contents |
//! |---|---|
//! | [`store`] | the control state on disk: the Raft store, and the import of older files |
//! | [`service`] | the control task, which replicates the state and drives the data plane |
//! | [`api`] | request and response types shared by the server and the client |

pub mod api;
pub mod metrics;
pub mod service;
pub mod store;
