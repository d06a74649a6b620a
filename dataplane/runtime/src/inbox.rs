//! Requests from other threads to a reactor.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::cross_thread::{ArrayQueue, AtomicBool};
use crate::env::ReactorEnv;
use crate::messaging::doorbell::Doorbell;
use crate::messaging::mesh::MeshEnd;
use crate::messaging::reply::NoReply;

/// A closure to run on a reactor.
pub(crate) type Job<M> = Box<dyn FnOnce(&ReactorEnv, &MeshEnd<M>) + Send>;

/// The queued requests of one reactor.
pub(crate) struct Inbox<M> {
    jobs: ArrayQueue<Job<M>>,
    stop: AtomicBool,
    closed: AtomicBool,
    doorbell: Arc<Doorbell>,
}

impl<M> Inbox<M> {
    pub(crate) fn new(capacity: usize, doorbell: Arc<Doorbell>) -> Self {
        Self {
            jobs: ArrayQueue::new(capacity.max(1)),
            stop: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            doorbell,
        }
    }

    /// Queues a request and wakes the reactor.
    pub(crate) fn push(&self, job: Job<M>) -> Result<(), NoReply> {
        if self.closed.load(Ordering::SeqCst) {
            return Err(NoReply::Stopped);
        }
        self.jobs.push(job).map_err(|_| NoReply::Busy)?;
        self.doorbell.ring();
        if self.closed.load(Ordering::SeqCst) {
            self.clear();
        }
        Ok(())
    }

    /// Asks the reactor to stop.
    pub(crate) fn stop(&self) {
        self.stop.store(true, Ordering::SeqCst);
        self.doorbell.ring();
    }

    pub(crate) fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.jobs.is_empty() || self.stopped()
    }

    /// Runs the queued requests. Returns true if there were any.
    pub(crate) fn poll(&self, env: &ReactorEnv, mesh: &MeshEnd<M>) -> bool {
        let mut did_work = false;
        // Run only the requests queued so far, so that a busy sender cannot monopolize the reactor.
        for _ in 0..self.jobs.len() {
            let Some(job) = self.jobs.pop() else { break };
            job(env, mesh);
            did_work = true;
        }
        did_work
    }

    /// Marks the reactor as stopped and fails all queued requests.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
        self.clear();
    }

    fn clear(&self) {
        while self.jobs.pop().is_some() {}
    }
}
