//! The interface to a reactor's targets and volumes.

use std::any::Any;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::service::LocalBoxFuture;
use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::Parent;
use ashlar_env::Spawn;
use ashlar_env::net::NetError;
use ashlar_env::reservation::Notice;
use ashlar_env::stripes::{PartKey, Stripes};
use ashlar_env::units::{BlockSize, VolumeId};
use ashlar_env::volume::VolumeInfo;
use ashlar_forwarding::Source;
use ashlar_iscsi::scsi::space::Space;
use ashlar_nvmeof::server::stats::VolumeStats;
use ashlar_vhost::view::Sockets;
use ashlar_volume::qos::Limits;
use ashlar_volume::{Lease, Progress};

use super::{AnyDisk, DynEngine, unbox};
use crate::counters::TargetCounters;
use crate::data::calls::{Answer, Output};
use crate::data::{Part, Reactor, ReactorReport, VolumeSpec, VolumeTable};
use crate::platform::Platform;
use crate::settings::Protocol;

/// Receives the result of each attempt to listen.
type ListenReport = Box<dyn Fn(Option<&NetError>)>;

interface! {
    /// One data reactor.
    trait DynReactor for [P: Platform] Reactor<P> {
        fn engine(&self) -> &dyn DynEngine = &*self.engine;
        fn volumes(&self) -> &dyn DynVolumes = &self.volumes;
        /// Runs `task` in the background, and sends its output to `answer`.
        fn spawn_call(&self, task: LocalBoxFuture<'static, Output>, answer: Answer)
            = self.env.spawn(async move { drop(answer.send(task.await)) });

        fn set_has_peers(&self);
        fn accept_peer(&self, accepted: Box<dyn Any>) = self.accept_peer(unbox(accepted));

        fn listen(&self, protocol: Protocol, address: SocketAddr) -> Result<SocketAddr, String>;
        /// Accepts NVMe/RDMA connections at `address` whenever that is possible.
        async fn listen_rdma(&self, address: SocketAddr, report: ListenReport)
            = self.nvme.listen_rdma(address, report);
        async fn set_targets(
            &self,
            version: u64,
            nvmeof: Arc<ashlar_nvmeof::view::Targets>,
            iscsi: Arc<ashlar_iscsi::view::Targets>,
            controller_ids: RangeInclusive<u16>,
        );
        fn restrict_vhost(&self, sockets: Arc<Sockets>) = self.vhost.restrict(sockets);
        async fn publish_vhost(&self, sockets: Arc<Sockets>) = self.vhost.publish(sockets);
        fn notify_nvme(&self, notices: &[Notice]) = self.nvme.notify(notices);
        /// Sets the free space that thin volumes share. iSCSI hosts are notified when it becomes low.
        fn set_space(&self, space: Space) = self.scsi.set_space(space);
        fn drain(&self);

        fn parent(&self, base: VolumeId, stripes: Stripes, index: usize) -> Rc<dyn Parent>;
        /// Opens the share of `lane` in a log-structured `volume` as `part`.
        async fn open_log(
            &self,
            lane: LaneKey,
            volume: VolumeId,
            part: &'a VolumeSpec,
            parent: Option<Rc<dyn Parent>>,
            may_resize: bool,
        ) -> Result<VolumeInfo, String> = async move {
            let disk = self.engine.served().open(lane, volume, part, parent, may_resize).await?;
            self.volumes.open_log(part, disk)
        };
        fn close(&self, volume: VolumeId);

        fn counters(&self) -> TargetCounters;
        fn volume_stats(&self, protocol: Protocol) -> &VolumeStats;
        fn connections(&self) -> usize;
        fn report(&self) -> ReactorReport;
    }
}

interface! {
    /// The volumes that hosts can reach through one reactor.
    trait DynVolumes for [P: Platform] VolumeTable<P> {
        fn open_null(&self, id: VolumeId, block: BlockSize, size_bytes: u64) -> Result<VolumeInfo, String>;
        fn open_memory(&self, spec: &VolumeSpec) -> Result<VolumeInfo, String>;
        fn link(&self, part: Part);
        fn link_log(&self, info: VolumeInfo, parts: &[Part]);
        async fn grow_disk(&self, id: VolumeId, size_bytes: u64) -> Result<(), String>;
        async fn resize(&self, id: VolumeId, size_bytes: u64) -> Result<VolumeInfo, String>;
        fn set_limits(&self, limits: Arc<Limits>);
        async fn flush(&self);

        fn open_image(&self, spec: &VolumeSpec, disk: AnyDisk, timeout: Duration)
            -> Result<VolumeInfo, String> = self.open_image(spec, unbox(disk.0), timeout);
        fn image_failure(&self, id: VolumeId) -> Option<String>;
        fn remove_image(&self, id: VolumeId) -> Option<String>;
        fn reinsert_image(&self, id: VolumeId, disk: AnyDisk) -> Result<(), String>
            = self.reinsert_image(id, unbox(disk.0));

        fn serve_at_home(&self, id: VolumeId, epoch: u64, lease: &Lease);
        fn serve_from_home(&self, id: VolumeId, epoch: u64);
        fn withdraw(&self, id: VolumeId) = self.routing().withdraw(id);
        async fn drain_gates(&self, volumes: &'a [VolumeId]);
        async fn drain_detached(&self, id: VolumeId);
        fn set_isolated(&self, is_isolated: bool) = self.routing().set_isolated(is_isolated);

        fn awaited_volumes(&self) -> Vec<VolumeId> = self.routing().awaited_volumes();
        fn take_traffic(&self) -> Vec<(VolumeId, Source, u64)> = self.routing().owner().take_traffic();
        fn take_progress(&self) -> Vec<(PartKey, Progress)> = self.routing().take_progress();
        fn take_medium_errors(&self) -> Vec<VolumeId>;
        #[cfg(feature = "testing")]
        fn read_pool(&self) -> &ashlar_env::BufPool;
    }
}
