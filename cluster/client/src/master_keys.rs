//! Requests about master keys.

use ureq::http::Method;

use crate::{Client, Reply};
use ashlar_api::{AbandonMasterKeyRequest, MasterKeyView, RotateMasterKeyRequest};

impl Client {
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
