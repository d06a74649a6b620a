//! Rules for the members and the leases of shares.
//!
//! The lease and its target begin and end in one step. Suppose that A serves a share, and that B acquires the lease. The same
//! step deletes the target of A. If A was only paused, its later writes therefore reach no volume.

use std::collections::BTreeSet;

use uuid::Uuid;

use super::Exports;
use crate::catalog::Catalog;
use crate::error::ensure;
use crate::model::event::Outcome;
use crate::{
    ApiErrorKind, Event, LeaseStep, LeaseTerms, Map, MemberKey, Name, NewTarget, Reason, SHARE_LEASE_MS,
    SHARE_MEMBERS_MAX, Share, ShareLease, ShareStep, TargetPrefix, Temporaries, Volume, VolumeId,
};

/// What the rules of a share need from the other domains.
pub(crate) struct ShareContext<'a> {
    pub catalog: &'a Catalog,
    /// The number of commands applied so far.
    pub applied: u64,
    pub prefix: &'a TargetPrefix,
    pub time_ms: u64,
}

fn conflict(cause: impl Into<String>) -> Reason {
    Reason::new(ApiErrorKind::Conflict, cause)
}

impl Exports {
    /// Returns all shares, by their volumes.
    pub fn shares(&self) -> &Map<VolumeId, Share> {
        &self.shares
    }

    /// Returns the share of `volume` and the key of its member `host`.
    ///
    /// # Errors
    /// If `host` is not a member.
    pub fn find_member(&self, volume: VolumeId, host: &Name) -> Result<(&Share, MemberKey), Reason> {
        let found = self.shares.get(&volume).and_then(|share| Some((share, *share.members.get(host)?)));
        found.ok_or_else(|| {
            Reason::new(ApiErrorKind::NotFound, "the host is not a member of the share")
                .hint("ashlar share list")
        })
    }

    /// Checks that `volume` is not a share with members. A check for attachments is not enough: while the server of a
    /// share changes, no target exports the volume, but the members still have it mounted.
    pub(crate) fn check_not_shared(&self, volume: &Volume) -> Result<(), Reason> {
        let Some(host) = self.shares.get(&volume.id).and_then(|share| share.members.keys().next()) else {
            return Ok(());
        };
        let name = &volume.name;
        let cause = format!("volume {name} is a share, and its member {host} may have it mounted");
        Err(Reason::new(ApiErrorKind::InUse, cause)
            .hint(format!("unmount it on that machine, then run `ashlar share deny {name} {host}`")))
    }

    /// Checks that `target` may export `volume`. Only the target of its lease exports a share, because a second target
    /// would let two machines mount the file system.
    pub(crate) fn check_attachable(&self, volume: &Volume, target: &Name) -> Result<(), Reason> {
        if self.is_lease_target(volume, target) { Ok(()) } else { self.check_not_shared(volume) }
    }

    /// Checks that `target` is not that of the lease of `volume`. The server would stay connected, and pass an error to
    /// all programs. The end of the lease deletes the whole target instead, and then the clients only wait.
    pub(crate) fn check_detachable(&self, volume: &Volume, target: &Name) -> Result<(), Reason> {
        if self.is_lease_target(volume, target) { self.check_not_shared(volume) } else { Ok(()) }
    }

    fn is_lease_target(&self, volume: &Volume, target: &Name) -> bool {
        let lease = self.shares.get(&volume.id).and_then(|share| share.lease.as_ref());
        lease.is_some_and(|lease| lease.terms.target == *target)
    }

    pub(crate) fn change_share(
        &mut self,
        context: &ShareContext<'_>,
        volume: &Volume,
        host: &Name,
        step: &ShareStep,
    ) -> Outcome {
        match step {
            ShareStep::Allow(key) => self.allow_member(context, volume, host, *key),
            ShareStep::Deny => Ok(self.deny_member(context, volume.id, host)),
            ShareStep::Lease { version, step, target_id } => {
                if self.find_member(volume.id, host)?.0.version != *version {
                    return Err(conflict("the lease has changed meanwhile").hint("read the share again"));
                }
                self.change_lease(context, volume, host, step, *target_id)
            }
        }
    }

