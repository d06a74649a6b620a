//! Requests about master keys, the CA and the nodes' keys.

use ureq::http::Method;

use crate::{Client, Reply, segment};
use ashlar_api::{
    AbandonMasterKeyRequest, CaBundleView, MasterKeyView, RotateCaRequest, RotateMasterKeyRequest,
    RotationView,
};

impl Client {
    /// `GET /v1/cluster/ca`
    pub fn ca_bundle(&self) -> Reply<CaBundleView> {
        self.get("/v1/cluster/ca")
    }

    /// `GET /v1/cluster/rotation`
    pub fn rotation(&self) -> Reply<RotationView> {
        self.get("/v1/cluster/rotation")
    }

    /// `POST /v1/cluster/ca/rotation`
    pub fn rotate_ca(&self, request: &RotateCaRequest) -> Reply<RotationView> {
        self.send(Method::POST, "/v1/cluster/ca/rotation", request)
    }

    /// `POST /v1/nodes/{name}/rotate-key`
    pub fn rotate_node_key(&self, node: &str) -> Reply<RotationView> {
        self.call(Method::POST, &format!("/v1/nodes/{}/rotate-key", segment(node)))
    }

    /// `GET /v1/master-key`
    pub fn master_key(&self) -> Reply<MasterKeyView> {
        self.get("/v1/master-key")
    }

    /// `POST /v1/master-key/abandon`
    pub fn abandon_master_key(&self, request: &AbandonMasterKeyRequest) -> Reply<MasterKeyView> {
        self.send(Method::POST, "/v1/master-key/abandon", request)
    }

    /// `POST /v1/master-key/rotate`
    pub fn rotate_master_key(&self, request: &RotateMasterKeyRequest) -> Reply<MasterKeyView> {
        self.send(Method::POST, "/v1/master-key/rotate", request)
    }
}
