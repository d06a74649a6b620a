//! Rules for the CHAP secrets and NVMe keys of hosts, and for the TLS policies of targets.

use super::Exports;
use crate::model::event::Outcome;
use crate::model::export::chap::check_chap;
use crate::secret::value::Secrets;
use crate::{
    ApiErrorKind, Chap, ChapSecret, ChapUser, Event, Host, Name, NvmeSecurityAction, Provenance, Reason,
    Secret, Target, TlsPolicy,
};

impl Exports {
    /// Returns the secrets of the host `name`, if it exists.
    pub(crate) fn host_secrets(&mut self, name: &Name) -> Option<Secrets<'_>> {
        self.hosts.get_mut(name).map(Host::secrets_mut)
    }

    /// Sets the CHAP credentials of a host. Omitted ones are unchanged.
    pub(crate) fn set_chap(
        &mut self,
        name: &Name,
        secret: Option<&Secret<ChapSecret>>,
        mutual: Option<&Secret<ChapSecret>>,
        user: Option<&ChapUser>,
    ) -> Outcome {
        let host = self.find_host(name)?;
        let before = host.chap.as_ref();
        let Some(secret) = secret.or(before.map(|chap| &chap.secret)) else {
            if mutual.is_none() {
                return Err(Reason::new(ApiErrorKind::Invalid, "the host has no CHAP secret")
                    .hint(format!("ashlar host rotate {name} --chap --chap-user USER")));
            }
            let cause = "the host has no CHAP secret, and mutual CHAP needs one in each direction";
            return Err(Reason::new(ApiErrorKind::Invalid, cause)
                .hint(format!("ashlar host rotate {name} --chap --mutual")));
        };
        let mutual = mutual.or(before.and_then(|chap| chap.mutual.as_ref()));
        let user = user.or(before.and_then(|chap| chap.user.as_ref()));
        let chap = Chap { secret: secret.clone(), mutual: mutual.cloned(), user: user.cloned() };
        check_chap(host.iqn.is_some(), &chap)?;
        if before == Some(&chap) {
            return Ok(Vec::new());
        }
        Ok(self.store_chap(name, Some(chap)))
    }

    /// Removes the CHAP credentials of a host.
    pub(crate) fn clear_chap(&mut self, name: &Name) -> Outcome {
        if self.find_host(name)?.chap.is_none() {
            return Ok(Vec::new());
        }
        Ok(self.store_chap(name, None))
    }

    fn store_chap(&mut self, name: &Name, chap: Option<Chap>) -> Vec<Event> {
        let host: &mut Host = self.hosts.get_mut(name).expect("the caller checked that it exists");
        host.chap = chap;
        Provenance::mark_edited(&mut host.provenance);
        vec![Event::HostChanged { host: name.clone() }]
    }

    /// Changes the NVMe keys of a host, or the TLS policy of a target.
    pub(crate) fn apply_nvme_security(&mut self, step: &NvmeSecurityAction) -> Outcome {
        match step {
            NvmeSecurityAction::SetKeys(name, change) => {
                let mut host = self.find_host(name)?.clone();
                host.set_nvme_keys(change)?;
                Ok(self.store_nvme_keys(host))
            }
            NvmeSecurityAction::FinishRotation(name) => {
                let mut host = self.find_host(name)?.clone();
                host.dhchap.iter_mut().for_each(|it| it.keys.previous = None);
                host.tls.iter_mut().for_each(|it| it.previous = None);
                Ok(self.store_nvme_keys(host))
            }
            NvmeSecurityAction::ClearDhchap(name) => {
                Ok(self.store_nvme_keys(Host { dhchap: None, ..self.find_host(name)?.clone() }))
            }
            NvmeSecurityAction::ClearTls(name) => {
                Ok(self.store_nvme_keys(Host { tls: None, ..self.find_host(name)?.clone() }))
            }
            NvmeSecurityAction::SetTlsPolicy(target, policy) => {
                if self.find_target(target)?.tls == *policy {
                    return Ok(Vec::new());
                }
                self.target_mut(target).tls = *policy;
                Ok(self.access_changed(target))
            }
        }
    }

    fn store_nvme_keys(&mut self, mut host: Host) -> Vec<Event> {
        let name = host.name.clone();
        if self.hosts[&name] == host {
            return Vec::new();
        }
        Provenance::mark_edited(&mut host.provenance);
        self.hosts.insert(name.clone(), host);
        // Discovery tells each host whether to use TLS.
        vec![Event::HostChanged { host: name }, self.discovery_changed()]
    }

    /// Returns the targets on which `step` may end a host's access.
    pub fn targets_affected_by(&self, step: &NvmeSecurityAction) -> Vec<&Target> {
        match step {
            NvmeSecurityAction::SetTlsPolicy(target, _) => self.targets.get(target).into_iter().collect(),
            NvmeSecurityAction::SetKeys(host, _)
            | NvmeSecurityAction::FinishRotation(host)
            | NvmeSecurityAction::ClearDhchap(host)
            | NvmeSecurityAction::ClearTls(host) => {
                // Any host's TLS key opens a target that requires TLS and has no allow list.
                let admits = |target: &&Target| {
                    target.access.hosts.contains(host)
                        || (target.access.any_host && target.tls == TlsPolicy::Required)
                };
                self.targets.values().filter(admits).collect()
            }
        }
    }

    /// Returns the only hosts that `target` admits although it is open to any, if there is such a restriction.
    ///
    /// The key of any host opens a target that requires TLS. A key that a remote has chosen must not, unless the target
    /// lists that host or comes from the same remote. Neither must that of an unlisted host that `is_outsider`.
    pub(crate) fn key_holders_of<'a>(
        &'a self,
        target: &'a Target,
        is_outsider: impl Fn(&Host) -> bool,
    ) -> Option<Vec<&'a Host>> {
        if !target.access.any_host || target.tls != TlsPolicy::Required {
            return None;
        }
        let own_remote = target.provenance.as_ref().map(Provenance::source);
        let is_foreign = |host: &&Host| {
            (is_outsider(host) || host.provenance.as_ref().is_some_and(|it| Some(it.source()) != own_remote))
                && !target.access.hosts.contains(&host.name)
        };
        let (foreign, admitted): (Vec<_>, Vec<_>) =
            self.hosts.values().filter(|host| host.tls.is_some()).partition(is_foreign);
        (!foreign.is_empty()).then_some(admitted)
    }
}

