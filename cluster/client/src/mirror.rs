//! Paired clusters and asynchronous mirroring.

use ashlar_api::{
    AddRemoteRequest, CreatePairingTokenRequest, EnableMirrorRequest, MirrorCommand, MirrorList, MirrorView,
    PairingTokenView, RemoteList, RemoteView, TestFailoverRequest, TestFailoverView, UpdateRemoteRequest,
};
use ureq::http::Method;

use crate::{Client, Reply, segment};

impl Client {
    /// `POST /v1/pairing-tokens`
    pub fn create_pairing_token(&self, request: &CreatePairingTokenRequest) -> Reply<PairingTokenView> {
        self.send(Method::POST, "/v1/pairing-tokens", request)
    }

    /// `GET /v1/remotes`
    pub fn remotes(&self) -> Reply<RemoteList> {
        self.get("/v1/remotes")
    }

    /// `POST /v1/remotes`
    pub fn add_remote(&self, request: &AddRemoteRequest) -> Reply<RemoteView> {
        self.send(Method::POST, "/v1/remotes", request)
    }

    /// `PATCH /v1/remotes/{name}`
    pub fn update_remote(&self, name: &str, request: &UpdateRemoteRequest) -> Reply<RemoteView> {
        self.send(Method::PATCH, &format!("/v1/remotes/{}", segment(name)), request)
    }

    /// `DELETE /v1/remotes/{name}`
    pub fn remove_remote(&self, name: &str, force: bool) -> Reply<()> {
        self.delete(&format!("/v1/remotes/{}?force={force}", segment(name)))
    }

    /// `GET /v1/mirrors`
    pub fn mirrors(&self) -> Reply<MirrorList> {
        self.get("/v1/mirrors")
    }

    /// `POST /v1/mirrors`
    pub fn enable_mirror(&self, request: &EnableMirrorRequest) -> Reply<MirrorView> {
        self.send(Method::POST, "/v1/mirrors", request)
    }

    /// `GET /v1/mirrors/{group}`
    pub fn mirror(&self, group: &str) -> Reply<MirrorView> {
        self.get(&format!("/v1/mirrors/{}", segment(group)))
    }

    /// `DELETE /v1/mirrors/{group}`
    pub fn disable_mirror(&self, group: &str) -> Reply<()> {
        self.delete(&format!("/v1/mirrors/{}", segment(group)))
    }

    /// `POST /v1/mirrors/{group}/commands`
    pub fn command_mirror(&self, group: &str, request: &MirrorCommand) -> Reply<MirrorView> {
        self.send(Method::POST, &format!("/v1/mirrors/{}/commands", segment(group)), request)
    }

    /// `POST /v1/mirrors/{group}/test`
    pub fn test_failover(&self, group: &str, request: &TestFailoverRequest) -> Reply<TestFailoverView> {
        self.send(Method::POST, &format!("/v1/mirrors/{}/test", segment(group)), request)
    }
}
