//! Hands a volume from one writer to the next while a write is stuck on a disk or in the network.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::timeout::within;
use ashlar_sim::conformance::join_all;
use ashlar_sim::{Crash, DiskFaults, Failure, Prng, Profile, Rate, Report};
use ashlar_state::{Action, ApiErrorKind, ErrorCode, Reason, SnapshotName, VolumeName};
use futures_lite::future::zip;

use super::{Importer, ensure, extent, perform};
use crate::cluster::directed::group_plan;
use crate::cluster::testbed::{Testbed, simulate};
use crate::host::{Answer, Host, Link, Path, Protocol, Request, Tolerance, Volume};
use crate::nodes::Planted;
use crate::nodes::disks::DiskAdmin;
use crate::nodes::machine::Machine;
use crate::nodes::plan::NodePlan;
use crate::nodes::tenant::Tenant;

/// Longer than any step takes unless it waits for a stuck write.
const MOMENT: Duration = Duration::from_millis(50);
/// A block that no run writes, so that reading it needs no disk.
const UNWRITTEN_LBA: u64 = 24;

/// A group on the devices of the first node. Its volume is attached, and its first block is filled with 1.
struct Stage {
    bed: Testbed,
    disks: DiskAdmin,
    tenant: Tenant,
    volume: Rc<Volume>,
}

fn run(
    test: &str,
    seed: u64,
    nodes: usize,
    script: impl AsyncFnOnce(&Stage) + 'static,
) -> Result<Report, Failure> {
    let rng = &mut Prng::split(seed, "plan", 0);
    // A cut link must delay a request, and not reroute it.
    let node = NodePlan { relays: false, ..NodePlan::without_groups(rng, 2) };
    let (nodes, lanes) = (vec![node; nodes], rng.between(1, 2) as u8);
    simulate(test, seed, &Profile::fault_free(), nodes, Planted::default(), async move |bed| {
        let disks = bed.form().await.swap_remove(0);
        let operator = Rc::clone(disks.operator());
        let plan = group_plan(1, 1, lanes);
        let mut tenant = Tenant::new(operator, Rc::clone(&bed.clients), "g", plan, Tolerance::default());
        let volume = tenant.set_up().await;
        let stage = Stage { bed, disks, tenant, volume };
        stage.write_as_host(1).await;
        script(&stage).await;
    })
}

impl Stage {
    fn block(&self, fill: u8) -> Vec<u8> {
        vec![fill; self.volume.block_bytes as usize]
    }

    async fn host(&self) -> Host {
        self.tenant.new_host_on(self.bed.env.clone(), Protocol::Nvme, &self.volume).await
    }

