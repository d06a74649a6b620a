//! API tokens and HTTPS, as an administrator uses them.

use super::lifecycle::run_in_network_namespace;
use crate::harness::node::{NodeDir, cli_ok};

#[test]
fn a_created_token_has_its_role_and_is_never_logged() {
    let dir = NodeDir::new();
    let mut command = dir.command();
    command.env("ASHLAR_LOG", "trace");
    let node = dir.start_with(command);
    let output = cli_ok(&node, &["token", "create", "grafana", "--role", "viewer"]);
    let token = output.lines().next().unwrap();
    let file = dir.path("viewer.token");
    std::fs::write(&file, token).unwrap();
    let as_viewer =
        |arguments: &[&str]| node.cli(&[arguments, &["--token-file", file.to_str().unwrap()]].concat());
    assert_eq!(as_viewer(&["status"]).0, 0);
    let (code, output) = as_viewer(&["target", "create", "vm"]);
    assert!(code == 4 && output.contains("has the role viewer"), "{code} {output}");
    let list = cli_ok(&node, &["token", "list"]);
    assert!(list.contains("grafana"), "{list}");

    // The secret in place of the name is an easy mistake.
    assert_eq!(node.cli(&["token", "revoke", token, "--yes"]).0, 3);
    cli_ok(&node, &["token", "revoke", "grafana", "--yes"]);
    let (code, output) = as_viewer(&["status"]);
    assert!(code == 4 && output.contains("viewer.token is unknown or has been revoked"), "{code} {output}");

    let admin = std::fs::read_to_string(dir.data().join("admin.token")).unwrap();
    let visible = [node.log(), node.metrics(), list].concat();
    for token in [token, admin.trim()] {
        assert!(!visible.contains(token.strip_prefix("ashlar_").unwrap()), "{visible}");
    }
    node.stop();
}

#[test]
fn the_token_of_a_default_node_is_found() {
    let dir = NodeDir::new();
    let script = r#"
        unset ASHLAR_TOKEN_FILE; mkdir "$1" && cd "$1" || exit 1
        "$0" serve & node=$!
        until "$0" status; do kill -0 $node || exit 1; sleep 0.1; done
        "$0" target create vm; code=$?
        kill $node; wait $node; exit $code"#;
    run_in_network_namespace(&dir, script);
}

#[test]
fn other_addresses_than_loopback_require_https() {
    let dir = NodeDir::new();
    dir.configure(&["127.0.0.1:0"], "0.0.0.0:7070");
    // The node starts before its address is assigned.
    let script = r#"
        "$0" serve --config "${1%/*}/ashlar.toml" & node=$!
        until "$0" status >/dev/null && [ -e "$1/ca.pem" ]; do kill -0 $node || exit 1; sleep 0.1; done
        ip address add 192.0.2.7/32 dev lo
        ca=$1/ca.pem token="Authorization: Bearer $(cat "$1/admin.token")"
        get() {
            label=$1; shift
            curl --silent --noproxy '*' --cacert "$ca" --write-out "\n$label %{http_code}\n" "$@"
        }
        "$0" status --api 192.0.2.7:7070 >/dev/null; echo "cli $?"
        get address --header "$token" https://192.0.2.7:7070/v1/volumes
        get name --header "$token" --resolve test:7070:192.0.2.7 https://test:7070/v1/volumes
        get other-name --resolve other:7070:192.0.2.7 https://other:7070/healthz
        get anonymous https://192.0.2.7:7070/v1/volumes
        get health https://192.0.2.7:7070/healthz
        get metrics https://192.0.2.7:7070/metrics
        get metrics-with-token --output /dev/null --header "$token" https://192.0.2.7:7070/metrics
        "$0" project create acme >/dev/null; confined=$("$0" token create --role viewer --project acme)
        get metrics-confined --header "Authorization: Bearer $confined" https://192.0.2.7:7070/metrics
        get metrics-on-loopback --output /dev/null http://127.0.0.1:7070/metrics
        get plain --header "$token" http://192.0.2.7:7070/v1/volumes
        kill $node; wait $node"#;
    let Some(output) = run_in_network_namespace(&dir, script) else { return };
    for expected in [
        "cli 0",
        "address 200",
        "name 200",
        "other-name 000",
        "anonymous 401",
        "health 200",
        "metrics 401",
        "metrics-with-token 200",
        "metrics-confined 403",
        "metrics-on-loopback 200",
        "plain 400",
    ] {
        assert!(output.lines().any(|line| line == expected), "no {expected:?} in {output}");
    }
    assert!(output.contains("accepts only HTTPS"), "{output}");
}
