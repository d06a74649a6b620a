use super::*;

const GIB: u64 = 1 << 30;

fn server() -> Resources {
    Resources { open_files: Some(524_288), physical_bytes: Some(64 * GIB), ..Resources::default() }
}

fn cgroup(bytes: u64) -> Resources {
    Resources { cgroup_bytes: Some(bytes), ..server() }
}

fn files(limit: u64) -> Resources {
    Resources { open_files: Some(limit), ..server() }
}

fn fit(config: &str, resources: &Resources, cores: usize) -> Result<Budget, String> {
    let config = Config::parse("test.toml", config).unwrap();
    Budget::fit(&config, resources, cores, 1, 0).map_err(|reason| {
        let error = reason.into_error("start");
        format!("{}; {}", error.cause, error.hint)
    })
}

fn connections(budget: &Budget) -> (u32, u32) {
    (budget.targets.nvmeof.connections_max, budget.targets.iscsi.connections_max)
}

#[track_caller]
fn assert_says(text: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| text.contains(part)), "{parts:?} not in: {text}");
}

#[test]
fn a_large_or_unknown_machine_runs_the_defaults() {
    for (resources, map_cache_bytes) in [(server(), 4 * GIB), (Resources::default(), 256 * MIB)] {
        let budget = fit("", &resources, 64).unwrap();
        assert_eq!(budget.reduced, [""; 0]);
        assert_eq!(
            (budget.reactors, budget.buffer_bytes, budget.map_cache_bytes),
            (64, 4 * GIB, map_cache_bytes)
        );
        assert_eq!((connections(&budget), budget.api_connections), ((32768, 8192), api::CONNECTIONS_MAX));
        assert_eq!(budget.socket_buffer_bytes, None);
        assert!(budget.targets.iscsi.unsolicited_data);
        assert_eq!(budget.lane_config().scratch_bytes, LaneConfig::default().scratch_bytes);
    }
}

/// Each volume has 3 gateways, so all may use the same one. The drivers open 5 connections per controller.
#[test]
fn a_server_admits_5000_attached_volumes() {
    let TargetLimits { nvmeof, iscsi, .. } = fit("", &server(), 32).unwrap().targets;
    assert!(
        nvmeof.connections_max >= 5 * 5000 && nvmeof.controllers_max >= 5000 && iscsi.sessions_max >= 5000
    );
    assert!(nvmeof.connections_per_host_max >= 5 * 250 && iscsi.sessions_per_initiator_max >= 250);
}

#[test]
fn the_metadata_of_the_devices_is_counted() {
    let fit = |memory_gib, device_tib: u64| {
        Budget::fit(&Config::default(), &cgroup(memory_gib * GIB), 32, 12, device_tib << 40).unwrap()
    };
    let (empty, full) = (fit(64, 0), fit(64, 164));
    assert_eq!(full.planned_bytes - empty.planned_bytes, 164 * 128 * MIB);
    assert_eq!(empty.memory_volume_bytes - full.memory_volume_bytes, 164 * 128 * MIB);
    assert_eq!(full.reduced, [""; 0]);
    let small = fit(8, 164);
    assert_says(&small.reduced[0], &["metadata of", "devices' 164 TiB", "limit is 8 GiB"]);
    assert!(small.planned_bytes <= 7 * GIB);
}

#[test]
fn shard_rebuilds_and_dedup_indexes_are_counted_and_never_prevent_a_start() {
    assert_eq!(FeatureUse::of(&State::default()), FeatureUse::default());
    let features = FeatureUse { shard_rebuilds: RebuildBudget::streams_for(12), dedup_indexes: 2 };
    for (config, index_bytes) in [("", 128 * MIB), ("memory.dedup_index = \"1GiB\"", GIB)] {
        let plain = fit(config, &server(), 32).unwrap();
        let (budget, bytes) = (plain.clone().with_features(features), 12 * 48 * MIB + 2 * index_bytes);
        assert_eq!(budget.planned_bytes - plain.planned_bytes, bytes);
        assert_eq!(plain.memory_volume_bytes - budget.memory_volume_bytes, bytes);
        assert_eq!(budget.reduced, [""; 0]);
    }
    let small = fit("", &cgroup(256 * MIB), 2).unwrap().with_features(features);
    assert_says(small.reduced.last().unwrap(), &["may need 584 MiB", "limit is 256 MiB"]);
    assert!(small.planned_bytes <= 224 * MIB && small.memory_volume_bytes == 0);
}

