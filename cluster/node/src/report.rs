//! Adds the reports of the data reactors to the node's live report.

use ashlar_control::api::ReactorLoadView;
use ashlar_control::service::{Live, LiveController, LiveSession};
use ashlar_env::{Instant, ReactorId};
use ashlar_state::{State, VolumeId};

use crate::platform::ReactorLoad;
use crate::reactor::ReactorReport;

/// Adds the connections, I/O counts and load of one reactor to `live`.
pub(crate) fn add_reactor(
    live: &mut Live,
    state: &State,
    id: ReactorId,
    load: ReactorLoad,
    report: &ReactorReport,
) {
    let connections = (report.nvme_connections + report.iscsi_connections) as u64;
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
    for (id, counts) in &report.volumes {
        live.io.entry(VolumeId(id.0)).or_default().add(counts);
    }

    // Discovery controllers and discovery sessions belong to no target.
    let age_ms = |start: Instant| report.now.since(start).as_millis() as u64;
    for controller in &report.controllers {
        let target = state.targets().values().find(|target| target.nqn.as_str() == controller.subsystem);
        let Some(target) = target else { continue };
        let entry = live.targets.entry(target.name.clone()).or_default();
        entry.connections += 1 + u64::from(controller.io_queues);
        entry.controllers.push(LiveController {
            controller_id: controller.cntlid,
            host_nqn: controller.host_nqn.clone(),
            io_queues: controller.io_queues.into(),
            age_ms: age_ms(controller.connected),
            authenticated: controller.authenticated,
            tls: controller.tls,
            uses_previous_key: controller.uses_previous_key || controller.uses_previous_tls_key,
        });
    }
    for session in &report.sessions {
        let iqn = session.target.as_deref();
        let Some(target) = state.targets().values().find(|target| Some(target.iqn.as_str()) == iqn) else {
            continue;
        };
        let entry = live.targets.entry(target.name.clone()).or_default();
        entry.connections += 1;
        entry.sessions.push(LiveSession {
            tsih: session.tsih,
            isid: session.isid,
            initiator: session.initiator.clone(),
            portal: session.portal,
            age_ms: age_ms(session.since),
        });
    }
}
