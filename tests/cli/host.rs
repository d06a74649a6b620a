//! `ashlar host`: secrets are sent to the node. Generated secrets are shown once, and others never.

use std::io::Write;
use std::process::Stdio;

use serde_json::{Value, json};

use crate::harness::{MockNode, ashlar, run, run_with};

/// Returns the API representation of a host.
pub fn view(name: &str, chap: &str) -> Value {
    json!({
        "id": "00000000-0000-0000-0000-000000000004", "name": name,
        "iqn": format!("iqn.1998-01.com.vmware:{name}"), "targets": ["vm"], "controllers": 0, "chap": chap,
        "sessions": 2, "created_ms": 0,
    })
}

const IQN: &str = "iqn.1998-01.com.vmware:esx1";

/// Returns the string at `key` in a request body.
fn sent<'a>(body: &'a Value, key: &str) -> &'a str {
    body[key].as_str().unwrap_or_else(|| panic!("no {key} in {body}"))
}

#[test]
fn host_can_be_added_with_only_an_iqn() {
    let arguments = ["host", "add", "esx1", "--iqn", IQN];
    let (stdout, _, requests) = run_with(&arguments, vec![(201, view("esx1", "none"))], 0);
    assert_eq!(stdout, "added esx1; grant it access with: ashlar target allow TARGET esx1\n");
    assert_eq!(requests[0].1, json!({ "name": "esx1", "iqn": IQN }));
}

#[test]
fn generated_secrets_are_distinct_and_shown_once() {
    let arguments = ["host", "add", "esx1", "--iqn", IQN, "--chap", "--mutual"];
    let (stdout, stderr, requests) = run_with(&arguments, vec![(201, view("esx1", "mutual"))], 0);
    let (chap, mutual) = (sent(&requests[0].1, "chap_secret"), sent(&requests[0].1, "mutual_chap_secret"));
    assert!(chap.len() == 16 && mutual.len() == 16 && chap != mutual, "{chap} {mutual}");
    let lines = [
        "Save these credentials now; they cannot be shown again:\n".to_owned(),
        format!("  CHAP user           {IQN}\n  CHAP secret         {chap}\n"),
        format!("  mutual CHAP secret  {mutual}\n"),
    ];
    for line in lines {
        assert!(stdout.contains(&line), "{line} in {stdout}");
    }
    assert_eq!(stderr, "");

    let json = [&arguments[..], &["--output", "json"]].concat();
    let (stdout, _, requests) = run_with(&json, vec![(201, view("esx1", "mutual"))], 0);
    let shown: Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(shown["chap_secret"], requests[0].1["chap_secret"]);
    assert_eq!(shown["mutual_chap_secret"], requests[0].1["mutual_chap_secret"]);
    assert_eq!(shown["name"], "esx1");
}

/// A node that rejects the request has not stored the secret, so it need not be shown.
#[test]
fn secret_is_hidden_if_the_request_was_rejected() {
    let api_error = json!({ "error": {
        "kind": "exists", "effect": "none", "request": "add host esx1", "cause": "it exists", "impact": "", "hint": "",
    }});
    let arguments = ["host", "add", "esx1", "--iqn", IQN, "--chap"];
    let (stdout, stderr, requests) = run_with(&arguments, vec![(409, api_error)], 4);
    let secret = sent(&requests[0].1, "chap_secret");
    assert!(!stdout.contains(secret) && !stderr.contains(secret), "{stdout}{stderr}");
}

/// If the secret took effect but was never shown, no initiator could log in.
#[test]
fn secret_is_shown_if_the_outcome_is_unknown() {
    let timeout = json!({ "error": {
        "kind": "unavailable", "effect": "unknown",
        "request": "POST /v1/hosts", "cause": "the request timed out after 30 s",
        "impact": "the requested change may still be applied", "hint": "",
    }});
    let add = ["host", "add", "esx1", "--iqn", IQN, "--chap", "--mutual"];
    let rotate = ["host", "rotate", "esx1", "--chap", "--mutual"];
    // The second reply cannot be parsed.
    for (arguments, reply) in [(&add[..], (503, timeout)), (&rotate, (200, Value::Null))] {
        let (_, stderr, requests) = run_with(arguments, vec![reply], 1);
        assert!(stderr.contains("The change may have been applied"), "{stderr}");
        for key in ["chap_secret", "mutual_chap_secret"] {
            assert!(stderr.contains(sent(&requests[0].1, key)), "{key} in {stderr}");
        }
    }
    let stopping = json!({ "error": {
        "kind": "unavailable", "effect": "none", "request": "add host esx1", "cause": "the node is stopping",
        "impact": "nothing was changed", "hint": "",
    }});
    let (_, stderr, requests) = run_with(&add, vec![(503, stopping)], 1);
    assert!(!stderr.contains(sent(&requests[0].1, "chap_secret")), "{stderr}");
}

