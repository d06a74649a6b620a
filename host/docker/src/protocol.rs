//! Docker's plugin protocol: JSON in HTTP POST requests, on a Unix socket.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::time::Duration;

use ashlar_attach::{Error, ErrorKind, Result, VolumeOptions};
use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Path, State};
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::post;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::task::spawn_blocking;

use crate::Plugin;

const CONTENT_TYPE: &str = "application/vnd.docker.plugins.v1.2+json";
const BODY_BYTES_MAX: usize = 64 << 10;
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(60);
/// How long a shutdown waits for requests, and then for maintenance. The next process completes the rest.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(4);

/// The union of all request bodies.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Request {
    name: String,
    #[serde(rename = "ID")]
    id: String,
    opts: Option<BTreeMap<String, String>>,
}

/// Serves Docker's requests and runs [`Plugin::maintain`] until `stop` completes. Volumes stay mounted.
pub fn serve(plugin: Arc<Plugin>, listener: UnixListener, stop: impl Future<Output = ()>) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    listener.set_nonblocking(true)?;
    runtime.spawn(maintain(Arc::clone(&plugin)));
    let router = Router::new().route("/{method}", post(respond)).layer(DefaultBodyLimit::max(BODY_BYTES_MAX));
    let result = runtime.block_on(async {
        let (running, stopped) = tokio::sync::oneshot::channel::<()>();
        let server = axum::serve(tokio::net::UnixListener::from_std(listener)?, router.with_state(plugin));
        let server = tokio::spawn(server.with_graceful_shutdown(async { _ = stopped.await }).into_future());
        stop.await;
        drop(running);
        tokio::time::timeout(SHUTDOWN_TIMEOUT, server).await.map_or(Ok(()), |ended| ended?)
    });
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    result
}

async fn maintain(plugin: Arc<Plugin>) {
    loop {
        let plugin = Arc::clone(&plugin);
        let _ = spawn_blocking(move || plugin.maintain()).await;
        tokio::time::sleep(MAINTENANCE_INTERVAL).await;
    }
}

async fn respond(
    State(plugin): State<Arc<Plugin>>,
    Path(method): Path<String>,
    body: Bytes,
) -> impl IntoResponse {
    let (reply, answer) = tokio::sync::oneshot::channel();
    spawn_blocking(move || {
        let result = dispatch(&plugin, &method, &body);
        // Docker asks every driver for each new volume name, so a missing volume is routine.
        if let Err(error) = &result
            && error.kind() != ErrorKind::NotFound
        {
            tracing::warn!(method, "{error}");
        }
        // Docker does not unmount after a mount that has timed out.
        if reply.send(result).is_err() && method == "VolumeDriver.Mount" {
            let _ = dispatch(&plugin, "VolumeDriver.Unmount", &body);
        }
    });
    let aborted = |_| Err(Error::new(ErrorKind::Failed, "complete the request", "it was aborted"));
    let (status, body) = match answer.await.unwrap_or_else(aborted) {
        Ok(Some(body)) => (StatusCode::OK, body),
        Ok(None) => (StatusCode::NOT_FOUND, json!({ "Err": "unknown method" })),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, json!({ "Err": error.to_string() })),
    };
    (status, [(header::CONTENT_TYPE, CONTENT_TYPE)], body.to_string())
}

/// Executes a request. Returns `None` if the method is unknown.
fn dispatch(plugin: &Plugin, method: &str, body: &[u8]) -> Result<Option<Value>> {
    let parsed =
        if body.trim_ascii().is_empty() { Ok(None) } else { serde_json::from_slice::<Option<Request>>(body) };
    let request = parsed
        .map_err(|error| Error::new(ErrorKind::Invalid, "parse the request", error))?
        .unwrap_or_default();
    let name = plugin.name(&request.name);
    let done = |()| json!({ "Err": "" });
    Ok(Some(match method {
        "Plugin.Activate" => json!({ "Implements": ["VolumeDriver"] }),
        "VolumeDriver.Capabilities" => json!({ "Capabilities": { "Scope": "global" } }),
        "VolumeDriver.Create" => {
            plugin.create(&name?, &VolumeOptions::parse(request.opts.unwrap_or_default())?).map(done)?
        }
        "VolumeDriver.Remove" => plugin.remove(&name?).map(done)?,
        "VolumeDriver.Mount" => json!({ "Mountpoint": plugin.mount(&name?, &request.id)?, "Err": "" }),
        "VolumeDriver.Unmount" => plugin.unmount(&name?, &request.id).map(done)?,
        "VolumeDriver.Path" => json!({ "Mountpoint": plugin.path(&name?)?, "Err": "" }),
        "VolumeDriver.Get" => json!({ "Volume": plugin.get(&name?)?, "Err": "" }),
        "VolumeDriver.List" => json!({ "Volumes": plugin.list()?, "Err": "" }),
        _ => return Ok(None),
    }))
}
