//! Runs the disk conformance suite on a file, a block device or a VFIO-bound NVMe controller
//! (`pci:0000:3b:00.0`), and prints the backend that was used.
//!
//! `cargo run -p ashlar-runtime --example conformance PATH...` (destroys the devices' contents)
//!
//! With `--block` first, kernel NVMe disks are accessed as block devices instead of by passthrough.
//!
//! With `registers SECONDS PATH...`, tests local devices that are paths to the same zeroed volume: a read on
//! any path must see the writes of all paths.

mod registers;

use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use ashlar_env::disk::Durability;
use ashlar_env::join::join;
use ashlar_env::{Clock, Disk, Env, Spawn};
use ashlar_runtime::{
    Backend, BufferRegistration, OpenDevice, OpenOptions, ReactorEnv, Runtime, RuntimeConfig, Spin,
};
use ashlar_sim::conformance::disk;

/// The number and size of the blocks that a second reactor reads concurrently.
const SHARED_READ_BLOCKS: u64 = 64;
const BLOCK_BYTES: usize = 4096;
/// The size of each reactor's host buffer pool. The process never unmaps buffers, so the total over all tests
/// must fit in the hugepages of a machine without an IOMMU.
const BUFFER_BYTES: usize = 16 << 20;

/// About as long as a controller takes to stop.
const STOPPING: Duration = Duration::from_millis(50);

/// Opens a device, with io_uring passthrough if it is requested and usable.
fn open(path: &str, passthrough: bool) -> Result<OpenDevice, String> {
    let options = OpenOptions { passthrough, ..OpenOptions::default() };
    OpenDevice::open(Path::new(path), options).map_err(|error| error.to_string())
}

fn run(open: OpenDevice, path: &str, spin: Spin) -> Result<Backend, String> {
    let backend = open.backend();
    if let Some(reason) = open.fallback_reason() {
        println!("{path}: {backend} (fallback reason: {reason})");
    }
    // Test both registered and unregistered buffers.
    let register = if spin == Spin::NEVER { BufferRegistration::Never } else { BufferRegistration::Always };
    let config = RuntimeConfig { spin, buffer_bytes: BUFFER_BYTES, register, ..RuntimeConfig::default() };
    let runtime = Runtime::<()>::start(config).map_err(|error| error.to_string())?;
    let ran = runtime.reactors()[0].call(move |env, _| async move {
        let device = open.attach(&env).map_err(|error| error.to_string())?;
        disk::all(env, device).await;
        Ok(())
    });
    let result = ran.wait().map_err(|error| error.to_string());
    runtime.shutdown();
    result?.map(|()| backend)
}

/// Writes on the reactor that owns the device, and reads the data back on another.
fn read_on_second_reactor(open: OpenDevice) -> Result<Backend, String> {
    let (backend, owned) = (open.backend(), open.clone());
    let config = RuntimeConfig { cores: vec![0, 0], buffer_bytes: BUFFER_BYTES, ..RuntimeConfig::default() };
    let runtime = Runtime::<()>::start(config).map_err(|error| error.to_string())?;
    let is_done = Arc::new(AtomicBool::new(false));
    let until = Arc::clone(&is_done);
    let wrote = runtime.reactors()[0].call(|env, _| write_and_hold(env, owned, until));
    let ran = wrote.wait().map_err(|error| error.to_string()).flatten().and_then(|()| {
        let read = runtime.reactors()[1].call(|env, _| read_concurrently(env, open));
        read.wait().map_err(|error| error.to_string()).flatten()
    });
    is_done.store(true, Ordering::Relaxed);
    // Stop the driving reactor first, as a stopping node does. The next open must still find the device free.
    std::thread::sleep(STOPPING);
    runtime.shutdown();
    ran.map(|()| backend)
}

/// Fills each block with its number, then holds the device until `is_done` is set: a controller can be read
/// only while a reactor drives it.
async fn write_and_hold(env: ReactorEnv, open: OpenDevice, is_done: Arc<AtomicBool>) -> Result<(), String> {
    let device = open.attach(&env).map_err(|error| error.to_string())?;
    for block in 0..SHARED_READ_BLOCKS {
        let mut data = env.buffers().alloc(BLOCK_BYTES).await;
        data.fill(block as u8);
        let written = device.write(block * BLOCK_BYTES as u64, data.freeze(), Durability::Cached).await;
        written.map_err(|error| error.to_string())?;
    }
    let clock = env.clone();
    env.spawn(async move {
        while !is_done.load(Ordering::Relaxed) {
            clock.sleep_until(clock.now().plus(Duration::from_millis(1))).await;
        }
        drop(device);
    });
    Ok(())
}

/// Reads all the blocks concurrently, several times. Holds the device until the reactor stops.
async fn read_concurrently(env: ReactorEnv, open: OpenDevice) -> Result<(), String> {
    let device = open.attach_read_only(&env).map_err(|error| error.to_string())?;
    for _ in 0..20 {
        let mut reads = Vec::new();
        for block in 0..SHARED_READ_BLOCKS {
            let buf = env.buffers().alloc(BLOCK_BYTES).await;
            reads.push(device.read(block * BLOCK_BYTES as u64, buf));
        }
        for (block, data) in (0_u64..).zip(join(reads).await) {
            let data = data.map_err(|error| error.to_string())?;
            if data.iter().any(|byte| *byte != block as u8) {
                return Err(format!("the second reactor read wrong data from block {block}"));
            }
        }
    }
    env.spawn(async move {
        std::future::pending::<()>().await;
        drop(device);
    });
    Ok(())
}

/// Runs one test on a device and prints the result.
fn passes(path: &str, name: &str, test: impl FnOnce() -> Result<Backend, String>) -> bool {
    let began = Instant::now();
    let result = test();
    match &result {
        Ok(backend) => println!("PASS {path} {name}, {backend} ({} ms)", began.elapsed().as_millis()),
        Err(error) => println!("FAIL {path} {name}: {error}"),
    }
    result.is_ok()
}

/// `registers SECONDS PATH...`
fn run_registers(arguments: &[String]) -> ExitCode {
    let seconds = arguments.first().and_then(|seconds| seconds.parse().ok()).unwrap_or(1);
    let ran = registers::run(seconds, arguments.get(1..).unwrap_or_default());
    match &ran {
        Ok(commands) => println!("PASS registers: {commands} commands"),
        Err(error) => println!("FAIL registers: {error}"),
    }
    if ran.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (passthrough, paths) = match &arguments[..] {
        [mode, rest @ ..] if mode == "registers" => return run_registers(rest),
        [mode, rest @ ..] if mode == "--block" => (false, rest),
        all => (true, all),
    };
    let mut passed = true;
    for path in paths {
        let open = || open(path, passthrough);
        // Asleep whenever it can, which needs interrupts; and polling, which does not.
        passed &= passes(path, "sleeping", || run(open()?, path, Spin::NEVER));
        passed &= passes(path, "spinning", || run(open()?, path, Spin::Adaptive(Duration::from_millis(1))));
        passed &= passes(path, "second reactor", || read_on_second_reactor(open()?));
    }
    if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