#[cfg(test)]
mod tests {

    use crate::NvmeSecurityAction::{FinishRotation, SetKeys};
    use crate::testing::{name, new_host, new_target, run};
    use crate::*;

    fn state() -> State {
        let host = NewHost { iqn: Iqn::parse("iqn.2014-08.org.example:h").ok(), ..new_host("h") };
        let allow = Action::AllowHosts { target: name("t"), hosts: [name("h")].into() };
        let mut state = State::default();
        run(&mut state, [Action::CreateHost(host), Action::CreateTarget(new_target("t")), allow]);
        state
    }

    fn apply(state: &mut State, step: NvmeSecurityAction) -> Result<(), String> {
        let result = state.apply(&Command { time_ms: 0, action: Action::NvmeSecurity { step } });
        assert_eq!(State::decode(&state.encode()).unwrap().exports().hosts(), state.exports().hosts());
        result.map(drop).map_err(|error| error.to_string())
    }

    fn key(byte: u8) -> Secret<DhchapSecret> {
        DhchapSecret::from_random(&[byte; 32]).into()
    }

    fn set(state: &mut State, host: u8, controller: Option<u8>, compromised: bool) -> Result<(), String> {
        let (dhchap, controller) = (Some(key(host)), controller.map(key));
        let change = NvmeKeyChange { dhchap, controller, compromised, ..NvmeKeyChange::default() };
        apply(state, SetKeys(name("h"), change.into()))
    }

    fn accepted(state: &State) -> Vec<Secret<DhchapSecret>> {
        state.exports().hosts()[&name("h")]
            .dhchap
            .iter()
            .flat_map(|it| it.keys.accepted())
            .map(|it| it.host.clone())
            .collect()
    }

    #[test]
    fn only_a_finish_or_a_compromise_drops_a_key() {
        let state = &mut state();
        for byte in [1, 2, 2] {
            set(state, byte, None, false).unwrap();
        }
        assert!(set(state, 3, None, false).unwrap_err().contains("not finished"));
        assert_eq!(accepted(state), [key(2), key(1)]);
        set(state, 1, None, false).unwrap();
        assert_eq!(accepted(state), [key(1), key(2)]);
        apply(state, FinishRotation(name("h"))).unwrap();
        assert_eq!(accepted(state), [key(1)]);
        set(state, 3, None, false).unwrap();
        assert!(set(state, 3, None, true).unwrap_err().contains("is the current one"));
        set(state, 4, None, true).unwrap();
        assert_eq!(accepted(state), [key(4)]);
    }

    #[test]
    fn a_key_has_one_direction_and_one_partner() {
        let state = &mut state();
        assert!(set(state, 1, Some(1), false).unwrap_err().contains("both the host and"));
        set(state, 1, Some(2), false).unwrap();
        assert!(set(state, 2, Some(3), false).unwrap_err().contains("both the host and"));
        assert!(set(state, 1, Some(3), true).unwrap_err().contains("needs a new host key"));
        set(state, 3, None, false).unwrap();
        assert_eq!(
            state.exports().hosts()[&name("h")].dhchap.as_ref().unwrap().keys.current.controller,
            Some(key(2))
        );
    }
}
