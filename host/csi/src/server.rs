//! The gRPC server and the identity service.

use std::io;
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status};

use crate::error::Result;
use crate::proto::*;
use crate::{Controller, Node};

/// The name under which orchestrators know the driver.
pub const DRIVER_NAME: &str = "csi.ashlar.io";
/// Maximum number of calls that execute concurrently. Further calls wait.
const CALLS_MAX: usize = 128;
/// How long calls in flight may delay a shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(8);
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// Serves the identity service and the given services until `stop` completes. Volumes stay connected and mounted.
pub fn serve(
    controller: Option<Controller>,
    node: Option<Arc<Node>>,
    listener: UnixListener,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(CALLS_MAX).build()?;
    listener.set_nonblocking(true)?;
    if let Some(node) = &node {
        runtime.spawn(refresh_periodically(node.clone()));
    }
    let controller = controller.map(Arc::new);
    let result = runtime.block_on(async {
        let server = tonic::transport::Server::builder()
            .add_service(identity_server::IdentityServer::new(Arc::new(Identity)))
            .add_optional_service(controller.clone().map(controller_server::ControllerServer::new))
            .add_optional_service(controller.map(group_controller_server::GroupControllerServer::new))
            .add_optional_service(node.map(node_server::NodeServer::new))
            .serve_with_incoming(UnixListenerStream::new(tokio::net::UnixListener::from_std(listener)?));
        tokio::select! {
            result = server => result.map_err(io::Error::other),
            () = stop => Ok(()),
        }
    });
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    result
}

async fn refresh_periodically(node: Arc<Node>) {
    loop {
        tokio::time::sleep(REFRESH_INTERVAL).await;
        let node = node.clone();
        // The panic hook reports a panic.
        let _ = spawn_blocking(move || node.refresh_paths()).await;
    }
}

type Reply<T> = std::result::Result<Response<T>, Status>;

/// Runs a call on its own thread. If the client cancels it, it still runs to its end and holds its locks until then.
async fn execute<T: Send + 'static>(
    name: &str,
    call: impl FnOnce() -> Result<T> + Send + 'static,
) -> Reply<T> {
    let result = spawn_blocking(call).await.map_err(|error| Status::internal(error.to_string()))?;
    result.map(Response::new).map_err(|error| {
        tracing::warn!(call = name, code = ?error.0.code(), cause = error.0.message(), "call failed");
        error.0
    })
}

/// Implements a generated service by the blocking methods of the same names.
macro_rules! delegate {
    ($service:path => $type:ident { $($method:ident($request:ty) -> $response:ty;)* }) => {
        #[tonic::async_trait]
        impl $service for Arc<$type> {$(
            async fn $method(&self, request: Request<$request>) -> Reply<$response> {
                let this = self.clone();
                execute(stringify!($method), move || $type::$method(&this, request.into_inner())).await
            }
        )*}
    };
}

delegate!(identity_server::Identity => Identity {
    get_plugin_info(GetPluginInfoRequest) -> GetPluginInfoResponse;
    get_plugin_capabilities(GetPluginCapabilitiesRequest) -> GetPluginCapabilitiesResponse;
    probe(ProbeRequest) -> ProbeResponse;
});

delegate!(controller_server::Controller => Controller {
    create_volume(CreateVolumeRequest) -> CreateVolumeResponse;
    delete_volume(DeleteVolumeRequest) -> DeleteVolumeResponse;
    controller_publish_volume(ControllerPublishVolumeRequest) -> ControllerPublishVolumeResponse;
    controller_unpublish_volume(ControllerUnpublishVolumeRequest) -> ControllerUnpublishVolumeResponse;
    validate_volume_capabilities(ValidateVolumeCapabilitiesRequest) -> ValidateVolumeCapabilitiesResponse;
    list_volumes(ListVolumesRequest) -> ListVolumesResponse;
    get_capacity(GetCapacityRequest) -> GetCapacityResponse;
    controller_get_capabilities(ControllerGetCapabilitiesRequest) -> ControllerGetCapabilitiesResponse;
    create_snapshot(CreateSnapshotRequest) -> CreateSnapshotResponse;
    delete_snapshot(DeleteSnapshotRequest) -> DeleteSnapshotResponse;
    list_snapshots(ListSnapshotsRequest) -> ListSnapshotsResponse;
    controller_expand_volume(ControllerExpandVolumeRequest) -> ControllerExpandVolumeResponse;
    controller_get_volume(ControllerGetVolumeRequest) -> ControllerGetVolumeResponse;
    controller_modify_volume(ControllerModifyVolumeRequest) -> ControllerModifyVolumeResponse;
});

delegate!(group_controller_server::GroupController => Controller {
    group_controller_get_capabilities(GroupControllerGetCapabilitiesRequest) -> GroupControllerGetCapabilitiesResponse;
    create_volume_group_snapshot(CreateVolumeGroupSnapshotRequest) -> VolumeGroupSnapshotResponse;
    delete_volume_group_snapshot(VolumeGroupSnapshotRequest) -> DeleteVolumeGroupSnapshotResponse;
    get_volume_group_snapshot(VolumeGroupSnapshotRequest) -> VolumeGroupSnapshotResponse;
});

delegate!(node_server::Node => Node {
    node_stage_volume(NodeStageVolumeRequest) -> NodeStageVolumeResponse;
    node_unstage_volume(NodeUnstageVolumeRequest) -> NodeUnstageVolumeResponse;
    node_publish_volume(NodePublishVolumeRequest) -> NodePublishVolumeResponse;
    node_unpublish_volume(NodeUnpublishVolumeRequest) -> NodeUnpublishVolumeResponse;
    node_get_volume_stats(NodeGetVolumeStatsRequest) -> NodeGetVolumeStatsResponse;
    node_expand_volume(NodeExpandVolumeRequest) -> NodeExpandVolumeResponse;
    node_get_capabilities(NodeGetCapabilitiesRequest) -> NodeGetCapabilitiesResponse;
    node_get_info(NodeGetInfoRequest) -> NodeGetInfoResponse;
});

struct Identity;

impl Identity {
    fn get_plugin_info(&self, _: GetPluginInfoRequest) -> Result<GetPluginInfoResponse> {
        Ok(GetPluginInfoResponse {
            name: DRIVER_NAME.into(),
            vendor_version: env!("CARGO_PKG_VERSION").into(),
        })
    }

    /// Describes the driver as a whole, regardless of the services of this process.
    fn get_plugin_capabilities(
        &self,
        _: GetPluginCapabilitiesRequest,
    ) -> Result<GetPluginCapabilitiesResponse> {
        let service = |kind: PluginService| PluginCapability {
            service: Some(Feature { kind: kind.into() }),
            volume_expansion: None,
        };
        let online = Feature { kind: VolumeExpansion::Online.into() };
        let capabilities = vec![
            service(PluginService::Controller),
            service(PluginService::GroupController),
            service(PluginService::VolumeAccessibilityConstraints),
            PluginCapability { service: None, volume_expansion: Some(online) },
        ];
        Ok(GetPluginCapabilitiesResponse { capabilities })
    }

    /// Does not contact the cluster: a failed probe restarts the driver, which would not end an outage.
    fn probe(&self, _: ProbeRequest) -> Result<ProbeResponse> {
        Ok(ProbeResponse { ready: Some(true) })
    }
}
