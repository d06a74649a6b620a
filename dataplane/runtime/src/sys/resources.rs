//! The resources that the machine grants this process: rlimits, cgroup v1 and v2 limits, physical memory.

use std::path::{Path, PathBuf};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::sys;

/// `CAP_IPC_LOCK`, which exempts a process from `RLIMIT_MEMLOCK`, as a bit of `CapEff`.
const CAP_IPC_LOCK: u64 = 1 << 14;

/// From this release on, Linux charges the queues of an io_uring to `RLIMIT_MEMLOCK`.
const RINGS_ARE_LOCKED_SINCE: (u32, u32) = (6, 14);

/// Address space per malloc arena under `RLIMIT_AS`, in bytes. glibc reserves 64 MiB for each arena.
const ADDRESS_SPACE_PER_ARENA_BYTES: u64 = 2 << 30;

/// Limits of this process at startup. `None` means that there is no such limit, or that it cannot be read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resources {
    /// `RLIMIT_NOFILE`.
    pub open_files: Option<u64>,
    /// Physical memory outside the hugepage pool, in bytes.
    pub physical_bytes: Option<u64>,
    /// The lowest memory limit of the cgroup and its ancestors, `memory.high` included, in bytes.
    pub cgroup_bytes: Option<u64>,
    /// Address space that is still unused under `RLIMIT_AS` and `RLIMIT_DATA`, in bytes.
    pub address_space_bytes: Option<u64>,
    /// Free hugepages of 2 MiB, in bytes. They count against neither physical nor cgroup memory.
    pub hugepage_bytes: u64,
    /// `RLIMIT_MEMLOCK` in bytes, if the kernel charges io_uring queues of this process to it.
    pub locked_bytes: Option<u64>,
    /// The lowest CPU quota of the cgroup and its ancestors, in thousandths of a core.
    pub cpu_millicores: Option<u64>,
    /// Threads that can still be started under `pids.max` and `RLIMIT_NPROC`.
    pub threads: Option<u64>,
}

impl Resources {
    /// Raises the soft limits on open files and locked memory to the hard limits, then reads all limits.
    ///
    /// Call this before the first thread starts, because it configures malloc. Under an address space limit it bounds the
    /// number of arenas, which would otherwise use up that space.
    #[must_use]
    pub fn acquire() -> Self {
        raise_soft_limit(Resource::Nofile);
        raise_soft_limit(Resource::Memlock);
        sys::disable_malloc_fast_bins();
        let resources = Self::read(Path::new("/"), |resource| getrlimit(resource).current);
        if let Some(bytes) = resources.address_space_bytes {
            sys::limit_malloc_arenas((bytes / ADDRESS_SPACE_PER_ARENA_BYTES).max(1));
        }
        resources
    }

    /// Reads the limits from `/proc` and the cgroup file systems below `root`.
    fn read(root: &Path, rlimit: impl Fn(Resource) -> Option<u64>) -> Self {
        let meminfo = text(root, "proc/meminfo");
        let status = text(root, "proc/self/status");
        let kib = |text: &str, key: &str| Some(field(text, key)?.parse::<u64>().ok()? << 10);
        let pages = |key| field(&meminfo, key).and_then(|count| count.parse::<u64>().ok()).unwrap_or(0);
        let lowest = |controller, limit: &dyn Fn(&Path) -> Option<u64>| {
            cgroups(root, controller).iter().filter_map(|directory| limit(directory)).min()
        };

        let huge_pages = pages("HugePages_Free:").saturating_sub(pages("HugePages_Rsvd:"));
        let huge_bytes =
            huge_pages * kib(&meminfo, "Hugepagesize:").filter(|size| *size == 2 << 20).unwrap_or(0);
        let huge_bytes_max = lowest("hugetlb", &|at| {
            number(at, "hugetlb.2MB.max").or_else(|| number(at, "hugetlb.2MB.limit_in_bytes"))
        });
        let unused = |limit, key| Some(rlimit(limit)?.saturating_sub(kib(&status, key).unwrap_or(0)));
        let capabilities = field(&status, "CapEff:").and_then(|bits| u64::from_str_radix(bits, 16).ok());
        let rings_are_locked = capabilities.unwrap_or(0) & CAP_IPC_LOCK == 0
            && release(&text(root, "proc/sys/kernel/osrelease")) >= Some(RINGS_ARE_LOCKED_SINCE);
        let pids = lowest("pids", &|at| {
            Some(number(at, "pids.max")?.saturating_sub(number(at, "pids.current").unwrap_or(0)))
        });
        let processes = rlimit(Resource::Nproc).filter(|_| field(&status, "Uid:") != Some("0"));
        Self {
            open_files: rlimit(Resource::Nofile),
            physical_bytes: kib(&meminfo, "MemTotal:")
                .map(|total| total.saturating_sub(kib(&meminfo, "Hugetlb:").unwrap_or(0))),
            cgroup_bytes: lowest("memory", &memory_limit),
            address_space_bytes: min_limit([
                unused(Resource::As, "VmSize:"),
                unused(Resource::Data, "VmData:"),
            ]),
            hugepage_bytes: huge_bytes.min(huge_bytes_max.unwrap_or(u64::MAX)),
            locked_bytes: rlimit(Resource::Memlock).filter(|_| rings_are_locked),
            cpu_millicores: lowest("cpu", &cpu_quota),
            threads: min_limit([pids, processes]),
        }
    }
}

