//! The metrics of remotes and mirrors. Their labels are names, which need no escaping.

use ashlar_api::{MirrorState, MirrorView};
use ashlar_mirror::Overview;
use ashlar_state::MirrorRole;

/// The name, description and value of a metric. An unknown value has no sample.
type Family = (&'static str, &'static str, fn(&MirrorView) -> Option<f64>);

const FAMILIES: [Family; 6] = [
    ("lag_seconds", "Age of the replica's last complete snapshot", |it| it.lag_ms.map(seconds)),
    ("lag_limit_seconds", "Lag above which the status has a warning", |it| Some(seconds(it.lag_limit_ms))),
    ("healthy", "1 if the mirror has the state ok", |it| Some(f64::from(it.state == MirrorState::Ok))),
    ("split_brain", "1 if both sides are known to have diverged", |it| {
        Some(f64::from(it.state == MirrorState::SplitBrain))
    }),
    ("primary", "1 if this side is a primary", |it| Some(f64::from(it.role == MirrorRole::Primary))),
    ("received_bytes_total", "Data of the complete transfers to this side", |it| {
        Some(it.received_bytes as f64)
    }),
];

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1000.0
}

fn descriptor(name: &str, help: &str) -> String {
    let (name, kind) = name.strip_suffix("_total").map_or((name, "gauge"), |name| (name, "counter"));
    format!("# HELP {name} {help}.\n# TYPE {name} {kind}\n")
}

pub fn render(overview: &Overview) -> String {
    let mut text = descriptor("ashlar_remote_up", "1 if the paired cluster answers this node");
    for remote in &overview.remotes {
        text += &format!("ashlar_remote_up{{remote=\"{}\"}} {}\n", remote.name, u8::from(remote.reachable));
    }
    for (name, help, value) in FAMILIES {
        let name = format!("ashlar_mirror_{name}");
        text += &descriptor(&name, help);
        for view in &overview.mirrors {
            if let Some(value) = value(view) {
                text += &format!("{name}{{group=\"{}\",remote=\"{}\"}} {value}\n", view.group, view.remote);
            }
        }
    }
    text
}
