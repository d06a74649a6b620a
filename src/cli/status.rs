//! `ashlar status`: the health summary.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::process::ExitCode;

use ashlar_api::{Health, MemberState, Phase, RebuildView, Severity, StatusView, SubjectKind};
use ashlar_config::Bytes;
use indicatif::{ProgressBar, ProgressStyle};

use super::error::CliError;
use super::operation::POLL_INTERVAL;
use super::output::{age, count, fields, or_dash, printable, scrub};
use super::{Global, output};

/// The exit codes of `--exit-code`. They differ from those of all errors.
const EXIT_DEGRADED: u8 = 10;
const EXIT_UNAVAILABLE: u8 = 11;

/// Succeeds only when the node accepts commands, so that scripts can wait for it. With `by_health`, the cluster must
/// also be healthy.
pub(crate) fn run(watch: bool, by_health: bool, global: &Global) -> Result<ExitCode, CliError> {
    let status = poll_until(global, watch, |status| !watch || status.is_settled())?;
    output::show(global.output, &status, table)?;
    Ok(match status.health {
        _ if !matches!(status.node.phase, Phase::Ready | Phase::Recovering) => ExitCode::FAILURE,
        Health::Degraded if by_health => EXIT_DEGRADED.into(),
        Health::Unavailable if by_health => EXIT_UNAVAILABLE.into(),
        _ => ExitCode::SUCCESS,
    })
}