#[test]
fn supplied_secrets_are_never_shown() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("secret");
    let path = file.to_str().unwrap();
    std::fs::write(&file, "from-a-file-1\n").unwrap();
    let arguments =
        ["host", "add", "esx1", "--iqn", IQN, "--chap-secret-file", path, "--mutual-secret-file", "-"];
    let node = MockNode::new(vec![(201, view("esx1", "mutual"))]);
    let mut command = ashlar(&arguments);
    command.env("ASHLAR_API", &node.address);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(b"from-standard-input").unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(0));
    let (_, body) = node.requests().remove(0);
    let both = (sent(&body, "chap_secret"), sent(&body, "mutual_chap_secret"));
    assert_eq!(both, ("from-a-file-1", "from-standard-input"));
    let output = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.contains("warning: the CHAP secret has 19 characters"), "{output}");
    assert!(!output.contains(both.0) && !output.contains(both.1), "{output}");

    std::fs::write(&file, "elevenchars").unwrap();
    let bad = ["host", "add", "esx1", "--iqn", IQN, "--chap-secret-file", path];
    let (_, stderr) = run(ashlar(&bad), 2);
    assert!(stderr.contains("12 to 255") && !stderr.contains("elevenchars"), "{stderr}");
    let missing = ["host", "rotate", "esx1", "--chap-secret-file", "/nowhere/secret"];
    run(ashlar(&missing), 3);
    let twice = ["host", "rotate", "esx1", "--chap-secret-file", "-", "--mutual-secret-file", "-"];
    run(ashlar(&twice), 2);
}

#[test]
fn rotate_replaces_the_configured_secrets() {
    let ok = |chap: &str| (200, view("esx1", chap));
    let (stdout, _, requests) = run_with(&["host", "rotate", "esx1"], vec![ok("mutual"), ok("mutual")], 0);
    assert_eq!(requests[1].0, "PUT /v1/hosts/esx1/chap");
    assert!(stdout.contains(sent(&requests[1].1, "chap_secret")), "{stdout}");
    assert!(stdout.contains(sent(&requests[1].1, "mutual_chap_secret")), "{stdout}");
    let (_, _, requests) = run_with(&["host", "rotate", "esx1"], vec![ok("none"), ok("one-way")], 0);
    assert!(requests[1].1["mutual_chap_secret"].is_null());
    let (_, _, requests) = run_with(&["host", "rotate", "esx1", "--mutual"], vec![ok("mutual")], 0);
    assert!(requests[0].1["chap_secret"].is_null() && requests[0].1["mutual_chap_secret"].is_string());

    let off = ["host", "rotate", "esx1", "--no-chap"];
    let (_, stderr, requests) = run_with(&off, vec![], 2);
    assert!(stderr.contains("--yes") && requests.is_empty(), "{stderr}");
    let confirmed = [&off[..], &["--yes"]].concat();
    let (stdout, _, requests) = run_with(&confirmed, vec![(204, Value::Null), ok("none")], 0);
    assert_eq!(
        (stdout.as_str(), requests[0].0.as_str()),
        ("disabled CHAP for esx1\n", "DELETE /v1/hosts/esx1/chap")
    );
}

#[test]
fn host_show_includes_the_chap_mode() {
    let (stdout, _, _) = run_with(&["host", "show", "esx1"], vec![(200, view("esx1", "one-way"))], 0);
    for line in ["IQN          iqn.1998-01.com.vmware:esx1\n", "CHAP         one-way\n", "Sessions     2\n"] {
        assert!(stdout.contains(line), "{line} in {stdout}");
    }
}

#[test]
fn node_is_sent_when_a_host_is_added_or_located() {
    let mut located = view("esx1", "none");
    located["node"] = json!("b");
    let (_, _, requests) =
        run_with(&["host", "add", "esx1", "--iqn", IQN, "--node", "b"], vec![(201, located.clone())], 0);
    assert_eq!(sent(&requests[0].1, "node"), "b");

    let (stdout, _, requests) = run_with(&["host", "locate", "esx1", "--node", "b"], vec![(200, located)], 0);
    assert_eq!((requests[0].0.as_str(), sent(&requests[0].1, "node")), ("PATCH /v1/hosts/esx1", "b"));
    assert!(stdout.starts_with("esx1 is on node b; the groups"), "{stdout}");

    let (stdout, _, requests) =
        run_with(&["host", "locate", "esx1", "--clear"], vec![(200, view("esx1", "none"))], 0);
    assert_eq!((stdout.as_str(), sent(&requests[0].1, "node")), ("esx1 has no node\n", ""));
    for options in [&[][..], &["--node", ""], &["--node", "b", "--clear"]] {
        let (_, _, requests) = run_with(&[&["host", "locate", "esx1"][..], options].concat(), vec![], 2);
        assert!(requests.is_empty(), "{options:?}");
    }
}
