//! Requests about the NVMe keys of hosts and the TLS policies of targets.

use ureq::http::Method;

use crate::{Client, Reply, segment};
use ashlar_api::{HostView, NvmeKeysRequest, TargetView, TlsPolicyRequest};
use ashlar_state::TlsPolicy;

impl Client {
    /// `PATCH /v1/hosts/{name}/nvme-keys`
    pub fn set_nvme_keys(&self, host: &str, request: &NvmeKeysRequest) -> Reply<HostView> {
        self.send(Method::PATCH, &format!("/v1/hosts/{}/nvme-keys", segment(host)), request)
    }

    /// `DELETE /v1/hosts/{name}/nvme-keys/previous`
    pub fn finish_key_rotation(&self, host: &str, force: bool) -> Reply<()> {
        self.delete(&format!("/v1/hosts/{}/nvme-keys/previous?force={force}", segment(host)))
    }

    /// `DELETE /v1/hosts/{name}/nvme-keys/dhchap`
    pub fn clear_dhchap(&self, host: &str) -> Reply<()> {
        self.delete(&format!("/v1/hosts/{}/nvme-keys/dhchap", segment(host)))
    }

    /// `DELETE /v1/hosts/{name}/nvme-keys/tls`
    pub fn clear_tls_key(&self, host: &str) -> Reply<()> {
        self.delete(&format!("/v1/hosts/{}/nvme-keys/tls", segment(host)))
    }

    /// `PUT /v1/targets/{name}/tls`
    pub fn set_tls_policy(&self, target: &str, policy: TlsPolicy) -> Reply<TargetView> {
        self.send(Method::PUT, &format!("/v1/targets/{}/tls", segment(target)), &TlsPolicyRequest { policy })
    }
}
