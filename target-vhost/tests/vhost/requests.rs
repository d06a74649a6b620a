//! The requests of a guest that follows the rules.

use std::time::Duration;

use ashlar_env::VolumeError;
use ashlar_env::ipc::SharedMemory;
use ashlar_env::timeout::within;
use ashlar_env::units::BlockSize;
use ashlar_target_sim::vhost::{DISK_BYTES, Guest, Layout, PATH, run};
use ashlar_vhost::block::{self, kind};
use ashlar_vhost::driver::{self, Descriptor, GUEST_ADDRESS};
use ashlar_vhost::view::Grant;
use ashlar_vhost::wire::{Request, feature};

use crate::{IO_ERROR, LAYOUT, OK, UNSUPPORTED, check, pattern, started};

#[test]
fn what_one_queue_writes_another_reads_and_both_are_counted() {
    check(async |bed| {
        let (guest, data) = (bed.guest(LAYOUT).await, pattern(8192));
        assert_eq!(guest.geometry.get(), Some((DISK_BYTES, 512)));
        assert_eq!(guest.write((0, 1), 3, &data).await, OK);
        assert!(bed.disk.bytes.borrow()[1536..][..8192] == data);
        assert_eq!(guest.read((1, 2), 4, 512).await, Ok(data[512..1024].to_vec()));
        // The length in the used ring includes the status.
        assert_eq!(guest.memory.load(LAYOUT.ring(1).used + 8), Ok(513));
        assert_eq!(guest.request((0, 0), (kind::FLUSH, 0, 0)).await, OK);
        assert_eq!(guest.request((0, 0), (kind::GET_ID, 0, 20)).await, OK);
        assert_eq!(guest.get((0, 0), 20), b"0123456789abcdef0123");
        assert_eq!(started(bed), ["write", "flush"]);

        let server = bed.server();
        let (all, (_, volume)) = (server.stats().snapshot(), server.volume_stats().snapshot().remove(0));
        assert_eq!(
            (all.reads, all.writes, all.others, all.read_bytes, all.written_bytes),
            (1, 1, 2, 512, 8192)
        );
        assert_eq!((volume.reads, volume.writes, volume.flushes, volume.written_bytes), (1, 1, 1, 8192));
        assert_eq!(server.devices()[0].queues, 2);
    });
}

#[test]
fn a_request_may_exceed_the_largest_operation() {
    check(async |bed| {
        let guest = bed.guest(Layout { queues: 1, depth: 1, payload_bytes: 3 << 20 }).await;
        let data = pattern(3 << 20);
        assert_eq!(guest.write((0, 0), 1, &data).await, OK);
        assert!(bed.disk.bytes.borrow()[512..][..3 << 20] == data);
        assert!(guest.read((0, 0), 1, 3 << 20).await.unwrap() == data);
        assert_eq!(started(bed).len(), 4);
        assert_eq!(guest.write((0, 0), 1, &data[..1 << 20]).await, OK);
        assert_eq!(started(bed).len(), 1);
    });
}

#[test]
fn buffers_may_be_divided_anywhere_and_need_no_indirect_table() {
    check(async |bed| {
        let (guest, data) = (bed.guest(LAYOUT).await, pattern(1024));
        guest.put((0, 0), &data);
        let [header, payload, status] = guest.prepare((0, 0), (kind::WRITE, 0, 1024));
        let part = |whole: Descriptor, start: u64, bytes: u32, next: u16| Descriptor {
            address: whole.address + start,
            bytes,
            next: Some(next),
            ..whole
        };
        let (second, empty, first) =
            (part(payload, 24, 1000, 3), part(payload, 0, 0, 4), part(payload, 0, 24, 5));
        guest.offer((0, 0), &[part(header, 0, 5, 1), part(header, 5, 11, 2), second, empty, first, status]);
        guest.kick(0);
        assert_eq!(guest.status((0, 0)).await, OK);
        assert!(bed.disk.bytes.borrow()[..1024] == [&data[24..], &data[..24]].concat());

        // The first slot's table takes the place of the descriptor that refers to it.
        guest.offer((1, 0), &guest.prepare((1, 0), (kind::READ, 0, 512)));
        let (ring, mut address, mut table) = (LAYOUT.ring(1).descriptors, [0; 8], [0; 48]);
        guest.memory.read(ring, &mut address).unwrap();
        guest.memory.read(u64::from_le_bytes(address) - GUEST_ADDRESS, &mut table).unwrap();
        guest.memory.write(ring, &table).unwrap();
        guest.kick(1);
        assert_eq!((guest.status((1, 0)).await, guest.get((1, 0), 512)), (OK, data[24..536].to_vec()));
    });
}

