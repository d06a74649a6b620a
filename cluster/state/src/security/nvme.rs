//! Rules for the NVMe keys of hosts and the TLS policies of targets.
//!
//! A gateway keeps a connection open only while the key that it has proved is listed here. A rotation therefore
//! retains the previous key, and a revocation drops it.

use serde::{Deserialize, Serialize};

use crate::machine::apply::Outcome;
use crate::{
    ApiErrorKind, DhchapGroup, DhchapHash, DhchapSecret, Event, Host, Name, Reason, Secret, State, Target,
    TlsPolicy, TlsSecret,
};

/// A key, and its predecessor until the rotation is finished.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rotating<T> {
    /// The key that the host should use.
    pub current: T,
    /// The key that is still accepted.
    pub previous: Option<T>,
}

impl<T: Clone + PartialEq> Rotating<T> {
    /// Returns the accepted keys, the current one first.
    pub fn accepted(&self) -> impl Iterator<Item = &T> {
        std::iter::once(&self.current).chain(&self.previous)
    }

    pub(crate) fn accepted_mut(&mut self) -> impl Iterator<Item = &mut T> {
        std::iter::once(&mut self.current).chain(&mut self.previous)
    }

    /// Makes `key` the current one. A rotation to the previous key swaps the two, which undoes a rotation.
    fn rotate(before: Option<&Self>, key: T, is_compromised: bool, host: &Name) -> Result<Self, Reason> {
        match before {
            Some(before) if before.current == key && is_compromised => {
                Err(Reason::new(ApiErrorKind::Invalid, "the new key is the current one").hint(format!(
                    "use another key; `ashlar host rotate {host} --finish --force` revokes all earlier keys"
                )))
            }
            Some(before) if before.current == key => Ok(before.clone()),
            Some(before) if !is_compromised => {
                if before.previous.as_ref().is_some_and(|previous| *previous != key) {
                    return Err(Reason::new(ApiErrorKind::Conflict, "an earlier rotation is not finished")
                        .hint(format!("ashlar host rotate {host} --finish")));
                }
                Ok(Self { current: key, previous: Some(before.current.clone()) })
            }
            _ => Ok(Self { current: key, previous: None }),
        }
    }
}

/// The DH-HMAC-CHAP keys of both directions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DhchapPair {
    /// The key that authenticates the host.
    pub host: Secret<DhchapSecret>,
    /// The key that authenticates the controller.
    pub controller: Option<Secret<DhchapSecret>>,
}

/// The DH-HMAC-CHAP settings of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Dhchap {
    /// The keys.
    pub keys: Rotating<DhchapPair>,
    /// The weakest hash function to accept.
    pub hash: DhchapHash,
    /// The weakest Diffie-Hellman group to accept.
    pub group: DhchapGroup,
}

/// A change of a host's NVMe keys. Omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NvmeKeyChange {
    /// The DH-HMAC-CHAP key of the host.
    pub dhchap: Option<Secret<DhchapSecret>>,
    /// The DH-HMAC-CHAP key of the controller.
    pub controller: Option<Secret<DhchapSecret>>,
    /// The hash function.
    pub hash: Option<DhchapHash>,
    /// The Diffie-Hellman group.
    pub group: Option<DhchapGroup>,
    /// The TLS key.
    pub tls: Option<Secret<TlsSecret>>,
    /// Whether the replaced keys are revoked at once.
    pub compromised: bool,
}

/// A change of NVMe authentication or encryption.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum NvmeSecurityAction {
    /// Set or rotate the keys of a host.
    SetKeys(Name, Box<NvmeKeyChange>),
    /// Revoke the previous keys of a host.
    FinishRotation(Name),
    /// Remove the DH-HMAC-CHAP keys of a host.
    ClearDhchap(Name),
    /// Remove the TLS keys of a host.
    ClearTls(Name),
    /// Set the TLS policy of a target.
    SetTlsPolicy(Name, TlsPolicy),
}