    async fn link<'h>(&self, host: &'h Host) -> Link<'h> {
        host.link(Path { node: self.bed.machines[0].id, network: 0 }).await.expect("the node is up")
    }

    async fn send(&self, request: Request) -> Answer {
        let host = self.host().await;
        let link = self.link(&host).await;
        self.bed.in_time("a command of a host", link.send(&request)).await
    }

    async fn write_as_host(&self, fill: u8) {
        let answer = self.send(Request::Write(0, self.block(fill))).await;
        ensure(&self.bed, answer == Answer::Done, format!("a write has ended with {answer:?}")).await;
    }

    async fn expect_block(&self, fill: u8) {
        let answer = self.send(Request::Read(0)).await;
        let found = format!("{answer:?}");
        ensure(&self.bed, answer == Answer::Data(self.block(fill)), format!("not {fill}: {found:.40}")).await;
    }

    async fn set_attached(&self, is_attached: bool) {
        let (target, volume) = (self.tenant.name().clone(), VolumeName::parse("g/v1").expect("a valid name"));
        let action = match is_attached {
            true => Action::AttachVolume { target, volume, nsid: Some(1) },
            false => Action::DetachVolume { target, volume },
        };
        perform(&self.bed, action).await;
    }

    async fn begin_import(&self) -> Importer<'_> {
        self.set_attached(false).await;
        Importer::begin(&self.bed, "g").await
    }

    /// Makes one attempt to write the first block through `machine`.
    async fn import(&self, importer: &Importer<'_>, machine: &Machine, fill: u8) -> Result<(), Reason> {
        let (group, session, volume) = (importer.id(), importer.session(), importer.volume().id);
        let (extents, data) = (vec![extent(0, self.volume.block_bytes.into())], self.block(fill));
        let write = machine.call(async move |control| {
            control.write_import(group, session, volume, extents, data, Vec::new()).await
        });
        write.await.expect("the node stays up")
    }

    /// Runs `next` while the first disk operation of `stuck` takes up to `delay_max`. Later ones are fast.
    async fn overtake(&self, delay_max: Duration, stuck: impl Future, next: impl Future<Output = ()>) {
        let normal = Profile::fault_free().disk;
        self.bed.sleep(MOMENT).await;
        self.disks.set_faults(DiskFaults { slow: Rate::percent(100), slow_max: delay_max, ..normal });
        let next = async {
            self.bed.sleep(MOMENT).await;
            self.disks.set_faults(normal);
            next.await;
        };
        zip(stuck, next).await;
    }

    /// Detaches the volume while one write is on the disk and another waits for it, and then runs `next`. Its argument
    /// tells whether both have completed.
    async fn detach_during_writes(&self, delay_max: Duration, next: impl AsyncFnOnce(&Cell<bool>)) {
        let (hosts, have_ended) = ([self.host().await, self.host().await], Cell::new(false));
        let links = [self.link(&hosts[0]).await, self.link(&hosts[1]).await];
        let write = Request::Write(0, self.block(2));
        let writes = async {
            join_all(links.iter().map(|link| link.send(&write))).await;
            have_ended.set(true);
        };
        let next = async {
            self.set_attached(false).await;
            ashlar_sim::sometimes!(
                self.bed.env.marks(),
                !have_ended.get(),
                "fencing: detached during a write"
            );
            next(&have_ended).await;
        };
        self.overtake(delay_max, writes, next).await;
    }
}

/// On a single node, the next host's I/O waits for the writes of a detached one, and the control plane does not.
///
/// # Errors
/// Returns the first checker failure.
pub fn host_after_host(seed: u64) -> Result<Report, Failure> {
    run("next_host_waits", seed, 1, async |stage| {
        let bed = &stage.bed;
        let next = async |have_ended: &Cell<bool>| {
            let attached = within(&bed.env, MOMENT, stage.set_attached(true)).await;
            ensure(bed, attached.is_some(), "the control plane waits for a write").await;
            let answer = stage.send(Request::Read(UNWRITTEN_LBA)).await;
            ensure(bed, answer == Answer::Data(stage.block(0)), "the next host's read has failed").await;
            bed.sleep(MOMENT).await;
            ensure(bed, have_ended.get(), "the next host has overtaken a write").await;
        };
        // Less than the timeout of the hosts.
        stage.detach_during_writes(Duration::from_secs(25), next).await;
        stage.expect_block(2).await;
    })
}

/// On a single node, a restore waits for the writes of a detached host, or fails.
///
/// # Errors
/// Returns the first checker failure.
pub fn restore_after_host(seed: u64) -> Result<Report, Failure> {
    run("restore_waits", seed, 1, async |stage| {
        let (bed, snapshot) = (&stage.bed, SnapshotName::parse("g@s").expect("a valid name"));
        perform(bed, Action::CreateSnapshot { snapshot: snapshot.clone(), id: None }).await;
        // This checkpoints the snapshot, so that the second restore has nothing else to wait for.
        let restore = Action::RestoreSnapshot { snapshot, volume: None, force: true };
        perform(bed, restore.clone()).await;
        let began = bed.now();
        let next = async |_: &Cell<bool>| {
            while let Err(error) = bed.submit(restore.clone()).await.expect("the node stays up") {
                ensure(bed, bed.now().since(began).as_secs() < 120, format!("no restore succeeds: {error}"))
                    .await;
                // After 30 s the device is abandoned, and its group stays closed until the write has ended.
                let is_closed =
                    error.kind == ApiErrorKind::Unavailable && bed.now().since(began).as_secs() >= 30;
                let has_timed_out = error.code == ErrorCode::WritesPending;
                ensure(bed, has_timed_out || is_closed, error.to_string()).await;
                ashlar_sim::sometimes!(bed.env.marks(), has_timed_out, "fencing: restore timed out");
                bed.sleep(MOMENT).await;
            }
        };
        stage.detach_during_writes(Duration::from_secs(40), next).await;
        stage.set_attached(true).await;
        stage.expect_block(1).await;
    })
}

