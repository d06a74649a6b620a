//! Devices: files direct and cached, block devices, memory and null; their limits and their failures.

use std::future::poll_fn;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::task::Poll;
use std::time::{Duration, Instant};

use ashlar_env::buf::{Buf, BufMut, PoolPlan};
use ashlar_env::disk::{Disk, DiskError, Durability};
use ashlar_env::units::ByteRange;
use ashlar_env::{Env, Spawn};
use ashlar_runtime::{
    BufferRegistration, Device, OpenDevice, OpenError, OpenOptions, ReactorEnv, Runtime, RuntimeConfig, Spin,
};

use crate::common::{SHORT, runtime};

const MIB: u64 = 1 << 20;
const CACHED: OpenOptions =
    OpenOptions { read_only: false, direct: false, block_bytes_max: 4096, passthrough: false };
const READ_ONLY: OpenOptions =
    OpenOptions { read_only: true, direct: true, block_bytes_max: 4096, passthrough: false };

/// Reports why a test is skipped. In the gate this is a failure, because a skip would go unnoticed there.
fn skip(reason: &str) {
    assert!(std::env::var_os("ASHLAR_GATE").is_none(), "{reason}, but the gate must not skip this test");
    eprintln!("not tested: {reason}");
}

/// Creates a directory on a disk rather than on tmpfs, so that direct I/O can work.
fn temp_dir() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

fn filled(env: &ReactorEnv, len: usize, byte: u8) -> BufMut {
    let mut buf = env.buffers().try_alloc(len).unwrap();
    buf.fill(byte);
    buf
}

async fn read(env: &ReactorEnv, disk: &Device, start: u64, len: usize) -> Result<Vec<u8>, DiskError> {
    let buf = disk.read(start, filled(env, len, 0xee)).await?;
    Ok(buf.to_vec())
}

async fn write(env: &ReactorEnv, disk: &Device, start: u64, len: usize, byte: u8) -> Result<(), DiskError> {
    disk.write(start, filled(env, len, byte).freeze(), Durability::Cached).await
}

