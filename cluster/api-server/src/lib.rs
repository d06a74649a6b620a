//! The server of the HTTP API: an adapter around the control plane of a node.

pub mod http;
