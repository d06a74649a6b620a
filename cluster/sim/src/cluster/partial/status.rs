//! The status during faults, compared with the results of host commands.
//!
//! Each script measures the time from the end of its fault until the health is `ok` again.

use std::rc::Rc;
use std::time::Duration;

use ashlar_api::{Definition, ExplanationView, Finding, Health, StatusView, codes};
use ashlar_env::timeout::within;
use ashlar_sim::conformance::join_all;
use ashlar_sim::{Crash, DiskGeometry};
use ashlar_state::{Action, DEVICE_BYTES_MIN, Name, NodeRole, QosChange};
use futures_lite::future::{or, zip};

use crate::cluster::directed::{Measured, Script, Victim, group_plan, run, run_adjusted};
use crate::cluster::testbed::Cut;
use crate::host::{Answer, Multipath, Protocol, Request, Tolerance};
use crate::nodes::Planted;
use crate::nodes::machine::Machine;
use crate::nodes::plan::{GroupPlan, NodePlan};

/// The time after which stuck I/O shows.
const DETECTION: Duration = Duration::from_millis(3_600);
/// The time within which a node answers, whatever hangs.
const ANSWER: Duration = Duration::from_millis(2_500);
const POLL_INTERVAL: Duration = Duration::from_millis(400);

/// The output of `ashlar status`, and of `ashlar why` for one volume.
#[derive(Debug)]
struct Report {
    status: StatusView,
    why: ExplanationView,
}

impl Report {
    fn health(&self) -> [Health; 2] {
        [self.status.health, self.why.health]
    }

    /// Returns the first finding of `definition` about the group.
    fn find(&self, definition: &Definition) -> Option<&Finding> {
        self.why.findings.iter().find(|finding| finding.is(definition))
    }
}

/// Asks `machine` about the cluster and about `group`.
async fn ask(script: &Script, machine: &Machine, group: &Name) -> Report {
    let report = async {
        let (status, why) = zip(machine.status(), machine.why(group)).await;
        Some(Report { status: status?, why: why? })
    };
    match within(&script.bed.env, ANSWER, report).await.flatten() {
        Some(report) => report,
        None => script.bed.fail("status", format!("{} does not answer", machine.name)).await,
    }
}

async fn expect(script: &Script, report: &Report, condition: bool) {
    let Report { status, why } = report;
    let message = format!("{:?}: {:#?} {why:#?}", status.health, status.findings);
    tracing::info!("{message}");
    script.ensure("health", condition, message).await;
}

async fn recovery(script: &Script) -> Duration {
    let began = script.bed.now();
    script.bed.await_health().await;
    script.bed.now().since(began)
}

fn set_policy(group: &Name, replicas: Option<u8>, min_replicas: Option<u8>) -> Action {
    let (compression, erasure_code, failure_domain) = (None, None, None);
    Action::SetGroupPolicy {
        group: group.clone(),
        compression,
        replicas,
        erasure_code,
        min_replicas,
        failure_domain,
    }
}

/// Runs `script` on 3 nodes, with a group of 1 replica.
fn run_with_one_replica(
    test: &str,
    seed: u64,
    script: impl AsyncFnOnce(&mut Script) -> Duration + 'static,
) -> Measured {
    run_adjusted(test, seed, 3, Planted::default(), |_, plan| *plan = group_plan(1, 1, plan.lanes), script)
}

/// Hangs the disks of the only replica under a write through another node. All nodes are up, and nothing fails.
///
/// # Errors
/// Returns the first checker failure.
pub fn stuck_write(test: &str, seed: u64) -> Measured {
    run_with_one_replica(test, seed, async |script| {
        let (bed, owner, host) = (&script.bed, script.owner(), script.host().await);
        let others = script.all_but(std::slice::from_ref(&owner));
        let link = script.link(&host, &others[0]).await;
        script.write(&link, 0).await;
        let set_hung =
            |is_hung| owner.bays.disks().into_iter().for_each(|it| bed.control.set_disk_hung(it, is_hung));
        set_hung(true);
        let observe = async {
            bed.sleep(DETECTION).await;
            let report = ask(script, &others[1], script.tenant.name()).await;
            let is_stuck = report.find(&codes::data::IO_BLOCKED).is_some();
            expect(script, &report, report.health() == [Health::Unavailable; 2] && is_stuck).await;
            let remedy = bed.await_remedy(&others[1], &codes::data::IO_BLOCKED, 1).await;
            set_hung(false);
            remedy
        };
        let ((), blocked) = zip(script.write(&link, 0), observe).await;
        let follow = async {
            let disturbed = bed.await_remedy(&others[1], &codes::data::IO_DISTURBED, 1).await;
            bed.follow(&others[1], blocked, &[]).await;
            bed.follow(&others[1], disturbed, &[]).await;
        };
        let (time, ()) = zip(recovery(script), follow).await;
        script.audit().await;
        time
    })
}

