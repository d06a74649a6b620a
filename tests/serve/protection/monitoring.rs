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
    for (file, count_min) in [(ALERTS, 4), (DASHBOARD, 11)] {
        let words = file.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let named: BTreeSet<_> = words.filter(|word| word.starts_with("ashlar_")).map(String::from).collect();
        assert!(
            named.len() >= count_min && named.is_subset(&exported),
            "{:?}",
            Vec::from_iter(named.difference(&exported))
        );
    }
}

#[test]
fn alerts_name_only_existing_codes() {
    let matchers = ["code=\"", "code!=\"", "code=~\"", "code!~\""];
    let lists = matchers.into_iter().flat_map(|matcher| ALERTS.split(matcher).skip(1));
    let mut named: BTreeSet<_> = lists.flat_map(|rest| rest.split('"').next().unwrap().split('|')).collect();
    assert!(named.contains("space_low"));
    named.retain(|code| ashlar_api::codes::all().all(|it| it.code != *code));
    assert_eq!(named, BTreeSet::new());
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
        node.client.events(&EventQuery { before, after, limit: Some(2), ..EventQuery::default() }).unwrap()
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

#[test]
fn requests_reach_the_log_once_at_any_level() {
    let dir = NodeDir::new();
    let start = || {
        let mut command = dir.command();
        // The harness needs the line that says that the node is ready.
        command.env("ASHLAR_LOG", "off,ashlar::serve=info,audit=off");
        dir.start_with(command)
    };
    let node = start();
    let output =
        node.cli_command().args(["token", "create", "alice", "--role", "operator"]).output().unwrap();
    std::fs::write(dir.path("token"), output.stdout).unwrap();
    let alice = Client::new(&node.api, Credentials::load(Some(&dir.path("token")), None, &[]));
    cli_ok(&node, &["volume", "create", "payroll", "--size", "1MiB", "--memory"]);
    alice.delete_volume("payroll").unwrap();
    let log = node.log();
    let count = |log: &str, parts: &[&str]| {
        log.lines()
            .filter(|line| line.contains(" audit: ") && parts.iter().all(|it| line.contains(it)))
            .count()
    };
    assert_eq!(count(&log, &["actor=\"alice\"", "request=\"delete volume payroll\""]), 1, "{log}");
    assert_eq!(count(&log, &["actor=\"alice\"", "source=\"127.0.0.1:", "method=\"DELETE\""]), 1, "{log}");
    let own = cli_ok(&node, &["events", "--actor", "alice"]);
    assert!(own.lines().count() == 2 && own.contains("delete volume payroll"), "{own}");
    node.crash();

    let node = start();
    cli_ok(&node, &["target", "create", "vm"]);
    assert_eq!(count(&node.log(), &["request="]), 1, "{}", node.log());
}
