//! ANA group ids. Each target has its own, from 1 to [`ANA_GROUP_ID_MAX`].
//!
//! A group gets an id when its first volume is attached to a target, and has that id until its last volume is
//! detached. The id is the group's node-wide number where that is in range and free in the target. A target
//! stores only the exceptions.

use std::collections::{BTreeMap, BTreeSet};

use super::Exports;
use crate::catalog::Catalog;
use crate::error::ensure;
use crate::model::event::Outcome;
use crate::{
    ANA_GROUP_ID_MAX, AnaState, ApiErrorKind, Event, Group, GroupId, NAMESPACES_PER_TARGET_MAX, Name, Reason,
    Target, VolumeId,
};

// An id is free even if every namespace has a group of its own.
const _: () = assert!(NAMESPACES_PER_TARGET_MAX <= ANA_GROUP_ID_MAX);

impl Exports {
    /// Returns the ids of the groups attached to `target`. Skips dangling references, which `check` reports.
    fn ana_group_ids(catalog: &Catalog, target: &Target) -> BTreeMap<GroupId, u32> {
        let volumes = target.namespaces.values().filter_map(|id| catalog.volumes().get(id));
        let groups = volumes.filter_map(|volume| catalog.groups().get(&volume.group()));
        groups.map(|group| (group.id, target.ana_group_id(group))).collect()
    }

    /// Gives `group` an id in `target` unless it has one. Called before a volume of the group is attached.
    pub(super) fn allocate_ana_group_id(&mut self, catalog: &Catalog, target: &Name, group: &Name) {
        let ids = Self::ana_group_ids(catalog, &self.targets[target]);
        let Group { id: group, ana_group_id: number, .. } = catalog.groups()[group];
        let taken: BTreeSet<u32> = ids.values().copied().collect();
        if !ids.contains_key(&group) && (number > ANA_GROUP_ID_MAX || taken.contains(&number)) {
            let id = free_id(&taken).expect("a target has fewer namespaces than ids");
            self.target_mut(target).ana_group_ids.insert(group, id);
        }
    }

    /// Sets the state of the paths to `group` in a target.
    pub(crate) fn set_ana_state(
        &mut self,
        catalog: &Catalog,
        target_name: &Name,
        group: &Name,
        state: AnaState,
    ) -> Outcome {
        let target = self.find_target(target_name)?;
        if !Self::has_group(catalog, target, group) {
            return Err(Reason::new(
                ApiErrorKind::NotFound,
                format!("target {target_name} has no volume of group {group}"),
            )
            .hint(format!("ashlar target show {target_name}")));
        }
        if target.ana_state(group) == state {
            return Ok(Vec::new());
        }
        let ana_group_id = target.ana_group_id(&catalog.groups()[group]);
        let ana = &mut self.target_mut(target_name).ana;
        if state == AnaState::default() {
            ana.remove(group);
        } else {
            ana.insert(group.clone(), state);
        }
        Ok(vec![Event::AnaStateChanged {
            target: target_name.clone(),
            group: group.clone(),
            ana_group_id,
            state,
        }])
    }

    /// Moves the ANA states of the group `from`, which has `volumes`, to its new name `to`.
    pub(crate) fn rename_group(&mut self, volumes: &[VolumeId], from: &Name, to: &Name) {
        for volume in volumes {
            for target in self.index.attachments.get(volume).cloned().unwrap_or_default().keys() {
                let target = self.target_mut(target);
                if let Some(ana) = target.ana.remove(from) {
                    target.ana.insert(to.clone(), ana);
                }
            }
        }
    }

    pub(super) fn check_ana_group_ids(catalog: &Catalog, target: &Target) -> Result<(), String> {
        let ids = Self::ana_group_ids(catalog, target);
        let mut taken = BTreeSet::new();
        for &id in ids.values() {
            ensure((1..=ANA_GROUP_ID_MAX).contains(&id), || format!("ANA group id {id} is out of range"))?;
            ensure(taken.insert(id), || format!("two groups have ANA group id {id}"))?;
        }
        let all_attached = target.ana_group_ids.keys().all(|group| ids.contains_key(group));
        ensure(all_attached, || "a group that is not attached has an ANA group id".into())
    }
}

/// Returns the highest free id. Low ids stay free for the groups that have them as their numbers.
fn free_id(taken: &BTreeSet<u32>) -> Option<u32> {
    (1..=ANA_GROUP_ID_MAX).rev().find(|id| !taken.contains(id))
}

#[cfg(test)]
mod tests {

    use crate::testing::*;
    use crate::*;

    /// Builds targets `t` and `u`, and for each number `N` a group `gN` of that number with volumes `a` and
    /// `b`.
    fn bench(numbers: &[u32]) -> State {
        let mut state = State::default();
        run(&mut state, ["t", "u"].map(|target| Action::CreateTarget(new_target(target))));
        for &number in numbers {
            run(
                &mut state,
                ["a", "b"].map(|name| Action::CreateVolume(new_volume(&format!("g{number}/{name}")))),
            );
            state.catalog.reindex_group(&name(&format!("g{number}")), |group| group.ana_group_id = number);
        }
        state
    }

    fn attach(target: &str, volume: &str) -> Action {
        Action::AttachVolume { target: name(target), volume: volume_name(volume), nsid: None }
    }

    fn detach(target: &str, volume: &str) -> Action {
        Action::DetachVolume { target: name(target), volume: volume_name(volume) }
    }

    fn id(state: &State, target: &str, group: &str) -> u32 {
        state.exports().targets()[&name(target)].ana_group_id(&state.catalog().groups()[&name(group)])
    }

    #[test]
    fn ids_are_allocated_per_target_and_stay_while_a_volume_is_attached() {
        let mut state = bench(&[7, 2048, 2049, 70_000]);
        run(&mut state, ["g2049/a", "g2048/a", "g7/a", "g70000/a", "g2049/b"].map(|name| attach("t", name)));
        run(&mut state, [attach("u", "g70000/a")]);
        let ids = |state: &State| ["g7", "g2048", "g2049", "g70000"].map(|group| id(state, "t", group));
        assert_eq!(ids(&state), [7, 2047, 2048, 2046]);
        assert_eq!(id(&state, "u", "g70000"), 2048);

        run(&mut state, [detach("t", "g2049/a")]);
        assert_eq!(ids(&State::decode(&state.encode()).unwrap()), [7, 2047, 2048, 2046]);
        run(&mut state, [detach("t", "g2049/b"), attach("t", "g2048/b")]);
        assert_eq!(["g2048", "g70000"].map(|group| id(&state, "t", group)), [2047, 2046]);
        assert_eq!(state.check(), Ok(()));
    }

    #[test]
    fn id_out_of_range_is_inconsistent() {
        let mut state = bench(&[7, 2048, 2100]);
        run(&mut state, ["g7/a", "g2048/a", "g2100/a"].map(|name| attach("t", name)));
        state.exports.target_mut(&name("t")).ana_group_ids.clear();
        assert!(state.check().unwrap_err().contains("2100 is out of range"));
    }
}
