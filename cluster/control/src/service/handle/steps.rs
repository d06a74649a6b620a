//! Requests that commit several actions. Such a request validates all its steps first. If a later step fails
//! nevertheless, the error names the committed steps instead of claiming that nothing was changed.

use std::sync::{Arc, Mutex, MutexGuard};

use super::ControlHandle;
use ashlar_state::{Action, ApiError};

/// Maximum number of steps that an error names.
const NAMED_STEPS_MAX: usize = 5;

/// The descriptions of the changes that one request has committed. Clones share the record.
#[derive(Debug, Clone, Default)]
pub struct CommittedSteps(Arc<Mutex<Vec<String>>>);

impl CommittedSteps {
    /// Returns `error`, the refusal of a step, as a partial failure if earlier steps have taken effect.
    pub fn amend(&self, error: ApiError) -> ApiError {
        let steps = self.lock();
        if steps.is_empty() || !error.is_refusal() {
            return error;
        }
        error.partial(format!("these steps have taken effect: {}", steps.join("; ")))
    }

    fn push(&self, step: &str) {
        let mut steps = self.lock();
        match steps.len() {
            0..NAMED_STEPS_MAX => steps.push(step.to_owned()),
            NAMED_STEPS_MAX => steps.push("and more".to_owned()),
            _ => {}
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<String>> {
        self.0.lock().expect("no panic while held")
    }
}

impl ControlHandle {
    /// Returns a handle for one request, which records its changes in `steps`.
    #[must_use]
    pub fn recording(&self, steps: CommittedSteps) -> Self {
        Self { steps: Some(steps), ..self.clone() }
    }

    /// Declares that the request of this handle has undone all its changes.
    pub fn forget_steps(&self) {
        if let Some(steps) = &self.steps {
            steps.lock().clear();
        }
    }

    pub(super) fn record_step(&self, step: &str) {
        if let Some(steps) = &self.steps {
            steps.push(step);
        }
    }

    /// Submits `actions` in order, or none of them if the current state would refuse one.
    ///
    /// # Errors
    /// The error of the first action that fails. A fault or a concurrent request can still cause a partial effect.
    pub async fn submit_all(&self, actions: Vec<Action>) -> Result<(), ApiError> {
        if actions.len() > 1 {
            self.check_sequence(&actions)?;
        }
        let steps = self.steps.clone().unwrap_or_default();
        let control = self.recording(steps.clone());
        for action in actions {
            control.submit(action).await.map_err(|error| steps.amend(error))?;
        }
        Ok(())
    }

    /// Checks that this handle may submit `actions`, and that the current state would accept them in this order.
    fn check_sequence(&self, actions: &[Action]) -> Result<(), ApiError> {
        // First, because the errors of the rules may reveal objects of other projects.
        actions.iter().try_for_each(|action| self.confine(action))?;
        self.state().check_sequence(actions, None)
    }

    /// Checks that the project of this handle, if any, may submit `action`.
    pub(in crate::service) fn confine(&self, action: &Action) -> Result<(), ApiError> {
        let Some(project) = &self.project else { return Ok(()) };
        self.state().tenancy().confine(project, action).map_err(|reason| reason.into_error(action.describe()))
    }
}
