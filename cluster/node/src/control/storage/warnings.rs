//! Warnings for the operator about stalled devices.

use ashlar_control::service::Live;
use ashlar_state::State;

use super::dispatch::Dispatcher;

/// The number of polls, one per second, after which a device without progress is reported.
const STALL_POLLS: u64 = 3;

/// Adds the stalled devices of all reactors to `live`.
pub(super) async fn collect(dispatcher: &Dispatcher, state: &State, live: &mut Live) {
    let stalled =
        dispatcher.on_all(async |engine| engine.devices().stalled_devices()).await.unwrap_or_default();
    for (device, polls) in stalled.into_iter().flatten().filter(|(_, polls)| *polls >= STALL_POLLS) {
        let Some(device) = state.devices().all().get(&device) else { continue };
        live.impairments.push(format!("device {}: I/O has been pending for at least {polls} s", device.path));
    }
}
