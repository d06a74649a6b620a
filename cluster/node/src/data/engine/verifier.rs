//! One reactor's part of a check: verifies its lanes while hosts use them, and retains the findings.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::{LaneError, OtherCopies, VerifyReport};
use ashlar_env::Clock;
use ashlar_state::{State, VolumeId};
use futures_lite::future::or;

use super::{Lanes, ProgressTable};
use crate::platform::Platform;

/// Maximum read rate. The engine also idles for longer than it reads, to protect host latency.
const READ_BYTES_PER_SECOND: u64 = 256 << 20;

/// Number of checks whose findings are retained.
const CHECKS_MAX: usize = 8;

/// Interval at which a check updates its progress and notices a cancellation.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);

/// The running and the most recent checks of one reactor.
pub(crate) struct Verifier<P: Platform> {
    env: P::Env,
    lanes: Lanes<P>,
    progress: ProgressTable,
    /// By operation.
    checks: RefCell<BTreeMap<u64, Rc<Check>>>,
}

#[derive(Default)]
struct Check {
    reports: RefCell<Vec<(LaneKey, Rc<RefCell<VerifyReport>>)>>,
    is_cancelled: Cell<bool>,
}

impl<P: Platform> Verifier<P> {
    pub(super) fn new(env: P::Env, lanes: Lanes<P>, progress: ProgressTable) -> Self {
        Self { env, lanes, progress, checks: RefCell::default() }
    }

    /// Registers a check of the lanes in `only`, or of all lanes, and estimates its size.
    pub fn prepare(&self, operation: u64, only: Option<&[LaneKey]>) {
        let mut checks = self.checks.borrow_mut();
        checks.insert(operation, Rc::default());
        while checks.len() > CHECKS_MAX {
            checks.pop_first();
        }
        let reports = self.select(only).into_iter().filter_map(|key| Some(self.lanes.lane(key)?.report()));
        let total_bytes = reports.map(|report| report.live_bytes * u64::from(report.replicas)).sum();
        self.progress.set(operation, 0, total_bytes);
    }

    /// Verifies the open lanes in `only`, or all open lanes. Returns those that were verified completely.
    ///
    /// A volume that has no parent in `state` must not inherit any block, now or later.
    ///
    /// # Errors
    /// The check was cancelled, or a lane failed.
    pub async fn run(
        &self,
        operation: u64,
        only: Option<&[LaneKey]>,
        state: &State,
    ) -> Result<Vec<LaneKey>, String> {
        let check = self.checks.borrow().get(&operation).cloned().unwrap_or_default();
        let mut verified = Vec::new();
        let mut done_bytes = 0;
        for key in self.select(only) {
            if !self.lanes.is_open(key) {
                continue;
            }
            let report = Rc::<RefCell<VerifyReport>>::default();
            check.reports.borrow_mut().push((key, Rc::clone(&report)));
            let Some(lane) = self.lanes.lane(key) else {
                // The lane was never written, so there is nothing to read.
                verified.push(key);
                continue;
            };
            let verify = async {
                // Only a sealed segment can be repaired. If the roll fails, the check reports the corruption again.
                if lane.report().scrub.corruptions.iter().any(|it| it.other_copies != OtherCopies::Unusable) {
                    let _ = lane.roll().await;
                }
                match lane.verify(READ_BYTES_PER_SECOND, &report).await {
                    Ok(_) => Ok(true),
                    Err(LaneError::Closed) => Ok(false),
                    Err(error) => Err(error.to_string()),
                }
            };
            let track_progress = async {
                while !check.is_cancelled.get() {
                    self.progress.advance(operation, done_bytes + report.borrow().bytes);
                    self.env.sleep_until(self.env.now().plus(PROGRESS_INTERVAL)).await;
                }
                Err("the check was cancelled".to_owned())
            };
            if or(verify, track_progress).await? {
                verified.push(key);
            }
            let has_no_parent =
                |id| state.catalog().volumes().get(&VolumeId(id)).is_some_and(|it| it.parent.is_none());
            report.borrow_mut().check_parents(|volume| has_no_parent(volume.0));
            done_bytes += report.borrow().bytes;
            self.progress.advance(operation, done_bytes);
        }
        Ok(verified)
    }

    pub fn cancel(&self, operation: u64) {
        if let Some(check) = self.checks.borrow().get(&operation) {
            check.is_cancelled.set(true);
        }
    }

    /// Returns the findings of a check so far, or `None` if they are no longer retained.
    pub fn findings(&self, operation: u64) -> Option<Vec<(LaneKey, VerifyReport)>> {
        let checks = self.checks.borrow();
        let reports = checks.get(&operation)?.reports.borrow();
        Some(reports.iter().map(|(key, report)| (*key, report.borrow().clone())).collect())
    }

    fn select(&self, only: Option<&[LaneKey]>) -> Vec<LaneKey> {
        only.map_or_else(|| self.lanes.open_lanes(), <[LaneKey]>::to_vec)
    }
}
