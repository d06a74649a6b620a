//! Commands for log-structured volumes: devices, groups, snapshots, clones and operations.

use serde_json::{Value, json};

use super::harness::run_with;

const UUID: &str = "00000000-0000-0000-0000-000000000009";

fn unknown_space() -> Value {
    json!({ "logical_bytes": null, "stored_bytes": null, "shared_bytes": null, "compression_saved_bytes": null,
            "physical_bytes": null, "reserved_bytes": null })
}

fn space() -> Value {
    json!({ "logical_bytes": 3_u64 << 30, "stored_bytes": 1 << 30, "shared_bytes": 1 << 30,
            "compression_saved_bytes": 1 << 30, "physical_bytes": 5_u64 << 29, "reserved_bytes": 7_u64 << 30 })
}

fn volume(name: &str, space: Value) -> Value {
    json!({
        "id": UUID, "name": name, "group": "vm", "size_bytes": 10_u64 << 30, "block_size_bytes": 4096,
        "backing": { "type": "log", "thick": false }, "read_only": false, "created_ms": 0, "attached": [],
        "snapshots": 2, "origin": "vm@a", "space": space,
    })
}

fn snapshot(name: &str) -> Value {
    json!({
        "name": name, "group": "vm", "id": 7, "created_ms": 0, "clones": ["vm/test"],
        "volumes": [{ "volume": "vm/boot", "volume_id": UUID, "size_bytes": 1 << 30 },
                    { "volume": "vm/data", "volume_id": UUID, "size_bytes": 2_u64 << 30 }],
        "exclusive_bytes": 1 << 20, "shared_bytes": null,
    })
}

fn device(state: &str) -> Value {
    json!({
        "id": UUID, "node": "a", "path": "/dev/nvme1n1", "size_bytes": 1_u64 << 40, "state": state, "added_ms": 0,
        "class": "nvme",
        "space": { "used_bytes": 1_u64 << 39, "reserved_bytes": 1_u64 << 30, "free_bytes": null },
    })
}

fn operation(state: &str, done: u64) -> Value {
    let ended = (state != "running").then_some(61_000);
    let mut view = json!({
        "id": 3, "description": "drain device /dev/nvme1n1", "state": state, "started_ms": 0, "ended_ms": ended,
        "done_bytes": done, "total_bytes": 4_u64 << 30, "kind": "drain_device", "nodes": ["a"], "transferred_bytes": 0,
    });
    if state == "failed" {
        view["failure"] = json!("the other devices are full");
    }
    view
}

#[test]
fn volumes_are_log_structured_by_default() {
    let created = || vec![(201, volume("vm/boot", unknown_space()))];
    let arguments = ["volume", "create", "boot", "--size", "10GiB", "--group", "vm", "--compress", "lz4"];
    let (stdout, _, requests) = run_with(&arguments, created(), 0);
    assert_eq!(stdout, "created vm/boot: 10 GiB, block size 4 KiB, log\n");
    let expected = json!({
        "name": "vm/boot", "backing": { "type": "log", "thick": false }, "size_bytes": 10_u64 << 30,
        "read_only": false, "compression": "lz4",
    });
    assert_eq!(requests[0], ("POST /v1/volumes".to_owned(), expected));
    let (_, _, requests) = run_with(&["volume", "create", "db", "--size", "1G", "--thick"], created(), 0);
    assert_eq!(requests[0].1["backing"], json!({ "type": "log", "thick": true }));
}

#[test]
fn clone_creates_a_volume() {
    let reply = vec![(201, volume("vm/test", unknown_space()))];
    let (stdout, _, requests) = run_with(&["volume", "clone", "vm@a/boot", "test"], reply, 0);
    assert_eq!(stdout, "cloned vm@a/boot to vm/test: 10 GiB, block size 4 KiB, log\n");
    assert_eq!(requests[0], ("POST /v1/clones".to_owned(), json!({ "from": "vm@a/boot", "name": "test" })));
}