/// Polls the status until `is_done` accepts it. With `watch`, shows the progress of rebuilds and new findings on
/// standard error meanwhile.
pub(crate) fn poll_until(
    global: &Global,
    watch: bool,
    mut is_done: impl FnMut(&StatusView) -> bool,
) -> Result<StatusView, CliError> {
    let client = global.client();
    // It is hidden unless standard error is a terminal.
    let line = if watch { ProgressBar::new_spinner() } else { ProgressBar::hidden() };
    line.set_style(ProgressStyle::with_template("{wide_msg}").expect("the template is valid"));
    let mut shown_findings = BTreeSet::new();
    let mut shown_stage = None;
    loop {
        let status = client.status()?;
        if is_done(&status) {
            line.finish_and_clear();
            return Ok(status);
        }
        for finding in status.findings.iter().filter(|_| watch) {
            // The subject of a finding about many groups changes as they recover one by one.
            let subject = Some(finding.subject.clone()).filter(|it| it.kind != SubjectKind::Group);
            if shown_findings.insert((finding.code.clone(), finding.severity, subject)) {
                line.suspend(|| output::print_stderr(&output::findings(std::slice::from_ref(finding))));
            }
        }
        if let Some(message) = obstacle(&status).filter(|_| watch) {
            let stage = (status.rebuild.as_ref().map(percent), status.health);
            if line.is_hidden() && shown_stage.replace(stage) != Some(stage) {
                output::print_stderr(&message);
            }
            line.set_message(message);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Says why the cluster has not settled, if that is so.
fn obstacle(status: &StatusView) -> Option<String> {
    if let Some(rebuild) = &status.rebuild {
        return Some(progress(rebuild));
    }
    if status.health != Health::Ok {
        let faults = status.findings.iter().filter(|it| it.severity > Severity::Warning);
        let codes = Vec::from_iter(faults.map(|it| it.code.as_str()).collect::<BTreeSet<_>>()).join(", ");
        return Some(printable(format!("waiting: the cluster is {} ({codes})", status.health.as_str())));
    }
    (!status.has_full_redundancy).then(|| "waiting for all groups to confirm their redundancy".to_owned())
}

fn percent(rebuild: &RebuildView) -> usize {
    let percent = (u128::from(rebuild.done_bytes) * 100).checked_div(rebuild.total_bytes.into());
    percent.map_or(0, |percent| percent.min(100) as usize)
}

/// Formats the progress of rebuilds as a bar with an estimate.
fn progress(rebuild: &RebuildView) -> String {
    let percent = percent(rebuild);
    let total = Bytes::new(rebuild.total_bytes).rounded();
    let mut parts = vec![format!("[{:20}] {percent} % of {total}", "=".repeat(percent / 5))];
    parts.extend(rebuild.remaining_ms.map(|ms| format!("{} left", age(ms))));
    if rebuild.groups > 0 {
        parts.push(count(rebuild.groups, "group"));
    }
    let mut text = parts.join(", ");
    text.extend((!rebuild.causes.is_empty()).then(|| format!(" ({})", rebuild.causes.join(", "))));
    text
}

fn table(status: &StatusView) -> String {
    let node = &status.node;
    let counts = &status.counts;
    let provisioned = Bytes::new(status.capacity.provisioned_bytes).rounded();
    let listen = |addresses: &[SocketAddr]| {
        or_dash(addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))
    };
    let (uptime, reactors) = match node.reactors {
        0 => ("uptime unknown".to_owned(), "reactors unknown".to_owned()),
        reactors => (format!("up {}", age(node.uptime_ms)), count(reactors.into(), "reactor")),
    };
    let mut rows = vec![
        ("Health", status.health.as_str().to_owned()),
        ("Free", usable_free(status)),
        ("Node", format!("{}, {}, {uptime}", node.name, node.phase.as_str())),
        ("Version", format!("{}, {reactors}", node.version)),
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
    output::add_rdma_row(&mut rows, &node.rdma_listen, ", ");
    let capacity_row = rows.iter().position(|(name, _)| *name == "Capacity").expect("it is listed above");
    let space_row = (status.space.physical_bytes != Some(0)).then(|| ("Space", space(status)));
    let domains = status.dedup_domains.iter().map(|domain| {
        let groups = count(domain.groups, "group");
        ("Dedup", format!("{}, {groups}: {}", domain.name, output::space_equation(&domain.space)))
    });
    rows.splice(capacity_row + 1..capacity_row + 1, class_rows(status).chain(space_row).chain(domains));
    if status.nodes.len() > 1 {
        let up = status.nodes.iter().filter(|node| node.state == MemberState::Up).count();
        let leader =
            status.leader.as_ref().map_or_else(|| "no leader".to_owned(), |name| format!("leader {name}"));
        rows.insert(
            2,
            (
                "Cluster",
                format!(
                    "{up} of {} nodes up, {leader}, version {}",
                    status.nodes.len(),
                    status.cluster_version
                ),
            ),
        );
    }
    rows.extend(
        (counts.shares > 0).then(|| ("Shares", super::share::status_lines(&status.shares, counts.shares))),
    );
    rows.extend(status.rebuild.as_ref().map(|rebuild| ("Rebuild", progress(rebuild))));
    rows.extend(status.scrub.map(|scrubbed| ("Scrub", scrub(scrubbed))));
    if !node.reduced_limits.is_empty() {
        rows.push(("Limits", node.reduced_limits.join("\n")));
    }
    if !status.single_points_of_failure.is_empty() {
        rows.push(("Relies on", status.single_points_of_failure.join("\n")));
    }
    let mut findings =
        if status.findings.is_empty() { "none".to_owned() } else { output::findings(&status.findings) };
    for omitted in &status.omitted_findings {
        findings += &format!("\n{} [{}]: {} more", omitted.severity.as_str(), omitted.code, omitted.count);
    }
    rows.push(("Findings", findings));
    fields(rows)
}

/// Returns a row for each class of devices, if there are several.
fn class_rows(status: &StatusView) -> impl Iterator<Item = (&'static str, String)> {
    let own = || status.capacity.classes.iter().filter(|(name, _)| !matches!(name.as_str(), "any" | "flash"));
    let has_several = own().nth(1).is_some();
    own().filter(move |_| has_several).map(|(name, class)| {
        let size = |bytes: Option<u64>| {
            bytes.map_or_else(|| "unknown".to_owned(), |bytes| Bytes::new(bytes).rounded())
        };
        let [total, used, free] =
            [Some(class.device_bytes), class.used_bytes, class.usable_free_bytes].map(size);
        let replicas = count(class.default_replicas.into(), "replica");
        ("Class", format!("{name}: {total}, {used} used, {free} free with {replicas}"))
    })
}

/// Formats the space that hosts can still write.
fn usable_free(status: &StatusView) -> String {
    let size = |bytes| Bytes::new(bytes).rounded();
    let capacity = &status.capacity;
    let mut policy =
        format!("for new volumes with {}", count(capacity.default_replicas.max(1).into(), "replica"));
    policy.extend(class_rows(status).next().map(|_| format!(" on {}", capacity.default_class)));
    let last =
        status.last_known.and_then(|last| Some((last.usable_free_bytes?, output::last_known(last.age_ms))));
    match (capacity.usable_free_bytes, last) {
        (Some(now), Some((bytes, note))) if now != bytes => {
            format!("{} {policy} ({note}); {} on the nodes that answer", size(bytes), size(now))
        }
        (Some(now), _) => format!("{} {policy}", size(now)),
        (None, Some((bytes, note))) => format!("{} {policy} ({note})", size(bytes)),
        (None, None) => "unknown".to_owned(),
    }
}

fn space(status: &StatusView) -> String {
    match status
        .last_known
        .filter(|it| status.space.physical_bytes.is_none() && it.space.physical_bytes.is_some())
    {
        Some(last) => {
            format!("{} ({})", output::space_equation(&last.space), output::last_known(last.age_ms))
        }
        None => output::space_equation(&status.space),
    }
}

/// Formats the total device size and, if known, the space usage.
fn capacity(status: &StatusView) -> String {
    let size = |bytes| Bytes::new(bytes).rounded();
    let capacity = &status.capacity;
    let total = size(capacity.device_bytes);
    if let Some(last) = status.last_known.filter(|_| capacity.used_bytes.is_none())
        && let Some(used) = last.used_bytes
    {
        return format!("{total}, {} used ({})", size(used), output::last_known(last.age_ms));
    }
    let Some(used) = capacity.used_bytes.filter(|_| status.counts.devices > 0) else { return total };
    let usage = format!("{total}, {} used", size(used));
    // Some space is always reclaimable, so mention it only from 1/8 of the used space.
    match capacity.reclaimable_bytes {
        bytes if bytes == 0 || bytes < used / 8 => usage,
        bytes => format!("{usage} ({} reclaimable)", size(bytes)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_has_a_bar_and_an_estimate_if_known() {
        let (causes, total_bytes) = (vec!["heal".to_owned()], 4 << 30);
        let view =
            RebuildView { causes, groups: 3, done_bytes: 1 << 30, total_bytes, remaining_ms: Some(90_000) };
        assert_eq!(progress(&view), "[=====               ] 25 % of 4 GiB, 1 min 30 s left, 3 groups (heal)");
        let empty = RebuildView { groups: 1, ..RebuildView::default() };
        assert_eq!(progress(&empty), "[                    ] 0 % of 0 B, 1 group");
    }
}