/// An import follows the writes of a detached host, and the next host follows those of the import.
///
/// # Errors
/// Returns the first checker failure.
pub fn import_between_hosts(seed: u64) -> Result<Report, Failure> {
    const DELAY_MAX: Duration = Duration::from_secs(8);
    run("import_is_ordered", seed, if seed.is_multiple_of(2) { 1 } else { 3 }, async |stage| {
        let (bed, owner) = (&stage.bed, &stage.bed.machines[0]);
        let next = async |_: &Cell<bool>| {
            let importer = Importer::begin(bed, "g").await;
            stage.import(&importer, owner, 3).await.expect("the session is current");
            importer.end().await;
        };
        stage.detach_during_writes(DELAY_MAX, next).await;
        stage.set_attached(true).await;
        stage.expect_block(3).await;

        let (importer, has_ended) = (stage.begin_import().await, Cell::new(false));
        let write = async {
            stage.import(&importer, owner, 4).await.expect("it has started in its session");
            has_ended.set(true);
        };
        let next = async {
            importer.end().await;
            stage.set_attached(true).await;
            ashlar_sim::sometimes!(
                bed.env.marks(),
                !has_ended.get(),
                "fencing: attached during an import's write"
            );
            stage.expect_block(4).await;
        };
        stage.overtake(DELAY_MAX, write, next).await;
    })
}

/// A write that the network delays until after a write of the next session is refused.
///
/// # Errors
/// Returns the first checker failure.
pub fn late_write_of_a_session(seed: u64) -> Result<Report, Failure> {
    run("late_write_of_a_session", seed, 3, async |stage| {
        let (bed, importer, owner) = (&stage.bed, stage.begin_import().await, &stage.bed.machines[0]);
        let leader = bed.leader().await.expect("there is a leader");
        let sender = bed.machines[1..].iter().find(|it| it.id != leader.id).expect("there are 3 nodes");
        stage.import(&importer, sender, 2).await.expect("the session is current");
        let (group, session) = (importer.group.clone(), importer.session());
        bed.control.set_path_down(sender.id, owner.id, None, true);
        let next = async {
            bed.wait_until(|| {
                owner.state().is_some_and(|it| it.imports().check_session(&group, session).is_err())
            })
            .await;
            stage.import(&importer, owner, 4).await.expect("the session is current");
            bed.control.set_path_down(sender.id, owner.id, None, false);
        };
        let (late, _) = zip(stage.import(&importer, sender, 3), zip(importer.renew(owner), next)).await;
        let is_fenced = late.is_err_and(|reason| reason.kind == ApiErrorKind::Conflict);
        ashlar_sim::sometimes!(bed.env.marks(), is_fenced, "fencing: late write refused");
        bed.await_health().await;
        importer.end().await;
        stage.set_attached(true).await;
        stage.expect_block(4).await;
    })
}

/// A copy of the control state from during an import does not overwrite what a host has written since.
///
/// # Errors
/// Returns the first checker failure.
pub fn import_after_rollback(seed: u64) -> Result<Report, Failure> {
    run("rollback_suspends", seed, 1, async |stage| {
        let (bed, importer, machine) = (&stage.bed, stage.begin_import().await, &stage.bed.machines[0]);
        let copy = machine.copy_control_store();
        importer.end().await;
        stage.set_attached(true).await;
        stage.write_as_host(2).await;
        machine.crash(Crash::Power);
        machine.replace_control_store(copy);
        machine.start();
        bed.in_time("the restart", bed.wait_until(|| machine.is_ready())).await;
        let result = stage.import(&importer, machine, 3).await;
        ensure(bed, result.is_err(), "an import has continued after a rollback").await;
        machine.crash(Crash::Power);
        machine.drop_newer_once();
        machine.start();
        let is_suspended =
            || machine.state().is_some_and(|it| it.imports().all()[&importer.group].is_suspended);
        bed.in_time("suspending the import", bed.wait_until(is_suspended)).await;
        bed.in_time("the restart", bed.wait_until(|| machine.is_ready())).await;
        importer.end().await;
        stage.set_attached(true).await;
        stage.expect_block(2).await;
    })
}