#[test]
fn space_usage_is_shown_if_known() {
    let list = json!({ "volumes": [volume("db", space()), volume("vm/boot", unknown_space())] });
    let (stdout, _, _) = run_with(&["volume", "list"], vec![(200, list)], 0);
    let expected = "\
NAME       SIZE  BLOCK  BACKING  LOGICAL  STORED  SHARED  SAVED  PHYSICAL  RESERVED  STATE  ATTACHED
db       10 GiB   4096  log        3 GiB   1 GiB   1 GiB  1 GiB   2.5 GiB     7 GiB  ok     -
vm/boot  10 GiB   4096  log            -       -       -      -         -         -  ok     -
";
    assert_eq!(stdout, expected);
    let (stdout, _, _) = run_with(&["volume", "show", "db"], vec![(200, volume("db", space()))], 0);
    for line in [
        "Snapshots    2\n",
        "Cloned from  vm@a\n",
        "Saved        1 GiB by compression\n",
        "Physical     2.5 GiB\n",
    ] {
        assert!(stdout.contains(line), "{line} in {stdout}");
    }
    let (stdout, _, _) = run_with(&["volume", "show", "db"], vec![(200, volume("db", unknown_space()))], 0);
    assert!(!stdout.contains("Physical"), "{stdout}");
}

#[test]
fn groups_are_shown_and_changed() {
    let group = json!({
        "name": "vm", "owner": "a", "compression": "lz4", "volumes": ["vm/boot", "vm/data"],
        "size_bytes": 3_u64 << 30, "snapshots": 4, "health": "ok", "space": space(), "class": "flash",
    });
    let (stdout, _, _) = run_with(&["group", "ls"], vec![(200, json!({ "groups": [group] }))], 0);
    let expected = "\
NAME  VOLUMES   SIZE  SNAPSHOTS  COMPRESSION  REPLICAS  CLASS  HEALTH  LOGICAL  PHYSICAL  OWNER  ENCRYPTED  LABELS
vm          2  3 GiB          4  lz4          1         flash  ok        3 GiB   2.5 GiB  a      no         -
";
    assert_eq!(stdout, expected);
    let mut degraded = group.clone();
    (degraded["replicas"], degraded["health"]) = (json!(2), json!("degraded"));
    let (stdout, _, _) = run_with(&["group", "show", "vm"], vec![(200, degraded)], 0);
    assert!(stdout.contains("Replicas     2\nClass        flash\nHealth       degraded\n"), "{stdout}");
    let (stdout, _, _) = run_with(&["group", "show", "vm"], vec![(200, group.clone())], 0);
    assert!(stdout.contains("Stored       1 GiB\n"), "{stdout}");
    let set = ["group", "set", "vm", "--compress", "lz4"];
    let (stdout, _, requests) = run_with(&set, vec![(200, group)], 0);
    assert_eq!(stdout, "compression of vm: lz4\n");
    assert_eq!(requests[0], ("PATCH /v1/groups/vm".to_owned(), json!({ "compression": "lz4" })));
}

