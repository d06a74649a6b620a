//! Runs the node's [`MirrorService`] on its own thread, so that bulk data does not delay the API.

pub mod link;
mod metrics;
pub mod routes;

use std::rc::Rc;
use std::time::Duration;

use ashlar_api::{Finding, codes};
use ashlar_control::service::{ControlHandle, LocalBoxFuture};
use ashlar_mirror::{MirrorService, Overview, Runtime};
use ashlar_state::{ApiError, ApiErrorKind};
use tokio::sync::{mpsc, oneshot};

const QUEUE_MAX: usize = 64;
/// How long the status and the metrics wait for the thread.
const OVERVIEW_TIMEOUT: Duration = Duration::from_secs(2);

type Job = Box<dyn FnOnce(MirrorService) -> LocalBoxFuture<'static, ()> + Send>;

struct SystemRuntime;

impl Runtime for SystemRuntime {
    fn now_ms(&self) -> u64 {
        crate::http::healing::now_ms()
    }

    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn random(&self) -> [u8; 32] {
        crate::http::keyring::random_bytes()
    }
}

/// A handle to the thread, which ends with the last handle.
#[derive(Clone)]
pub struct MirrorHandle {
    control: ControlHandle,
    jobs: mpsc::Sender<Job>,
}

impl MirrorHandle {
    /// Starts the thread.
    pub fn start(control: ControlHandle) -> std::io::Result<Self> {
        let (jobs, mut queue) = mpsc::channel::<Job>(QUEUE_MAX);
        let handle = Self { control: control.clone(), jobs };
        std::thread::Builder::new().name("mirror".into()).spawn(move || {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_time().thread_name("link").build();
            let runtime = runtime.expect("a runtime without I/O needs no system resources");
            let mirror =
                MirrorService::new(control, Rc::new(SystemRuntime), Rc::new(link::HttpsLink::default()));
            let serve = async {
                while let Some(job) = queue.recv().await {
                    tokio::task::spawn_local(job(mirror.clone()));
                }
            };
            tokio::task::LocalSet::new().block_on(&runtime, futures_lite::future::or(serve, mirror.run()));
            runtime.shutdown_background();
        })?;
        Ok(handle)
    }

    /// Runs `job` on the thread. Dropping the future cancels it, so the API's limits also bound the jobs.
    async fn call<T, F>(&self, job: impl FnOnce(MirrorService) -> F + Send + 'static) -> Result<T, ApiError>
    where
        T: Send + 'static,
        F: Future<Output = T> + 'static,
    {
        let (mut reply, answer) = oneshot::channel();
        let job: Job = Box::new(move |mirror| {
            Box::pin(async move {
                let output = tokio::select! {
                    output = job(mirror) => output,
                    () = reply.closed() => return,
                };
                let _ = reply.send(output);
            })
        });
        // If the thread has ended, this drops `reply`.
        drop(self.jobs.send(job).await);
        answer.await.map_err(|_| {
            ApiError::new(ApiErrorKind::Unavailable, "reach the mirror service", "it has stopped")
                .outcome_unknown("the requested change may have been applied")
        })
    }

    async fn overview(&self) -> Option<Overview> {
        let state = self.control.state();
        if state.mirrors().remotes().is_empty() && state.mirrors().all().is_empty() {
            return Some(Overview::default());
        }
        tokio::time::timeout(OVERVIEW_TIMEOUT, self.call(|mirror| async move { mirror.overview() }))
            .await
            .ok()?
            .ok()
    }

    /// Returns the findings about remotes and mirrors.
    pub async fn findings(&self) -> Vec<Finding> {
        if let Some(overview) = self.overview().await {
            return overview.findings();
        }
        let state = self.control.state();
        let node = state.membership().node_name(state.local_node());
        let findings = state.mirrors().all().keys().map(|group| {
            let cause = format!(
                "The state of the mirror of group {group} is unknown. The mirror service of node {node} is overloaded \
                 or has stopped."
            );
            Finding::new(&codes::protection::MIRROR_FAILING, group, cause)
        });
        findings.collect()
    }

    /// Returns the metric families as OpenMetrics text, without the terminator.
    pub async fn metrics(&self) -> String {
        metrics::render(&self.overview().await.unwrap_or_default())
    }
}