#[test]
fn defaults_fit_every_limit_from_128_mib_and_128_files() {
    for bytes in (0..40).map(|step| (128.0 * 1.17_f64.powi(step)) as u64 * MIB) {
        for open_files in [128, 200, 256, 1024, 4096, 20_000, 1 << 30] {
            for cores in [1, 2, 7, 64, 256] {
                let resources = Resources { open_files: Some(open_files), ..cgroup(bytes) };
                let budget = fit("", &resources, cores).unwrap();
                let (nvme, iscsi) = connections(&budget);
                let (hosts, reactors) = (u64::from(nvme + iscsi), budget.reactors as u64);
                let slab =
                    PoolPlan::for_bytes((budget.buffer_bytes / reactors) as usize).total_bytes() as u64;
                let sockets = 2 * u64::from(budget.socket_buffer_bytes.unwrap_or(0));
                let peak = PROCESS_BYTES
                    + (reactors + CONTROL_REACTORS) * REACTOR_BYTES
                    + reactors * 2 * slab
                    + budget.map_cache_bytes
                    + hosts * (CONNECTION_BYTES + sockets)
                    + budget.memory_volume_bytes;
                assert!(peak < bytes, "{budget:?}");
                let descriptors = PROCESS_FILES
                    + (reactors + CONTROL_REACTORS) * REACTOR_FILES
                    + budget.disks_max * DISK_FILES
                    + budget.api_connections as u64
                    + hosts;
                assert!(descriptors <= open_files && budget.disks_max > 8, "{budget:?}");
                let nvmeof = &budget.targets.nvmeof;
                assert!(4 * (u32::from(nvmeof.io_queues_max) + 1) <= nvme && nvmeof.io_queues_max > 0);
                assert!(u32::from(nvmeof.controllers_max) <= nvme / 2, "discovery could take all");
                assert!(iscsi >= 8 && budget.targets.iscsi.unauthenticated_per_address_max < iscsi);
            }
        }
    }
}

#[test]
fn a_small_container_shrinks_everything_and_says_so() {
    let budget = fit("", &cgroup(256 * MIB), 64).unwrap();
    assert_eq!((budget.reactors, budget.buffer_bytes, budget.map_cache_bytes), (4, 32 * MIB, 16 * MIB));
    assert_eq!(budget.lane_config().scratch_bytes, 8 << 20);
    assert_eq!(budget.socket_buffer_bytes, Some(SOCKET_BUFFER_BYTES));
    assert!(!budget.targets.iscsi.unsolicited_data);
    let reduced = budget.reduced.join("\n");
    assert_says(&reduced, &["4 of 64 cores", "memory.buffers is 32 MiB", "cgroup's memory limit is 256 MiB"]);
}

#[test]
fn explicit_sizes_are_honoured_or_rejected() {
    let config = "memory.buffers = \"256MiB\"";
    let budget = fit(config, &cgroup(680 * MIB), 2).unwrap();
    assert_eq!(budget.buffer_bytes, 256 * MIB);
    assert!(budget.map_cache_bytes < 680 * MIB / 16, "the automatic size gives way");
    let error = fit(config, &cgroup(512 * MIB), 2).unwrap_err();
    assert_says(&error, &["limit is 512 MiB", "memory.buffers = 256 MiB", "lower or remove memory.buffers"]);
    let in_hugepages = Resources { hugepage_bytes: 512 * MIB, ..cgroup(512 * MIB) };
    fit(config, &in_hugepages, 2).unwrap();
    let error =
        fit(config, &Resources { address_space_bytes: Some(512 * MIB), ..in_hugepages }, 2).unwrap_err();
    assert_says(&error, &["address space"]);
    assert_says(
        &fit("memory.map_cache = \"64GiB\"", &server(), 2).unwrap_err(),
        &["machine's memory is 64 GiB"],
    );
}

#[test]
fn hopeless_limits_are_rejected() {
    assert_says(&fit("", &cgroup(64 * MIB), 2).unwrap_err(), &["limit is 64 MiB", "needs", "more memory"]);
    assert_says(&fit("", &files(64), 2).unwrap_err(), &["open files is 64", "LimitNOFILE"]);
    assert_says(
        &fit("", &Resources { threads: Some(8), ..server() }, 2).unwrap_err(),
        &["pids.max", "needs 17"],
    );
    let locked = Resources { locked_bytes: Some(64 << 10), ..server() };
    assert_says(&fit("", &locked, 2).unwrap_err(), &["locked memory", "64 KiB"]);
}

