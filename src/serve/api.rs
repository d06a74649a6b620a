//! The thread that serves the HTTP API.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Instant;

use ashlar_api_server::http::{self, Unanswered};
use ashlar_control::service::{ControlHandle, Live};
use ashlar_state::{ApiError, State};

use super::failed;
use crate::metrics::NodeMetrics;
use ashlar_platform::{Message, Watchdog, is_assigned};

/// Binds the API's socket, even if no interface has `address` yet.
pub(super) fn bind(address: SocketAddr) -> Result<TcpListener, ApiError> {
    if !is_assigned(address)
        && let Ok(listener) = ashlar_runtime::listen_freebind(address)
    {
        return Ok(listener);
    }
    http::bind(address)
}

/// The sources of `/healthz` and `/metrics`.
pub(super) struct Diagnostics {
    pub watchdog: Watchdog<Message>,
    pub metrics: NodeMetrics,
}

impl http::Diagnostics for Diagnostics {
    fn probe(&self, since: Instant) -> Option<Unanswered> {
        self.watchdog.probe(since)
    }

    fn metrics(&self, state: &State, live: Option<&Live>) -> String {
        self.metrics.render(state, live)
    }
}

/// The running HTTP server.
pub(super) struct ApiServer {
    trigger: http::ShutdownTrigger,
    thread: JoinHandle<io::Result<()>>,
}

impl ApiServer {
    /// Serves at most `connections_max` connections on `listener`, for requests addressed to one of `names`.
    pub fn start(
        listener: TcpListener,
        control: ControlHandle,
        diagnostics: Diagnostics,
        keyring: Arc<http::Keyring>,
        names: Vec<String>,
        connections_max: usize,
        certificates: http::CertificateOptions,
    ) -> Result<Self, ApiError> {
        let (trigger, shutdown) = http::shutdown();
        let options = http::Options { names, connections_max, console: ashlar_console::ASSETS, certificates };
        let serve = move || http::serve(listener, control, Arc::new(diagnostics), keyring, options, shutdown);
        let thread = std::thread::Builder::new().name("api".into()).spawn(serve);
        Ok(Self { trigger, thread: thread.map_err(|error| failed("start the API thread", &error))? })
    }

    /// Stops the server and waits for its thread.
    pub fn stop(self) {
        self.trigger.stop();
        match self.thread.join() {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "the API server exited with an error"),
            Err(_) => tracing::error!("the API thread panicked"),
        }
    }
}
