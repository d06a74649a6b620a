//! Dedup domains and their block stores.

use super::Catalog;
use crate::error::ensure;
use crate::model::event::Outcome;
use crate::model::security::data_key::adjective;
use crate::model::storage::dedup::redundancy;
use crate::{
    Action, ApiErrorKind, BLOCK_STORE_BYTES, Compression, DedupRole, DeviceFilter, Event, FailureDomain,
    Group, Name, NewVolume, NodeId, Policy, Reason, Volume, VolumeId, VolumeName,
};

/// Longest name of a dedup domain, in characters. The name of its store is derived from it.
const DOMAIN_CHARS_MAX: usize = 100;

impl Catalog {
    /// Returns true if any group is in a dedup domain.
    pub fn has_dedup_domains(&self) -> bool {
        !self.index.dedup_participants.is_empty() || !self.index.block_stores.is_empty()
    }

    /// Returns the names of the dedup domains, in order.
    pub fn dedup_domains(&self) -> Vec<&Name> {
        let all = self.index.dedup_participants.keys().chain(self.index.block_stores.keys());
        all.collect::<std::collections::BTreeSet<_>>().into_iter().collect()
    }

    /// Returns the participants of `domain` that have lanes, ordered by name.
    pub fn dedup_participants<'a>(
        &'a self,
        domain: &Name,
    ) -> impl Iterator<Item = (&'a Name, &'a Group)> + use<'a> {
        let names = self.index.dedup_participants.get(domain).filter(|name| self.has_log_volume(name));
        names.map(|name| (name, &self.groups[name]))
    }

    /// Returns the block store of `domain`, once it has been created.
    pub fn block_store(&self, domain: &Name) -> Option<(&Name, &Group)> {
        self.groups.get_key_value(self.index.block_stores.get(domain)?)
    }

    /// Returns the block store to which the group `name` may refer, if it is one of
    /// [`Self::dedup_participants`].
    pub fn block_store_of(&self, name: &Name) -> Option<(&Name, &Group)> {
        let Some(DedupRole::Participant(domain)) = &self.groups.get(name)?.dedup else { return None };
        self.block_store(domain).filter(|_| self.has_log_volume(name))
    }

    /// Returns the volume of the group `name`, if that is a block store.
    pub fn block_store_volume<'a>(&'a self, name: &'a Name) -> Option<&'a Volume> {
        self.groups.get(name).filter(|group| group.is_block_store())?;
        self.volumes_of(name).next()
    }

    /// Returns true unless `volume` is internal: a base of clones, or a block store.
    pub fn is_listed(&self, volume: &Volume) -> bool {
        !volume.is_base()
            && (self.index.block_stores.is_empty() || !self.groups[&volume.group()].is_block_store())
    }

    /// Returns the actions that the block stores need, each with the node that must own a new store.
    /// `new_id` generates the UUID of a volume.
    pub(crate) fn block_store_changes(
        &self,
        lists_all_groups: bool,
        mut new_id: impl FnMut() -> VolumeId,
    ) -> Vec<(Action, Option<NodeId>)> {
        let mut change = |domain: &Name| {
            let participants = || self.dedup_participants(domain).map(|(_, group)| group);
            let strength = |group: &&Group| {
                (
                    matches!(group.failure_domain, FailureDomain::Label(_)),
                    group.failure_domain.implies(&FailureDomain::Node),
                    redundancy(&group.policy),
                )
            };
            let compression = participants().map(|group| group.policy.compression).max().unwrap_or_default();
            match (self.block_store(domain), participants().max_by_key(strength)) {
                (None, Some(model)) => {
                    let new = self.new_block_store(domain, new_id(), model, compression);
                    Some((Action::CreateVolume(new), model.failure_domain.is_device().then_some(model.owner)))
                }
                (Some((name, _)), None) if lists_all_groups => {
                    Some((Action::DeleteVolume { volume: self.block_store_volume(name)?.name.clone() }, None))
                }
                (Some((name, store)), Some(_))
                    if store.policy.compression == Compression::None && compression != Compression::None =>
                {
                    let action = Action::SetGroupPolicy {
                        group: name.clone(),
                        compression: Some(compression),
                        replicas: None,
                        erasure_code: None,
                        min_replicas: None,
                        failure_domain: None,
                    };
                    Some((action, None))
                }
                (Some((name, store)), Some(model)) => {
                    Some((strengthen(name, store, model, participants())?, None))
                }
                _ => None,
            }
        };
        // More replicas may need the new devices first, so neither change waits for the other.
        let change_of_devices = |domain: &Name| {
            let (name, store) = self.block_store(domain)?;
            Some((
                follow_devices(name, store, self.dedup_participants(domain).map(|(_, group)| group))?,
                None,
            ))
        };
        let domains = self.dedup_domains().into_iter();
        domains.flat_map(|domain| [change(domain), change_of_devices(domain)]).flatten().collect()
    }

    /// Returns the request for a block store that is as redundant as `model`.
    fn new_block_store(
        &self,
        domain: &Name,
        id: VolumeId,
        model: &Group,
        compression: Compression,
    ) -> NewVolume {
        let names = (1_u32..)
            .map(|nth| if nth == 1 { format!("dedup.{domain}") } else { format!("dedup.{domain}.{nth}") });
        let mut names = names.map(|name| VolumeName::parse(&name).expect("the domain's name is short"));
        let name = names.find(|name| !self.groups.contains_key(&name.group())).expect("a name is free");
        NewVolume {
            size_bytes: Some(BLOCK_STORE_BYTES),
            block_size_bytes: Some(4096),
            compression: Some(compression),
            replicas: model.policy.erasure_code.is_none().then_some(model.policy.replicas),
            erasure_code: model.policy.erasure_code,
            // A later participant may have the default, which cannot be requested afterwards.
            min_replicas: Some(model.policy.min_replicas)
                .filter(|min| *min > 1 || model.policy.replicas != 2),
            failure_domain: Some(model.failure_domain.clone()),
            class: Some(model.class),
            node_selector: model.node_selector.clone(),
            // One writer looks up and counts all blocks of the domain.
            lanes: Some(1),
            dedup: Some(DedupRole::Store(domain.clone())),
            encrypt: model.is_encrypted(),
            ..NewVolume::thin(id, name)
        }
    }

    /// Checks that the group of a new volume has, or can get, the requested role.
    pub(super) fn check_dedup_role(&self, new: &NewVolume) -> Result<(), Reason> {
        let (Some(role), name) = (&new.dedup, new.name.group()) else { return Ok(()) };
        let conflict = |cause: String| Reason::new(ApiErrorKind::Conflict, cause);
        check_domain_name(role.domain())?;
        if !new.backing.is_log() {
            let cause = "only log-structured volumes can be deduplicated";
            return Err(Reason::new(ApiErrorKind::Invalid, cause).hint("omit --dedup"));
        }
        if matches!(role, DedupRole::Store(domain) if self.block_store(domain).is_some()) {
            return Err(conflict(format!("dedup domain {} already has a block store", role.domain())));
        }
        match self.groups.get(&name).filter(|_| self.volumes_of(&name).next().is_some()).map(|it| &it.dedup) {
            Some(None) => Err(conflict(format!("group {name} already exists, and is in no dedup domain"))
                .hint(format!("first run `ashlar group set {name} --dedup {}`", role.domain()))),
            Some(Some(other)) if other != role => Err(in_other_domain(&name, other)),
            _ => Ok(()),
        }
    }

    /// Checks that a group can be part of the dedup `domain`, which is either wholly encrypted or not at all.
    pub(super) fn check_domain_encryption(&self, domain: &Name, is_encrypted: bool) -> Result<(), Reason> {
        let other = self.index.dedup_participants.get(domain).next().or(self.index.block_stores.get(domain));
        if other.is_none_or(|name| self.groups[name].is_encrypted() == is_encrypted) {
            return Ok(());
        }
        let own = adjective(is_encrypted);
        let other = adjective(!is_encrypted);
        Err(Reason::new(
            ApiErrorKind::Conflict,
            format!("dedup domain {domain} is {other}, but the group is {own}"),
        )
        .hint("choose another domain"))
    }

    /// Checks that a group with `filter` can be part of the dedup `domain`. Its blocks must not end up on devices that it excludes.
    pub(crate) fn check_domain_devices(&self, domain: &Name, filter: DeviceFilter<'_>) -> Result<(), Reason> {
        let other = self.index.dedup_participants.get(domain).next().map(|name| self.groups[name].filter());
        let Some(other) = other.filter(|other| *other != filter) else { return Ok(()) };
        let cause = format!("dedup domain {domain} is for {other}, but the group is for {filter}");
        Err(Reason::new(ApiErrorKind::Conflict, cause)
            .hint("choose another domain, or the same class and node selector"))
    }

    /// Gives the group of a new volume the role that [`Self::check_dedup_role`] has accepted.
    pub(super) fn assume_dedup_role(&mut self, new: &NewVolume) {
        let name = new.name.group();
        if new.dedup.is_some() && self.groups[&name].dedup.is_none() {
            self.reindex_group(&name, |group| group.dedup.clone_from(&new.dedup));
        }
    }

    /// Makes an existing group a participant in a dedup domain, for good.
    pub(crate) fn join_dedup_domain(&mut self, name: &Name, domain: &Name) -> Outcome {
        check_domain_name(domain)?;
        let role = DedupRole::Participant(domain.clone());
        match &self.find_group(name)?.dedup {
            Some(other) if *other == role => return Ok(Vec::new()),
            Some(other) => return Err(in_other_domain(name, other)),
            None => self.require_log_volume(name)?,
        }
        self.check_domain_encryption(domain, self.groups[name].is_encrypted())?;
        self.check_domain_devices(domain, self.groups[name].filter())?;
        self.reindex_group(name, |group| group.dedup = Some(role));
        Ok(vec![Event::DedupDomainJoined { group: name.clone() }])
    }

    /// Checks that the group `name` has a log-structured volume.
    pub(crate) fn require_log_volume(&self, name: &Name) -> Result<(), Reason> {
        let cause = format!("group {name} has no log-structured volume");
        if self.has_log_volume(name) { Ok(()) } else { Err(Reason::new(ApiErrorKind::Conflict, cause)) }
    }

    /// Checks the invariants of block stores.
    pub(crate) fn check_block_stores(&self, is_attached: impl Fn(VolumeId) -> bool) -> Result<(), String> {
        for (name, group) in &self.groups {
            let Some(DedupRole::Store(domain)) = &group.dedup else { continue };
            ensure(self.index.block_stores.get(domain) == Some(name), || {
                format!("dedup domain {domain} has two block stores")
            })?;
            let is_hidden = self.volumes_of(name).all(|volume| !is_attached(volume.id));
            ensure(is_hidden && self.volumes_of(name).count() == 1 && group.snapshots.is_empty(), || {
                format!("the block store {name} is used as an ordinary group")
            })?;
        }
        Ok(())
    }
}

