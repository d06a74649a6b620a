//! The messages and services of CSI, generated from `csi.proto`.

// The specification documents the fields.
#![allow(missing_docs, unused_qualifications)]

use std::collections::BTreeMap;

tonic::include_proto!("csi.v1");

/// A `map<string, string>`.
pub type Map = BTreeMap<String, String>;

impl ServiceCapability {
    /// Wraps a [`ControllerRpc`], a [`GroupControllerRpc`] or a [`NodeRpc`].
    pub fn new(rpc: impl Into<i32>) -> Self {
        Self { rpc: Some(Feature { kind: rpc.into() }) }
    }
}