/// Raises a soft limit to the hard limit. On failure, the soft limit stays in effect.
fn raise_soft_limit(resource: Resource) {
    let maximum = getrlimit(resource).maximum;
    let _ = setrlimit(resource, Rlimit { current: maximum, maximum });
}

fn min_limit<const N: usize>(limits: [Option<u64>; N]) -> Option<u64> {
    limits.into_iter().flatten().min()
}

fn text(directory: &Path, file: &str) -> String {
    std::fs::read_to_string(directory.join(file)).unwrap_or_default()
}

/// Reads a file that holds one number. "max" and "-1", which mean no limit, yield `None`.
fn number(directory: &Path, file: &str) -> Option<u64> {
    text(directory, file).trim().parse().ok()
}

/// Returns the first word after `key` on the line that starts with it.
fn field<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(key))?.split_whitespace().next()
}

fn release(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.split(|c: char| !c.is_ascii_digit()).map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

fn memory_limit(cgroup: &Path) -> Option<u64> {
    // cgroup v1 reports the limit of ancestors that a container cannot see.
    let inherited = field(&text(cgroup, "memory.stat"), "hierarchical_memory_limit").map(str::parse);
    let [max, high, v1] =
        ["memory.max", "memory.high", "memory.limit_in_bytes"].map(|file| number(cgroup, file));
    // cgroup v1 spells "no limit" as a number near 2^63.
    min_limit([max, high, v1, inherited.and_then(Result::ok)]).filter(|bytes| *bytes < 1 << 62)
}

fn cpu_quota(cgroup: &Path) -> Option<u64> {
    let (quota_us, period_us) = match text(cgroup, "cpu.max").trim().split_once(' ') {
        Some((quota, period)) => (quota.parse().ok()?, period.parse().ok()?),
        None => (number(cgroup, "cpu.cfs_quota_us")?, number(cgroup, "cpu.cfs_period_us")?),
    };
    quota_us.saturating_mul(1000).checked_div(period_us)
}

/// Returns the directories of this process's cgroup and its visible ancestors: in the v1 hierarchy of
/// `controller`, and in the v2 hierarchy.
fn cgroups(root: &Path, controller: &str) -> Vec<PathBuf> {
    let memberships = text(root, "proc/self/cgroup");
    let has_controller = |list: &str| list.split(',').any(|name| name == controller);
    let of_mount = |line: &str| {
        let (mount, file_system) = line.split_once(" - ")?;
        let mut mount = mount.split(' ').skip(3);
        let mounted = mount.next()?;
        let mount_point = mount.next()?;
        let is_v2 = match file_system.split(' ').collect::<Vec<_>>()[..] {
            ["cgroup2", ..] => true,
            ["cgroup", _, options] if has_controller(options) => false,
            _ => return None,
        };
        let own = memberships.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            (if is_v2 { controllers.is_empty() } else { has_controller(controllers) }).then_some(path)
        })?;
        // A container may have only a subtree mounted. mountinfo escapes the backslashes in systemd's names.
        let below = Path::new(own).strip_prefix(mounted.replace("\\134", "\\")).ok()?;
        let mount_point = root.join(mount_point.trim_start_matches('/'));
        Some(below.ancestors().map(|path| mount_point.join(path)).collect::<Vec<_>>())
    };
    text(root, "proc/self/mountinfo").lines().filter_map(of_mount).flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(files: &[(&str, &str)], rlimit: impl Fn(Resource) -> Option<u64>) -> Resources {
        let root = tempfile::tempdir().unwrap();
        for (path, content) in files {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content).unwrap();
        }
        Resources::read(root.path(), rlimit)
    }

    #[test]
    fn the_lowest_v2_limit_of_any_ancestor_applies() {
        let files = [
            ("proc/self/cgroup", "0::/a/b\n"),
            ("proc/self/mountinfo", "30 22 0:26 / /cg rw shared:4 - cgroup2 cgroup2 rw\n"),
            ("cg/a/b/memory.max", "9000\n"),
            ("cg/a/b/memory.high", "max\n"),
            ("cg/a/b/cpu.max", "max 100000\n"),
            ("cg/a/b/pids.max", "100\n"),
            ("cg/a/b/pids.current", "1\n"),
            ("cg/a/memory.high", "7000\n"),
            ("cg/a/cpu.max", "150000 100000\n"),
            ("cg/a/pids.max", "200\n"),
            ("cg/a/pids.current", "160\n"),
            ("cg/other/memory.max", "1\n"),
        ];
        let expected = Resources {
            cgroup_bytes: Some(7000),
            cpu_millicores: Some(1500),
            threads: Some(40),
            ..Resources::default()
        };
        assert_eq!(read(&files, |_| None), expected);
    }

    #[test]
    fn v1_limits_are_found_in_a_container_that_sees_a_subtree() {
        let mounts = "1 0 0:1 /docker/x /cg/memory ro - cgroup cgroup rw,memory\n\
                      2 0 0:2 /docker/x /cg/cpu,cpuacct ro - cgroup cgroup rw,cpu,cpuacct\n";
        let mut files = vec![
            ("proc/self/cgroup", "5:cpuset:/\n4:memory:/docker/x\n2:cpu,cpuacct:/docker/x/y\n0::/\n"),
            ("proc/self/mountinfo", mounts),
            ("cg/memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("cg/cpu,cpuacct/cpu.cfs_quota_us", "-1\n"),
            ("cg/cpu,cpuacct/cpu.cfs_period_us", "100000\n"),
        ];
        assert_eq!(read(&files, |_| None), Resources::default());
        files.extend([
            ("cg/memory/memory.stat", "cache 1\nhierarchical_memory_limit 4096\n"),
            ("cg/cpu,cpuacct/y/cpu.cfs_quota_us", "25000\n"),
            ("cg/cpu,cpuacct/y/cpu.cfs_period_us", "50000\n"),
        ]);
        let found = read(&files, |_| None);
        assert_eq!((found.cgroup_bytes, found.cpu_millicores), (Some(4096), Some(500)));
    }

    #[test]
    fn rlimits_count_only_where_the_kernel_enforces_them() {
        let meminfo = "MemTotal: 10240 kB\nHugePages_Free: 3\nHugePages_Rsvd: 1\nHugepagesize: 2048 kB\n\
                       Hugetlb: 8192 kB\n";
        let on = |status, release| {
            let files = [
                ("proc/meminfo", meminfo),
                ("proc/self/status", status),
                ("proc/sys/kernel/osrelease", release),
            ];
            read(&files, |_| Some(1 << 20))
        };
        let user = "Uid:\t1000\t1000\nVmSize:\t 24 kB\nVmData:\t 4 kB\nCapEff:\t0000000000000000\n";
        let found = on(user, "6.14.0-1-amd64\n");
        assert_eq!((found.physical_bytes, found.hugepage_bytes), (Some(2 << 20), 4 << 20));
        assert_eq!(found.address_space_bytes, Some(1000 << 10));
        assert_eq!((found.locked_bytes, found.threads), (Some(1 << 20), Some(1 << 20)));
        assert_eq!(on(user, "6.1.0\n").locked_bytes, None);
        let root = on("Uid:\t0\t0\nCapEff:\t000001ffffffffff\n", "6.14.0\n");
        assert_eq!((root.locked_bytes, root.threads), (None, None));
    }
}
