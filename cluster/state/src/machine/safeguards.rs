//! The protection of groups and snapshots from deletion, and the offer of templates.

use super::State;
use crate::error::conflict;
use crate::model::event::Outcome;
use crate::{Action, ErrorCode, Event, ImportPurpose, Name, Reason, Snapshot, SnapshotName, Volume};

/// Checks that `snapshot` of `group` may be deleted, or lose a volume.
pub(super) fn check_deletable(group: &Name, snapshot: &Snapshot) -> Result<(), Reason> {
    let (property, command) = match (snapshot.is_protected, snapshot.is_template) {
        (true, _) => ("protected", "snapshot unprotect"),
        (false, true) => ("a template", "template withdraw"),
        (false, false) => return Ok(()),
    };
    let name = format!("{group}@{}", snapshot.name);
    Err(Reason::new(ErrorCode::Protected, format!("snapshot {name} is {property}"))
        .hint(format!("if its data is no longer needed, first run `ashlar {command} {name}`")))
}

impl State {
    /// Returns true if `volume` cannot be deleted, because its group or a snapshot that contains it is protected.
    pub fn is_protected(&self, volume: &Volume) -> bool {
        self.is_protected_by_group(volume)
            || self.catalog.groups()[&volume.group()].snapshots_of(volume.id).any(Snapshot::is_undeletable)
    }

    fn is_protected_by_group(&self, volume: &Volume) -> bool {
        let name = volume.group();
        let group = &self.catalog.groups()[&name];
        // A mirror must be able to drop a volume that it has never received completely.
        let is_partial =
            || self.imports.get(&name).is_some() && group.snapshots_of(volume.id).next().is_none();
        group.is_protected && !volume.is_base() && !is_partial()
    }

    /// Refuses an action that would discard the current data of a protected group.
    pub(super) fn check_group_protection(&self, action: &Action) -> Result<(), Reason> {
        // Only its mirror can change a replica, whose contents must follow those of the primary.
        let is_replica = |group: &Name| self.imports.get(group).is_some();
        let group = match action {
            Action::DeleteGroup { group, .. } => group.clone(),
            Action::DeleteVolume { volume }
                if self.catalog.volume(volume).is_some_and(|it| self.is_protected_by_group(it)) =>
            {
                volume.group()
            }
            Action::ResizeVolume { volume, size_bytes, .. }
                if self.catalog.volume(volume).is_some_and(|it| *size_bytes < it.size_bytes)
                    && !is_replica(&volume.group()) =>
            {
                volume.group()
            }
            Action::RestoreSnapshot { snapshot, .. } if !is_replica(&snapshot.group) => {
                snapshot.group.clone()
            }
            _ => return Ok(()),
        };
        if !self.catalog.groups().get(&group).is_some_and(|it| it.is_protected) {
            return Ok(());
        }
        Err(Reason::new(ErrorCode::Protected, format!("group {group} is protected"))
            .hint(format!("if the data is no longer needed, first run `ashlar group unprotect {group}`")))
    }

    pub(super) fn protect_group(&mut self, name: &Name, protected: bool) -> Outcome {
        if self.catalog.find_group(name)?.is_protected == protected {
            return Ok(Vec::new());
        }
        if protected {
            self.check_protectable(name)?;
        }
        self.catalog.update_group(name, |group| group.is_protected = protected);
        Ok(vec![Event::SafeguardChanged])
    }

    /// Refuses to protect data that the cluster itself may have to delete.
    fn check_protectable(&self, group: &Name) -> Result<(), Reason> {
        if self.imports.get(group).is_some_and(|import| import.purpose == ImportPurpose::Restore) {
            return self.imports.check_not_importing(group);
        }
        if !self.catalog.volumes_of(group).any(|volume| self.catalog.is_listed(volume)) {
            return Err(conflict(format!("group {group} has no volumes of its own")));
        }
        Ok(())
    }

    pub(super) fn offer_template(&mut self, name: &SnapshotName, offered: bool) -> Outcome {
        if let Some((project, _)) = self.tenancy().project_of(name.group.as_str()).filter(|_| offered) {
            return Err(conflict(format!("the snapshot belongs to project {project}"))
                .hint("clone it into a group outside all projects, and offer a snapshot of that group"));
        }
        self.mark_snapshot(name, offered, |it| &mut it.is_template)
    }

