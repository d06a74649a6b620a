//! Rules for the rotations of the authority and of the nodes' keys.
//!
//! A credential is used only once every member has confirmed that it trusts it. A node that is down therefore delays a
//! rotation, and can always return.

use super::Membership;
use crate::error::{conflict, list_names};
use crate::model::cluster::identity::check_certificate;
use crate::model::cluster::node::not_initialized;
use crate::model::event::Outcome;
use crate::{
    ApiIssuer, ApiIssuers, CaRotation, Event, KeyRotation, Node, NodeId, PublicKey, Reason, RotationAction,
    Rotations, Secret, SecretKey,
};

impl Membership {
    /// Returns the rotation of the key of `node`, if there is one.
    pub fn key_rotation(&self, node: NodeId) -> Option<KeyRotation> {
        self.rotations()?.keys.get(&node).copied()
    }

    /// Returns true if `key` authenticates the member `node`.
    pub fn is_key_of(&self, node: NodeId, key: PublicKey) -> bool {
        self.nodes.get(&node).is_some_and(|it| !it.removed && it.public_key == Some(key))
            || self.key_rotation(node).and_then(KeyRotation::second_key) == Some(key)
    }

    /// Returns the members that have not confirmed `step`.
    pub fn unconfirmed_nodes(&self, step: u64) -> impl Iterator<Item = &Node> {
        self.nodes.values().filter(move |node| !node.removed && self.confirmed_step(node.node_id) < step)
    }

    /// Returns the step that `node` should confirm, if a rotation waits for it.
    pub fn unconfirmed_step(&self, node: NodeId) -> Option<u64> {
        let rotations = self.rotations()?;
        let is_active = rotations.ca.is_some() || !rotations.keys.is_empty();
        Some(rotations.step).filter(|step| is_active && self.confirmed_step(node) < *step)
    }

    fn confirmed_step(&self, node: NodeId) -> u64 {
        self.rotations().and_then(|it| it.confirmed.get(&node)).copied().unwrap_or(0)
    }

    fn rotations(&self) -> Option<&Rotations> {
        self.cluster.as_ref().map(|cluster| &cluster.rotations)
    }

    fn rotations_mut(&mut self) -> &mut Rotations {
        &mut self.cluster.as_mut().expect("the cluster is initialized").rotations
    }

    pub(super) fn forget_rotations_of(&mut self, node: NodeId) {
        if let Some(cluster) = &mut self.cluster {
            cluster.rotations.keys.remove(&node);
            cluster.rotations.confirmed.remove(&node);
        }
    }

    /// Records that a former member may have the key that issues the API's certificates. The next key cannot be part of
    /// the removal itself, because the removed node may receive that log entry.
    pub(crate) fn require_new_api_issuer(&mut self) {
        if let Some(cluster) = &mut self.cluster {
            cluster.rotations.api.required_generation += 1;
        }
    }

