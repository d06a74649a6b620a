//! The control reactor's calls that start and stop the service of log-structured volumes.

use std::sync::Arc;

use ashlar_env::join::join;
use ashlar_env::stripes::PartKey;
use ashlar_env::units::VolumeId;
use ashlar_forwarding::Source;
use ashlar_volume::{Lease, Progress};

use super::{Reactor, Reactors};
use crate::platform::Platform;

impl<P: Platform> Reactors<P> {
    /// Makes open volumes reachable through all gateways. Recovery must have fenced the epochs before `epoch`,
    /// which is that of their group. Has no effect on a volume that is already served under it.
    pub async fn serve(&self, volumes: &[VolumeId], epoch: u64, lease: Lease) {
        // The homes come first, so that no operation reaches a reactor that does not know its volume.
        self.for_each_volume(volumes, move |it, id| it.volumes().serve_at_home(id, epoch, &lease)).await;
        self.for_each_volume(volumes, move |it, id| it.volumes().serve_from_home(id, epoch)).await;
    }

    /// Starts no more operations on `volumes`. Those of hosts wait until this node or another serves them.
    pub async fn withdraw(&self, volumes: &[VolumeId]) {
        self.for_each_volume(volumes, |it, id| it.volumes().routing().withdraw(id)).await;
    }

    /// Waits for the operations that had started before [`Self::withdraw`]. It has no time limit.
    pub async fn drain_volumes(&self, volumes: &[VolumeId]) {
        let volumes = Arc::<[VolumeId]>::from(volumes);
        let drain = |reactor| {
            let volumes = Arc::clone(&volumes);
            self.call(reactor, move |it| async move {
                let gates: Vec<_> = volumes.iter().flat_map(|id| it.volumes().routing().gates(*id)).collect();
                for gate in gates {
                    gate.drained().await;
                }
            })
        };
        join(self.ids().map(drain)).await;
    }

    /// Waits for the operations that had started on `volumes` before they were detached.
    pub async fn drain_gates(&self, volumes: &[VolumeId]) {
        for &id in volumes {
            let drain =
                |reactor| self.call(reactor, move |it| async move { it.volumes().drain_detached(id).await });
            join(self.ids().map(drain)).await;
        }
    }

    /// Returns the volumes that this node does not serve yet, although a host on any gateway is waiting for it.
    pub async fn awaited_volumes(&self) -> Vec<VolumeId> {
        self.run_on_all(|it| it.volumes().routing().awaited_volumes()).await.concat()
    }

    /// Sets whether the node is cut off from its cluster. Operations on log-structured volumes, and on
    /// those of other nodes, then fail at once.
    pub async fn set_isolated(&self, is_isolated: bool) {
        join(self.ids().map(|id| self.run(id, move |it| it.volumes().routing().set_isolated(is_isolated))))
            .await;
    }

    /// Returns the reads and writes of the served volumes since the last call, by source.
    pub async fn take_traffic(&self) -> Vec<(VolumeId, Source, u64)> {
        self.run_on_all(|it| it.volumes().routing().owner().take_traffic()).await.concat()
    }

    /// Returns the progress of the served volumes and parts that were not idle since the last call.
    pub async fn take_progress(&self) -> Vec<(PartKey, Progress)> {
        self.run_on_all(|it| it.volumes().routing().take_progress()).await.concat()
    }

    /// Runs `task` for each volume, on all reactors concurrently.
    async fn for_each_volume(
        &self,
        volumes: &[VolumeId],
        task: impl Fn(&Reactor<P>, VolumeId) + Clone + Send + 'static,
    ) {
        let volumes = Arc::<[VolumeId]>::from(volumes);
        let task = move |reactor: &Reactor<P>| volumes.iter().for_each(|id| task(reactor, *id));
        join(self.ids().map(|id| self.run(id, task.clone()))).await;
    }
}
