//! Nothing is allocated per I/O. Runs in its own process, because it counts the allocations of all threads.

use std::alloc::{GlobalAlloc, Layout, System};
use std::future::poll_fn;
use std::io::{IoSlice, IoSliceMut};
use std::sync::atomic::{AtomicU64, Ordering};

use ashlar_env::disk::{Disk, Durability};
use ashlar_env::{Env, Listener, Mesh, Net, ReactorId, Stream};
use ashlar_runtime::{Device, MeshEnd, OpenDevice, OpenOptions, ReactorEnv, Runtime, RuntimeConfig, Spin};

struct Counting;

static ALLOCATIONS: AtomicU64 = AtomicU64::new(0);

// SAFETY: everything is passed on to the system's allocator.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.fetch_add(1, Ordering::Relaxed);
        // SAFETY: the caller upholds the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the same contract.
        unsafe { System.dealloc(at, layout) };
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Returns the number of allocations in 1000 calls of `step`, after 100 warm-up calls.
async fn count_allocations(mut step: impl AsyncFnMut()) -> u64 {
    for _ in 0..100 {
        step().await;
    }
    let before = ALLOCATIONS.load(Ordering::Relaxed);
    for _ in 0..1000 {
        step().await;
    }
    ALLOCATIONS.load(Ordering::Relaxed) - before
}

async fn disk_io(env: &ReactorEnv, disk: &Device) {
    let buf = disk.read(4096, env.buffers().try_alloc(4096).unwrap()).await.unwrap();
    disk.write(8192, buf.freeze(), Durability::Cached).await.unwrap();
}

async fn socket_io(client: &impl Stream, server: &impl Stream) {
    let sent = poll_fn(|cx| client.poll_send(cx, &[IoSlice::new(&[1; 72]), IoSlice::new(&[2; 4096])])).await;
    let mut left = sent.unwrap();
    let mut buf = [0; 8192];
    while left > 0 {
        left -= poll_fn(|cx| server.poll_recv(cx, &mut [IoSliceMut::new(&mut buf)])).await.unwrap();
    }
}

async fn mesh_io(mesh: &MeshEnd<u64>) {
    mesh.try_send(ReactorId(0), 7).unwrap();
    assert_eq!(poll_fn(|cx| mesh.poll_recv(cx)).await.1, 7);
}

#[test]
fn io_does_not_allocate() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let open = OpenDevice::create(&dir.path().join("image"), 1 << 20, OpenOptions::default()).unwrap();
    // Going to sleep allocates, so busy-poll.
    let config = RuntimeConfig { spin: Spin::Always, buffer_bytes: 1 << 20, ..RuntimeConfig::default() };
    let runtime = Runtime::<u64>::start(config).unwrap();
    let reply = runtime.reactors()[0].call(|env, mesh| async move {
        let file = open.attach(&env).unwrap();
        let (memory, null) = (Device::memory(1 << 20), Device::null(1 << 20));
        let listener = env.listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let client = env.connect(listener.local_addr()).await.unwrap();
        let server = env.adopt(listener.accept().await.unwrap().0).unwrap();
        [
            count_allocations(async || disk_io(&env, &file).await).await,
            count_allocations(async || disk_io(&env, &memory).await).await,
            count_allocations(async || disk_io(&env, &null).await).await,
            count_allocations(async || socket_io(&client, &server).await).await,
            count_allocations(async || mesh_io(&mesh).await).await,
        ]
    });
    assert_eq!(reply.wait(), Ok([0; 5]), "allocations for file, memory, null, socket, mesh");
}
