//! Restarts of the node, migrations, changes of the configuration, and the sessions that fence late writes.

use std::pin::pin;
use std::time::Duration;

use ashlar_env::ipc::SharedMemory;
use ashlar_env::timeout::within;
use ashlar_env::units::BlockSize;
use ashlar_env::{Rng, VolumeError};
use ashlar_sim::{SimDescriptor, SimMemory};
use ashlar_target_sim::seeds;
use ashlar_target_sim::vhost::{DISK_BYTES, Guest, PATH, run};
use ashlar_vhost::block::kind;
use ashlar_vhost::driver::GUEST_ADDRESS;
use ashlar_vhost::view::Grant;
use ashlar_vhost::wire::{Request, feature};

use crate::{IO_ERROR, LAYOUT, OK, check, pattern, started};

const SECOND: Duration = Duration::from_secs(1);

fn memory_of(guest: &Guest) -> Vec<u8> {
    let mut bytes = vec![0; guest.layout.memory_bytes() as usize];
    guest.memory.read(0, &mut bytes).unwrap();
    bytes
}

#[test]
fn the_next_process_repeats_exactly_the_unfinished_requests() {
    check(async |bed| {
        let guest = bed.guest(LAYOUT).await;
        bed.disk.set_held(true);
        guest.put((0, 0), &[7; 512]);
        guest.submit((0, 0), (kind::WRITE, 0, 512));
        // It overtakes the first, so the used index does not tell which one is unfinished.
        assert_eq!(guest.request((0, 1), (kind::WRITE, u64::MAX, 512)).await, IO_ERROR);
        for _ in 0..2 {
            bed.sleep_ms(1).await;
            assert_eq!(started(bed), ["write"]);
            bed.restart().await;
            guest.connect(bed.node, PATH).await.unwrap();
        }
        bed.restart().await;
        // Its kick is lost.
        guest.submit((0, 2), (kind::FLUSH, 0, 0));
        bed.disk.set_held(false);
        guest.connect(bed.node, PATH).await.unwrap();
        assert_eq!((guest.status((0, 0)).await, guest.status((0, 2)).await), (OK, OK));
        assert_eq!(guest.stop().await, Some(vec![3, 0]));
        assert_eq!(bed.disk.bytes.borrow()[511], 7);
    });
}

#[test]
fn random_restarts_reconnections_and_migrations_lose_no_request() {
    seeds::run(30, &[], &|seed| {
        run(seed, async |bed| {
            let guest = bed.guest(LAYOUT).await;
            let events = async {
                for _ in 0..12 {
                    bed.sleep_ms(bed.env.random_below(4)).await;
                    match bed.env.random_below(4) {
                        0 => guest.migrate(bed.node, PATH).await,
                        1 => guest.connect(bed.node, PATH).await,
                        2 => {
                            guest.stop().await.unwrap();
                            guest.start().await
                        }
                        _ => {
                            bed.restart().await;
                            bed.sleep_ms(bed.env.random_below(2)).await;
                            guest.connect(bed.node, PATH).await
                        }
                    }
                    .expect("the device starts");
                }
            };
            guest.verify_during(Duration::from_micros(500), events).await;
        })
    });
}

#[test]
fn a_migration_waits_for_requests_and_learns_of_every_page_that_they_write() {
    check(async |bed| {
        let (guest, data) = (bed.guest(LAYOUT).await, pattern(12 << 10));
        assert_eq!(guest.write((0, 0), 0, &data).await, OK);
        bed.disk.set_held(true);
        guest.submit((1, 3), (kind::READ, 0, 12 << 10));
        bed.sleep_ms(1).await;

        let (log, before) = (SimMemory::new(64), memory_of(&guest));
        let descriptor = SimDescriptor::Memory(log.clone());
        guest.call(&Request::SetLog { bytes: 64, offset: 0 }, &[&descriptor]).await.unwrap();
        guest.ask(&Request::SetFeatures(guest.features.get() | feature::LOG_ALL)).await.unwrap();
        let mut stop = pin!(guest.stop());
        assert_eq!(within(&bed.env, SECOND, stop.as_mut()).await, None);
        bed.disk.set_held(false);
        assert_eq!(stop.await, Some(vec![1, 1]));

        let (after, mut bits) = (memory_of(&guest), [0; 64]);
        log.read(0, &mut bits).unwrap();
        let marked: Vec<usize> =
            (0..512_usize).filter(|page| (bits[page / 8] >> (page % 8)) & 1 != 0).collect();
        let pages = (GUEST_ADDRESS as usize / 4096..).zip(before.chunks(4096).zip(after.chunks(4096)));
        let changed: Vec<usize> = pages.filter(|(_, (old, new))| old != new).map(|(page, _)| page).collect();
        // The data, the status and the used ring.
        assert_eq!((changed.len(), &marked), (5, &changed));

        guest.submit((0, 1), (kind::FLUSH, 0, 0));
        assert_eq!(
            within(&bed.env, SECOND, guest.status((0, 1))).await,
            None,
            "a stopped queue takes nothing"
        );
        guest.migrate(bed.node, PATH).await.unwrap();
        assert_eq!((guest.status((0, 1)).await, guest.status((1, 3)).await), (OK, OK));
        assert!(guest.get((1, 3), 12 << 10) == data);
    });
}

