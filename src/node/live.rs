//! What goes on in the node, gathered from its reactors.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use ashlar_control::api::ReactorLoadView;
use ashlar_control::service::{Live, LiveController, LiveSession, Storage};
use ashlar_env::counts::VolumeCounts;
use ashlar_iscsi::server::SessionReport;
use ashlar_nvmeof::controller_manager::ControllerReport;
use ashlar_nvmeof::view::addresses_on;
use ashlar_state::{self as state, State};

use super::RunningNode;
use super::reactor::here;

impl RunningNode {
    /// See [`ashlar_control::service::Node::live`].
    pub(super) async fn gather(&self, state: &Arc<State>) -> Live {
        let mut live = Live {
            uptime_ms: u64::try_from((Instant::now() - self.started).as_millis()).unwrap_or(u64::MAX),
            reactors: self.reactors.len() as u32,
            reduced_limits: self.budget.reduced.clone(),
            storage: self.storage.report().await,
            open_to_all: self.open_to_all,
            ..Live::default()
        };
        self.gather_book(&mut live);
        live.warnings.extend(self.storage.damages(state).await);
        let (ports, portals) = self.ways_in();
        for target in state.targets().values() {
            let entry = live.targets.entry(target.name.clone()).or_default();
            entry.nvme_addresses = reached(&target.listen, &ports);
            entry.iscsi_addresses = reached(&target.listen, &portals);
            let nowhere = entry.nvme_addresses.is_empty() && entry.iscsi_addresses.is_empty();
            if nowhere && !live.nvme_listen.is_empty() {
                live.warnings.push(format!(
                    "target {} is unreachable: this node listens on none of its addresses",
                    target.name
                ));
            }
        }
        let asked: Vec<_> =
            self.reactors.iter().map(|handle| handle.call(|_, _| async { here().report() })).collect();
        let mut nvme_connections = 0;
        for (number, answer) in (0..).zip(asked) {
            let Ok(report) = answer.await else { continue };
            let stats = self.reactors[number].stats();
            live.loads.push(ReactorLoadView {
                number: number as u32,
                busy_ns: stats.busy_ns.get(),
                polling_ns: stats.idle_ns.get().saturating_sub(stats.asleep_ns.get()),
                sleep_ns: stats.asleep_ns.get(),
                connections: report.connections as u64,
            });
            live.connections += report.connections as u64;
            nvme_connections += report.nvme_connections;
            live.controllers += report.controllers.len() as u64;
            for (id, counts) in &report.volumes {
                live.io.entry(state::VolumeId(id.0)).or_default().add(counts);
            }
            live.sessions += report.sessions.len() as u64;
            for session in &report.sessions {
                place_session(&mut live, state, session, report.now);
            }
            for controller in &report.controllers {
                place(&mut live, state, controller, report.now);
            }
        }
        let iscsi_connections = live.connections as usize - nvme_connections;
        live.warnings.extend(self.connection_warnings(nvme_connections, iscsi_connections));
        live
    }

    /// What is listened on for NVMe/TCP and for iSCSI.
    fn ways_in(&self) -> (Vec<WayIn>, Vec<WayIn>) {
        let book = self.book.lock().expect("no panic while held");
        let ports = book.ports.iter().map(|port| (port.listen, port.advertise));
        let portals = book.portals.iter().map(|portal| (portal.listen, portal.advertise));
        (ports.collect(), portals.collect())
    }

    fn gather_book(&self, live: &mut Live) {
        let book = self.book.lock().expect("no panic while held");
        live.nvme_listen = book.ports.iter().map(|port| port.listen).collect();
        live.iscsi_listen = book.portals.iter().map(|portal| portal.listen).collect();
        live.faults = book.faults.iter().map(|(id, why)| (state::VolumeId(id.0), why.clone())).collect();
        live.warnings.clone_from(&book.pending);
        live.io = book.open.keys().map(|id| (state::VolumeId(id.0), VolumeCounts::default())).collect();
    }
}

/// An address that is listened on, and what hosts are told instead.
type WayIn = (SocketAddr, Option<SocketAddr>);

/// Where hosts reach a target that listens on `wanted`, or everywhere where that is empty: as discovery tells them.
fn reached(wanted: &BTreeSet<SocketAddr>, ways: &[WayIn]) -> Vec<SocketAddr> {
    let of = |&(bound, advertise): &WayIn| {
        let mut on: Vec<_> = addresses_on(wanted, bound).collect();
        if let Some(advertise) = advertise.filter(|_| !on.is_empty()) {
            on = vec![advertise];
        }
        on
    };
    ways.iter().flat_map(of).collect()
}

/// Puts a controller under its target.
fn place(live: &mut Live, state: &State, controller: &ControllerReport, now: ashlar_env::Instant) {
    let target = state.targets().values().find(|target| target.nqn.as_str() == controller.subsystem);
    let Some(target) = target else { return };
    let entry = live.targets.entry(target.name.clone()).or_default();
    entry.connections += 1 + u64::from(controller.io_queues);
    entry.controllers.push(LiveController {
        controller_id: controller.cntlid,
        host_nqn: controller.host_nqn.clone(),
        io_queues: u32::from(controller.io_queues),
        age_ms: u64::try_from(now.since(controller.connected).as_millis()).unwrap_or(u64::MAX),
    });
}

/// Puts a session under its target. A discovery session has none.
fn place_session(live: &mut Live, state: &State, session: &SessionReport, now: ashlar_env::Instant) {
    let name = session.target.as_deref();
    let Some(target) = state.targets().values().find(|target| Some(target.iqn.as_str()) == name) else {
        return;
    };
    let entry = live.targets.entry(target.name.clone()).or_default();
    entry.connections += 1;
    entry.sessions.push(LiveSession {
        tsih: session.tsih,
        isid: session.isid,
        initiator: session.initiator.clone(),
        portal: session.portal,
        age_ms: u64::try_from(now.since(session.since).as_millis()).unwrap_or(u64::MAX),
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_shown_what_they_are_told() {
        let at = |text: &str| text.parse::<SocketAddr>().unwrap();
        let (behind, open) = (at("10.0.0.5:4420"), at("192.0.2.7:4420"));
        let ways = [(behind, Some(at("203.0.113.9:4420"))), (open, None)];
        assert_eq!(reached(&BTreeSet::new(), &ways), [at("203.0.113.9:4420"), open]);
        assert_eq!(reached(&BTreeSet::from([open]), &ways), [open]);
    }
}
