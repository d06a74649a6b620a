//! The event log of a single node, and the metrics that the alert rules and the dashboard rely on.

use std::collections::BTreeSet;

use ashlar_api::{EventQuery, EventView};
use ashlar_client::Client;
use ashlar_client::credentials::Credentials;

use crate::harness::node::{NodeDir, cli_ok};

const ALERTS: &str = include_str!("../../../deploy/monitoring/alerts.yml");
const DASHBOARD: &str = include_str!("../../../deploy/monitoring/dashboard.json");

#[test]
fn alerts_and_dashboard_name_only_exported_metrics() {
    serde_json::from_str::<serde_json::Value>(DASHBOARD).unwrap();
    let dir = NodeDir::new();
    let node = dir.start();
    let mut text = String::new();
    node.wait_until("the data path is up", || {
        text = node.metrics();
        text.contains("\nashlar_data_path_up 1\n")
    });
    let families = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    let exported: BTreeSet<_> = families
        .map(|(name, kind)| match kind {
            "counter" => format!("{name}_total"),
            "histogram" => format!("{name}_bucket"),
            _ => name.to_owned(),
        })
        .collect();
    for file in [ALERTS, DASHBOARD] {
        let words = file.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let named: BTreeSet<_> = words.filter(|word| word.starts_with("ashlar_")).map(String::from).collect();
        assert!(
            named.len() > 10 && named.is_subset(&exported),
            "{:?}",
            Vec::from_iter(named.difference(&exported))
        );
    }
}

#[test]
fn events_name_their_token_and_survive_a_crash() {
    let dir = NodeDir::new();
    let node = dir.start();
    let output =
        node.cli_command().args(["token", "create", "alice", "--role", "operator"]).output().unwrap();
    std::fs::write(dir.path("token"), output.stdout).unwrap();
    let alice = Client::new(&node.api, Credentials::load(Some(&dir.path("token")), None, &[]));
    cli_ok(&node, &["target", "create", "vm"]);
    alice.delete_target("vm", false).unwrap();
    alice.delete_target("vm", false).unwrap_err();
    node.crash();

    let node = dir.start();
    let page = |before, after| {
        node.client.events(&EventQuery { before, after, limit: Some(2), severity: None }).unwrap()
    };
    let messages = |events: &[EventView]| Vec::from_iter(events.iter().map(|event| event.message.clone()));
    let first = page(None, None);
    assert_eq!(messages(&first.events), ["delete target vm", "create target vm"]);
    assert_eq!(first.events[0].actor.as_deref(), Some("alice"));
    let second = page(first.next_before, None);
    assert_eq!(messages(&second.events), ["create token alice with the role operator"]);
    assert_eq!(second.next_before, None);
    assert_eq!(messages(&page(None, first.next_before).events), ["delete target vm"]);
    assert_eq!(cli_ok(&node, &["events"]).lines().count(), 4);
    assert_eq!(cli_ok(&node, &["events", "--severity", "warning"]).lines().count(), 1);
}