/// Has commands wait for the owner's rate limit for longer than stuck ones would. Measures the slowest.
///
/// # Errors
/// Returns the first checker failure.
pub fn throttled_reads(test: &str, seed: u64) -> Measured {
    run(test, seed, 3, Planted::default(), async |script| {
        let (bed, name) = (&script.bed, script.tenant.name());
        let hosts = join_all((0..12).map(|_| script.host())).await;
        let mut links = Vec::new();
        // Each gateway applies the limit too, so only their sum builds a queue on the owner.
        for (host, gateway) in hosts.iter().zip(script.replicas().iter().cycle()) {
            links.push(script.link(host, gateway).await);
        }
        let volume =
            bed.state().and_then(|state| Some(state.catalog().volumes_of(name).next()?.name.clone()));
        let change = QosChange { iops_max: Some(1), iops_burst: Some(1), ..QosChange::default() };
        script.submit(Action::SetVolumeLimits { volume: volume.expect("there is a volume"), change }).await;
        bed.sleep(POLL_INTERVAL).await;
        let (began, owner) = (bed.now(), script.owner());
        let reads = async {
            let results = join_all(links.iter().map(|link| link.read(0))).await;
            script.ensure("status", results.iter().all(Result::is_ok), format!("{results:?}")).await;
        };
        let expect_ok = async || {
            let report = ask(script, &owner, name).await;
            expect(script, &report, report.health() == [Health::Ok; 2]).await;
        };
        let observe = async {
            loop {
                expect_ok().await;
                bed.sleep(POLL_INTERVAL).await;
            }
        };
        or(reads, observe).await;
        expect_ok().await;
        bed.now().since(began)
    })
}

/// Hangs a data reactor of an idle node, and asks that node and another.
///
/// # Errors
/// Returns the first checker failure.
pub fn hung_reactor(test: &str, seed: u64) -> Measured {
    run(test, seed, 3, Planted::default(), async |script| {
        let (victim, owner) = (script.arrange(Victim::Replica).await, script.owner());
        let (bed, name) = (&script.bed, script.tenant.name());
        let reactor = bed.choose(0..victim.plan.reactors).expect("there is a reactor");
        bed.control.set_reactor_hung(victim.id, reactor, true);
        for report in join_all([&victim, &owner].map(|machine| ask(script, machine, name))).await {
            let is_named = report.status.findings.iter().any(|finding| {
                finding.is(&codes::node::REACTOR_HUNG) && finding.subject.name == victim.name.as_str()
            });
            expect(script, &report, is_named && !report.health().contains(&Health::Ok)).await;
        }
        bed.control.set_reactor_hung(victim.id, reactor, false);
        recovery(script).await
    })
}

/// Loses the only replica of the base of a clone that has 3.
///
/// # Errors
/// Returns the first checker failure.
pub fn lost_base(test: &str, seed: u64) -> Measured {
    run_with_one_replica(test, seed, async |script| {
        let (base, lba) = (script.owner(), script.volume.extents()[0].start);
        {
            let host = script.host().await;
            script.write(&script.link(&host, &base).await, lba).await;
        }
        let (clone, model) = script.tenant.clone_into_new_group().await;
        let (bed, gateway) = (&script.bed, script.all_but(std::slice::from_ref(&base)).remove(0));
        script.submit(set_policy(&clone, Some(3), Some(1))).await;
        bed.await_health().await;
        let report = ask(script, &gateway, &clone).await;
        expect(script, &report, report.health() == [Health::Ok; 2]).await;
        let weak = bed.why(&clone).await_remedy(&gateway, &codes::data::WEAK_CLONE_ORIGIN, 1).await;

        let host = script.tenant.new_host_on(bed.env.clone(), script.tenant.any_protocol(), &model).await;
        let host = host.with(Multipath::default());
        let link = script.link(&host, &gateway).await;
        base.crash(Crash::Power);
        bed.sleep(Duration::from_secs(3)).await;
        // No host has noticed yet.
        let report = ask(script, &gateway, &clone).await;
        expect(script, &report, report.health() == [Health::Unavailable; 2]).await;
        let remedies = [
            bed.await_remedy(&gateway, &codes::cluster::NEEDED_NODE_DOWN, 1).await,
            bed.why(script.tenant.name()).await_remedy(&gateway, &codes::data::GROUP_UNAVAILABLE, 1).await,
            bed.why(&clone).await_remedy(&gateway, &codes::data::DEPENDENCY_IMPAIRED, 1).await,
        ];
        // No other owner of the clone could do better.
        let epoch = bed.group(&clone).map(|it| it.epoch);
        let answer = link.send(&Request::Read(lba)).await;
        script.ensure("deposed", bed.group(&clone).map(|it| it.epoch) == epoch, "the clone has moved").await;
        script.ensure("status", !matches!(answer, Answer::Data(_)), "an inherited block is readable").await;
        let report = ask(script, &gateway, &clone).await;
        expect(script, &report, report.find(&codes::data::IO_BLOCKED).is_some()).await;

        base.start();
        let time = recovery(script).await;
        let result = script.link(&host, &gateway).await.read(lba).await;
        script
            .ensure("status", result.is_ok(), format!("the health is ok, but a read fails: {result:?}"))
            .await;
        for remedy in remedies.into_iter().chain([weak]) {
            bed.follow(&gateway, remedy, &[]).await;
        }
        base.crash(Crash::Power);
        let result = script.link(&host, &gateway).await.read(lba).await;
        script
            .ensure("status", result.is_ok(), format!("the flattened clone needs its base: {result:?}"))
            .await;
        time
    })
}

