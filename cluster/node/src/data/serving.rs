//! The control reactor's calls that start and stop the service of log-structured volumes.

use std::sync::Arc;

use ashlar_env::join::join;
use ashlar_env::stripes::PartKey;
use ashlar_env::units::VolumeId;
use ashlar_forwarding::Source;
use ashlar_volume::{Lease, Progress};

use super::Reactors;
use super::interface::DynReactor;

impl Reactors {
    /// Makes open volumes reachable through all gateways. Recovery must have fenced the epochs before `epoch`,
    /// which is that of their group. Has no effect on a volume that is already served under it.
    pub async fn serve(&self, volumes: &[VolumeId], epoch: u64, lease: Lease) {
        // The homes come first, so that no operation reaches a reactor that does not know its volume.
        self.for_each_volume(volumes, move |it, id| it.volumes().serve_at_home(id, epoch, &lease)).await;
        self.for_each_volume(volumes, move |it, id| it.volumes().serve_from_home(id, epoch)).await;
    }

    /// Starts no more operations on `volumes`. Those of hosts wait until this node or another serves them.
    pub async fn withdraw(&self, volumes: &[VolumeId]) {
        self.for_each_volume(volumes, |it, id| it.volumes().withdraw(id)).await;
    }

    /// Waits for the operations that had started before [`Self::withdraw`]. It has no time limit.
    pub async fn drain_volumes(&self, volumes: &[VolumeId]) {
        let volumes = Arc::<[VolumeId]>::from(volumes);
        let drain = |reactor| {
            let volumes = Arc::clone(&volumes);
            self.call(reactor, async move |it| it.volumes().drain_gates(&volumes).await)
        };
        join(self.ids().map(drain)).await;
    }

    /// Waits for the operations that had started on `volumes` before they were detached.
    pub async fn drain_gates(&self, volumes: &[VolumeId]) {
        for &id in volumes {
            let drain = |reactor| self.call(reactor, async move |it| it.volumes().drain_detached(id).await);
            join(self.ids().map(drain)).await;
        }
    }

    /// Returns the volumes that this node does not serve yet, although a host on any gateway is waiting for it.
    pub async fn awaited_volumes(&self) -> Vec<VolumeId> {
        self.run_on_all(|it| it.volumes().awaited_volumes()).await.concat()
    }

    /// Sets whether the node is cut off from its cluster. Operations on log-structured volumes, and on
    /// those of other nodes, then fail at once.
    pub async fn set_isolated(&self, is_isolated: bool) {
        join(self.ids().map(|id| self.run(id, move |it| it.volumes().set_isolated(is_isolated)))).await;
    }

    /// Returns the reads and writes of the served volumes since the last call, by source.
    pub async fn take_traffic(&self) -> Vec<(VolumeId, Source, u64)> {
        self.run_on_all(|it| it.volumes().take_traffic()).await.concat()
    }

    /// Returns the progress of the served volumes and parts that were not idle since the last call.
    pub async fn take_progress(&self) -> Vec<(PartKey, Progress)> {
        self.run_on_all(|it| it.volumes().take_progress()).await.concat()
    }

    /// Runs `task` for each volume, on all reactors concurrently.
    async fn for_each_volume(
        &self,
        volumes: &[VolumeId],
        task: impl Fn(&dyn DynReactor, VolumeId) + Clone + Send + 'static,
    ) {
        let volumes = Arc::<[VolumeId]>::from(volumes);
        let task = move |reactor: &dyn DynReactor| volumes.iter().for_each(|id| task(reactor, *id));
        join(self.ids().map(|id| self.run(id, task.clone()))).await;
    }
}
