//! The control state as the targets see it.

use std::net::SocketAddr;

use ashlar_state::AnaState;

pub(super) mod iscsi;
pub(super) mod nvmeof;

/// What to tell hosts instead of the `at`th address that is listened on: the advertised address of the same port, else
/// the one at the same place.
fn advertised(advertise: &[SocketAddr], at: usize, listen: SocketAddr) -> Option<SocketAddr> {
    let same_port = advertise.iter().find(|address| address.port() == listen.port());
    same_port.or_else(|| advertise.get(at)).copied()
}

/// How hosts reach a group: as the operator has set it, unless it is away, that is cannot be served for now.
fn reached(set: AnaState, is_away: bool) -> AnaState {
    match set {
        AnaState::Optimized | AnaState::NonOptimized if is_away => AnaState::Inaccessible,
        _ => set,
    }
}
