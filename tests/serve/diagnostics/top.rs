//! `ashlar top` while a host reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ashlar_state::Backing;

use crate::harness::node::{NodeDir, volume};

#[test]
fn top_reports_volume_and_reactor_activity() {
    let dir = NodeDir::new();
    let node = dir.start();
    for name in ["busy", "quiet"] {
        node.client.create_volume(&volume(name, Backing::Memory, Some(1 << 20))).unwrap();
    }
    node.target("vm", &["busy", "quiet"]);
    let mut host = node.connect("vm");
    let over = Arc::new(AtomicBool::new(false));
    let reader = std::thread::spawn({
        let over = Arc::clone(&over);
        move || {
            while !over.load(Ordering::Relaxed) {
                host.read(1, 0, 512);
            }
        }
    });
    let (code, output) = node.cli(&["top", "--once", "--output", "json"]);
    let (table_code, table) = node.cli(&["top", "--once", "-n", "1"]);
    over.store(true, Ordering::Relaxed);
    reader.join().unwrap();
    assert_eq!((code, table_code), (0, 0), "{output}{table}");
    let rates: serde_json::Value = serde_json::from_str(&output).unwrap();
    let volumes = rates["volumes"].as_array().unwrap();
    assert_eq!((&volumes[0]["name"], &volumes[1]["reads"]), (&"busy".into(), &0.into()), "{output}");
    assert!(volumes[0]["reads"].as_u64().unwrap() > 0, "{output}");
    assert!(volumes[0]["read_latency"]["p99_us"].as_u64().unwrap() > 0, "{output}");
    assert!(volumes[1]["read_latency"].is_null(), "{output}");
    let metrics = node.metrics();
    let count = |volume: &str| {
        let begin = format!("ashlar_volume_read_latency_seconds_count{{volume=\"{volume}\"}} ");
        let line = metrics.lines().find_map(|line| line.strip_prefix(&begin)).unwrap();
        line.parse::<u64>().unwrap()
    };
    assert!(count("busy") > 0 && count("quiet") == 0, "{metrics}");
    for reactor in rates["reactors"].as_array().unwrap() {
        let share = |name: &str| reactor[name].as_f64().unwrap();
        let all = share("busy_percent") + share("polling_percent") + share("sleep_percent");
        assert!((99.0..101.0).contains(&all), "{output}");
    }
    assert!(table.contains("REACTOR") && table.contains("busy") && !table.contains("quiet"), "{table}");
}