    /// Applies an `action` of the node `local`. `unaware` are the remotes that may not trust every authority.
    pub(crate) fn rotate(&mut self, local: NodeId, action: &RotationAction, unaware: Vec<String>) -> Outcome {
        let rotations = self.rotations().ok_or_else(not_initialized)?.clone();
        let own = self.key_rotation(local);
        let next_step = rotations.step + 1;
        let mut events = vec![Event::RotationChanged];
        match (action, rotations.ca) {
            (RotationAction::PrepareCa { certificate, key }, None) => self.prepare_ca(certificate, key)?,
            (RotationAction::PrepareCa { .. }, Some(_)) => {
                return Err(conflict("the CA is already being rotated").hint(SEE_STATUS));
            }
            (RotationAction::SwitchCa { force }, Some(CaRotation::Prepared { certificate, key, step })) => {
                // No node could get the certificate that the next phase waits for, and that phase cannot be cancelled.
                if key.is_withheld() {
                    return Err(conflict("the key of the new CA was lost with its master key")
                        .hint("run `ashlar cluster ca cancel`, and prepare another"));
                }
                self.check_confirmed(step, "trust the new CA")?;
                if !force && !unaware.is_empty() {
                    let cause = format!("these remotes do not trust the new CA yet: {}", list_names(unaware));
                    return Err(conflict(cause)
                        .hint("retry once they are reachable, or specify --force and pair with them again"));
                }
                self.switch_ca(certificate, key);
            }
            (RotationAction::SwitchCa { .. }, None)
            | (RotationAction::RetireCa, Some(CaRotation::Prepared { .. })) => {
                return Err(conflict("the rotation has not reached that phase").hint(SEE_STATUS));
            }
            (RotationAction::CancelCa, Some(CaRotation::Prepared { .. })) => self.rotations_mut().ca = None,
            (RotationAction::CancelCa, Some(CaRotation::Switched { .. })) => {
                return Err(conflict(
                    "the new CA is already in use, and the key of the previous one is gone",
                )
                .hint("finish the rotation with `ashlar cluster ca retire`"));
            }
            (RotationAction::RetireCa, Some(CaRotation::Switched { step, .. })) => {
                self.check_confirmed(step, "have a certificate from the new CA")?;
                if rotations.api.current.is_some() && rotations.api.is_due() {
                    return Err(conflict("the API's certificates may still depend on the previous CA")
                        .hint("retry once a node that can read the key of the CA is up"));
                }
                self.rotations_mut().ca = None;
            }
            // An issuer of an earlier generation was created before the latest removal, perhaps by the removed node.
            (RotationAction::ReplaceApiIssuer(issuer), _)
                if rotations.api.is_due() && issuer.generation == rotations.api.required_generation =>
            {
                self.check_member(local)?;
                self.replace_api_issuer(issuer)?;
            }
            (RotationAction::RequestKey(node), _) if self.key_rotation(*node).is_none() => {
                self.check_member(*node)?;
                self.rotations_mut().keys.insert(*node, KeyRotation::Requested);
            }
            (RotationAction::AnnounceKey(key), _)
                if matches!(own, Some(KeyRotation::Requested | KeyRotation::Announced { .. }))
                    && !self.nodes.keys().any(|node| self.is_key_of(*node, *key)) =>
            {
                self.rotations_mut()
                    .keys
                    .insert(local, KeyRotation::Announced { key: *key, step: next_step });
                self.rotations_mut().step = next_step;
            }
            // The node has seen all confirmations. One that has joined since has the key in its first state.
            (RotationAction::SwitchKey(key), _) if matches!(own, Some(KeyRotation::Announced { key: next, .. }) if next == *key) =>
            {
                let node = self.nodes.get(&local).ok_or_else(not_initialized)?.clone();
                let previous = node.public_key.ok_or_else(not_initialized)?;
                self.store_node(Node { public_key: Some(*key), ..node })?;
                self.rotations_mut().keys.insert(local, KeyRotation::Retiring { key: previous });
                // A join token tells its holder to trust the previous key.
                self.drop_join_tokens();
                events.push(Event::NodeChanged { node: local });
            }
            (RotationAction::RetireKey(key), _) if own == Some(KeyRotation::Retiring { key: *key }) => {
                self.rotations_mut().keys.remove(&local);
            }
            (RotationAction::Confirm(step), _)
                if (self.confirmed_step(local) + 1..next_step).contains(step) =>
            {
                self.rotations_mut().confirmed.insert(local, *step);
            }
            _ => events.clear(),
        }
        Ok(events)
    }

    fn prepare_ca(&mut self, certificate: &[u8], key: &Secret<SecretKey>) -> Result<(), Reason> {
        check_certificate(certificate)?;
        let tag_key = self.cluster.as_ref().and_then(crate::Cluster::tag_key);
        let rotations = self.rotations_mut();
        rotations.step += 1;
        rotations.ca = Some(CaRotation::Prepared {
            certificate: certificate.to_vec(),
            key: key.clone(),
            step: rotations.step,
        });
        rotations.has_rotated_ca = true;
        rotations.tag_key = tag_key.map(|key| SecretKey::new(key.0).into());
        Ok(())
    }

    fn switch_ca(&mut self, certificate: Vec<u8>, key: Secret<SecretKey>) {
        let cluster = self.cluster.as_mut().expect("the cluster is initialized");
        let certificate = std::mem::replace(&mut cluster.ca_certificate, certificate);
        cluster.ca_key = key;
        cluster.rotations.step += 1;
        cluster.rotations.ca = Some(CaRotation::Switched { certificate, step: cluster.rotations.step });
        // The previous authority has certified the API's issuer, and a thief of the one key has the other too.
        if cluster.rotations.api.required_generation > 0 {
            self.require_new_api_issuer();
        }
        // A join token pins the previous authority.
        self.drop_join_tokens();
    }

    fn replace_api_issuer(&mut self, issuer: &ApiIssuer) -> Result<(), Reason> {
        check_certificate(&issuer.certificate)?;
        let api = &mut self.rotations_mut().api;
        if let Some(previous) = api.current.replace(issuer.clone()) {
            api.earlier_keys.insert(0, previous.key);
        }
        api.earlier_keys.retain(|key| !key.is_withheld());
        api.earlier_keys.truncate(ApiIssuers::EARLIER_KEYS_MAX);
        Ok(())
    }

    fn check_confirmed(&self, step: u64, what: &str) -> Result<(), Reason> {
        let names: Vec<_> = self.unconfirmed_nodes(step).map(|node| node.name.to_string()).collect();
        if names.is_empty() {
            return Ok(());
        }
        Err(conflict(format!("these nodes have not confirmed that they {what}: {}", list_names(names)))
            .hint("retry once they are up, or remove them if they are lost"))
    }
}