#[test]
fn a_stop_outlasts_a_short_outage_and_leaves_the_requests_of_a_long_one_to_the_next_start() {
    check(async |bed| {
        let guest = bed.guest(LAYOUT).await;
        bed.disk.error.replace(Some(VolumeError::NotServed));
        guest.submit((0, 0), (kind::WRITE, 0, 512));
        bed.sleep_ms(1).await;
        let mut stop = pin!(guest.stop());
        assert_eq!(within(&bed.env, 2 * SECOND, stop.as_mut()).await, None);
        bed.disk.error.replace(None);
        assert_eq!((stop.await, guest.status((0, 0)).await), (Some(vec![1, 0]), OK));

        guest.start().await.unwrap();
        bed.disk.error.replace(Some(VolumeError::NotServed));
        guest.put((0, 0), &[7; 512]);
        guest.submit((0, 0), (kind::WRITE, 0, 512));
        guest.submit((1, 0), (kind::FLUSH, 0, 0));
        // It overtakes the write, whose tag moves.
        assert_eq!(guest.request((0, 1), (kind::WRITE, u64::MAX, 512)).await, IO_ERROR);
        bed.sleep_ms(1).await;
        let mut stop = pin!(guest.stop());
        assert_eq!(within(&bed.env, 2 * SECOND, stop.as_mut()).await, None);
        assert_eq!(within(&bed.env, 2 * SECOND, stop).await, Some(Some(vec![3, 1])));

        bed.disk.error.replace(None);
        bed.disk.started.borrow_mut().clear();
        bed.sleep_ms(500).await;
        assert!(started(bed).is_empty());
        guest.start().await.unwrap();
        assert_eq!((guest.status((0, 0)).await, guest.status((1, 0)).await), (OK, OK));
        assert_eq!((started(bed).len(), bed.disk.bytes.borrow()[511]), (2, 7));
    });
}

#[test]
fn a_stop_abandons_no_operation_that_can_still_take_effect() {
    check(async |bed| {
        let guest = bed.guest(LAYOUT).await;
        bed.disk.set_held(true);
        guest.submit((0, 0), (kind::WRITE, 0, 512));
        bed.sleep_ms(1).await;
        let mut stop = pin!(guest.stop());
        assert_eq!(within(&bed.env, 10 * SECOND, stop.as_mut()).await, None);
        bed.disk.set_held(false);
        assert_eq!((stop.await, guest.status((0, 0)).await), (Some(vec![1, 0]), OK));
    });
}

#[test]
fn the_source_of_a_migration_that_reconnects_repeats_nothing_unless_its_guest_continues_there() {
    check(async |bed| {
        let guest = bed.guest(LAYOUT).await;
        bed.disk.set_held(true);
        guest.submit((0, 0), (kind::WRITE, 0, 512));
        bed.sleep_ms(1).await;
        bed.restart().await;
        bed.disk.set_held(false);
        assert_eq!(started(bed), ["write"]);
        guest.submit((1, 0), (kind::WRITE, 1, 512));

        // QEMU starts the device although the guest is paused, and logs until that runs again.
        let (features, before) = (guest.features.get(), memory_of(&guest));
        guest.features.set(features | feature::LOG_ALL);
        guest.connect(bed.node, PATH).await.unwrap();
        let log = SimDescriptor::Memory(SimMemory::new(64));
        guest.call(&Request::SetLog { bytes: 64, offset: 0 }, &[&log]).await.unwrap();
        assert_eq!(guest.stop().await, Some(vec![0, 0]));
        guest.start().await.unwrap();
        bed.sleep_ms(10).await;
        assert!(started(bed).is_empty() && memory_of(&guest) == before);

        guest.ask(&Request::SetFeatures(features)).await.unwrap();
        assert_eq!((guest.status((0, 0)).await, guest.status((1, 0)).await), (OK, OK));
        assert_eq!(started(bed), ["write", "write"]);
    });
}