#[test]
fn snapshots_are_created_shown_and_deleted() {
    let one = || (200, snapshot("vm@a"));
    let (stdout, _, requests) = run_with(&["snapshot", "create", "vm@a"], vec![one()], 0);
    assert_eq!(stdout, "created vm@a (2 volumes)\n");
    assert_eq!(requests[0], ("POST /v1/snapshots".to_owned(), json!({ "name": "vm@a" })));
    let list = || vec![(200, json!({ "snapshots": [snapshot("vm@a")] }))];
    let (stdout, _, requests) = run_with(&["snapshot", "list"], list(), 0);
    assert!(stdout.starts_with("NAME  CREATED") && stdout.contains("1 MiB       -  vm/test"), "{stdout}");
    assert_eq!(requests[0].0, "GET /v1/snapshots");
    let (_, _, requests) = run_with(&["snapshot", "list", "vm"], list(), 0);
    assert_eq!(requests[0].0, "GET /v1/snapshots?group=vm");
    let (stdout, _, requests) = run_with(&["snapshot", "show", "vm@a"], vec![one()], 0);
    assert!(stdout.contains("Volumes    vm/boot (1 GiB)\n           vm/data (2 GiB)\n"), "{stdout}");
    assert_eq!(requests[0].0, "GET /v1/snapshots/vm%40a");

    let (_, stderr, requests) = run_with(&["snapshot", "delete", "vm@a"], vec![one()], 2);
    assert!(stderr.contains("--yes") && requests.len() == 1, "{stderr}");
    let confirmed = ["snapshot", "rm", "vm@a", "-y"];
    let (stdout, _, requests) = run_with(&confirmed, vec![one(), (204, Value::Null)], 0);
    assert_eq!(stdout, "deleted vm@a; its data stays until its clones are deleted or flattened\n");
    let mut without_clones = snapshot("vm@a");
    without_clones["clones"] = json!([]);
    let (stdout, _, _) = run_with(&confirmed, vec![(200, without_clones), (204, Value::Null)], 0);
    assert_eq!(stdout, "deleted vm@a; 1 MiB will be reclaimed\n");
    assert_eq!(requests[1].0, "DELETE /v1/snapshots/vm%40a");
}

#[test]
fn restore_warns_of_data_loss() {
    let one = || (200, snapshot("vm@a"));
    let group = json!({ "name": "vm", "compression": "none", "health": "ok", "volumes": [], "size_bytes": 0,
                        "snapshots": 1, "findings": [] });
    let replies = vec![one(), (200, group), (200, json!({ "snapshots": [snapshot("vm@a")] }))];
    let (_, stderr, requests) = run_with(&["snapshot", "restore", "vm@a"], replies, 2);
    // The node does not answer the comparisons, so the volumes count as changed.
    assert!(stderr.contains("The writes to vm/boot, vm/data since snapshot vm@a"), "{stderr}");
    assert!(requests.iter().all(|(line, _)| line.starts_with("GET ")), "{requests:?}");
    assert!(stderr.contains("vm/boot, vm/data will return to the snapshot "), "{stderr}");
    assert!(stderr.contains("nothing was changed"), "{stderr}");
    let confirmed = ["snapshot", "restore", "vm@a", "--force", "--yes"];
    let (stdout, _, requests) = run_with(&confirmed, vec![one(), one()], 0);
    assert_eq!(stdout, "restored vm/boot, vm/data to vm@a\n");
    assert_eq!(requests[1], ("POST /v1/snapshots/vm%40a/restore".to_owned(), json!({ "force": true })));
}

#[test]
fn diff_pages_are_merged() {
    let part = |volume: &str, offset: u64, next: Option<u64>| {
        let extents = json!([{ "offset_bytes": offset, "length_bytes": 4096 }]);
        let view = json!({ "volume": volume, "from": "vm@a", "to": null, "extents": extents,
                           "next_offset_bytes": next });
        (200, view)
    };
    let replies = vec![
        (200, snapshot("vm@a")),
        part("vm/boot", 0, Some(8192)),
        part("vm/boot", 8192, None),
        part("vm/data", 65536, None),
    ];
    let (stdout, _, requests) = run_with(&["snapshot", "diff", "vm@a"], replies, 0);
    let expected = "\
VOLUME   OFFSET  LENGTH
vm/boot       0    4096
vm/boot    8192    4096
vm/data   65536    4096
vm/boot: 8 KiB in 2 extents
vm/data: 4 KiB in 1 extent
";
    assert_eq!(stdout, expected);
    let request_lines: Vec<&str> = requests.iter().skip(1).map(|(line, _)| line.as_str()).collect();
    let diff = |rest: &str| format!("GET /v1/snapshots/vm%40a/diff?offset_bytes={rest}");
    assert_eq!(request_lines, [diff("0&volume=boot"), diff("8192&volume=boot"), diff("0&volume=data")]);

    // The client stops paginating if the offset does not advance.
    let replies = vec![part("vm/boot", 0, Some(4096)), part("vm/boot", 4096, Some(4096))];
    let one = ["snapshot", "diff", "vm@a/boot", "vm@b", "--output", "json"];
    let (stdout, _, requests) = run_with(&one, replies, 0);
    let found: Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(found["volumes"][0]["extents"].as_array().unwrap().len(), 1, "adjacent extents are merged");
    assert_eq!(requests[0].0, diff("0&to=vm%40b&volume=boot"));
}

