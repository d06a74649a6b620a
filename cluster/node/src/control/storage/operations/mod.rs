//! Long-running operations. Each is driven by a task on the control reactor, which submits
//! [`NodeReport::FinishOperation`] at its end.
//!
//! An operation that a shutdown interrupts stays in the control state as running. The next startup resumes a
//! drain, a rebuild or an optimization, and fails a check.

mod check;
mod drain;
mod optimize;
mod rebuild;
mod rebuild_queue;

use std::time::Duration;

use ashlar_api::Phase;
use ashlar_control::service::ControlHandle;
use ashlar_env::Env;
use ashlar_state::{Action, NodeReport, Reason, SpaceDemand, State};
use futures_lite::future::or;

use crate::data::engine::coordinator::is_transient;

pub(super) use crate::control::storage::operations::check::Checker;
pub(super) use crate::control::storage::operations::drain::Drainer;
pub(super) use crate::control::storage::operations::optimize::Optimizer;
pub(super) use crate::control::storage::operations::rebuild::Rebuilder;

/// Interval between attempts to record the end of an operation.
const FINISH_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Records the end of an operation. Retries for as long as the control state is unwritable, because no other
/// operation of the same kind can start until then.
async fn finish(env: &impl Env, control: &ControlHandle, operation: u64, failure: Option<String>) {
    loop {
        let action = Action::Report(NodeReport::FinishOperation { operation, failure: failure.clone() });
        let Err(error) = control.submit(action).await else { return };
        tracing::error!(operation, "cannot record the end of an operation: {}", error.cause);
        if !is_transient(&error) {
            return;
        }
        env.sleep_until(env.now().plus(FINISH_RETRY_INTERVAL)).await;
    }
}

/// Waits until this node has no part in `operation` any more, because that has ended or has another runner.
pub(super) async fn released(control: &ControlHandle, operation: u64) {
    let is_released = |state: &State| state.local_operations().all(|it| it.id != operation);
    control.wait_for_state(|state| is_released(state).then_some(())).await;
}

/// Runs background `work` for as long as the pools of its current `demands` have more space than their host reserve.
///
/// # Errors
/// The lack of space for which `work` was dropped, or never started.
pub(super) async fn outside_host_reserve<T>(
    env: &impl Env,
    control: &ControlHandle,
    demands: &dyn Fn() -> Vec<SpaceDemand>,
    work: impl Future<Output = T>,
) -> Result<T, Reason> {
    let mut interval = control.check_host_reserve(&demands()).await?;
    let exhausted = async {
        loop {
            env.sleep_until(env.now().plus(interval)).await;
            interval = control.check_host_reserve(&demands()).await?;
        }
    };
    or(async { Ok(work.await) }, exhausted).await
}

/// Returns true if the node is shutting down. Operations then fail because their lanes are closed, which must
/// not be recorded as their result.
fn is_shutting_down(control: &ControlHandle) -> bool {
    control.phase() == Phase::Draining
}
