//! Requests about templates, and about the protection of groups and snapshots.

use ureq::http::Method;

use crate::{Client, Reply, segment};
use ashlar_api::{GroupView, SnapshotView, TemplateList};

fn put_or_delete(is_put: bool) -> Method {
    if is_put { Method::PUT } else { Method::DELETE }
}

impl Client {
    /// `GET /v1/templates`
    pub fn templates(&self) -> Reply<TemplateList> {
        self.get("/v1/templates")
    }

    /// `PUT` or `DELETE /v1/groups/{name}/protection`
    pub fn set_group_protection(&self, name: &str, protected: bool) -> Reply<GroupView> {
        self.call(put_or_delete(protected), &format!("/v1/groups/{}/protection", segment(name)))
    }

    /// `PUT` or `DELETE /v1/snapshots/{name}/protection`
    pub fn set_snapshot_protection(&self, name: &str, protected: bool) -> Reply<SnapshotView> {
        self.call(put_or_delete(protected), &format!("/v1/snapshots/{}/protection", segment(name)))
    }

    /// `PUT` or `DELETE /v1/templates/{name}`
    pub fn set_template(&self, name: &str, offered: bool) -> Reply<SnapshotView> {
        self.call(put_or_delete(offered), &format!("/v1/templates/{}", segment(name)))
    }
}