#[test]
fn connections_get_the_descriptors_that_are_left() {
    let budget = fit("", &files(4096), 2).unwrap();
    let (nvme, iscsi) = connections(&budget);
    assert!(nvme > 2500 && iscsi > 800, "{budget:?}");
    assert_says(
        &budget.reduced[0],
        &["nvmeof.limits.max_connections", "instead of 32768", "open files is 4096"],
    );
    assert!(connections(&fit("iscsi.listen = []", &files(4096), 2).unwrap()).0 > nvme + iscsi);
    let few = "[nvmeof.limits]\nmax_connections = 100\nmax_connections_per_host = 100";
    assert_eq!(connections(&fit(few, &files(4096), 2).unwrap()), (100, nvme + iscsi - 100));

    let many_images = Budget::fit(&Config::default(), &files(4096), 2, 1000, 0).unwrap();
    assert!(connections(&many_images).0 < 1200);
    assert!(many_images.check_disk(1000).is_ok() && budget.check_disk(1000).is_err());
}

#[test]
fn vhost_takes_its_descriptors_from_the_other_targets() {
    let config = "vhost.directory = \"/run/v\"";
    let large = fit(config, &server(), 32).unwrap();
    assert_eq!((large.targets.vhost_descriptors, connections(&large)), (144 << 10, (32768, 8192)));
    assert_eq!(large.reduced, [""; 0]);

    let (with, without) = (fit(config, &files(4096), 2).unwrap(), fit("", &files(4096), 2).unwrap());
    let used = |budget: &Budget| {
        let (nvme, iscsi) = connections(budget);
        u64::from(nvme + iscsi) + budget.targets.vhost_descriptors + budget.disks_max * DISK_FILES
    };
    assert!(with.targets.vhost_descriptors > 1700 && without.targets.vhost_descriptors == 0);
    assert_eq!(used(&with) + with.reactors as u64, used(&without));
    assert_says(&with.reduced[0], &["vhost-user-blk has", "open files is 4096"]);
}

#[test]
fn the_page_tables_for_guests_take_a_sixteenth_of_the_memory() {
    let small_machine = Resources { physical_bytes: Some(4 * GIB), ..server() };
    for resources in [small_machine, cgroup(4 * GIB)] {
        let budget = fit("vhost.directory = \"/run/v\"", &resources, 2).unwrap();
        assert_eq!(budget.targets.vhost_mapped_bytes / 512, 4 * GIB / 16);
    }
}

#[test]
fn guests_and_the_node_together_fit_into_a_limited_address_space() {
    let config = "vhost.directory = \"/run/v\"";
    for bytes in [GIB, 8 * GIB, 256 * GIB] {
        let budget = fit(config, &Resources { address_space_bytes: Some(bytes), ..server() }, 2).unwrap();
        assert_eq!(budget.targets.vhost_mapped_bytes, bytes / 2);
        assert!(budget.planned_bytes + budget.memory_volume_bytes <= bytes / 2);
        assert_says(&budget.reduced[0], &["vhost-user-blk maps at most", "ulimit -v"]);
    }
}

#[test]
fn a_node_starts_with_all_the_disks_that_it_accepted() {
    for limit in [256, 1024, 4096] {
        let resources = Resources { open_files: Some(limit), ..server() };
        let mut disks = 0;
        for _restart in 0..100 {
            disks = Budget::fit(&Config::default(), &resources, 1, disks, 0).unwrap().disks_max as usize;
        }
    }
}

#[test]
fn reactors_follow_the_cpu_quota_and_the_limits_on_threads_and_locked_memory() {
    let reactors = |resources: Resources| fit("", &resources, 16).unwrap().reactors;
    let quota = |millicores| Resources { cpu_millicores: Some(millicores), ..server() };
    assert_eq!([500, 2500, 64_000].map(|millicores| reactors(quota(millicores))), [1, 2, 16]);
    assert_eq!(reactors(Resources { locked_bytes: Some(2 * MIB), ..server() }), 3);
    let threads = Resources { threads: Some(32), ..server() };
    let budget = fit("", &threads, 16).unwrap();
    assert_eq!((budget.reactors, budget.ring_workers_max), (4, Some(2)));

    assert_says(&fit("reactors.cores = 8", &threads, 8).unwrap_err(), &["needs 52", "lower reactors.cores"]);
    assert_says(&fit("reactors.cores = 8", &quota(2000), 8).unwrap().reduced[0], &["throttled", "200 %"]);
    let spinning = "reactors.cores = 8\nreactors.spin = \"always\"";
    assert_says(&fit(spinning, &quota(2000), 8).unwrap_err(), &["CPU quota", "spin"]);
}

#[test]
fn memory_volumes_share_what_is_left() {
    let budget = fit("", &cgroup(GIB), 2).unwrap();
    assert!(budget.check_memory_volume(128 * MIB, 0).is_ok());
    assert!(budget.check_memory_volume(128 * MIB, 256 * MIB).is_err());
    assert!(budget.check_memory_volume(u64::MAX, 1).is_err());
}