#[test]
fn a_guest_learns_of_a_resize_also_if_it_was_disconnected() {
    check(async |bed| {
        let guest = bed.guest(LAYOUT).await;
        bed.disk.set_geometry(2 * DISK_BYTES, BlockSize::B512);
        bed.publish(Some(bed.grant())).await;
        assert_eq!(guest.changed_size().await, Some(2 * DISK_BYTES));
        assert_eq!(guest.write((0, 0), DISK_BYTES / 512, &[1; 512]).await, OK);
        bed.restart().await;
        bed.disk.set_geometry(3 * DISK_BYTES, BlockSize::B512);
        guest.connect(bed.node, PATH).await.unwrap();
        assert_eq!(guest.changed_size().await, Some(3 * DISK_BYTES));
    });
}

#[test]
fn after_a_revocation_nothing_starts_and_nothing_reaches_the_guest() {
    check(async |bed| {
        for grant in [None, Some(Grant { read_only: true, ..bed.grant() })] {
            bed.publish(Some(bed.grant())).await;
            let guest = bed.guest(LAYOUT).await;
            bed.disk.set_held(true);
            guest.submit((0, 0), (kind::READ, 0, 512));
            bed.sleep_ms(1).await;
            guest.submit((0, 1), (kind::WRITE, 0, 512));
            let before = memory_of(&guest);
            bed.publish(grant.clone()).await;
            bed.disk.set_held(false);
            bed.sleep_ms(10).await;
            assert!(!guest.is_connected() && started(bed).is_empty() && memory_of(&guest) == before);
            assert_eq!(guest.connect(bed.node, PATH).await.is_some(), grant.is_some());
            if grant.is_some() {
                assert_eq!((guest.status((0, 0)).await, guest.status((0, 1)).await), (OK, IO_ERROR));
            }
        }
    });
}

#[test]
fn a_session_is_not_confirmed_from_the_moment_that_its_front_end_is_gone() {
    check(async |bed| {
        let (guest, server) = (bed.guest(LAYOUT).await, bed.server());
        assert_eq!(guest.write((0, 0), 0, &[1; 512]).await, OK);
        let (session, _) = bed.disk.started.take()[0];
        assert!(server.confirm(session) && !server.confirm(session + 1));
        guest.disconnect();
        assert!(!server.confirm(session) && server.connections() == 1);
    });
}

#[test]
fn an_ended_session_is_replaced_without_disturbing_the_guest() {
    check(async |bed| {
        let (guest, server) = (bed.guest(LAYOUT).await, bed.server());
        bed.disk.error.replace(Some(VolumeError::Aborted));
        guest.submit((0, 0), (kind::WRITE, 0, 512));
        bed.sleep_ms(10).await;
        let (old, _) = bed.disk.started.take()[0];
        server.end_session(old);
        bed.disk.error.replace(None);
        assert_eq!(guest.status((0, 0)).await, OK);
        let (new, _) = bed.disk.started.take()[0];
        assert!(!server.confirm(old) && server.confirm(new));
    });
}

#[test]
fn a_new_connection_waits_for_the_operations_of_a_closed_one() {
    check(async |bed| {
        let (dead, next) = (bed.guest(LAYOUT).await, Guest::new(bed.env.clone(), LAYOUT));
        bed.disk.set_held(true);
        dead.put((0, 0), &[1; 512]);
        dead.submit((0, 0), (kind::WRITE, 0, 512));
        bed.sleep_ms(1).await;
        drop(dead);
        let mut connect = pin!(next.connect(bed.node, PATH));
        assert_eq!(within(&bed.env, SECOND, connect.as_mut()).await, None);
        bed.disk.set_held(false);
        connect.await.unwrap();
        assert_eq!(bed.disk.bytes.borrow()[0], 1);
    });
}

#[test]
fn a_shutdown_completes_what_was_taken_and_leaves_the_rest_to_the_next_process() {
    check(async |bed| {
        let guest = bed.guest(LAYOUT).await;
        bed.disk.set_held(true);
        guest.submit((0, 0), (kind::WRITE, 0, 512));
        bed.sleep_ms(1).await;
        bed.server().drain();
        guest.submit((0, 1), (kind::FLUSH, 0, 0));
        bed.sleep_ms(1).await;
        assert!(guest.is_connected() && bed.env.connect_at(bed.node, PATH).is_none());
        bed.disk.set_held(false);
        assert_eq!(guest.status((0, 0)).await, OK);
        bed.sleep_ms(1).await;
        assert_eq!((guest.is_connected(), started(bed)), (false, vec!["write"]));
        bed.restart().await;
        guest.connect(bed.node, PATH).await.unwrap();
        assert_eq!((guest.status((0, 1)).await, started(bed)), (OK, vec!["flush"]));
    });
}
