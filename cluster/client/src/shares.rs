//! Requests about shares.

use ureq::http::Method;

use crate::{Client, Reply, segment};
use ashlar_api::{AllowMemberRequest, MemberRequest, ShareList, ShareView};

fn member_path(volume: &str, host: &str) -> String {
    format!("/v1/shares/{}/members/{}", segment(volume), segment(host))
}

impl Client {
    /// `GET /v1/shares`
    pub fn shares(&self) -> Reply<ShareList> {
        self.get("/v1/shares")
    }

    /// `GET /v1/shares?id={volume_id}`. Returns `None` if the volume has no members, or does not exist.
    pub fn share_by_id(&self, volume_id: impl std::fmt::Display) -> Reply<Option<ShareView>> {
        Ok(self.get::<ShareList>(&format!("/v1/shares?id={volume_id}"))?.shares.pop())
    }

    /// `PUT /v1/shares/{volume}/members/{host}`
    pub fn allow_member(&self, volume: &str, host: &str, request: &AllowMemberRequest) -> Reply<ShareView> {
        self.send(Method::PUT, &member_path(volume, host), request)
    }

    /// `DELETE /v1/shares/{volume}/members/{host}`
    pub fn deny_member(&self, volume: &str, host: &str) -> Reply<()> {
        self.delete(&member_path(volume, host))
    }

    /// `POST /v1/shares/{volume}/members/{host}/commands`
    pub fn member_command(&self, volume: &str, host: &str, request: &MemberRequest) -> Reply<ShareView> {
        self.send(Method::POST, &format!("{}/commands", member_path(volume, host)), request)
    }
}