    fn allow_member(
        &mut self,
        context: &ShareContext<'_>,
        volume: &Volume,
        host: &Name,
        key: MemberKey,
    ) -> Outcome {
        self.find_host(host)?;
        if volume.read_only {
            return Err(conflict("the volume is read-only, and an NFS server must record its clients on it")
                .hint("share a writable clone, and mount it read-only"));
        }
        let members = self.shares.get(&volume.id).map(|share| &share.members);
        if let (None, Some((target, _))) = (members, self.attachments(volume.id).first()) {
            return Err(Reason::new(ApiErrorKind::InUse, format!("the volume is in use by target {target}"))
                .hint("disconnect the volume from the hosts of that target"));
        }
        match members.and_then(|members| members.get(host)) {
            Some(present) if *present == key => return Ok(Vec::new()),
            None if members.is_some_and(|members| members.len() >= SHARE_MEMBERS_MAX) => {
                let cause = format!("the share has reached the limit of {SHARE_MEMBERS_MAX} members");
                return Err(
                    Reason::new(ApiErrorKind::Limit, cause).hint("deny the hosts that no longer exist")
                );
            }
            _ => {}
        }
        // The holder of an earlier key loses its lease.
        let mut events = self.deny_member(context, volume.id, host);
        if !self.shares.contains_key(&volume.id) {
            let share =
                Share { members: Map::default(), version: context.applied, lease: None, failed_server: None };
            self.shares.insert(volume.id, share);
        }
        self.share_mut(volume.id).members.insert(host.clone(), key);
        self.index.share_member(host, true);
        events.push(Event::ShareChanged);
        Ok(events)
    }

    fn deny_member(&mut self, context: &ShareContext<'_>, volume: VolumeId, host: &Name) -> Vec<Event> {
        let Ok((share, _)) = self.find_member(volume, host) else { return Vec::new() };
        let remaining = share.lease.clone().filter(|lease| lease.host != *host);
        let events = self.set_lease(context, volume, remaining);
        self.share_mut(volume).members.remove(host);
        self.share_mut(volume).failed_server.take_if(|failed| failed == host);
        self.index.share_member(host, false);
        if self.shares[&volume].members.is_empty() {
            self.shares.remove(&volume);
        }
        events
    }

    fn change_lease(
        &mut self,
        context: &ShareContext<'_>,
        volume: &Volume,
        host: &Name,
        step: &LeaseStep,
        target_id: Uuid,
    ) -> Outcome {
        let mut events = Vec::new();
        let present = self.shares[&volume.id].lease.clone();
        let next = match (step, present.clone()) {
            (LeaseStep::Challenge, lease) => lease.map(|lease| ShareLease { is_challenged: true, ..lease }),
            (LeaseStep::Renew, Some(lease)) if lease.host == *host => {
                Some(ShareLease { is_challenged: false, ..lease })
            }
            (LeaseStep::Release, Some(lease)) if lease.host == *host => None,
            (LeaseStep::Fail, Some(lease)) if lease.host == *host => {
                self.share_mut(volume.id).failed_server = Some(host.clone());
                None
            }
            (LeaseStep::Recover, Some(lease)) if lease.host == *host => {
                events.extend(self.share_mut(volume.id).failed_server.take().map(|_| Event::ShareChanged));
                Some(lease)
            }
            (LeaseStep::Renew | LeaseStep::Release | LeaseStep::Fail | LeaseStep::Recover, _) => {
                return Err(conflict("the host does not hold the lease"));
            }
            (LeaseStep::Acquire(_), Some(lease)) if !lease.is_challenged => {
                return Err(conflict(format!(
                    "host {} holds the lease, and nobody has challenged it",
                    lease.host
                )));
            }
            (LeaseStep::Acquire(terms), _) => {
                events = self.create_lease_target(context, volume, terms, target_id)?;
                Some(ShareLease { host: host.clone(), terms: terms.clone(), is_challenged: false })
            }
        };
        if next != present || !events.is_empty() {
            events.extend(self.set_lease(context, volume.id, next));
        }
        Ok(events)
    }

