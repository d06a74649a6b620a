//! Bounds the jobs that transfer data at a time, and thereby their memory.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use ashlar_state::{BackupTask, ProjectName};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

/// The slots of a node. Restores wait for no other kind of job.
pub(super) struct Slots {
    restores: Queue,
    /// For the scheduled ones.
    verifications: Queue,
    others: Queue,
}

impl Slots {
    pub(super) fn new() -> Self {
        Self { restores: Queue::new(2), verifications: Queue::new(1), others: Queue::new(3) }
    }

    /// Returns the queue in which `task` waits.
    pub(super) fn queue_of(&self, task: &BackupTask) -> &Queue {
        match task {
            BackupTask::Restore { .. } => &self.restores,
            BackupTask::VerifyOldest { .. } => &self.verifications,
            _ => &self.others,
        }
    }
}

/// The slots for one kind of job. The jobs of a project hold or await at most half of them, rounded up. Its further jobs
/// wait in a queue of the project, where they delay nobody else.
pub(super) struct Queue {
    slots: Semaphore,
    slots_per_project: usize,
    /// Has an entry only as long as a job of the project runs or waits.
    projects: RefCell<BTreeMap<ProjectName, Weak<Semaphore>>>,
}

/// Lets a job run until it is dropped.
pub(super) struct Slot<'a> {
    _of_node: SemaphorePermit<'a>,
    _of_project: Option<OwnedSemaphorePermit>,
}

impl Queue {
    fn new(slots: usize) -> Self {
        Self {
            slots: Semaphore::new(slots),
            slots_per_project: slots.div_ceil(2),
            projects: RefCell::default(),
        }
    }

    /// Waits for a slot for a job of `project`, or for one outside all projects.
    pub(super) async fn acquire(&self, project: Option<&ProjectName>) -> Slot<'_> {
        let of_project = match project {
            Some(project) => Some(self.share_of(project).acquire_owned().await.expect("it is never closed")),
            None => None,
        };
        Slot { _of_node: self.slots.acquire().await.expect("it is never closed"), _of_project: of_project }
    }

    fn share_of(&self, project: &ProjectName) -> Arc<Semaphore> {
        let mut projects = self.projects.borrow_mut();
        projects.retain(|_, share| share.strong_count() > 0);
        if let Some(share) = projects.get(project).and_then(Weak::upgrade) {
            return share;
        }
        let share = Arc::new(Semaphore::new(self.slots_per_project));
        projects.insert(project.clone(), Arc::downgrade(&share));
        share
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_project_leaves_a_slot_for_others() {
        let acme = ProjectName::parse("acme").unwrap();
        let shop = ProjectName::parse("shop").unwrap();
        let queue = Queue::new(3);
        let first = queue.acquire(Some(&acme)).now_or_never().unwrap();
        let _second = queue.acquire(Some(&acme)).now_or_never().unwrap();
        let mut third = Box::pin(queue.acquire(Some(&acme)));
        assert!(third.as_mut().now_or_never().is_none());

        let _other = queue.acquire(Some(&shop)).now_or_never().unwrap();
        assert!(queue.acquire(None).now_or_never().is_none(), "the total still binds");
        drop(first);
        assert!(third.now_or_never().is_some());
    }
}