impl NvmeSecurityAction {
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::SetKeys(host, change) if change.compromised => {
                format!("replace the compromised NVMe keys of host {host}")
            }
            Self::SetKeys(host, _) => format!("change the NVMe keys of host {host}"),
            Self::FinishRotation(host) => format!("finish the key rotation of host {host}"),
            Self::ClearDhchap(host) => format!("disable DH-HMAC-CHAP for host {host}"),
            Self::ClearTls(host) => format!("remove the TLS key of host {host}"),
            Self::SetTlsPolicy(target, policy) => {
                format!("set the TLS policy of target {target} to {}", policy.as_str())
            }
        }
    }

    pub(crate) fn label(&self) -> &'static str {
        match self {
            Self::SetKeys(..) => "set_nvme_keys",
            Self::FinishRotation(_) => "finish_nvme_key_rotation",
            Self::ClearDhchap(_) => "clear_dhchap",
            Self::ClearTls(_) => "clear_tls_key",
            Self::SetTlsPolicy(..) => "set_tls_policy",
        }
    }

    /// Returns the targets on which the action may end a host's access.
    pub fn affected_targets<'a>(&'a self, state: &'a State) -> Vec<&'a Target> {
        match self {
            Self::SetTlsPolicy(target, _) => state.targets.get(target).into_iter().collect(),
            Self::SetKeys(host, _)
            | Self::FinishRotation(host)
            | Self::ClearDhchap(host)
            | Self::ClearTls(host) => {
                // Any host's TLS key opens a target that requires TLS and has no allow list.
                let admits = |target: &&Target| {
                    target.access.hosts.contains(host)
                        || (target.access.any_host && target.tls == TlsPolicy::Required)
                };
                state.targets.values().filter(admits).collect()
            }
        }
    }
}

impl Host {
    /// Returns true if the host has a DH-HMAC-CHAP key or a TLS key.
    pub fn has_nvme_keys(&self) -> bool {
        self.dhchap.is_some() || self.tls.is_some()
    }

    /// Returns true while a previous NVMe key is still accepted.
    pub fn is_rotating(&self) -> bool {
        self.dhchap.as_ref().is_some_and(|it| it.keys.previous.is_some())
            || self.tls.as_ref().is_some_and(|it| it.previous.is_some())
    }

    fn set_nvme_keys(&mut self, change: &NvmeKeyChange) -> Result<(), Reason> {
        let name = &self.name;
        if self.nqn.is_none() {
            return Err(Reason::new(
                ApiErrorKind::Invalid,
                "these keys apply only to NVMe, and the host has no NQN",
            )
            .hint("specify it with --nqn; on Linux, it is in /etc/nvme/hostnqn"));
        }
        if change.compromised && change.dhchap.is_none() && change.tls.is_none() {
            return Err(Reason::new(ApiErrorKind::Invalid, "no new key was given"));
        }
        if let Some(key) = &change.tls {
            self.tls = Some(Rotating::rotate(self.tls.as_ref(), key.clone(), change.compromised, name)?);
        }
        if change.dhchap.is_some()
            || change.controller.is_some()
            || change.hash.is_some()
            || change.group.is_some()
        {
            let before = self.dhchap.as_ref();
            self.dhchap = Some(Dhchap {
                keys: dhchap_keys(before.map(|it| &it.keys), change, name)?,
                hash: change.hash.or(before.map(|it| it.hash)).unwrap_or_default(),
                group: change.group.or(before.map(|it| it.group)).unwrap_or_default(),
            });
        }
        Ok(())
    }
}

fn dhchap_keys(
    before: Option<&Rotating<DhchapPair>>,
    change: &NvmeKeyChange,
    name: &Name,
) -> Result<Rotating<DhchapPair>, Reason> {
    let invalid = |cause: &str| {
        let options = if change.controller.is_some() { "--dhchap --bidirectional" } else { "--dhchap" };
        Err(Reason::new(ApiErrorKind::Invalid, cause).hint(format!("ashlar host rotate {name} {options}")))
    };
    let Some(host) = &change.dhchap else {
        return match before {
            None => invalid("the host has no DH-HMAC-CHAP key"),
            Some(_) if change.controller.is_some() => invalid("a new controller key needs a new host key"),
            Some(before) => Ok(before.clone()),
        };
    };
    // The key that a host proves selects the controller key, so a host key must belong to one pair only.
    let known = before.and_then(|before| before.accepted().find(|pair| pair.host == *host));
    let inherited = known.or(before.map(|before| &before.current)).and_then(|pair| pair.controller.clone());
    let pair = DhchapPair { host: host.clone(), controller: change.controller.clone().or(inherited) };
    if known.is_some_and(|known| *known != pair) {
        return invalid("a new controller key needs a new host key");
    }
    let keys = Rotating::rotate(before, pair, change.compromised, name)?;
    if keys.accepted().any(|a| keys.accepted().any(|b| b.controller.as_ref() == Some(&a.host))) {
        return invalid("one key would authenticate both the host and the controller");
    }
    Ok(keys)
}