#[test]
fn devices_are_added_and_removed() {
    let add = ["device", "add", "/dev/nvme1n1"];
    let (stdout, _, requests) = run_with(&add, vec![(201, device("active"))], 0);
    assert_eq!(stdout, "added /dev/nvme1n1: 1 TiB, class nvme\n");
    assert_eq!(requests[0].1, json!({ "path": "/dev/nvme1n1", "force": false }));
    let make = ["device", "add", "/srv/disk0", "--size", "64GiB"];
    let (_, _, requests) = run_with(&make, vec![(201, device("active"))], 0);
    assert_eq!(requests[0].1["size_bytes"], 64_u64 << 30);
    let loss = json!({ "verdict": "unknown", "summary": "Data may be lost.", "groups": [], "token": UUID });
    let (_, stderr, _) = run_with(&["device", "add", "/dev/x", "--force"], vec![(200, loss.clone())], 2);
    assert!(stderr.contains("Data may be lost.") && stderr.contains("--yes"), "{stderr}");

    let list = json!({ "devices": [device("active"), device("failed")] });
    let (stdout, _, _) = run_with(&["device", "list"], vec![(200, list)], 0);
    let expected = "\
PATH           SIZE     USED  RESERVED  FREE  BACKEND  STATE   NODE  CLASS  SERIAL  WEAR
/dev/nvme1n1  1 TiB  512 GiB     1 GiB     -  -        active  a     nvme   -       -
/dev/nvme1n1  1 TiB  512 GiB     1 GiB     -  -        failed  a     nvme   -       -
";
    assert_eq!(stdout, expected);
    let on = |path: &str, backend: &str, fallback_reason: Value| {
        let mut device = device("active");
        (device["path"], device["backend"], device["fallback_reason"]) =
            (path.into(), backend.into(), fallback_reason);
        device
    };
    let devices = [
        on("/dev/a", "block", "the namespace is zoned".into()),
        on("/dev/b", "block", "the namespace is zoned".into()),
    ];
    let devices = [&devices[..], &[on("pci:0000:3b:00.0", "vfio", Value::Null)]].concat();
    let (stdout, _, _) = run_with(&["device", "list"], vec![(200, json!({ "devices": devices }))], 0);
    let below: Vec<&str> = stdout.lines().skip(4).collect();
    assert_eq!(below, ["fallback reason for /dev/a, /dev/b: the namespace is zoned"], "{stdout}");

    let remove = ["device", "remove", "/dev/nvme1n1"];
    let (_, stderr, _) = run_with(&remove, vec![(200, device("active"))], 2);
    assert!(stderr.contains("drained and closed; volumes stay online"), "{stderr}");
    let confirmed = [&remove[..], &["--yes"]].concat();
    let replies = vec![(200, device("active")), (202, operation("running", 0))];
    let (stdout, _, requests) = run_with(&confirmed, replies, 0);
    assert!(stdout.contains("ashlar operation wait 3"), "{stdout}");
    assert_eq!(requests[0].0, "GET /v1/devices/%2Fdev%2Fnvme1n1");
    assert_eq!(requests[1].0, format!("DELETE /v1/devices/{UUID}"));
    let (stdout, _, _) = run_with(&confirmed, vec![(200, device("removed")), (204, Value::Null)], 0);
    assert_eq!(stdout, "removed /dev/nvme1n1\n");
    let force = [&confirmed[..], &["--force"]].concat();
    let plan = json!({ "method": "abandon", "loss": loss });
    // With --yes, a loss that changes before the request arrives is assessed again.
    let changed = json!({ "error": {
        "kind": "in_use", "code": "loss_not_accepted", "effect": "none", "request": "remove", "cause": "changed",
    } });
    let replies =
        vec![(200, device("failed")), (200, plan.clone()), (409, changed), (200, plan), (204, Value::Null)];
    let (_, stderr, requests) = run_with(&force, replies, 0);
    assert_eq!(requests[4].0, format!("DELETE /v1/devices/{UUID}?force=true&accept_loss={UUID}"));
    assert!(stderr.contains("Data may be lost."), "{stderr}");
    // A device may be named by its UUID.
    let (_, _, requests) = run_with(&["device", "show", UUID], vec![(200, device("active"))], 0);
    assert_eq!(requests[0].0, format!("GET /v1/devices/{UUID}"));
    // It may also be named by a relative path, as in `device add`.
    let (_, _, requests) = run_with(&["device", "show", "disk"], vec![(200, device("active"))], 0);
    let here = std::env::current_dir().unwrap().join("disk");
    assert_eq!(requests[0].0, format!("GET /v1/devices/{}", here.to_str().unwrap().replace('/', "%2F")));
}

