//! Paired clusters and asynchronous replication.

use ashlar_api::{
    AddRemoteRequest, CreatePairingTokenRequest, EnableReplicationRequest, PairingTokenView, RemoteList,
    RemoteView, ReplicationCommand, ReplicationList, ReplicationView, TestFailoverRequest, TestFailoverView,
    UpdateRemoteRequest,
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

    /// `GET /v1/replications`
    pub fn replications(&self) -> Reply<ReplicationList> {
        self.get("/v1/replications")
    }

    /// `POST /v1/replications`
    pub fn enable_replication(&self, request: &EnableReplicationRequest) -> Reply<ReplicationView> {
        self.send(Method::POST, "/v1/replications", request)
    }

    /// `GET /v1/replications/{group}`
    pub fn replication(&self, group: &str) -> Reply<ReplicationView> {
        self.get(&format!("/v1/replications/{}", segment(group)))
    }

    /// `DELETE /v1/replications/{group}`
    pub fn disable_replication(&self, group: &str) -> Reply<()> {
        self.delete(&format!("/v1/replications/{}", segment(group)))
    }

    /// `POST /v1/replications/{group}/commands`
    pub fn command_replication(&self, group: &str, request: &ReplicationCommand) -> Reply<ReplicationView> {
        self.send(Method::POST, &format!("/v1/replications/{}/commands", segment(group)), request)
    }

    /// `POST /v1/replications/{group}/test`
    pub fn test_failover(&self, group: &str, request: &TestFailoverRequest) -> Reply<TestFailoverView> {
        self.send(Method::POST, &format!("/v1/replications/{}/test", segment(group)), request)
    }
}
