//! Requests about projects.

use ureq::http::Method;

use crate::{Client, Reply, segment};
use ashlar_api::{CallerView, CreateProjectRequest, ProjectList, ProjectView, UpdateProjectRequest};

impl Client {
    /// `GET /v1/whoami`
    pub fn whoami(&self) -> Reply<CallerView> {
        self.get("/v1/whoami")
    }

    /// `GET /v1/projects`
    pub fn projects(&self) -> Reply<ProjectList> {
        self.get("/v1/projects")
    }

    /// `GET /v1/projects/{name}`
    pub fn project(&self, name: &str) -> Reply<ProjectView> {
        self.get(&format!("/v1/projects/{}", segment(name)))
    }

    /// `POST /v1/projects`
    pub fn create_project(&self, request: &CreateProjectRequest) -> Reply<ProjectView> {
        self.send(Method::POST, "/v1/projects", request)
    }

    /// `PATCH /v1/projects/{name}`
    pub fn update_project(&self, name: &str, request: &UpdateProjectRequest) -> Reply<ProjectView> {
        self.send(Method::PATCH, &format!("/v1/projects/{}", segment(name)), request)
    }

    /// `DELETE /v1/projects/{name}`
    pub fn delete_project(&self, name: &str) -> Reply<()> {
        self.delete(&format!("/v1/projects/{}", segment(name)))
    }
}