    /// Sets one of the flags that keep the snapshot `name` from being deleted.
    pub(super) fn mark_snapshot(
        &mut self,
        name: &SnapshotName,
        value: bool,
        flag: fn(&mut Snapshot) -> &mut bool,
    ) -> Outcome {
        let mut snapshot = self.catalog.find_snapshot(name)?.1.clone();
        if std::mem::replace(flag(&mut snapshot), value) == value {
            return Ok(Vec::new());
        }
        if value {
            self.check_protectable(&name.group)?;
        }
        self.catalog.update_group(&name.group, |group| {
            group.snapshots.insert(snapshot.id, snapshot);
        });
        Ok(vec![Event::SafeguardChanged])
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::*;
    use crate::*;

    /// Returns a cluster with the snapshot `v1@s` of `v1` and `v1/old`, and the later volume `v1/new`.
    fn with_snapshot() -> State {
        let mut state = cluster_with_volumes();
        perform(&mut state, N1, Action::CreateVolume(log_volume("v1/old")));
        perform(&mut state, N1, Action::CreateSnapshot { snapshot: snapshot_name("v1@s"), id: None });
        perform(&mut state, N1, Action::CreateVolume(log_volume("v1/new")));
        state
    }

    fn protect_group(protected: bool) -> Action {
        Action::ProtectGroup { group: name("v1"), protected }
    }

    fn restore() -> Action {
        Action::RestoreSnapshot { snapshot: snapshot_name("v1@s"), volume: None, force: true }
    }

    #[test]
    fn each_safeguard_refuses_exactly_the_actions_that_destroy_its_data() {
        let snapshot = || snapshot_name("v1@s");
        let resize =
            |size_bytes| Action::ResizeVolume { volume: volume_name("v1"), size_bytes, allow_shrink: true };
        // Each action, and whether it destroys data of the group and of the snapshot.
        let actions = [
            (Action::DeleteGroup { group: name("v1"), force: true }, [true, true]),
            (Action::DeleteVolume { volume: volume_name("v1/old") }, [true, true]),
            (Action::DeleteVolume { volume: volume_name("v1/new") }, [true, false]),
            (Action::DeleteSnapshot { snapshot: snapshot() }, [false, true]),
            (restore(), [true, false]),
            (resize(4096), [true, false]),
            (resize(1 << 36), [false, false]),
        ];
        let safeguards = [
            ([true, false].map(protect_group), 0),
            ([true, false].map(|protected| Action::ProtectSnapshot { snapshot: snapshot(), protected }), 1),
            ([true, false].map(|offered| Action::OfferTemplate { snapshot: snapshot(), offered }), 1),
        ];
        for ([set, lift], column) in safeguards {
            for (action, destroys) in &actions {
                let mut state = with_snapshot();
                perform(&mut state, N2, set.clone());
                let stored = State::decode(&state.encode()).unwrap();
                let result = submit(&mut state, N2, action.clone());
                assert_eq!(result.is_err(), destroys[column], "{set:?}, {action:?}: {result:?}");
                if let Err(error) = result {
                    assert_eq!(error.code, ErrorCode::Protected);
                    assert_eq!(state, stored);
                    perform(&mut state, N2, lift.clone());
                    perform(&mut state, N2, action.clone());
                }
            }
        }
    }

    #[test]
    fn protection_waits_for_a_started_restore_and_stops_a_later_one() {
        let mut state = with_snapshot();
        for action in [restore(), protect_group(true), restore()] {
            submit(&mut state, N1, action).unwrap();
        }
        let failures = finish_all(&mut state).into_iter().filter_map(|event| match event {
            Event::IntentEnded { error, .. } => Some(error.is_some()),
            _ => None,
        });
        assert_eq!(Vec::from_iter(failures), [false, false, true]);
    }

    #[test]
    fn the_end_of_temporary_objects_spares_a_protected_snapshot() {
        let mut state = with_snapshot();
        let end = TemporariesStep::End { keep_volume: false };
        perform(&mut state, N1, Action::ProtectSnapshot { snapshot: snapshot_name("v1@s"), protected: true });
        perform(&mut state, N1, Action::Temporaries { group: name("v1"), tag: name("s"), step: end });
        assert!(state.catalog().find_snapshot(&snapshot_name("v1@s")).is_ok());
    }
}