#[test]
fn watch_follows_an_operation_until_it_ends() {
    let list = json!({ "operations": [operation("running", 1 << 30), operation("failed", 0)] });
    for (filter, rows) in [("--running", 1), ("--kind=drain_device", 2), ("--kind=backup", 0)] {
        let (stdout, _, _) = run_with(&["operation", "list", filter], vec![(200, list.clone())], 0);
        assert_eq!(stdout.matches("drain device").count(), rows, "{stdout}");
    }
    let (stdout, _, _) = run_with(&["operation", "list"], vec![(200, list)], 0);
    assert!(stdout.contains("25 % of 4 GiB") && stdout.contains("the other devices are full"), "{stdout}");

    let watch = ["operation", "wait", "3"];
    let replies = [1_u64 << 30, (1 << 30) + 1, 3 << 30].map(|done| (200, operation("running", done)));
    let end = |state: &str| [&replies[..], &[(200, operation(state, 4 << 30))]].concat();
    let (stdout, stderr, _) = run_with(&watch, end("done"), 0);
    assert_eq!(stdout, "drain device /dev/nvme1n1: done, after 1 min 1 s\n");
    let lines: Vec<&str> = stderr.lines().collect();
    let line = |percent: u8| format!("drain device /dev/nvme1n1: {percent} % of 4 GiB");
    assert_eq!(lines, [line(25), line(75)], "one line per change of percentage, not per poll");
    let (_, stderr, _) = run_with(&watch, end("failed"), 1);
    assert!(stderr.contains("operation 3 failed to drain device /dev/nvme1n1: the other"), "{stderr}");
    let (_, stderr, _) = run_with(&watch, end("cancelled"), 1);
    assert!(stderr.contains("it was cancelled"), "{stderr}");
    let (stdout, _, requests) = run_with(&["operation", "cancel", "3"], end("cancelled"), 0);
    assert!(stdout.contains(": cancelled") && requests[0].0 == "DELETE /v1/operations/3", "{stdout}");

    let remove = ["device", "remove", "/dev/nvme1n1", "--yes", "--watch", "--output", "json"];
    let mut replies = vec![(200, device("active")), (202, operation("running", 0))];
    replies.extend(end("done"));
    let (stdout, _, _) = run_with(&remove, replies, 0);
    assert_eq!(serde_json::from_str::<Value>(&stdout).unwrap(), operation("done", 4 << 30));
}
