//! A node's part in the recovery of a cluster: it offers the copies of the control state on its disks, and waits for the
//! other nodes. `docs/design/disaster-recovery.md` has the design.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_api::Phase;
use ashlar_env::Env;
use ashlar_state::{Action, ApiError, Position, RecoveryAction, State};
use futures_lite::future::or;
use uuid::Uuid;

use super::health::recovery_findings;
use super::replica::{Replica, explain};
use super::security::master_keys::report_keys;
use super::{FoundCopy, Storage};
use crate::state_copy;

/// The interval at which the disks are searched again.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);

/// The size of the parts in which a state is offered, in bytes. Escaping can double it.
const PART_BYTES: usize = 256 << 10;

/// Returns once the recovery in progress has ended.
pub(super) async fn take_part<E: Env>(replica: &Replica<E>, storage: &dyn Storage) {
    let handle = replica.handle();
    let search = async {
        let mut recovery = Recovery { replica, rejected: BTreeMap::new() };
        let mut logged = Vec::new();
        loop {
            let searched = replica.state().position();
            if let Err(error) = recovery.pass(storage).await {
                tracing::warn!("cannot {}, will retry: {}", error.request, error.cause);
            }
            // A newer state may name further disks.
            if replica.state().position() != searched {
                continue;
            }
            handle.set_phase(Phase::Recovering);
            let findings = recovery_findings(&replica.state());
            for finding in findings.iter().filter(|it| !logged.contains(*it)) {
                tracing::warn!(code = finding.code, "{} `ashlar status` shows the remedy.", finding.cause);
            }
            logged = findings;
            let has_changed = handle.wait_for_state(|state| (state.position() != searched).then_some(()));
            replica.timeout(SEARCH_INTERVAL, has_changed).await;
        }
    };
    // The data plane has nothing to follow yet, but commands wait for it.
    let follow = handle.wait_for_state(|state| {
        replica.set_reconciled(state);
        (!state.history().is_recovering()).then_some(())
    });
    or(follow, search).await;
    handle.set_phase(Phase::Starting);
    tracing::warn!("the control state was recovered; repeat the revocations that it lacks");
    replica.state().restored_access().iter().for_each(|line| tracing::warn!("{line}"));
}

struct Recovery<'a, E: Env> {
    replica: &'a Replica<E>,
    /// The defect of each copy that could not be decoded, by its device.
    rejected: BTreeMap<Uuid, String>,
}

impl<E: Env> Recovery<'_, E> {
    async fn pass(&mut self, storage: &dyn Storage) -> Result<(), ApiError> {
        // Only a node with the master key may become the owner of an encrypted group.
        report_keys(self.replica).await?;
        let (mut copies, mut problems) = storage.find_state_copies(&self.replica.state()).await;
        let position = |copy: &FoundCopy| state_copy::position_of(&copy.payloads);
        let identified = copies.iter().filter(|copy| copy.is_identified);
        let clusters: BTreeSet<_> =
            identified.filter_map(position).map(|it| (it.cluster, it.secret)).collect();
        if clusters.len() > 1 && self.replica.state().history().cluster().is_none() {
            let describe =
                |copy: &FoundCopy| Some(format!("{} of cluster {}", copy.path, position(copy)?.cluster));
            let disks = copies.iter().filter_map(describe).collect::<Vec<_>>().join(", ");
            problems.push(format!(
                "the disks belong to several clusters, or a host has forged one of them: {disks}"
            ));
            copies.clear();
        }
        let rank =
            |copy: &FoundCopy| (copy.is_identified, position(copy).map(|it| (it.revision, it.applied)));
        copies.sort_by_key(|copy| std::cmp::Reverse(rank(copy)));
        let mut devices = BTreeSet::new();
        let damaged = copies.iter().filter(|copy| copy.is_identified && copy.is_cut_short);
        let damaged: Vec<_> = damaged.map(|copy| (copy.path.clone(), position(copy))).collect();
        for copy in copies {
            let examined = copy.is_identified.then_some(copy.device);
            let path = copy.path.clone();
            tracing::debug!(path, position = ?position(&copy), "found a copy of the control state");
            match self.offer(position(&copy), copy).await? {
                Ok(()) => devices.extend(examined),
                Err(problem) => problems.push(format!("{path} was passed over: {problem}")),
            }
        }
        for (path, _) in damaged.iter().filter(|(_, at)| *at == Some(self.replica.state().position())) {
            problems.push(format!(
                "the copy of the control state on {path} is damaged, and no other has its later changes, which may \
                 include revocations"
            ));
        }
        self.commit(RecoveryAction::Examine { devices, problems }).await
    }

    /// Offers `copy` if it is newer than the state. The inner error says why it is of no use.
    async fn offer(
        &mut self,
        position: Option<Position>,
        copy: FoundCopy,
    ) -> Result<Result<(), String>, ApiError> {
        let (state, FoundCopy { device, payloads, is_identified, .. }) = (self.replica.state(), copy);
        let Some(position) = position else {
            return Ok(Err("it has no readable copy of the control state".to_owned()));
        };
        if state.history().cluster().is_some_and(|cluster| cluster != position.cluster) {
            return Ok(Err(format!("it belongs to cluster {}", position.cluster)));
        }
        if state.history().cluster().is_some() && state.position().secret != position.secret {
            return Ok(Err(
                "its control state lacks the secret of this cluster, so a host may have written it"
                    .to_owned(),
            ));
        }
        if let Some(defect) = self.rejected.get(&device) {
            return Ok(Err(defect.clone()));
        }
        let replica = self.replica;
        let check_history = || match replica.state().history().includes(&position) {
            true => Ok(()),
            false => Err("its control state diverges from this one, so it will stay offline".to_owned()),
        };
        if !state.may_be_superseded_by(&position) {
            return Ok(check_history());
        }
        // Any disk of the machine can claim to be a device.
        if !is_identified {
            let problem = "it has a newer control state, but is not a known device, so a host may have written it. \
                           If it is a device, list it in the configuration";
            return Ok(Err(problem.to_owned()));
        }
        let decode = move || {
            let copy = state_copy::decode(&payloads)?;
            Ok(state.is_superseded_by(&copy).then(|| State::encode(&copy)))
        };
        let decoded: Result<_, String> = self
            .replica
            .member()
            .compute(decode)
            .await
            .map_err(|error| explain(&error, "read a copy of the state"))?;
        let encoded = match decoded {
            Ok(encoded) => String::from_utf8(encoded.unwrap_or_default()).expect("JSON is text"),
            Err(defect) => {
                let defect = format!("its copy of the control state is unusable: {defect}");
                self.rejected.insert(device, defect.clone());
                return Ok(Err(defect));
            }
        };
        let mut offset = 0;
        while offset < encoded.len() {
            let end = encoded.floor_char_boundary(offset + PART_BYTES);
            let text = encoded[offset..end].to_owned();
            let is_last = end == encoded.len();
            self.commit(RecoveryAction::Offer { offset: offset as u64, text, is_last }).await?;
            offset = end;
        }
        Ok(check_history())
    }

    async fn commit(&self, step: RecoveryAction) -> Result<(), ApiError> {
        let is_report = matches!(step, RecoveryAction::Examine { .. });
        let action = Action::Recovery(step);
        let request = action.describe();
        let change = self.replica.submission(action, None);
        if !is_report || !self.replica.preview(&change)?.1.is_empty() {
            self.replica.propose(change, &request).await?;
        }
        Ok(())
    }
}