impl State {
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

    fn store_nvme_keys(&mut self, host: Host) -> Vec<Event> {
        let name = host.name.clone();
        if self.hosts[&name] == host {
            return Vec::new();
        }
        self.hosts.insert(name.clone(), host);
        // Discovery tells each host whether to use TLS.
        vec![Event::HostChanged { host: name }, self.discovery_changed()]
    }

    /// Returns the ways in which the secrets of `host` can be bypassed, and the obstacles to its access.
    pub fn host_warnings(&self, host: &Host) -> Vec<String> {
        let (name, mut warnings) = (&host.name, Vec::new());
        let find = |policies: &[TlsPolicy]| {
            self.targets_allowing(name).find(|it| policies.contains(&it.tls)).map(|it| it.name.clone())
        };
        let not_required: &[TlsPolicy] = &[TlsPolicy::Off, TlsPolicy::Optional];
        let without_tls: &[TlsPolicy] = if host.tls.is_some() { &[TlsPolicy::Off] } else { not_required };
        let has_secret = host.chap.is_some() || host.has_nvme_keys();
        for (is_open, policies, protocol, option) in [
            (host.nqn.is_some() && host.dhchap.is_none(), without_tls, "NVMe/TCP", "--dhchap"),
            (host.iqn.is_some() && host.chap.is_none(), not_required, "iSCSI", "--chap"),
        ] {
            if has_secret
                && is_open
                && let Some(target) = find(policies)
            {
                warnings.push(format!(
                    "host {name} can be impersonated over {protocol}, where target {target} admits it without a \
                     secret; add one with `ashlar host rotate {name} {option}`"
                ));
            }
        }
        if host.tls.is_none()
            && let Some(target) = find(&[TlsPolicy::Required])
        {
            warnings.push(format!(
                "host {name} cannot connect to target {target}, which requires TLS; add a key with `ashlar host \
                 rotate {name} --tls`"
            ));
        }
        if host.is_rotating() {
            warnings.push(format!(
                "the previous NVMe keys of host {name} are still accepted; once it uses the new ones, run `ashlar \
                 host rotate {name} --finish`"
            ));
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::NvmeSecurityAction::{ClearDhchap, FinishRotation, SetKeys, SetTlsPolicy};
    use super::*;
    use crate::testing::{name, new_host, new_target, run};
    use crate::{Action, Command, Iqn, NewHost, NvmeKey};

    fn state() -> State {
        let host = NewHost { iqn: Iqn::parse("iqn.2014-08.org.example:h").ok(), ..new_host("h") };
        let allow = Action::AllowHost { target: name("t"), host: name("h") };
        let mut state = State::default();
        run(&mut state, [Action::CreateHost(host), Action::CreateTarget(new_target("t")), allow]);
        state
    }

    fn apply(state: &mut State, step: NvmeSecurityAction) -> Result<(), String> {
        let result = state.apply(&Command { time_ms: 0, action: Action::NvmeSecurity { step } });
        assert_eq!(State::decode(&state.encode()).unwrap().hosts, state.hosts);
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
        state.hosts[&name("h")]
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
        assert_eq!(state.hosts[&name("h")].dhchap.as_ref().unwrap().keys.current.controller, Some(key(2)));
    }

    #[test]
    fn warnings_name_each_protocol_without_a_secret() {
        let state = &mut state();
        let warnings = |state: &State| state.host_warnings(&state.hosts[&name("h")]).join("\n");
        assert_eq!(warnings(state), "");
        set(state, 1, None, false).unwrap();
        assert!(warnings(state).contains("over iSCSI") && !warnings(state).contains("over NVMe"));
        apply(state, SetTlsPolicy(name("t"), TlsPolicy::Required)).unwrap();
        assert!(warnings(state).starts_with("host h cannot connect"));
        let tls = Some(TlsSecret::from_random(&[1; 32]).into());
        apply(state, SetKeys(name("h"), NvmeKeyChange { tls, ..NvmeKeyChange::default() }.into())).unwrap();
        apply(state, ClearDhchap(name("h"))).unwrap();
        assert_eq!(warnings(state), "");
        apply(state, SetTlsPolicy(name("t"), TlsPolicy::Off)).unwrap();
        assert!(warnings(state).contains("over NVMe/TCP"));
    }
}
