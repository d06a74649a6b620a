//! `ashlar plan` and `ashlar why`: where data would go, and why it is where it is.

use ashlar_api::{ExplanationView, PlanView, PlannedChange};
use ashlar_config::Bytes;
use clap::Subcommand;

use super::error::CliError;
use super::output::{age, count, fields, or_dash};
use super::selector::parse_label;
use super::{Global, output};

/// Maximum number of endangered groups that the table lists.
const RISKS_MAX: usize = 20;

#[derive(Debug, Subcommand)]
pub(crate) enum PlanCommand {
    /// Predict the effect of a new storage node
    Add {
        /// A name for the node
        node: String,
        /// Total size of its devices; by default that of the largest node
        #[arg(long, value_name = "SIZE", value_parser = Bytes::parse_option)]
        capacity: Option<Bytes>,
        /// A label of the node (repeatable)
        #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
        label: Vec<(String, String)>,
        /// The class of its devices; by default the most common one
        #[arg(long)]
        class: Option<String>,
    },
    /// Predict the effect of draining a node
    Drain {
        /// The node
        node: String,
    },
    /// Predict the effect of losing a node for good
    Lose {
        /// The node
        node: String,
    },
}

pub(crate) fn plan(command: PlanCommand, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    let plan = match command {
        PlanCommand::Add { node, capacity, label, class } => {
            client.plan(PlannedChange::Add, &node, capacity.map(Bytes::get), &label, class.as_deref())
        }
        PlanCommand::Drain { node } => client.plan(PlannedChange::Drain, &node, None, &[], None),
        PlanCommand::Lose { node } => client.plan(PlannedChange::Lose, &node, None, &[], None),
    };
    output::show(global.output, &plan?, plan_table)
}

fn plan_table(plan: &PlanView) -> String {
    let size = |bytes| Bytes::new(bytes).rounded();
    let mut rows = vec![
        ("Change", format!("{} node {}", plan.change.as_str(), plan.node)),
        ("Moves", format!("{}, {}", count(plan.moves.len() as u64, "replica"), size(plan.bytes))),
    ];
    if plan.bytes > 0 {
        let delay = match plan.delay_ms {
            0 => String::new(),
            ms => format!(", after a grace period of {}", age(ms)),
        };
        let time = age(plan.duration_ms.max(1000));
        rows.push(("Duration", format!("{time} at {}/s per node{delay}", size(plan.bandwidth_bytes))));
    }
    let mut risks: Vec<_> = plan
        .at_risk
        .iter()
        .take(RISKS_MAX)
        .map(|risk| format!("group {}: {}", risk.group, risk.reason))
        .collect();
    if plan.at_risk.len() > RISKS_MAX {
        risks.push(format!("and {} more; --output json lists all", plan.at_risk.len() - RISKS_MAX));
    }
    rows.push(("At risk", if risks.is_empty() { "none".to_owned() } else { risks.join("\n") }));
    rows.extend((!plan.warnings.is_empty()).then(|| ("Warnings", plan.warnings.join("\n"))));
    let nodes = plan.nodes.iter().map(|node| {
        let [before, after] = [node.before_percent, node.after_percent].map(|percent| format!("{percent} %"));
        [node.name.clone(), before, after, size(node.received_bytes), size(node.sent_bytes)]
    });
    let nodes = output::table(["NODE", "USED", "AFTER", "RECEIVES", "SENDS"], &[1, 2, 3, 4], nodes.collect());
    format!("{}\n{nodes}", fields(rows))
}

pub(crate) fn why(name: &str, global: &Global) -> Result<(), CliError> {
    output::show(global.output, &global.client().explain_volume(name)?, explanation_table)
}

fn explanation_table(view: &ExplanationView) -> String {
    let mut rows = Vec::from_iter(view.volume.clone().map(|volume| ("Volume", volume)));
    rows.extend([
        ("Group", view.group.clone()),
        ("Health", view.health.as_str().to_owned()),
        ("Owner", view.owner.clone()),
        ("Reasons", view.reasons.join("\n")),
    ]);
    rows.extend((!view.findings.is_empty()).then(|| ("Findings", output::findings(&view.findings))));
    let summary = fields(rows);
    if view.replicas.is_empty() {
        return summary;
    }
    let rows = view.replicas.iter().map(|replica| {
        [
            replica.store.to_string(),
            replica.node.clone(),
            replica.role.as_str().to_owned(),
            or_dash(replica.domain.clone().unwrap_or_default()),
            replica.state.as_str().to_owned(),
            match (replica.stale, replica.complete) {
                (true, _) => "stale",
                (false, true) => "complete",
                (false, false) => "incomplete",
            }
            .to_owned(),
        ]
    });
    let replicas = output::table(["STORE", "NODE", "ROLE", "DOMAIN", "STATE", "DATA"], &[0], rows.collect());
    format!("{summary}\n{replicas}")
}
