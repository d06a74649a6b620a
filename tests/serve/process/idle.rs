//! An idle node uses almost no CPU time and little memory.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, DirEntry};
use std::time::Duration;

use ashlar_load::client::{Controller, HostOptions};
use ashlar_state::Backing;

use crate::harness::node::{NodeDir, volume};

/// Duration of the measurement.
const OBSERVATION_TIME: Duration = Duration::from_secs(10);
/// Maximum thread wake-ups during the measurement. Observed: 69 without hosts, 79 with a host that sends
/// keep-alives.
const WAKEUPS_MAX: u64 = 100;
/// Maximum CPU time, to show that threads sleep between wake-ups. Allows 1 % because CPUs differ; 0.05 % was
/// observed.
const CPU_MAX: Duration = Duration::from_millis(100);
/// Maximum resident anonymous memory, in KiB; 21 MiB was observed. The program's own pages do not count, because
/// their number depends on the build profile and on the page cache.
const RESIDENT_KIB_MAX: u64 = 23 << 10;

/// Cumulative activity of one thread.
#[derive(Clone, Copy, Default)]
struct Activity {
    /// CPU time from the scheduler's statistics, which count nanoseconds rather than ticks.
    processor: Duration,
    wakeups: u64,
}

fn activity(process: u32) -> BTreeMap<OsString, Activity> {
    let tasks = fs::read_dir(format!("/proc/{process}/task")).unwrap();
    let of = |task: DirEntry| {
        // A thread may have ended since it was listed.
        let text = |file| fs::read_to_string(task.path().join(file)).unwrap_or_default();
        let ran_ns = text("schedstat").split_whitespace().next().map_or(0, |ns| ns.parse().unwrap());
        let status = text("status");
        let wakeups = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        let wakeups = wakeups.map_or(0, |wakeups| wakeups.trim().parse().unwrap());
        (task.file_name(), Activity { processor: Duration::from_nanos(ran_ns), wakeups })
    };
    tasks.map(|task| of(task.unwrap())).collect()
}

/// Returns the resident anonymous memory, without the pages of the program that the loader has relocated.
fn resident_kib(process: u32) -> u64 {
    let program = fs::read_link(format!("/proc/{process}/exe")).unwrap();
    let (mut sum_kib, mut is_program) = (0, false);
    for line in fs::read_to_string(format!("/proc/{process}/smaps")).unwrap().lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["Anonymous:", kib, "kB"] if !is_program => sum_kib += kib.parse::<u64>().unwrap(),
            [first, ..] if !first.ends_with(':') => is_program = line.ends_with(program.to_str().unwrap()),
            _ => {}
        }
    }
    assert!(sum_kib > 0, "smaps has an unknown format");
    sum_kib
}

fn assert_idle(process: u32) {
    // Exclude work left over from startup.
    std::thread::sleep(Duration::from_millis(500));
    let before = activity(process);
    std::thread::sleep(OBSERVATION_TIME);
    let (mut processor, mut wakeups) = (Duration::ZERO, 0);
    for (thread, now) in activity(process) {
        let before = before.get(&thread).copied().unwrap_or_default();
        processor += now.processor.saturating_sub(before.processor);
        wakeups += now.wakeups.saturating_sub(before.wakeups);
    }
    let output = format!("{wakeups} wake-ups and {processor:?} of processor time in {OBSERVATION_TIME:?}");
    println!("{output}, {} KiB resident", resident_kib(process));
    assert!(wakeups <= WAKEUPS_MAX && processor <= CPU_MAX, "{output}");
    let resident = resident_kib(process);
    assert!(resident < RESIDENT_KIB_MAX, "{resident} KiB resident");
}

/// Measures both cases concurrently to save time.
#[test]
fn idle_node_uses_few_resources_with_or_without_a_host() {
    let (without_host, with_host) = (NodeDir::new(), NodeDir::new());
    let (without_host, with_host) = (without_host.start(), with_host.start());
    with_host.client.create_volume(&volume("ram", Backing::Memory, Some(256 << 20))).unwrap();
    with_host.target("vm", &["ram"]);
    let host = HostOptions { kato_ms: 5000, ..with_host.host("vm") };
    let mut controller = Controller::connect(&host).unwrap();
    let granted = controller.request_io_queues(4).unwrap();
    let queues: Vec<_> =
        (1..=granted).map(|qid| controller.io_queue(qid, 32, 4096, false).unwrap()).collect();
    let keep_alive = controller.keep_alive_in_background();
    std::thread::scope(|scope| {
        scope.spawn(|| assert_idle(without_host.id()));
        scope.spawn(|| assert_idle(with_host.id()));
    });
    assert_eq!(with_host.client.status().unwrap().counts.controllers, 1, "the host is still connected");
    drop(queues);
    drop(keep_alive);
    without_host.stop();
    with_host.stop();
}