/// Runs `test` on a reactor with the device.
fn with<T, F>(device: OpenDevice, test: impl FnOnce(ReactorEnv, Device) -> F + Send + 'static) -> T
where
    T: Send + 'static,
    F: Future<Output = T> + 'static,
{
    let runtime = runtime::<()>(1, SHORT);
    let reply = runtime.reactors()[0].call(|env, _| async move {
        let disk = device.attach(&env).unwrap();
        test(env, disk).await
    });
    reply.wait().unwrap()
}

/// Checks the behaviour required of every device that stores data.
async fn check_data_path(env: ReactorEnv, disk: Device) {
    let info = disk.info();
    let block = info.block_bytes as usize;
    assert_eq!(info.size_bytes, 4 * MIB);
    assert!(!info.read_only && block.is_power_of_two() && info.physical_block_bytes >= info.block_bytes);
    // Unwritten blocks read as zeros.
    assert_eq!(read(&env, &disk, 0, 4096).await.unwrap(), [0; 4096]);
    // Writes leave adjacent blocks intact. FUA and buffers that are misaligned in memory work.
    write(&env, &disk, 4096, 8192, 1).await.unwrap();
    disk.write(8192, filled(&env, 4096, 2).freeze(), Durability::Fua).await.unwrap();
    let mut odd = env.buffers().try_alloc(block + 100).unwrap();
    odd.fill(3);
    disk.write(4096, odd.freeze().slice(72, block), Durability::Cached).await.unwrap();
    let got = read(&env, &disk, 0, 16384).await.unwrap();
    let expected = [(4096, 0), (block, 3), (4096 - block, 1), (4096, 2), (4096, 0)];
    let expected: Vec<u8> = expected.into_iter().flat_map(|(len, byte)| vec![byte; len]).collect();
    assert!(got == expected);
    disk.flush().await.unwrap();
    // The last block is there, the one after it is not.
    write(&env, &disk, 4 * MIB - block as u64, block, 4).await.unwrap();
    assert_eq!(read(&env, &disk, 4 * MIB - block as u64, block).await.unwrap(), vec![4; block]);
    for (start, len) in
        [(4 * MIB, block), (4 * MIB - block as u64, 2 * block), (u64::MAX - 511, 512), (1, block)]
    {
        assert_eq!(write(&env, &disk, start, len, 5).await, Err(DiskError::OutOfRange));
        assert_eq!(read(&env, &disk, start, len).await, Err(DiskError::OutOfRange));
    }
    // Write zeroes, with and without deallocation, over more than one buffer and at odd offsets.
    for free in [true, false] {
        write(&env, &disk, MIB, MIB as usize, 6).await.unwrap();
        let range = ByteRange { start: MIB + block as u64, len: 2 * MIB };
        disk.write_zeroes(range, free, Durability::Fua).await.unwrap();
        let got = read(&env, &disk, MIB, MIB as usize).await.unwrap();
        assert!(got[..block].iter().all(|&byte| byte == 6) && got[block..].iter().all(|&byte| byte == 0));
    }
    if info.discard_zeroes {
        write(&env, &disk, 0, 65536, 7).await.unwrap();
        disk.discard(ByteRange { start: 4096, len: 32768 }).await.unwrap();
        let got = read(&env, &disk, 0, 65536).await.unwrap();
        assert!(got[4096..36864].iter().all(|&byte| byte == 0));
        assert!(got[..4096].iter().chain(&got[36864..]).all(|&byte| byte == 7));
    }
    disk.flush().await.unwrap();
}

#[test]
fn memory_and_file_disks_store_data() {
    let dir = temp_dir();
    for (name, options) in [("direct", OpenOptions::default()), ("cached", CACHED)] {
        let path = dir.path().join(name);
        let device = OpenDevice::create(&path, 4 * MIB, options).unwrap();
        with(device, check_data_path);
        let bytes = std::fs::read(&path).unwrap();
        assert_eq!(bytes.len() as u64, 4 * MIB);
        assert_eq!(bytes[0], 7, "the data is in the file");
    }
    let runtime = runtime::<()>(1, SHORT);
    let memory = runtime.reactors()[0].call(|env, _| check_data_path(env, Device::memory(4 * MIB)));
    memory.wait().unwrap();
}

#[test]
fn a_tmpfs_file_is_read_and_written_synchronously() {
    let Ok(dir) = tempfile::tempdir_in("/dev/shm") else {
        skip("there is no /dev/shm");
        return;
    };
    let path = dir.path().join("image");
    let device = OpenDevice::create(&path, 4 * MIB, OpenOptions::default()).unwrap();
    with(device.clone(), check_data_path);
    with(device, move |env, disk| async move {
        write(&env, &disk, 4096, 4096, 5).await.unwrap();
        assert_eq!(read(&env, &disk, 4096, 4096).await.unwrap(), [5; 4096]);
        let mut out = [0; 4096];
        assert!(disk.is_memory() && disk.read_now(4096, &mut out) && out == [5; 4096]);
        assert!(!disk.read_now(4 * MIB, &mut out), "beyond the end");
        assert_eq!(env.stats().disk_submitted.get(), 0, "no operation went through io_uring");
        // Errors are reported as for any other file.
        std::fs::OpenOptions::new().write(true).open(&path).unwrap().set_len(MIB).unwrap();
        assert!(!disk.read_now(2 * MIB, &mut out));
        let error = read(&env, &disk, 2 * MIB, 4096).await.unwrap_err();
        assert!(matches!(&error, DiskError::Medium(cause) if cause.contains("truncated")), "{error}");
    });
}

#[test]
fn io_works_with_registered_buffers() {
    let dir = temp_dir();
    let device = OpenDevice::create(&dir.path().join("image"), 4 * MIB, OpenOptions::default()).unwrap();
    let config = RuntimeConfig {
        cores: vec![0, 0],
        buffer_bytes: 1 << 20,
        register: BufferRegistration::Always,
        ..RuntimeConfig::default()
    };
    let runtime = Runtime::<()>::start(config).unwrap();
    for reactor in runtime.reactors() {
        let device = device.clone();
        let reply = reactor.call(|env, _| async move {
            let disk = device.attach(&env).unwrap();
            disk.write_zeroes(ByteRange { start: 0, len: 4 * MIB }, true, Durability::Cached).await.unwrap();
            check_data_path(env.clone(), disk.clone()).await;
            let internal = env.pool(PoolPlan { limits: [1, 0, 0, 0, 0] });
            let mut data = internal.alloc(4096).await;
            assert!(data.slab() >= Some(2), "internal slabs are numbered after the host slabs");
            data.fill(9);
            disk.write(4096, data.freeze(), Durability::Cached).await.unwrap();
            assert_eq!(disk.read(4096, internal.alloc(4096).await).await.unwrap()[..], [9; 4096]);
        });
        reply.wait().unwrap();
    }
}

#[test]
fn more_operations_than_slots_all_complete() {
    let dir = temp_dir();
    let device = OpenDevice::create(&dir.path().join("image"), 4 * MIB, OpenOptions::default()).unwrap();
    let config = RuntimeConfig { ring_depth: 4, buffer_bytes: 8 << 20, ..RuntimeConfig::default() };
    let runtime = Runtime::<()>::start(config).unwrap();
    let reply = runtime.reactors()[0].call(|env, _| async move {
        let disk = device.attach(&env).unwrap();
        let left = std::rc::Rc::new(std::cell::Cell::new(200));
        for at in 0..200_u64 {
            let (disk, left, task_env) = (disk.clone(), left.clone(), env.clone());
            env.spawn(async move {
                write(&task_env, &disk, at * 4096, 4096, at as u8).await.unwrap();
                assert_eq!(read(&task_env, &disk, at * 4096, 4096).await.unwrap(), [at as u8; 4096]);
                left.set(left.get() - 1);
            });
        }
        while left.get() > 0 {
            ashlar_env::spawn::yield_now().await;
        }
        (env.stats().disk_waited.get(), env.stats().disk_submitted.get())
    });
    let (waited, submitted) = reply.wait().unwrap();
    assert!(waited > 0);
    assert_eq!(submitted, 400);
}

#[test]
fn dropping_futures_cancels_no_submitted_write_and_loses_no_waiter() {
    let dir = temp_dir();
    let device = OpenDevice::create(&dir.path().join("image"), 4 * MIB, OpenOptions::default()).unwrap();
    let config =
        RuntimeConfig { ring_depth: 2, buffer_bytes: 1 << 20, spin: Spin::NEVER, ..RuntimeConfig::default() };
    let runtime = Runtime::<()>::start(config).unwrap();
    let reply = runtime.reactors()[0].call(|env, _| async move {
        let disk = device.attach(&env).unwrap();
        let mut futures: Vec<_> = (0..8_u64)
            .map(|at| {
                let data = filled(&env, 4096, 1 + at as u8).freeze();
                Box::pin(disk.write(at * 4096, data, Durability::Cached))
            })
            .collect();
        poll_fn(|cx| {
            for future in &mut futures {
                assert!(future.as_mut().poll(cx).is_pending());
            }
            Poll::Ready(())
        })
        .await;
        let free = env.buffers().free_count();
        // 2 are in the kernel and 6 wait for a slot. Only the last future is retained.
        let last = futures.pop().unwrap();
        drop(futures);
        last.await.unwrap();
        let got = read(&env, &disk, 0, 8 * 4096).await.unwrap();
        assert_eq!((got[0], got[4096], got[7 * 4096]), (1, 2, 8));
        assert_eq!(env.buffers().free_count(), free + 8, "all buffers are freed");
    });
    reply.wait().unwrap();
}

#[test]
fn a_busy_polling_reactor_sleeps_while_kernel_workers_run() {
    let Some(fs) = ScratchFs::mount() else { return };
    let device = OpenDevice::create(&fs.path().join("disk"), MIB, OpenOptions::default()).unwrap();
    let runtime = runtime::<()>(1, Spin::Always);
    let reactor = &runtime.reactors()[0];
    // Otherwise the operation could complete before the reactor is idle.
    fs.freeze();
    let discarded = reactor.call(|env, _| async move {
        device.attach(&env).unwrap().discard(ByteRange { start: 0, len: MIB }).await
    });
    let until = Instant::now() + Duration::from_secs(30);
    while reactor.stats().parks.get() == 0 && Instant::now() < until {
        std::thread::sleep(Duration::from_millis(1));
    }
    let parks = reactor.stats().parks.get();
    fs.thaw();
    discarded.wait().unwrap().unwrap();
    // Kernel workers may need its core, and the scheduler would preempt it only after milliseconds.
    assert!(parks > 0, "it never slept");
}

#[test]
fn read_and_write_futures_are_eager_and_small() {
    let dir = temp_dir();
    let device = OpenDevice::create(&dir.path().join("image"), 4 * MIB, OpenOptions::default()).unwrap();
    let config = RuntimeConfig { buffer_bytes: 1 << 20, ..RuntimeConfig::default() };
    let runtime = Runtime::<()>::start(config).unwrap();
    let reply = runtime.reactors()[0].call(|env, _| async move {
        let disk = device.attach(&env).unwrap();
        let free = env.buffers().free_count();
        let polled_late = disk.write(0, filled(&env, 4096, 7).freeze(), Durability::Cached);
        let never_polled = disk.read(8192, filled(&env, 4096, 0));
        // Every enclosing future contains and moves these futures.
        assert!(size_of_val(&polled_late) <= 48 && size_of_val(&never_polled) <= 48);
        write(&env, &disk, 4096, 4096, 8).await.unwrap();
        assert_eq!(env.stats().disk_submitted.get(), 3);
        drop(never_polled);
        polled_late.await.unwrap();
        assert_eq!(read(&env, &disk, 0, 4096).await.unwrap(), [7; 4096]);
        while env.buffers().free_count() < free {
            ashlar_env::spawn::yield_now().await;
        }
    });
    reply.wait().unwrap();
}

#[test]
fn shutdown_drains_submitted_operations() {
    let dir = temp_dir();
    let path = dir.path().join("image");
    let device = OpenDevice::create(&path, 4 * MIB, OpenOptions::default()).unwrap();
    let runtime = runtime::<()>(1, SHORT);
    let (began, begun) = std::sync::mpsc::channel();
    runtime.reactors()[0]
        .spawn(move |env, _| async move {
            let disk = device.attach(&env).unwrap();
            let mut writing = Box::pin(write(&env, &disk, 0, 1 << 20, 9));
            poll_fn(|cx| {
                assert!(writing.as_mut().poll(cx).is_pending());
                Poll::Ready(())
            })
            .await;
            began.send(()).unwrap();
            writing.await.unwrap();
        })
        .unwrap();
    begun.recv().unwrap();
    runtime.shutdown();
    assert!(std::fs::read(&path).unwrap()[..1 << 20].iter().all(|&byte| byte == 9));
}

#[test]
fn a_resize_preserves_data_and_truncates_the_rest() {
    let dir = temp_dir();
    let path = dir.path().join("image");
    let device = OpenDevice::create(&path, 4 * MIB, OpenOptions::default()).unwrap();
    let test = |env: ReactorEnv, disk: Device| async move {
        write(&env, &disk, 0, 4096, 1).await.unwrap();
        write(&env, &disk, 2 * MIB, 4096, 2).await.unwrap();
        disk.resize(8 * MIB).await.unwrap();
        assert_eq!(disk.info().size_bytes, 8 * MIB);
        write(&env, &disk, 8 * MIB - 4096, 4096, 3).await.unwrap();
        disk.resize(MIB).await.unwrap();
        assert_eq!(read(&env, &disk, MIB, 4096).await, Err(DiskError::OutOfRange));
        disk.resize(4 * MIB).await.unwrap();
        assert_eq!(read(&env, &disk, 2 * MIB, 4096).await.unwrap(), [0; 4096]);
        assert_eq!(read(&env, &disk, 0, 4096).await.unwrap(), [1; 4096]);
        assert_eq!(disk.resize(1000).await, Err(DiskError::OutOfRange));
    };
    with(device, test);
    assert_eq!(std::fs::metadata(&path).unwrap().len(), 4 * MIB);
    let runtime = runtime::<()>(1, SHORT);
    runtime.reactors()[0].call(move |env, _| test(env, Device::memory(4 * MIB))).wait().unwrap();
}

#[test]
fn a_hole_takes_no_space() {
    let dir = temp_dir();
    let path = dir.path().join("image");
    let device = OpenDevice::create(&path, 4 * MIB, OpenOptions::default()).unwrap();
    let can_discard = with(device, |env, disk| async move {
        for at in 0..4 {
            write(&env, &disk, at * MIB, MIB as usize, 1).await.unwrap();
        }
        disk.flush().await.unwrap();
        disk.discard(ByteRange { start: 0, len: 4 * MIB }).await.unwrap();
        disk.flush().await.unwrap();
        disk.info().discard_granularity_bytes > 0
    });
    use std::os::unix::fs::MetadataExt;
    let used_bytes = std::fs::metadata(&path).unwrap().blocks() * 512;
    assert!(!can_discard || used_bytes < MIB, "{used_bytes} bytes are still allocated");
}

#[test]
fn only_written_ranges_of_a_file_are_allocated() {
    let dir = temp_dir();
    let path = dir.path().join("image");
    std::fs::write(&path, []).unwrap();
    std::fs::OpenOptions::new().write(true).open(&path).unwrap().set_len(16 << 20).unwrap();
    let device = OpenDevice::open(&path, OpenOptions::default()).unwrap();
    with(device, async |env: ReactorEnv, disk: Device| {
        write(&env, &disk, 4 << 20, 64 << 10, 7).await.unwrap();
        let found = disk.allocation(ByteRange { start: 1 << 20, len: 15 << 20 }).await.unwrap();
        let found: Vec<_> =
            found.iter().map(|extent| (extent.range.start, extent.range.len, extent.allocated)).collect();
        // File systems that do not report holes show everything as data.
        let holes = [
            (1 << 20, 3 << 20, false),
            (4 << 20, 64 << 10, true),
            ((4 << 20) + (64 << 10), (12 << 20) - (64 << 10), false),
        ];
        assert!(found == holes || found == [(1 << 20, 15 << 20, true)], "{found:?}");
        assert!(disk.allocation(ByteRange { start: 16 << 20, len: 4096 }).await.is_err());
    });
}

#[test]
fn an_externally_truncated_file_is_an_error_not_zeros() {
    for options in [OpenOptions::default(), CACHED] {
        let dir = temp_dir();
        let path = dir.path().join("image");
        let device = OpenDevice::create(&path, 4 * MIB, options).unwrap();
        with(device, move |env, disk| async move {
            std::fs::OpenOptions::new().write(true).open(&path).unwrap().set_len(MIB).unwrap();
            let error = read(&env, &disk, 2 * MIB, 4096).await.unwrap_err();
            assert!(matches!(&error, DiskError::Medium(cause) if cause.contains("truncated")), "{error}");
            let error = read(&env, &disk, MIB - 4096, 8192).await.unwrap_err();
            assert!(matches!(&error, DiskError::Medium(_)), "{error}");
            assert!(read(&env, &disk, MIB - 4096, 4096).await.is_ok());
        });
    }
}

/// A loop device over a file, for as long as this value lives.
struct Loop {
    path: PathBuf,
    _dir: tempfile::TempDir,
}

impl Loop {
    fn new(size_bytes: u64) -> Option<Self> {
        let dir = temp_dir();
        let backing = dir.path().join("backing");
        std::fs::File::create(&backing).unwrap().set_len(size_bytes).unwrap();
        let set_up =
            Command::new("losetup").args(["--find", "--show", "--direct-io=on"]).arg(&backing).output();
        match set_up {
            Ok(output) if output.status.success() => {
                let path = PathBuf::from(String::from_utf8(output.stdout).unwrap().trim());
                Some(Self { path, _dir: dir })
            }
            _ => {
                skip("loop devices need root");
                None
            }
        }
    }
}

impl Drop for Loop {
    fn drop(&mut self) {
        let _ = Command::new("losetup").arg("--detach").arg(&self.path).status();
    }
}

/// An ext4 file system on a loop device, mounted for as long as this value lives.
struct ScratchFs {
    dir: tempfile::TempDir,
    _device: Loop,
}

impl ScratchFs {
    fn mount() -> Option<Self> {
        let (device, dir) = (Loop::new(16 * MIB)?, temp_dir());
        assert!(Command::new("mkfs.ext4").arg("-q").arg(&device.path).status().unwrap().success());
        assert!(Command::new("mount").arg(&device.path).arg(dir.path()).status().unwrap().success());
        Some(Self { dir, _device: device })
    }

    fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Blocks every change to the file system until [`Self::thaw`].
    fn freeze(&self) {
        assert!(Command::new("fsfreeze").arg("--freeze").arg(self.path()).status().unwrap().success());
    }

    fn thaw(&self) {
        let _ = Command::new("fsfreeze").arg("--unfreeze").arg(self.path()).output();
    }
}

impl Drop for ScratchFs {
    fn drop(&mut self) {
        self.thaw();
        // The kernel releases a stopped reactor's files some time later.
        let _ = Command::new("umount").arg("--lazy").arg(self.path()).status();
    }
}

/// Reopens a device that a reactor used. The kernel releases it some time after the reactor stops.
fn reopen(path: &Path, options: OpenOptions) -> OpenDevice {
    let until = Instant::now() + Duration::from_secs(30);
    loop {
        match OpenDevice::open(path, options) {
            Err(OpenError::InUse { .. }) if Instant::now() < until => {
                std::thread::sleep(Duration::from_millis(5));
            }
            opened => return opened.unwrap(),
        }
    }
}

#[test]
fn a_block_device_stores_data_and_is_opened_exclusively() {
    let Some(device) = Loop::new(4 * MIB) else { return };
    let open = OpenDevice::open(&device.path, OpenOptions::default()).unwrap();
    let twice = OpenDevice::open(&device.path, OpenOptions::default());
    assert!(matches!(twice, Err(OpenError::InUse { .. })), "{twice:?}");
    with(open, |env, disk| async move {
        check_data_path(env, disk.clone()).await;
        assert_eq!(disk.resize(64 * MIB).await, Err(DiskError::OutOfRange));
        disk.resize(2 * MIB).await.unwrap();
        assert_eq!(disk.info().size_bytes, 2 * MIB);
    });
    let reader = reopen(&device.path, READ_ONLY);
    with(reader, |env, disk| async move {
        assert!(disk.info().read_only);
        assert_eq!(read(&env, &disk, 0, 4096).await.unwrap(), [7; 4096]);
        assert_eq!(write(&env, &disk, 0, 4096, 1).await, Err(DiskError::ReadOnly));
    });
}

#[test]
fn an_image_is_served_by_one_process_at_a_time() {
    let dir = temp_dir();
    let path = dir.path().join("image");
    let device = OpenDevice::create(&path, MIB, OpenOptions::default()).unwrap();
    assert!(matches!(OpenDevice::open(&path, OpenOptions::default()), Err(OpenError::InUse { .. })));
    assert!(matches!(OpenDevice::open(&path, READ_ONLY), Err(OpenError::InUse { .. })));
    drop(device);
    let readers = [reopen(&path, READ_ONLY), reopen(&path, READ_ONLY)];
    assert!(matches!(OpenDevice::open(&path, OpenOptions::default()), Err(OpenError::InUse { .. })));
    drop(readers);
    reopen(&path, OpenOptions::default());
}

#[test]
fn a_failed_open_reports_the_cause_and_changes_nothing() {
    let dir = temp_dir();
    let at = |name: &str| dir.path().join(name);
    let open = |path: &Path| OpenDevice::open(path, OpenOptions::default());
    assert!(matches!(open(&at("missing")), Err(OpenError::NotFound { .. })));
    assert!(!at("missing").exists());
    assert!(matches!(open(dir.path()), Err(OpenError::NotADisk { .. })));
    assert!(matches!(open(Path::new("/dev/null")), Err(OpenError::NotADisk { .. })));
    std::fs::write(at("tiny"), [1; 100]).unwrap();
    let tiny = open(&at("tiny"));
    assert!(matches!(tiny, Err(OpenError::TooSmall { size_bytes: 100, .. })), "{tiny:?}");
    let exists = OpenDevice::create(&at("tiny"), MIB, OpenOptions::default());
    assert!(matches!(exists, Err(OpenError::Exists { .. })));
    assert_eq!(std::fs::read(at("tiny")).unwrap(), [1; 100]);
    let too_small = OpenDevice::create(&at("none"), 0, OpenOptions::default());
    assert!(matches!(too_small, Err(OpenError::TooSmall { .. })));
    assert!(!at("none").exists(), "a partly created file is removed");
    // A size that is no multiple of a block is used up to the last whole one.
    std::fs::write(at("odd"), [1; 1000]).unwrap();
    assert_eq!(open(&at("odd")).unwrap().size_bytes(), 512);
}

#[test]
fn a_full_file_system_does_not_latch_the_device() {
    // A file system of its own that fills up: only root can mount one.
    let dir = temp_dir();
    let mounted = Command::new("mount")
        .args(["-t", "tmpfs", "-o", "size=1m", "tmpfs"])
        .arg(dir.path())
        .status()
        .is_ok_and(|status| status.success());
    if !mounted {
        skip("mounting a file system needs root");
        return;
    }
    let device = OpenDevice::create(&dir.path().join("image"), 4 * MIB, OpenOptions::default()).unwrap();
    let result = std::panic::catch_unwind(|| {
        with(device, |env, disk| async move {
            let mut full = Ok(());
            for at in 0..4 {
                full = full.and(write(&env, &disk, at * MIB, MIB as usize, 1).await);
            }
            assert_eq!(full, Err(DiskError::NoSpace));
            disk.discard(ByteRange { start: 0, len: 4 * MIB }).await.unwrap();
            write(&env, &disk, 0, 4096, 2).await.unwrap();
            disk.flush().await.unwrap();
        });
    });
    Command::new("umount").arg(dir.path()).status().unwrap();
    result.unwrap();
}

#[test]
fn the_null_disk_discards_writes_and_reads_zeros() {
    let runtime = runtime::<()>(1, SHORT);
    let reply = runtime.reactors()[0].call(|env, _| async move {
        let disk = Device::null(MIB + 100);
        assert_eq!(disk.info().size_bytes, MIB);
        assert!(disk.share().is_none());
        write(&env, &disk, 0, 4096, 1).await.unwrap();
        assert_eq!(read(&env, &disk, 0, 4096).await.unwrap(), [0; 4096]);
        disk.write(MIB - 512, Buf::zeroes(512), Durability::Fua).await.unwrap();
        assert_eq!(write(&env, &disk, MIB, 512, 1).await, Err(DiskError::OutOfRange));
    });
    reply.wait().unwrap();
}
