//! The findings about the access of hosts to targets.

use ashlar_api::Finding;
use ashlar_api::codes::{data, security};
use ashlar_state::{Host, State, TlsPolicy};

use crate::service::Live;

/// Returns a finding for each target that has volumes, but admits no host.
pub(super) fn targets_without_hosts(state: &State, live: &Live) -> Vec<Finding> {
    let mut findings = Vec::new();
    for target in state.exports().targets().values() {
        let admits_hosts = live.open_to_all || target.access.any_host || !target.access.hosts.is_empty();
        if !target.namespaces.is_empty() && !admits_hosts {
            let cause = format!("Target {} allows no hosts.", target.name);
            findings.push(Finding::new(&security::TARGET_WITHOUT_HOSTS, &target.name, cause));
        }
    }
    findings
}

/// Returns a finding for each share that has not worked since the failure of a server.
pub(super) fn failed_shares(state: &State) -> impl Iterator<Item = Finding> {
    state.exports().shares().iter().filter_map(|(id, share)| {
        let volume = &state.catalog().volumes().get(id)?.name;
        let host = share.failed_server.as_ref()?;
        let cause = format!("Host {host} has failed to serve share {volume}, and no other member serves it.");
        Some(Finding::new(&data::SHARE_NOT_SERVED, volume, cause).parameter("host", host))
    })
}

/// Returns the ways in which the secrets of `host` can be bypassed, and the obstacles to its access.
pub(in crate::service) fn host_findings(state: &State, host: &Host) -> Vec<Finding> {
    let name = &host.name;
    let mut findings = Vec::new();
    let find_target = |policies: &[TlsPolicy]| {
        state.exports().targets_allowing(name).find(|it| policies.contains(&it.tls)).map(|it| &it.name)
    };
    let not_required: &[TlsPolicy] = &[TlsPolicy::Off, TlsPolicy::Optional];
    let without_tls: &[TlsPolicy] = if host.tls.is_some() { &[TlsPolicy::Off] } else { not_required };
    let has_secret = host.chap.is_some() || host.has_nvme_keys();
    for (is_open, policies, protocol, definition) in [
        (
            host.nqn.is_some() && host.dhchap.is_none(),
            without_tls,
            "NVMe/TCP",
            &security::HOST_WITHOUT_DHCHAP,
        ),
        (host.iqn.is_some() && host.chap.is_none(), not_required, "iSCSI", &security::HOST_WITHOUT_CHAP),
    ] {
        if has_secret
            && is_open
            && let Some(target) = find_target(policies)
        {
            let cause = format!(
                "Host {name} can be impersonated over {protocol}. Target {target} admits the host without a secret."
            );
            findings.push(Finding::new(definition, name, cause));
        }
    }
    if host.tls.is_none()
        && let Some(target) = find_target(&[TlsPolicy::Required])
    {
        let definition =
            if host.nqn.is_some() { &security::HOST_WITHOUT_TLS_KEY } else { &security::HOST_CANNOT_USE_TLS };
        let cause = format!("Host {name} cannot connect to target {target}, which requires TLS.");
        findings.push(Finding::new(definition, name, cause));
    }
    if has_secret && host.has_withheld_secret() {
        let cause = format!("Host {name} is refused, because this cluster does not have its secrets.");
        findings.push(Finding::new(&security::HOST_SECRETS_MISSING, name, cause));
    } else if host.is_rotating() {
        let cause = format!("The previous NVMe keys of host {name} are still accepted.");
        findings.push(Finding::new(&security::HOST_ROTATION_UNFINISHED, name, cause));
    }
    findings
}