    /// Creates the target of a new lease. The target gets its volume and its host only after all gateways have confirmed
    /// that the previous target is gone.
    fn create_lease_target(
        &mut self,
        context: &ShareContext<'_>,
        volume: &Volume,
        terms: &LeaseTerms,
        id: Uuid,
    ) -> Outcome {
        let invalid = |cause: String| Err(Reason::new(ApiErrorKind::Invalid, cause));
        // A member may have no more than a viewer's token, so it must not take a name that others could want.
        let start =
            format!("{}exclusive-{}-", Temporaries::tag_prefix(&volume.group()), volume.id.0.simple());
        if !terms.target.as_str().starts_with(&start) {
            return invalid(format!("the name of the target must start with {start}"));
        }
        let lease = self.shares[&volume.id].lease.as_ref();
        if self.deleted_targets.contains_key(&terms.target)
            || lease.is_some_and(|it| it.terms.target == terms.target)
        {
            return invalid("the name of the target has been used before".into());
        }
        if !SHARE_LEASE_MS.contains(&terms.duration_ms) {
            let (min, max) = SHARE_LEASE_MS.into_inner();
            return invalid(format!("a lease must last from {min} to {max} ms"));
        }
        super::check_ports(self.targets.len() + 1, self.portals.len())?;
        let new = NewTarget {
            id,
            name: terms.target.clone(),
            nqn: None,
            iqn: None,
            listen: BTreeSet::new(),
            any_host: false,
            read_only: false,
        };
        self.create_target(&new, context.prefix, context.time_ms)
    }

    /// Replaces the lease and advances the version. Deletes the target of a lease that ends.
    fn set_lease(
        &mut self,
        context: &ShareContext<'_>,
        volume: VolumeId,
        lease: Option<ShareLease>,
    ) -> Vec<Event> {
        let share = self.share_mut(volume);
        share.version = context.applied.max(share.version + 1);
        let ended = std::mem::replace(&mut share.lease, lease).map(|lease| lease.terms.target);
        let ended = ended.filter(|target| share.lease.as_ref().is_none_or(|it| it.terms.target != *target));
        // An operator may have deleted the target already.
        let deleted =
            ended.and_then(|it| self.delete_target(context.catalog, context.applied, &it, true).ok());
        deleted.into_iter().flatten().chain([Event::ShareChanged]).collect()
    }

    fn share_mut(&mut self, volume: VolumeId) -> &mut Share {
        self.shares.get_mut(&volume).expect("the caller checked that it exists")
    }

    /// Ends the memberships of the hosts and the volumes that `events` have deleted. Returns the further events.
    pub(crate) fn follow_deletions(&mut self, context: &ShareContext<'_>, events: &[Event]) -> Vec<Event> {
        let mut ended = Vec::new();
        for event in events {
            match event {
                Event::HostDeleted { host } => ended.extend(self.shares.keys().map(|id| (*id, host.clone()))),
                Event::VolumeDeleted { volume, .. } => {
                    let members =
                        self.shares.get(&volume.id).into_iter().flat_map(|share| share.members.keys());
                    ended.extend(members.map(|host| (volume.id, host.clone())));
                }
                _ => {}
            }
        }
        ended.into_iter().flat_map(|(volume, host)| self.deny_member(context, volume, &host)).collect()
    }

