//! Adds the reports of the data reactors to the node's live report.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_api::{Finding, ReactorLoadView, codes};
use ashlar_control::service::{IoSymptom, Live, LiveController, LiveSession, LiveVhostDevice};
use ashlar_env::join::join;
use ashlar_env::{Clock, Instant, ReactorId};
use ashlar_nvmeof::view::Fabric;
use ashlar_state::{State, VolumeId};
use ashlar_volume::Symptom;
use futures_lite::future::or;

use super::slices;
use crate::data::interface::DynReactor;
use crate::data::{ReactorReport, Reactors};
use crate::platform::ReactorLoad;

/// How long a report waits for a reactor: less than the control plane waits for the report.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(1500);
/// The wait has this many steps, so that a pause of the whole process uses up only one.
const ANSWER_STEPS: u32 = 6;

/// Returns the reports of the reactors that are running.
///
/// # Errors
/// A finding, if a reactor does not answer in time.
pub(crate) async fn ask_reactors(
    clock: &impl Clock,
    state: &State,
    reactors: &Reactors,
) -> Result<Vec<(ReactorId, ReactorReport)>, Box<Finding>> {
    let ask = |id| async move {
        let expired = async {
            for _ in 0..ANSWER_STEPS {
                clock.sleep_until(clock.now().plus(ANSWER_TIMEOUT / ANSWER_STEPS)).await;
            }
            None
        };
        (id, or(async { Some(reactors.run(id, DynReactor::report).await) }, expired).await)
    };
    let answers = join(reactors.ids().map(ask)).await;
    let silent: Vec<_> =
        answers.iter().filter(|(_, it)| it.is_none()).map(|(id, _)| id.0.to_string()).collect();
    if silent.is_empty() {
        return Ok(answers.into_iter().filter_map(|(id, answer)| Some((id, answer?.ok()?))).collect());
    }
    let node = state.membership().node_name(state.local_node());
    let cause = format!(
        "{} {} of node {node} did not answer within {} s.",
        if silent.len() == 1 { "Reactor" } else { "Reactors" },
        silent.join(", "),
        ANSWER_TIMEOUT.as_secs_f32()
    );
    Err(Box::new(Finding::new(&codes::node::REACTOR_HUNG, &node, cause)))
}

fn io_symptom(symptom: Symptom) -> IoSymptom {
    match symptom {
        Symptom::Slow => IoSymptom::Slow,
        Symptom::Interrupted => IoSymptom::Interrupted,
        Symptom::Stuck => IoSymptom::Stuck,
        Symptom::PathErrors => IoSymptom::PathErrors,
        Symptom::NoSpace => IoSymptom::NoSpace,
        Symptom::MediumErrors => IoSymptom::MediumErrors,
    }
}

/// Adds the connections, I/O counts, symptoms, faults and load of one reactor to `live`.
pub(crate) async fn add_reactor(
    live: &mut Live,
    state: &State,
    id: ReactorId,
    load: ReactorLoad,
    report: &ReactorReport,
) {
    let connections =
        (report.nvme_connections + report.iscsi_connections + report.vhost_devices.len()) as u64;
    live.loads.push(ReactorLoadView {
        number: id.0.into(),
        busy_ns: load.busy.as_nanos() as u64,
        polling_ns: load.polling.as_nanos() as u64,
        sleep_ns: load.asleep.as_nanos() as u64,
        connections,
    });
    live.connections += connections;
    live.controllers += report.controllers.len() as u64;
    live.sessions += report.sessions.len() as u64;
    slices::for_each(&report.volumes, |(id, counts)| {
        live.io.entry(VolumeId(id.0)).or_default().add(counts);
    })
    .await;
    for (id, symptom) in &report.symptoms {
        live.symptoms.entry(VolumeId(id.0)).or_default().insert((io_symptom(*symptom), state.local_node()));
    }
    live.faults.extend(report.image_faults.iter().map(|(id, fault)| (VolumeId(id.0), fault.clone())));
    live.throttled.extend(report.throttled.iter().map(|id| VolumeId(id.0)));
}

/// Returns a finding if the reactors of the node named `node` could not create all vhost-user-blk sockets.
pub(crate) fn socket_finding(node: &str, reports: &[(ReactorId, ReactorReport)]) -> Option<Finding> {
    let failures = || reports.iter().filter_map(|(_, report)| report.vhost_failures.as_ref());
    let (_, first) = failures().next()?;
    let count: usize = failures().map(|(count, _)| count).sum();
    let cause = format!("Node {node} cannot create {count} of its vhost-user-blk sockets.");
    Some(Finding::new(&codes::node::VHOST_SOCKET_FAILED, node, cause).detail(first))
}

/// Adds the controllers, sessions and vhost-user-blk devices of one reactor to their targets in `live`.
pub(crate) async fn add_hosts(live: &mut Live, state: &State, report: &ReactorReport) {
    let targets_if = |is_needed: bool| state.exports().targets().values().take_while(move |_| is_needed);
    let has_nqns = !report.controllers.is_empty() || !report.vhost_devices.is_empty();
    let by_nqn: BTreeMap<_, _> = slices::collect(targets_if(has_nqns).map(|it| (it.nqn.as_str(), it))).await;
    let by_iqn: BTreeMap<_, _> =
        slices::collect(targets_if(!report.sessions.is_empty()).map(|it| (it.iqn.as_str(), it))).await;
    // Discovery controllers and discovery sessions belong to no target.
    let age_ms = |start: Instant| report.now.since(start).as_millis() as u64;
    slices::for_each(&report.controllers, |controller| {
        let Some(target) = by_nqn.get(controller.subsystem.as_str()) else { return };
        let entry = live.targets.entry(target.name.clone()).or_default();
        entry.connections += 1 + u64::from(controller.io_queues);
        entry.controllers.push(LiveController {
            gateway: state.local_node(),
            controller_id: controller.cntlid,
            host_nqn: controller.host_nqn.clone(),
            io_queues: controller.io_queues.into(),
            age_ms: age_ms(controller.connected),
            authenticated: controller.authenticated,
            tls: controller.tls,
            rdma: controller.fabric == Fabric::Rdma,
            uses_previous_key: controller.uses_previous_key || controller.uses_previous_tls_key,
        });
    })
    .await;
    slices::for_each(&report.sessions, |session| {
        let Some(target) = session.target.as_deref().and_then(|iqn| by_iqn.get(iqn)) else { return };
        let entry = live.targets.entry(target.name.clone()).or_default();
        entry.connections += 1;
        entry.sessions.push(LiveSession {
            gateway: state.local_node(),
            tsih: session.tsih,
            isid: session.isid,
            initiator: session.initiator.clone(),
            portal: session.portal,
            age_ms: age_ms(session.since),
        });
    })
    .await;
    slices::for_each(&report.vhost_devices, |device| {
        let Some(target) = by_nqn.get(device.grant.target.as_str()) else { return };
        let entry = live.targets.entry(target.name.clone()).or_default();
        entry.connections += 1;
        entry.vhost_devices.push(LiveVhostDevice {
            gateway: state.local_node(),
            host: device.grant.host.clone(),
            nsid: device.grant.nsid,
            queues: device.queues as u32,
            age_ms: age_ms(device.since),
        });
    })
    .await;
}