#[test]
fn ranges_are_discarded_and_zeroed() {
    check(async |bed| {
        let guest = bed.guest(LAYOUT).await;
        bed.disk.bytes.borrow_mut().fill(1);
        let last = DISK_BYTES / 512 - 1;
        for (request, sector, flags, expected) in [
            (kind::DISCARD, 1, 0, OK),
            (kind::WRITE_ZEROES, 4, 0, OK),
            (kind::WRITE_ZEROES, 7, 1, OK),
            (kind::DISCARD, 0, 1, UNSUPPORTED),
            (kind::WRITE_ZEROES, 0, 2, UNSUPPORTED),
            (kind::DISCARD, last, 0, IO_ERROR),
            (77, 0, 0, UNSUPPORTED),
        ] {
            guest.put((0, 0), &driver::range(sector, 2, flags));
            assert_eq!(guest.request((0, 0), (request, 0, 16)).await, expected, "{request} {sector} {flags}");
        }
        assert_eq!(started(bed), ["unmap", "zeros", "freeing zeros"]);
        let sectors: Vec<u8> = bed.disk.bytes.borrow().iter().step_by(512).take(10).copied().collect();
        assert_eq!(sectors, [1, 0, 0, 1, 0, 0, 1, 0, 0, 1]);
    });
}

#[test]
fn requests_must_be_whole_blocks_of_the_volume() {
    check(async |bed| {
        bed.disk.set_geometry(DISK_BYTES, BlockSize::B4096);
        let (guest, end) = (bed.guest(LAYOUT).await, DISK_BYTES / 512);
        assert_eq!(guest.geometry.get(), Some((DISK_BYTES, 4096)));
        for (sector, bytes) in
            [(1, 4096), (0, 512), (end, 4096), (end - 8, 8192), (1 << 55, 4096), (u64::MAX, 0)]
        {
            for request in [kind::READ, kind::WRITE] {
                assert_eq!(
                    guest.request((0, 0), (request, sector, bytes)).await,
                    IO_ERROR,
                    "{sector} {bytes}"
                );
            }
        }
        assert_eq!(guest.request((0, 0), (kind::WRITE, 0, 0)).await, OK);
        assert!(started(bed).is_empty());
        assert_eq!(guest.write((0, 0), end - 8, &[9; 4096]).await, OK);
        assert_eq!(bed.disk.bytes.borrow().last(), Some(&9));
    });
}

#[test]
fn a_read_only_target_says_so_and_does_not_rely_on_the_guest() {
    check(async |bed| {
        bed.publish(Some(Grant { read_only: true, ..bed.grant() })).await;
        let guest = bed.guest(LAYOUT).await;
        assert_ne!(guest.ask(&Request::GetFeatures).await.unwrap() & block::feature::READ_ONLY, 0);
        assert_eq!(guest.write((0, 0), 0, &[1; 512]).await, IO_ERROR);
        for request in [kind::DISCARD, kind::WRITE_ZEROES] {
            guest.put((0, 0), &driver::range(0, 8, 0));
            assert_eq!(guest.request((0, 0), (request, 0, 16)).await, IO_ERROR);
        }
        assert!(guest.read((0, 0), 0, 512).await.is_ok() && started(bed).is_empty());
    });
}

#[test]
fn a_guest_that_does_not_flush_gets_durable_writes_and_needs_no_event_index() {
    check(async |bed| {
        let guest = Guest::new(bed.env.clone(), LAYOUT);
        guest.features.update(|features| features & !(block::feature::FLUSH | feature::EVENT_INDEX));
        guest.connect(bed.node, PATH).await.unwrap();
        guest.verify_during(Duration::from_millis(1), bed.sleep_ms(10)).await;
        assert!(started(bed).iter().all(|kind| *kind == "durable write"));
    });
}

#[test]
fn an_unreachable_volume_delays_requests_and_other_errors_fail_them() {
    check(async |bed| {
        let guest = bed.guest(LAYOUT).await;
        for error in [VolumeError::ReservationConflict, VolumeError::NoSpace, VolumeError::WriteFault] {
            bed.disk.error.replace(Some(error));
            assert_eq!(guest.write((0, 0), 0, &[1; 512]).await, IO_ERROR);
        }
        bed.disk.error.replace(Some(VolumeError::NotServed));
        guest.submit((0, 0), (kind::WRITE, 0, 512));
        assert_eq!(within(&bed.env, Duration::from_secs(600), guest.status((0, 0))).await, None);
        bed.disk.error.replace(None);
        assert_eq!(guest.status((0, 0)).await, OK);
        let (_, counts) = bed.server().volume_stats().snapshot().remove(0);
        assert_eq!((counts.writes, counts.errors), (4, 3));
    });
}

#[test]
fn more_requests_than_the_device_takes_at_once_complete_until_the_indexes_wrap() {
    const DEPTH: u16 = 1024;
    let result = run(0, async |bed| {
        let guest = bed.guest(Layout { queues: 1, depth: DEPTH, payload_bytes: 512 }).await;
        for round in 0..66 {
            bed.disk.set_held(round == 0);
            (0..DEPTH).for_each(|slot| guest.submit((0, slot), (kind::READ, slot.into(), 512)));
            bed.sleep_ms(1).await;
            bed.disk.set_held(false);
            if round == 63 {
                bed.restart().await;
                guest.connect(bed.node, PATH).await.unwrap();
            }
            for slot in 0..DEPTH {
                assert_eq!(guest.status((0, slot)).await, OK);
            }
        }
    });
    result.unwrap_or_else(|failure| panic!("{failure}"));
}
