//! The thread that runs the Diffie-Hellman computations of NVMe authentication.

use std::pin::Pin;

use ashlar_node::platform::authentication::{Job, JobOutput, Worker};
use async_channel::Sender;

/// Gives the thread about 25 % of a core that a reactor saturates. With the lowest priority it would get 1.5 %,
/// and hosts would time out while they reconnect to a busy node.
const NICE_INCREMENT: i32 = 5;

/// A handle to the thread, which ends when the handle is dropped.
pub struct DhWorker(Sender<(Job, Sender<JobOutput>)>);

impl DhWorker {
    /// Starts the thread. It inherits the caller's CPU affinity, so a reactor must not call this.
    pub fn start() -> std::io::Result<Self> {
        let (sender, jobs) = async_channel::bounded::<(Job, Sender<JobOutput>)>(1);
        std::thread::Builder::new().name("ashlar-dh".into()).spawn(move || {
            // On Linux, this affects only the calling thread.
            if let Err(error) = rustix::process::nice(NICE_INCREMENT) {
                tracing::warn!("NVMe authentication runs at normal priority: {error}");
            }
            while let Ok((job, reply)) = jobs.recv_blocking() {
                // The receiver is gone only if the node is stopping.
                _ = reply.try_send(job.run());
            }
        })?;
        Ok(Self(sender))
    }
}

impl Worker for DhWorker {
    fn run(&self, job: Job) -> Pin<Box<dyn Future<Output = JobOutput>>> {
        let jobs = self.0.clone();
        Box::pin(async move {
            let (reply, output) = async_channel::bounded(1);
            _ = jobs.send((job, reply)).await;
            output.recv().await.expect("the thread runs as long as a sender exists")
        })
    }
}
