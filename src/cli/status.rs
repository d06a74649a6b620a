//! `ashlar status`: the health summary.

use std::net::SocketAddr;
use std::process::ExitCode;

use ashlar_config::Bytes;
use ashlar_control::api::{MemberState, Phase, StatusView};

use super::error::CliError;
use super::output::{age, count, fields, or_dash, scrub};
use super::{Global, output};

/// Succeeds only when the node is ready, so that scripts can wait for it.
pub(crate) fn run(global: &Global) -> Result<ExitCode, CliError> {
    let status = global.client().status()?;
    output::show(global.output, &status, table)?;
    let ready = status.node.phase == Phase::Ready;
    Ok(if ready { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn table(status: &StatusView) -> String {
    let (node, counts) = (&status.node, &status.counts);
    let provisioned = Bytes::new(status.capacity.provisioned_bytes).rounded();
    let listen = |addresses: &[SocketAddr]| {
        or_dash(addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))
    };
    let warnings = match status.warnings.as_slice() {
        [] => "none".to_owned(),
        sentences => sentences.join("\n"),
    };
    let mut rows = vec![
        ("Node", format!("{}, {}, up {}", node.name, node.phase.as_str(), age(node.uptime_ms))),
        ("Health", status.health.as_str().to_owned()),
        ("Version", format!("{}, {}", node.version, count(node.reactors.into(), "reactor"))),
        ("NVMe/TCP", listen(&node.nvme_listen)),
        ("iSCSI", listen(&node.iscsi_listen)),
        ("Volumes", format!("{}, {provisioned} provisioned", counts.volumes)),
        ("Devices", counts.devices.to_string()),
        ("Capacity", capacity(status)),
        ("Targets", counts.targets.to_string()),
        (
            "Hosts",
            format!(
                "{}; {}, {}, {}",
                counts.hosts,
                count(counts.controllers, "controller"),
                count(counts.sessions, "session"),
                count(counts.connections, "connection")
            ),
        ),
    ];
    if status.nodes.len() > 1 {
        let up = status.nodes.iter().filter(|node| node.state == MemberState::Up).count();
        let leader =
            status.leader.as_ref().map_or_else(|| "no leader".to_owned(), |name| format!("leader {name}"));
        rows.insert(1, ("Cluster", format!("{up} of {} nodes up, {leader}", status.nodes.len())));
    }
    rows.extend(status.scrub.map(|scrubbed| ("Scrub", scrub(scrubbed))));
    if !node.reduced_limits.is_empty() {
        rows.push(("Limits", node.reduced_limits.join("\n")));
    }
    rows.push(("Warnings", warnings));
    fields(rows)
}

/// Formats the total device size and, if known, the space usage.
fn capacity(status: &StatusView) -> String {
    let size = |bytes| Bytes::new(bytes).rounded();
    let capacity = &status.capacity;
    let total = size(capacity.device_bytes);
    let Some(used) = capacity.used_bytes.filter(|_| status.counts.devices > 0) else { return total };
    let usage = format!("{total}, {} used", size(used));
    // Some space is always reclaimable, so mention it only from 1/8 of the used space.
    match capacity.reclaimable_bytes {
        bytes if bytes == 0 || bytes < used / 8 => usage,
        bytes => format!("{usage} ({} reclaimable)", size(bytes)),
    }
}
