//! Requests about snapshot schedules.

use ureq::http::Method;

use crate::{Client, Reply, segment};
use ashlar_api::{ScheduleList, ScheduleView, SetScheduleRequest};

impl Client {
    /// `GET /v1/schedules`
    pub fn schedules(&self) -> Reply<ScheduleList> {
        self.get("/v1/schedules")
    }

    /// `PUT /v1/groups/{name}/schedule`
    pub fn set_schedule(&self, group: &str, request: &SetScheduleRequest) -> Reply<ScheduleView> {
        self.send(Method::PUT, &format!("/v1/groups/{}/schedule", segment(group)), request)
    }

    /// `DELETE /v1/groups/{name}/schedule`
    pub fn remove_schedule(&self, group: &str) -> Reply<()> {
        self.delete(&format!("/v1/groups/{}/schedule", segment(group)))
    }
}