const SEE_STATUS: &str = "`ashlar cluster ca status` shows the phase, and the next command";

#[cfg(test)]
mod tests {
    use super::RotationAction::*;
    use crate::testing::*;
    use crate::*;

    fn step(state: &mut State, node: NodeId, action: RotationAction) -> Result<bool, String> {
        let result = submit(state, node, Action::Rotation(action));
        assert_eq!(State::decode(&state.encode()).as_ref(), Ok(&*state));
        result.map(|effects| !effects.events.is_empty()).map_err(|error| error.cause)
    }

    fn confirm(state: &mut State, nodes: &[NodeId]) {
        for node in nodes {
            let number = state.membership().unconfirmed_step(*node).unwrap();
            assert_eq!(step(state, *node, Confirm(number + 1)), Ok(false));
            assert_eq!(step(state, *node, Confirm(number)), Ok(true));
        }
    }

    fn prepare() -> RotationAction {
        PrepareCa { certificate: b"next".into(), key: SecretKey::new([7; 32]).into() }
    }

    fn trusted(state: &State) -> Vec<&str> {
        state
            .membership()
            .cluster()
            .unwrap()
            .ca_certificates()
            .map(|der| str::from_utf8(der).unwrap())
            .collect()
    }

    fn change_remote(state: &mut State, change: RemoteChange) -> bool {
        submit(state, N1, Action::Mirror(MirrorAction::Remote { name: name("west"), change })).is_ok()
    }

    fn add_remote(state: &mut State) {
        let (secret, trust) = (PairSecret(SecretKey::new([1; 32])).into(), RemoteTrust::default());
        let remote = Remote { addresses: vec!["west:1".into()], ca_certificate: vec![1], secret, trust };
        assert!(change_remote(state, RemoteChange::Add { remote, replace: false, quota_bytes: None }));
    }

    #[test]
    fn each_phase_of_the_ca_waits_for_all_members_and_remotes() {
        let mut state = cluster_of(3);
        add_remote(&mut state);
        let (tag_key, switch) =
            (state.membership().cluster().unwrap().tag_key(), || SwitchCa { force: false });
        assert!(step(&mut state, N1, switch()).is_err());
        assert_eq!(step(&mut state, N1, prepare()), Ok(true));
        assert!(step(&mut state, N1, prepare()).is_err() && step(&mut state, N1, RetireCa).is_err());
        assert_eq!(trusted(&state), ["cluster", "next"]);
        let copy = String::from_utf8(state.without_plain_secrets().encode()).unwrap();
        assert!(!copy.contains(&"07".repeat(32)) && !copy.contains(&hex::encode(tag_key.unwrap().0)));

        confirm(&mut state, &[N1, N2]);
        assert!(step(&mut state, N1, SwitchCa { force: true }).unwrap_err().ends_with(": n3"));
        confirm(&mut state, &[N3]);
        assert!(step(&mut state, N1, switch()).unwrap_err().ends_with(": west"));
        assert_eq!(step(&mut state.clone(), N1, SwitchCa { force: true }), Ok(true));
        let mut cancelled = state.clone();
        assert_eq!((step(&mut cancelled, N1, CancelCa), trusted(&cancelled)), (Ok(true), vec!["cluster"]));
        let digest = RemoteTrust::digest(state.membership().cluster().unwrap().ca_certificates());
        assert!(change_remote(&mut state, RemoteChange::ConfirmAuthorities(digest)));
        assert!(step(&mut state.without_plain_secrets(), N1, switch()).unwrap_err().contains("was lost"));
        assert_eq!(step(&mut state, N1, switch()), Ok(true));
        assert_eq!(trusted(&state), ["next", "cluster"]);
        assert!(state.membership().join_tokens().is_empty() && step(&mut state, N1, CancelCa).is_err());
        assert_eq!(state.mirrors().unaware_remotes(state.membership()).count(), 0);

        confirm(&mut state, &[N1, N3]);
        assert!(step(&mut state, N1, RetireCa).unwrap_err().ends_with(": n2"));
        state.remove_node(N2, TIME_MS);
        assert_eq!((step(&mut state, N1, RetireCa), trusted(&state)), (Ok(true), vec!["next"]));
        assert_eq!(state.mirrors().unaware_remotes(state.membership()).count(), 1);
        assert_eq!(
            state.membership().cluster().unwrap().tag_key(),
            tag_key,
            "an earlier backup recognizes its secrets"
        );

        for (from, is_current) in [([2], false), ([1], true)] {
            let from = RemoteTrust::digest([&from[..]].into_iter());
            let change = RemoteChange::SetAuthorities { from, first: vec![1], second: vec![3] };
            assert_eq!(change_remote(&mut state, change), is_current);
        }
    }