/// Returns the next change that the block store `name` needs to be as redundant as each of `participants`, of
/// which `model` has the widest failure domain.
fn strengthen<'a>(
    name: &Name,
    store: &'a Group,
    model: &Group,
    participants: impl Iterator<Item = &'a Group>,
) -> Option<Action> {
    let policies: Vec<_> = participants.chain([store]).map(|group| group.policy).collect();
    let needed = policies.iter().map(redundancy).max()?;
    let (_, replicas) = needed;
    // Two labels cannot both be honoured, and the present one stays.
    let has_label = matches!(store.failure_domain, FailureDomain::Label(_));
    let widens = !has_label && !store.failure_domain.implies(&model.failure_domain);
    let grows = needed > redundancy(&store.policy);
    // The default minimum of a new replica count avoids single copies. Otherwise only a higher minimum does.
    let is_default = grows || store.policy.avoids_single_copy;
    let minimum =
        |policy: &Policy| if is_default { policy.min_replicas } else { policy.usual_min_replicas() };
    let min_replicas = policies.iter().map(minimum).max()?;
    // A wider form of the store's own code might not fit into the cluster.
    let erasure_code = model.policy.erasure_code.filter(|_| grows && redundancy(&model.policy) == needed);
    (widens || grows || min_replicas > store.policy.min_replicas).then(|| Action::SetGroupPolicy {
        group: name.clone(),
        compression: None,
        replicas: (grows && erasure_code.is_none()).then_some(replicas),
        erasure_code,
        // The default is at least as strict as a minimum of 1.
        min_replicas: Some(min_replicas).filter(|min| *min > 1),
        failure_domain: widens.then(|| model.failure_domain.clone()),
    })
}

/// Returns the change that gives the block store `name` the class and the node selector of its `participants`, if they agree on
/// other ones. While they disagree, the block store stays where it is.
fn follow_devices<'a>(
    name: &Name,
    store: &Group,
    mut participants: impl Iterator<Item = &'a Group>,
) -> Option<Action> {
    let first = participants.next().filter(|it| it.filter() != store.filter())?;
    participants.all(|other| other.filter() == first.filter()).then(|| Action::SetGroupDevices {
        group: name.clone(),
        class: Some(first.class),
        node_selector: first.node_selector.clone(),
        any_node: true,
    })
}

fn check_domain_name(domain: &Name) -> Result<(), Reason> {
    if domain.as_str().len() <= DOMAIN_CHARS_MAX {
        return Ok(());
    }
    let cause = format!("the name of a dedup domain has at most {DOMAIN_CHARS_MAX} characters");
    Err(Reason::new(ApiErrorKind::Invalid, cause))
}

fn in_other_domain(group: &Name, role: &DedupRole) -> Reason {
    let cause = format!("group {group} is in dedup domain {}, which cannot be changed", role.domain());
    Reason::new(ApiErrorKind::Conflict, cause).hint("create a new group, and copy the volumes through a host")
}