/// Loses 2 of the 3 replicas in a cluster of 5 without spares. A lower minimum must be advised if and only if the survivor is
/// current, and must then work.
///
/// # Errors
/// Returns the first checker failure.
pub fn last_replica(test: &str, seed: u64, is_stale: bool) -> Measured {
    let without_spares = |nodes: &mut [NodePlan], _: &mut GroupPlan| {
        nodes[3..].iter_mut().for_each(|node| node.roles = &[NodeRole::Control, NodeRole::Gateway]);
    };
    run_adjusted(test, seed, 5, Planted::default(), without_spares, async move |script| {
        let (bed, name, replicas) = (&script.bed, script.tenant.name(), script.replicas());
        let (survivor, lost) = (&replicas[..1], [script.owner(), Rc::clone(&replicas[1])]);
        script.fill(&lost[0], 2).await;
        bed.set_cut(survivor, is_stale.then_some(Cut::Both));
        script.fill(&lost[0], 2).await;
        lost.iter().for_each(|machine| machine.crash(Crash::Power));
        bed.set_cut(survivor, None);
        let survivor = &survivor[0];
        let has_taken_over = || {
            let Some(state) = survivor.state() else { return false };
            let group = &state.catalog().groups()[name];
            group.owner == state.local_node()
                && state.membership().live_stores(group).count_ones() == 1
                && state.membership().has_live_owner(group)
        };
        bed.in_time("the takeover", bed.wait_until(has_taken_over)).await;
        bed.sleep(Duration::from_secs(1)).await;

        let report = ask(script, survivor, name).await;
        let replica = report.why.replicas.iter().find(|replica| replica.node == survivor.name.as_str());
        let is_true = report.health() == [Health::Unavailable; 2]
            && replica.is_some_and(|it| it.stale == is_stale && it.complete != is_stale)
            && report.find(&codes::data::TOO_FEW_REPLICAS).is_some() != is_stale
            && !report.status.findings.iter().any(|it| it.is(&codes::cluster::NODE_DOWN));
        expect(script, &report, is_true).await;
        if !is_stale {
            script.submit(set_policy(name, None, Some(1))).await;
            script.fill(survivor, 2).await;
        }
        lost.iter().for_each(Machine::start);
        let time = recovery(script).await;
        script.audit().await;
        time
    })
}

/// Hot-removes the disk of a pass-through volume that has a write in its cache. The flushed data must survive.
///
/// # Errors
/// Returns the first checker failure.
pub fn removed_pass_through_disk(test: &str, seed: u64) -> Measured {
    const PATH: &str = "/dev/image";
    let adjust = |_: &mut [NodePlan], plan: &mut GroupPlan| *plan = group_plan(1, 1, 1);
    run_adjusted(test, seed, 1, Planted::default(), adjust, async |script| {
        let bed = &script.bed;
        let machine = &bed.machines[0];
        let geometry =
            DiskGeometry { size_bytes: DEVICE_BYTES_MIN, volatile_cache: true, ..machine.plan.disk };
        let disk = bed.control.disk("image", geometry);
        machine.bays.plug(PATH, disk);
        let mut tenant = bed.tenant("raw", group_plan(1, 1, 1), Tolerance::default());
        let volume = bed.in_time("creating the volume", tenant.set_up_pass_through(PATH, 4096)).await;
        // An NVMe host of the simulator sometimes leaves the write cache disabled, and no write could then be lost.
        let host = tenant.new_host_on(bed.env.clone(), Protocol::Iscsi, &volume).await;
        let host = host.with(Multipath::default());
        let send = async |request: Request| script.link(&host, machine).await.send(&request).await;
        send(Request::Write(2, vec![1; 4096])).await;
        // A shutdown flushes the cache.
        machine.shut_down().await;
        machine.crash(Crash::Process);
        machine.start();
        bed.await_health().await;
        let link = script.link(&host, machine).await;
        link.send(&Request::Write(1, vec![2; 4096])).await;
        machine.bays.unplug(&bed.control, disk);
        link.send(&Request::Read(1)).await;
        drop(link);

        let remedy = bed.await_remedy(machine, &codes::data::PASS_THROUGH_FAILED, 1).await;
        machine.bays.plug(PATH, disk);
        bed.follow(machine, remedy, &[]).await;
        let time = recovery(script).await;
        let answer = send(Request::Read(2)).await;
        script.ensure("data", answer == Answer::Data(vec![1; 4096]), format!("{answer:?}")).await;
        time
    })
}
