//! Unwraps the NVMe keys of hosts for the NVMe/TCP target.

use std::collections::BTreeMap;

use ashlar_nvmeof::view::{DhGroup, Dhchap, DhchapKeys, Hash, HostCredentials, Scope, TargetMap};
use ashlar_state::{self as state, DhchapGroup, DhchapHash, DhchapPair, Host, KeyRing, Reason, State};

use crate::control::slices;

/// Returns the credentials of all hosts that have keys, by NQN. A host whose keys `ring` cannot unwrap is marked
/// as unavailable, so that the target refuses it.
pub(super) async fn credentials(
    state: &State,
    ring: &KeyRing,
    open_to_all: bool,
) -> TargetMap<HostCredentials> {
    let unavailable = |_| HostCredentials { unavailable: true, ..HostCredentials::default() };
    let entry = |host: &Host| {
        let nqn = host.nqn.as_ref().filter(|_| host.has_nvme_keys())?.to_string();
        let keys = reveal(host, ring).unwrap_or_else(unavailable);
        Some((nqn, HostCredentials { scope: scope(state, host, open_to_all), ..keys }))
    };
    // Only an insertion at the end of the result is cheap.
    let mut sorted = BTreeMap::new();
    slices::for_each(state.exports().hosts().values(), |host| sorted.extend(entry(host))).await;
    slices::collect(sorted).await
}

fn scope(state: &State, host: &Host, open_to_all: bool) -> Option<Scope> {
    let project = state.tenancy().number_of(host.name.as_str())?;
    let open =
        state.exports().targets_allowing(&host.name).filter(|target| open_to_all || target.access.any_host);
    Some(Scope { project, listed_by: open.map(|target| target.nqn.to_string()).collect() })
}

fn reveal(host: &Host, ring: &KeyRing) -> Result<HostCredentials, Reason> {
    let tls = host.tls.iter().flat_map(|keys| keys.accepted()).map(|key| ring.reveal(key).map(|key| key.0));
    Ok(HostCredentials {
        unavailable: false,
        dhchap: host.dhchap.as_ref().map(|stored| dhchap(stored, ring)).transpose()?,
        tls: tls.collect::<Result<_, _>>()?,
        scope: None,
    })
}

fn dhchap(stored: &state::Dhchap, ring: &KeyRing) -> Result<Dhchap, Reason> {
    let keys = |pair: &DhchapPair| -> Result<_, Reason> {
        let controller = pair.controller.as_ref().map(|key| ring.reveal(key)).transpose()?;
        Ok(DhchapKeys { host: ring.reveal(&pair.host)?.0, controller: controller.map(|key| key.0) })
    };
    Ok(Dhchap {
        current: keys(&stored.keys.current)?,
        previous: stored.keys.previous.as_ref().map(keys).transpose()?,
        hash: match stored.hash {
            DhchapHash::Sha256 => Hash::Sha256,
            DhchapHash::Sha384 => Hash::Sha384,
            DhchapHash::Sha512 => Hash::Sha512,
        },
        group: match stored.group {
            DhchapGroup::Null => DhGroup::Null,
            DhchapGroup::Ffdhe2048 => DhGroup::Ffdhe2048,
            DhchapGroup::Ffdhe3072 => DhGroup::Ffdhe3072,
            DhchapGroup::Ffdhe4096 => DhGroup::Ffdhe4096,
            DhchapGroup::Ffdhe6144 => DhGroup::Ffdhe6144,
            DhchapGroup::Ffdhe8192 => DhGroup::Ffdhe8192,
        },
    })
}

#[cfg(test)]
pub(super) mod tests {
    use ashlar_state::testing::{name, new_host, new_target, run};
    use ashlar_state::{
        Action, DhchapSecret, NewHost, NewTarget, NvmeKey, NvmeKeyChange, NvmeSecurityAction, ProjectAction,
        ProjectLimits, ProjectName,
    };

    use super::*;

    /// Targets that admit any host. Only `listing` also lists the host `acme.h`.
    pub const OPEN_TARGETS: [&str; 4] = ["acme.t", "listing", "shop.t", "t"];

    /// Returns a state with the projects `acme` and `shop`, [`OPEN_TARGETS`], and the hosts `acme.h` and `h`.
    pub fn with_open_targets(edit: impl Fn(NewHost) -> NewHost) -> State {
        let mut state = State::default();
        for project in ["acme", "shop"] {
            let step = ProjectAction::Create { limits: ProjectLimits::default(), adopt: false };
            run(&mut state, [Action::Project { project: ProjectName::parse(project).unwrap(), step }]);
        }
        let target = |text| Action::CreateTarget(NewTarget { any_host: true, ..new_target(text) });
        run(&mut state, OPEN_TARGETS.map(target));
        run(&mut state, ["acme.h", "h"].map(|text| Action::CreateHost(edit(new_host(text)))));
        run(&mut state, [Action::AllowHosts { target: name("listing"), hosts: [name("acme.h")].into() }]);
        state
    }

    #[test]
    fn only_the_keys_of_a_project_have_a_scope() {
        let mut state = with_open_targets(|host| host);
        for (byte, host) in [(1, "acme.h"), (2, "h")] {
            let dhchap = Some(DhchapSecret::from_random(&[byte; 32]).into());
            let change = NvmeKeyChange { dhchap, ..NvmeKeyChange::default() };
            let step = NvmeSecurityAction::SetKeys(name(host), change.into());
            run(&mut state, [Action::NvmeSecurity { step }]);
        }
        let all = futures_lite::future::block_on(credentials(&state, &KeyRing::default(), false));
        let listed_by = [state.exports().targets()[&name("listing")].nqn.to_string()].into();
        let project = state.tenancy().number_of("acme.t").unwrap();
        assert_eq!(all["nqn.2014-08.org.example:acme.h"].scope, Some(Scope { project, listed_by }));
        assert_eq!(all["nqn.2014-08.org.example:h"].scope, None);
    }
}