    fn api_issuer(generation: u8) -> RotationAction {
        let key = SecretKey::new([0x80 + generation; 32]).into();
        ReplaceApiIssuer(ApiIssuer { generation: generation.into(), certificate: vec![generation], key })
    }

    fn api(state: &State) -> &ApiIssuers {
        &state.membership().cluster().unwrap().rotations.api
    }

    #[test]
    fn only_an_api_issuer_from_after_the_latest_removal_is_accepted() {
        let mut state = cluster_of(3);
        assert_eq!([0, 1].map(|it| step(&mut state, N1, api_issuer(it))), [Ok(false), Ok(false)]);
        state.remove_node(N3, TIME_MS);
        state.remove_node(N2, TIME_MS);
        assert_eq!(step(&mut state, N1, api_issuer(1)), Ok(false));
        assert!(state.clone().membership.rotate(N2, &api_issuer(2), Vec::new()).is_err());
        assert!(api(&state).is_due());
        assert_eq!([2, 2].map(|it| step(&mut state, N1, api_issuer(it))), [Ok(true), Ok(false)]);
        assert!(!api(&state).is_due());

        for generation in 3..40 {
            state.membership.require_new_api_issuer();
            assert_eq!(step(&mut state, N1, api_issuer(generation)), Ok(true));
        }
        assert_eq!(api(&state).earlier_keys.len(), ApiIssuers::EARLIER_KEYS_MAX);
        assert_eq!(api(&state).earlier_keys[0], SecretKey::new([0x80 + 38; 32]).into());
        let copy = String::from_utf8(state.without_plain_secrets().encode()).unwrap();
        assert!([38_u8, 39].into_iter().all(|it| !copy.contains(&hex::encode([0x80 + it; 32]))));
    }

    #[test]
    fn remotes_trust_only_the_api_issuer_and_a_new_ca_replaces_that_too() {
        let mut state = cluster_of(2);
        add_remote(&mut state);
        let unaware_count = |state: &State| state.mirrors().unaware_remotes(state.membership()).count();
        state.remove_node(N2, TIME_MS);
        step(&mut state, N1, api_issuer(1)).unwrap();
        assert_eq!(unaware_count(&state), 1);
        let digest = RemoteTrust::digest([&[1][..]].into_iter());
        assert!(change_remote(&mut state, RemoteChange::ConfirmAuthorities(digest)));

        step(&mut state, N1, prepare()).unwrap();
        confirm(&mut state, &[N1]);
        assert_eq!(step(&mut state, N1, SwitchCa { force: false }), Ok(true));
        confirm(&mut state, &[N1]);
        assert!(step(&mut state, N1, RetireCa).unwrap_err().contains("previous CA"));
        assert_eq!(step(&mut state, N1, api_issuer(2)), Ok(true));
        assert_eq!((step(&mut state, N1, RetireCa), unaware_count(&state)), (Ok(true), 1));
    }

    #[test]
    fn a_node_has_two_keys_only_during_its_rotation() {
        let mut state = cluster_of(3);
        let (old, new) = (new_node(N2).public_key, PublicKey([9; 32]));
        let valid = |state: &State| [old, new].map(|key| state.membership().is_key_of(N2, key));
        assert_eq!(step(&mut state, N2, AnnounceKey(new)), Ok(false), "no rotation is pending");
        assert_eq!(step(&mut state, N1, RequestKey(N2)), Ok(true));
        for (node, outdated) in [
            (N1, RequestKey(N2)),
            (N1, AnnounceKey(new)),
            (N2, AnnounceKey(new_node(N3).public_key)),
            (N2, SwitchKey(new)),
        ] {
            assert_eq!(step(&mut state, node, outdated), Ok(false));
        }
        assert_eq!((step(&mut state, N2, AnnounceKey(new)), valid(&state)), (Ok(true), [true, true]));
        confirm(&mut state, &[N1, N2, N3]);
        assert_eq!(step(&mut state, N2, RetireKey(old)), Ok(false));
        assert_eq!((step(&mut state, N2, SwitchKey(new)), valid(&state)), (Ok(true), [true, true]));
        assert!(state.membership().join_tokens().is_empty());

        let (mut removed, mut recovered) = (state.clone(), state.clone());
        removed.remove_node(N2, TIME_MS);
        step(&mut recovered, N1, prepare()).unwrap();
        recover_alone(&mut recovered, N1);
        assert_eq!((valid(&removed), valid(&recovered)), ([false; 2], [false; 2]));
        assert_eq!(trusted(&recovered), ["recovered"]);
        assert_eq!((step(&mut state, N2, RetireKey(old)), valid(&state)), (Ok(true), [false, true]));
    }
}
