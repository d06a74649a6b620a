//! Named contexts against two clusters.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use crate::harness::binary;
use crate::harness::node::{NodeDir, cli_ok};

#[test]
fn context_selects_one_cluster_and_its_token_reaches_no_other() {
    let (home, dirs) = (tempfile::tempdir().unwrap(), [NodeDir::new(), NodeDir::new()]);
    let [east, west] = dirs.each_ref().map(NodeDir::start);
    let [east_token, west_token] =
        dirs.each_ref().map(|dir| dir.data().join("admin.token").display().to_string());
    let expect = |variables: &[(&str, &str)], line: &str, code: i32, text: &str| {
        let mut command = Command::new(binary::path());
        command.env_clear().env("HOME", home.path()).envs(variables.iter().copied()).current_dir(home.path());
        let output = command.args(line.split(' ')).output().unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(
            output.status.code() == Some(code) && printed.contains(text),
            "{line}: {}: {printed}",
            output.status
        );
    };
    let add =
        |name: &str, api: &str, token: &str| format!("context add {name} --api {api} --token-file {token}");
    for (name, node, token) in [("east", &east, &east_token), ("west", &west, &west_token)] {
        cli_ok(node, &["target", "create", &format!("in-{name}")]);
        expect(&[], &add(name, &node.api, token), 0, "added");
    }
    expect(&[], &add("east", &west.api, &west_token), 4, "already exists");
    let mode = |path: &str| {
        home.path().join(".config/ashlar").join(path).metadata().unwrap().permissions().mode() & 0o777
    };
    assert_eq!(["contexts", "contexts/east", "contexts/east/token"].map(mode), [0o700, 0o700, 0o600]);

    let of_west = [("ASHLAR_API", west.api.as_str()), ("ASHLAR_TOKEN_FILE", west_token.as_str())];
    expect(&[], "context use east", 0, "using");
    expect(&[], "context list", 0, &west.api);
    expect(&[], "target list", 0, "in-east");
    expect(&[], "--context west target list", 0, "in-west");
    expect(&[("ASHLAR_CONTEXT", "west")], "target list", 0, "in-west");
    expect(&of_west, "target list", 0, "in-west");
    expect(&of_west, "target list --context east", 0, "in-east");

    // No part of a context is ever combined with an option.
    expect(&of_west[1..], "target list", 2, "nothing was sent");
    expect(&[], &format!("target list --context east --api {}", west.api), 2, "nothing was sent");
    expect(&[("ASHLAR_TOKEN_FILE", "/nowhere")], &format!("target list --api {}", east.api), 4, "/nowhere");
    expect(&of_west, &format!("context add mixed --api {}", east.api), 2, "lacks");
    expect(&[], &add("plain", &format!("http://{}", east.api), &east_token), 2, "HTTPS");
    expect(&[], &add("moved", &west.api, &east_token), 0, "added");
    expect(&[], "target list --context moved", 1, "no token was sent");

    expect(&[], "context remove ../contexts --yes", 2, "not a valid name");
    expect(&[], "context remove east --yes", 0, "removed");
    expect(&[], "target list", 3, "there is no context east");
    expect(&[], "context use --none", 0, "no context");
}
