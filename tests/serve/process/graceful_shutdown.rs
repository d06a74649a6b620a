//! SIGTERM under load: every write completes or has its connection closed, and acknowledged writes persist.

use std::thread::JoinHandle;
use std::time::Duration;

use ashlar_load::client::{Data, HostOptions, Queue, RX_BYTES, io};
use ashlar_nvmeof::wire::Status;

use crate::harness::node::{Host, NodeDir, TIMEOUT, TRANSFER_BYTES};

const MIB: u64 = 1 << 20;
/// Number of hosts. Each writes its own part of the volume at full queue depth.
const HOSTS: u64 = 3;
const BLOCKS_PER_HOST: u64 = 128;
/// Number of writes acknowledged before the node is stopped.
const WRITES_BEFORE: u64 = 500;

/// A host's record of its writes.
struct WriteHistory {
    /// The last acknowledged version of each block; `sent` has the last one sent. 0 means none.
    acknowledged: Vec<u32>,
    sent: Vec<u32>,
    writes: u64,
}

/// Fills `out` with a pattern that identifies the host, block and version.
fn stamp(out: &mut [u8], host: u64, block: u64, version: u32) {
    for chunk in out.chunks_mut(16) {
        chunk[..4].copy_from_slice(&(host as u32).to_le_bytes());
        chunk[4..12].copy_from_slice(&block.to_le_bytes());
        chunk[12..16].copy_from_slice(&version.to_le_bytes());
    }
}

/// Spawns a host that overwrites its blocks in turn until the node closes the connection. At most one write
/// per block is in flight.
fn load(options: HostOptions, host: u64, block_bytes: u32) -> JoinHandle<WriteHistory> {
    // Connect before spawning the thread, because the total writes of all hosts trigger the shutdown.
    let connected = Host::connect(&options).unwrap();
    std::thread::spawn(move || {
        // Move the whole host into the closure, so that its admin queue stays connected.
        let mut connection = connected;
        let blocks = BLOCKS_PER_HOST as usize;
        let mut seen = WriteHistory { acknowledged: vec![0; blocks], sent: vec![0; blocks], writes: 0 };
        let mut in_slot = vec![(0, 0); 16];
        let (mut next, mut version) = (0, 1);
        let (mut buffer, mut done) = (vec![0; RX_BYTES], Vec::new());
        let mut step = |queue: &mut Queue, seen: &mut WriteHistory| -> ashlar_load::client::Result<()> {
            while let Some(slot) = queue.next_slot() {
                // Writes complete out of order, so wait until the block's previous write has completed.
                if seen.sent[next] != seen.acknowledged[next] {
                    break;
                }
                stamp(&mut queue.payload_mut(slot)[..block_bytes as usize], host, next as u64, version);
                in_slot[usize::from(slot)] = (next, version);
                seen.sent[next] = version;
                let lba = host * BLOCKS_PER_HOST + next as u64;
                queue.submit(io::write(1, lba, 1, false), Data::ToController(block_bytes));
                next = (next + 1) % blocks;
                version += u32::from(next == 0);
            }
            queue.flush()?;
            let received = queue.poll(&mut buffer, &mut done);
            for completion in done.drain(..) {
                let (block, version) = in_slot[usize::from(completion.slot)];
                assert_eq!(completion.status, Status::SUCCESS, "a write during shutdown");
                seen.acknowledged[block] = version;
                seen.writes += 1;
            }
            received.map(drop)
        };
        let ended = loop {
            match step(&mut connection.queue, &mut seen) {
                Ok(()) => std::thread::sleep(Duration::from_micros(100)),
                Err(error) => break error,
            }
        };
        assert!(ended.is_path_failure(), "{ended}");
        seen
    })
}

#[test]
fn acknowledged_writes_survive_sigterm() {
    let dir = NodeDir::new();
    let node = dir.start();
    let image = dir.image("disk.raw", 16 * MIB);
    let block = node.image("disk", &image).block_size_bytes;
    node.target("vm", &["disk"]);
    let hosts: Vec<_> = (0..HOSTS)
        .map(|host| load(HostOptions { host_id: [host as u8 + 1; 16], ..node.host("vm") }, host, block))
        .collect();
    let deadline = std::time::Instant::now() + TIMEOUT;
    while node.client.volume("disk").unwrap().io.unwrap().writes < WRITES_BEFORE {
        assert!(std::time::Instant::now() < deadline, "the load does not start");
        std::thread::sleep(Duration::from_millis(5));
    }
    let took = node.stop();
    assert!(took < Duration::from_secs(5), "with nothing slow in flight: {took:?}");
    let seen: Vec<WriteHistory> = hosts.into_iter().map(|host| host.join().unwrap()).collect();

    let node = dir.start();
    let mut reader = node.connect("vm");
    for (host, seen) in seen.iter().enumerate() {
        assert!(seen.writes > 0, "host {host} wrote nothing");
        let len = BLOCKS_PER_HOST as u32 * block;
        assert!(len as usize <= TRANSFER_BYTES);
        let read = io::read(1, host as u64 * BLOCKS_PER_HOST, BLOCKS_PER_HOST as u32);
        let (status, found) = reader.call(read, Data::FromController(len), &[]);
        assert_eq!(status, Status::SUCCESS);
        let versions = seen.acknowledged.iter().zip(&seen.sent);
        for ((index, (&acknowledged, &sent)), data) in versions.enumerate().zip(found.chunks(block as usize))
        {
            let possible = [acknowledged, sent].map(|version| {
                let mut bytes = vec![0; block as usize];
                if version > 0 {
                    stamp(&mut bytes, host as u64, index as u64, version);
                }
                bytes
            });
            let at = format!("host {host}, block {index}: acknowledged {acknowledged}, sent {sent}");
            assert!(possible.iter().any(|bytes| bytes == data), "{at}, found {:?}", &data[..16]);
        }
    }
    node.stop();
}