    /// Checks that each share has members, and that its server is one of them.
    pub(crate) fn check_shares(&self) -> Result<(), String> {
        for (volume, Share { members, lease, .. }) in &self.shares {
            let is_valid = (1..=SHARE_MEMBERS_MAX).contains(&members.len())
                && members.keys().all(|host| self.hosts.contains_key(host))
                && lease.as_ref().is_none_or(|lease| members.contains_key(&lease.host));
            ensure(is_valid, || format!("the share of volume {volume} has invalid members"))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::*;
    use crate::*;

    const VOLUME: Uuid = Uuid::from_u128(0x5a);

    fn change(host: &str, step: ShareStep) -> Action {
        Action::Share { volume: VolumeName::parse("files").unwrap(), host: name(host), step }
    }

    /// Returns a state in which the hosts `a` and `b` are members of the share `files`, and `c` is not.
    fn shared() -> State {
        let mut state = State::default();
        let thin = NewVolume::thin(VolumeId(VOLUME), VolumeName::parse("files").unwrap());
        let volume = NewVolume { backing: Backing::Memory, size_bytes: Some(1 << 20), ..thin };
        run(&mut state, [Action::CreateVolume(volume)]);
        run(&mut state, ["a", "b", "c"].map(|host| Action::CreateHost(new_host(host))));
        run(&mut state, ["a", "b"].map(|host| change(host, ShareStep::Allow(MemberKey([1; 32])))));
        state
    }

    fn share(state: &State) -> &Share {
        &state.exports().shares()[&VolumeId(VOLUME)]
    }

    fn acquire(nonce: u8) -> LeaseStep {
        let target = name(&format!("exclusive-{}-{nonce}", VOLUME.simple()));
        LeaseStep::Acquire(LeaseTerms { target, address: ([192, 0, 2, 1], 7100).into(), duration_ms: 4000 })
    }

    fn step_at(state: &mut State, version: u64, host: &str, step: LeaseStep) -> Result<(), ApiErrorKind> {
        let (before, target_id) = (state.clone(), Uuid::from_u64_pair(state.applied(), 1));
        let result = state.apply(&command(change(host, ShareStep::Lease { version, step, target_id })));
        assert!(result.is_ok() || *state == before);
        result.map(drop).map_err(|error| error.kind)
    }

    fn step(state: &mut State, host: &str, step: LeaseStep) -> Result<(), ApiErrorKind> {
        step_at(state, share(state).version, host, step)
    }

    fn targets(state: &State) -> Vec<&str> {
        state.exports().targets().keys().filter_map(|name| name.as_str().rsplit('-').next()).collect()
    }

    #[test]
    fn only_a_challenge_that_stands_lets_another_member_fence_the_server() {
        let state = &mut shared();
        assert_eq!(step(state, "c", acquire(1)), Err(ApiErrorKind::NotFound));
        step(state, "a", acquire(1)).unwrap();
        for refused in [acquire(2), LeaseStep::Renew, LeaseStep::Release, LeaseStep::Fail, LeaseStep::Recover]
        {
            assert_eq!(step(state, "b", refused), Err(ApiErrorKind::Conflict));
        }
        step(state, "b", LeaseStep::Challenge).unwrap();
        let first_challenge = share(state).version;
        step(state, "a", LeaseStep::Renew).unwrap();
        step(state, "b", LeaseStep::Challenge).unwrap();
        // The time for which the first challenge has stood must not count for the second.
        assert_eq!(step_at(state, first_challenge, "b", acquire(2)), Err(ApiErrorKind::Conflict));
        assert_eq!(step(state, "b", acquire(1)), Err(ApiErrorKind::Invalid));
        assert_eq!(targets(state), ["1"]);
        step(state, "b", acquire(2)).unwrap();
        assert_eq!(targets(state), ["2"]);
        assert_eq!(step(state, "a", LeaseStep::Renew), Err(ApiErrorKind::Conflict));
        assert_eq!(State::decode(&state.encode()).unwrap(), *state);
    }

    #[test]
    fn a_lease_and_its_target_end_with_the_membership() {
        for end in [
            change("a", ShareStep::Deny),
            change("a", ShareStep::Allow(MemberKey([2; 32]))),
            Action::DeleteHost { host: name("a") },
            Action::DeleteGroup { group: name("files"), force: true },
        ] {
            let state = &mut shared();
            step(state, "a", acquire(1)).unwrap();
            run(state, [end.clone()]);
            assert!(state.exports().shares().values().all(|share| share.lease.is_none()), "{end:?}");
            assert_eq!(targets(state), [""; 0], "{end:?}");
        }
    }

    #[test]
    fn a_share_without_a_server_is_still_in_use_by_its_members() {
        let (state, files) = (&mut State::default(), VolumeName::parse("files").unwrap());
        let snapshot = SnapshotName::parse("files@old").unwrap();
        let volume =
            NewVolume { size_bytes: Some(1 << 20), ..NewVolume::thin(VolumeId(VOLUME), files.clone()) };
        run(state, [Action::AddDevice(new_device("/d")), Action::CreateVolume(volume)]);
        run(state, [Action::CreateHost(new_host("a"))]);
        run(state, [Action::CreateSnapshot { snapshot: snapshot.clone(), id: Some(1) }]);
        run(
            state,
            [Action::CreateTarget(new_target("t")), change("a", ShareStep::Allow(MemberKey([1; 32])))],
        );
        for action in [
            Action::AttachVolume { target: name("t"), volume: files.clone(), nsid: None },
            Action::DeleteVolume { volume: files },
            Action::DeleteGroup { group: name("files"), force: false },
            Action::RenameGroup { group: name("files"), to: name("acme.files") },
            Action::Import(ImportAction::Begin { group: name("files"), purpose: ImportPurpose::Restore }),
            Action::RestoreSnapshot { snapshot: snapshot.clone(), volume: None, force: false },
            Action::RestoreSnapshot { snapshot, volume: None, force: true },
        ] {
            let error = state.apply(&command(action.clone())).unwrap_err();
            assert_eq!(error.kind, ApiErrorKind::InUse, "{action:?}");
            run(&mut state.clone(), [change("a", ShareStep::Deny), action]);
        }
    }

    #[test]
    fn only_the_lease_exports_a_share() {
        let (state, volume) = (&mut shared(), VolumeName::parse("files").unwrap());
        let refusal = |state: &mut State, action| state.apply(&command(action)).unwrap_err().kind;
        let attach = |target| Action::AttachVolume { target, volume: volume.clone(), nsid: None };
        step(state, "a", acquire(1)).unwrap();
        let target = share(state).lease.clone().unwrap().terms.target;
        run(state, [attach(target.clone())]);
        assert_eq!(
            refusal(state, Action::DetachVolume { target, volume: volume.clone() }),
            ApiErrorKind::InUse
        );

        run(state, ["a", "b"].map(|host| change(host, ShareStep::Deny)));
        run(state, [Action::CreateTarget(new_target("t")), attach(name("t"))]);
        assert_eq!(refusal(state, change("a", ShareStep::Allow(MemberKey([1; 32])))), ApiErrorKind::InUse);
    }

    #[test]
    fn a_failure_is_remembered_until_a_server_works_or_the_failed_one_has_left() {
        let state = &mut shared();
        for (host, step_of_host) in [("a", acquire(1)), ("a", LeaseStep::Fail), ("b", acquire(2))] {
            step(state, host, step_of_host).unwrap();
        }
        assert_eq!((share(state).failed_server.clone(), targets(state)), (Some(name("a")), vec!["2"]));
        let mut denied = state.clone();
        run(&mut denied, [change("a", ShareStep::Deny)]);
        step(state, "b", LeaseStep::Recover).unwrap();
        assert!(share(state).failed_server.is_none() && share(&denied).failed_server.is_none());
        assert_eq!(targets(state), ["2"]);
    }

    #[test]
    fn a_step_from_an_earlier_life_of_a_share_is_refused() {
        let state = &mut shared();
        let earlier = share(state).version;
        run(state, ["a", "b"].map(|host| change(host, ShareStep::Deny)));
        assert!(state.exports().shares().is_empty());
        run(state, [change("a", ShareStep::Allow(MemberKey([1; 32])))]);
        assert_eq!(step_at(state, earlier, "a", acquire(1)), Err(ApiErrorKind::Conflict));
    }

    #[test]
    fn a_member_cannot_name_its_target_freely() {
        let LeaseStep::Acquire(terms) = acquire(1) else { unreachable!() };
        let foreign = LeaseStep::Acquire(LeaseTerms { target: name("acme.db"), ..terms });
        assert_eq!(step(&mut shared(), "a", foreign), Err(ApiErrorKind::Invalid));
    }
}
