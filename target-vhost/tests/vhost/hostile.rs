//! Guests and front ends that break the rules. They must harm only themselves.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ashlar_env::ipc::SharedMemory;
use ashlar_env::share::ProjectNumber;
use ashlar_sim::{Prng, SimDescriptor, SimEvent, SimMemory};
use ashlar_target_sim::seeds;
use ashlar_target_sim::vhost::{Bed, Guest, PATH, fuzz};
use ashlar_vhost::block::kind;
use ashlar_vhost::driver::{Attachment, Descriptor, GUEST_ADDRESS};
use ashlar_vhost::server::CONNECTIONS_PER_SOCKET_MAX;
use ashlar_vhost::view::{Grant, Sockets};
use ashlar_vhost::wire::{EventKind, Region, Request, RingAddresses, feature};

use crate::{IO_ERROR, LAYOUT, OK, check, started};

/// A change of the descriptors of a valid request.
type Damage = fn(&mut [Descriptor; 3]);

fn violations(bed: &Bed) -> u64 {
    bed.server().stats().snapshot().violations
}

/// Makes a damaged request for one sector available in the first slot.
fn submit_damaged(guest: &Guest, request: u32, damage: Damage) {
    let mut table = guest.prepare((0, 0), (request, 0, 512));
    damage(&mut table);
    guest.offer((0, 0), &table);
    guest.kick(0);
}

/// Checks that the first queue has failed, and that the second works and both can be stopped.
async fn assert_first_queue_fails(bed: &Bed, guest: &Guest, what: &str) {
    bed.sleep_ms(1).await;
    assert!(guest.has_failed(0), "{what}");
    assert!(guest.read((1, 0), 0, 512).await.is_ok() && !guest.has_failed(1), "{what}");
    assert!(guest.stop().await.is_some(), "{what}");
}

/// Returns a guest that has connected and sent nothing.
fn silent_guest(bed: &Bed) -> Guest {
    let guest = Guest::new(bed.env.clone(), LAYOUT);
    guest.open(bed.node, PATH).unwrap();
    guest
}

#[test]
fn a_malformed_chain_stops_its_queue() {
    const CASES: [(&str, u32, Damage); 9] = [
        ("a loop", kind::READ, |table| table[2].next = Some(1)),
        ("a loop of empty buffers", kind::WRITE, |table| (table[1].bytes, table[1].next) = (0, Some(1))),
        ("a successor outside the table", kind::READ, |table| table[0].next = Some(3)),
        ("a nested table", kind::READ, |table| table[1].is_indirect = true),
        ("input after output", kind::READ, |table| table[2].is_writable = false),
        ("no status", kind::WRITE, |table| table[2].is_writable = false),
        ("a status outside the memory", kind::READ, |table| table[2].address = 0),
        ("an address that overflows", kind::WRITE, |table| table[1].address = u64::MAX),
        ("a size that overflows", kind::WRITE, |table| table[1].bytes = u32::MAX),
    ];
    check(async |bed| {
        for (what, request, damage) in CASES {
            let guest = bed.guest(LAYOUT).await;
            submit_damaged(&guest, request, damage);
            assert_first_queue_fails(bed, &guest, what).await;
        }
        assert_eq!((violations(bed), started(bed).len()), (CASES.len() as u64, 0));
    });
}

#[test]
fn a_buffer_outside_the_memory_fails_its_request() {
    const CASES: [Damage; 5] = [
        |table| table[0].address = 0,
        |table| table[0].bytes = 8,
        |table| table[1].address = GUEST_ADDRESS - 1,
        |table| table[1].address = GUEST_ADDRESS + LAYOUT.memory_bytes() - 1,
        |table| table[1].address = u64::MAX - 512,
    ];
    check(async |bed| {
        let guest = bed.guest(LAYOUT).await;
        for (index, damage) in CASES.into_iter().enumerate() {
            for request in [kind::READ, kind::WRITE] {
                submit_damaged(&guest, request, damage);
                assert_eq!(guest.status((0, 0)).await, IO_ERROR, "{index} {request}");
            }
        }
        assert!(started(bed).is_empty());
    });
}

#[test]
fn a_malformed_ring_stops_its_queue_until_it_is_restarted() {
    check(async |bed| {
        let available = LAYOUT.ring(0).available;
        for (what, head, index) in [("a head outside the table", 4, 1), ("too many entries", 0, 5)] {
            let guest = bed.guest(LAYOUT).await;
            guest.memory.store(available + 4, head).unwrap();
            guest.memory.store(available + 2, index).unwrap();
            guest.kick(0);
            assert_first_queue_fails(bed, &guest, what).await;
            guest.memory.store(available + 2, 0).unwrap();
            guest.start().await.unwrap();
            assert_eq!(guest.write((0, 0), 0, &[1; 512]).await, OK);
        }
        let guest = bed.guest(LAYOUT).await;
        let outside = RingAddresses { descriptors: 0, used: 0, available: u64::MAX };
        for request in [Request::GetRingBase(0), Request::SetRingAddresses(0, outside)] {
            guest.ask(&request).await.unwrap();
        }
        let kick = guest.descriptor(Attachment::Event(0, EventKind::Kick));
        guest.call(&Request::SetEvent(0, EventKind::Kick, true), &[&kick]).await.unwrap();
        assert_first_queue_fails(bed, &guest, "a ring outside the memory").await;
    });
}

#[test]
fn changes_to_a_request_in_flight_have_no_effect() {
    check(async |bed| {
        let guest = bed.guest(LAYOUT).await;
        bed.disk.set_held(true);
        guest.put((0, 0), &[1; 1024]);
        guest.submit((0, 0), (kind::WRITE, 0, 512));
        bed.sleep_ms(1).await;
        guest.put((0, 0), &[2; 1024]);
        let [header, ..] = guest.prepare((0, 0), (kind::WRITE, 1, 1024));
        // The slot's table precedes its header.
        guest.memory.write(header.address - GUEST_ADDRESS - 128, &[0xff; 128]).unwrap();
        guest.memory.write(LAYOUT.ring(0).used + 4, &[0xff; 32]).unwrap();
        bed.disk.set_held(false);
        assert_eq!(guest.status((0, 0)).await, OK);
        assert!(bed.disk.bytes.borrow()[..1024] == [[1_u8; 512], [0; 512]].concat());
    });
}

#[test]
fn a_head_that_is_in_flight_stops_its_queue_if_it_is_offered_again() {
    check(async |bed| {
        let guest = bed.guest(LAYOUT).await;
        guest.offer((0, 0), &guest.prepare((0, 0), (kind::WRITE, 0, 512)));
        // The next entry is zero, and so names the same head.
        guest.memory.store(LAYOUT.ring(0).available + 2, 2).unwrap();
        guest.kick(0);
        assert_first_queue_fails(bed, &guest, "one head twice").await;
        assert_eq!(started(bed), ["write"]);
    });
}

#[test]
fn memory_may_be_removed_under_a_request() {
    check(async |bed| {
        let guest = bed.guest(LAYOUT).await;
        bed.disk.bytes.borrow_mut().fill(1);
        bed.disk.set_held(true);
        guest.submit((0, 0), (kind::READ, 0, 512));
        bed.sleep_ms(1).await;
        guest.ask(&Request::RemoveRegion(LAYOUT.region())).await.unwrap();
        bed.disk.set_held(false);
        assert!(guest.stop().await.is_some() && guest.has_failed(0));
        assert_eq!(guest.get((0, 0), 512), [0; 512]);
    });
}

#[test]
fn an_invalid_message_closes_its_connection() {
    check(async |bed| {
        let bystander = bed.guest(LAYOUT).await;
        let memory = SimDescriptor::Memory(SimMemory::new(1 << 20));
        let event = bystander.descriptor(Attachment::Event(0, EventKind::Error));
        let header = |code: u32, flags: u32, bytes: u32| [code, flags, bytes].map(u32::to_le_bytes).concat();
        let region = |bytes| Request::AddRegion(Region { bytes, ..LAYOUT.region() }).encode();
        let cases = [
            (header(1, 2, 0), vec![]),
            (header(1, 1, u32::MAX), vec![]),
            (header(999, 1, 0), vec![]),
            (header(2, 1, 0), vec![]),
            (header(1, 1, 0), vec![&memory; 9]),
            (region(4096), vec![]),
            (region(4096), vec![&event]),
            (region(2 << 20), vec![&memory]),
            (region(1 << 62), vec![&memory]),
            (Request::SetLog { bytes: u64::MAX, offset: 1 }.encode(), vec![&memory]),
            (Request::SetRingSize(0, 3).encode(), vec![]),
            (Request::SetRingSize(0, 2048).encode(), vec![]),
            (Request::EnableRing(64, true).encode(), vec![]),
            (Request::SetEvent(0, EventKind::Kick, false).encode(), vec![]),
            (Request::SetEvent(0, EventKind::Call, true).encode(), vec![&memory]),
            (Request::SetBackendChannel.encode(), vec![&event]),
            (Request::SetFeatures(feature::PACKED_RING).encode(), vec![]),
            // It never reads the replies.
            (Request::GetFeatures.encode().repeat(1000), vec![]),
        ];
        for (count, (bytes, descriptors)) in (1..).zip(cases) {
            let guest = silent_guest(bed);
            guest.send(&bytes, &descriptors).unwrap();
            bed.sleep_ms(1).await;
            assert_eq!((guest.is_connected(), violations(bed)), (false, count));
        }
        let greedy = silent_guest(bed);
        for count in 1..=greedy.ask(&Request::GetRegionCount).await.unwrap() + 1 {
            let reply = greedy.call(&Request::AddRegion(LAYOUT.region()), &[&memory]).await;
            assert_eq!(reply.is_some(), count <= 64);
        }
        assert_eq!(bystander.write((0, 0), 0, &[1; 512]).await, OK);
    });
}

#[test]
fn half_a_message_delays_no_other_guest_and_times_out() {
    check(async |bed| {
        let (bystander, message) = (bed.guest(LAYOUT).await, Request::SetFeatures(0).encode());
        let (halves, idle) = ([silent_guest(bed), silent_guest(bed)], silent_guest(bed));
        halves[0].send(&message[..5], &[]).unwrap();
        halves[1].send(&message[..15], &[]).unwrap();
        let longest = bystander.verify_during(Duration::from_secs(1), bed.sleep_ms(5000)).await;
        assert!(longest < Duration::from_millis(10) && halves.iter().all(Guest::is_connected));
        bed.sleep_ms(5100).await;
        assert!(!halves.iter().any(Guest::is_connected) && idle.is_connected());
    });
}

#[test]
fn a_socket_has_a_limited_number_of_connections() {
    check(async |bed| {
        let guests: Vec<_> = (0..=CONNECTIONS_PER_SOCKET_MAX).map(|_| silent_guest(bed)).collect();
        bed.sleep_ms(1).await;
        assert_eq!(guests.iter().position(|guest| !guest.is_connected()), Some(CONNECTIONS_PER_SOCKET_MAX));
        assert_eq!(bed.server().stats().snapshot().refused, 1);
    });
}

/// A request that a greedy front end repeats, given the number of the repetition, and its descriptor.
type Demand<'a> = (fn(u32) -> Request, &'a SimDescriptor);

/// Creates a socket for each of `greedy`, and repeats `demand` 64 times on each of their connections. The node must grant
/// that to `granted` connections. A disk with the grant `victim` must then be able to start, and to do I/O.
async fn assert_share(bed: &Bed, greedy: &[Grant], demand: Demand<'_>, granted: usize, victim: Grant) {
    const VICTIM: &str = "/run/vhost/victim.sock";
    let paths: Vec<_> = (0..greedy.len()).map(|index| format!("/run/vhost/greedy/{index}.sock")).collect();
    let mut sockets: Sockets = paths.iter().cloned().zip(greedy.iter().cloned()).collect();
    sockets.insert(VICTIM.to_owned(), victim);
    let (sockets, server) = (Arc::new(sockets), bed.server());
    server.restrict(Arc::clone(&sockets));
    server.publish(sockets).await;
    // The second round finds everything returned.
    for _ in 0..2 {
        let mut guests = Vec::new();
        for path in paths.iter().flat_map(|path| [path; CONNECTIONS_PER_SOCKET_MAX]) {
            guests.push(take(bed, path, demand).await);
        }
        assert_eq!(guests.iter().filter(|guest| guest.is_connected()).count(), granted);
        let guest = Guest::new(bed.env.clone(), LAYOUT);
        guest.connect(bed.node, VICTIM).await.expect("the disk starts");
        assert_eq!(guest.write((0, 0), 0, &[1; 512]).await, OK);
        drop((guests, guest));
        bed.sleep_ms(1).await;
    }
}

/// Connects to `path`, and sends 64 requests with `descriptor`.
async fn take(bed: &Bed, path: &str, (request, descriptor): Demand<'_>) -> Guest {
    let guest = Guest::new(bed.env.clone(), LAYOUT);
    guest.open(bed.node, path).unwrap();
    for index in 0..64 {
        guest.call(&request(index), &[descriptor]).await;
    }
    bed.sleep_ms(1).await;
    guest
}

fn add_region<const BYTES: u64>(_: u32) -> Request {
    Request::AddRegion(Region { bytes: BYTES, ..LAYOUT.region() })
}

/// With 64 regions of this size, a connection has its maximum of 4 TiB.
const LARGE_BYTES: u64 = 64 << 30;

#[test]
fn a_host_leaves_address_space_and_descriptors_for_others() {
    check(async |bed| {
        let greedy = vec![Grant { host: "greedy".to_owned(), ..bed.grant() }; 4];
        let memory = SimDescriptor::Memory(SimMemory::new(LARGE_BYTES));
        // Nearly half of 64 TiB.
        assert_share(bed, &greedy, (add_region::<LARGE_BYTES>, &memory), 7, bed.grant()).await;
        // Each takes 65 descriptors, and its socket needs room for 253.
        let event = SimDescriptor::Event(SimEvent::default());
        let set_event = |queue| Request::SetEvent(queue, EventKind::Call, true);
        assert_share(bed, &greedy, (set_event, &event), 9, bed.grant()).await;
    });
}

#[test]
fn a_disk_starts_although_the_others_of_its_host_take_all_they_can() {
    check(async |bed| {
        let memory = SimDescriptor::Memory(SimMemory::new(LARGE_BYTES));
        let greedy = vec![bed.grant(); 3];
        assert_share(bed, &greedy, (add_region::<LARGE_BYTES>, &memory), 6, bed.grant()).await;
    });
}

#[test]
fn a_project_leaves_mappings_for_the_disks_of_another() {
    check(async |bed| {
        let grant = |project, host: u32| Grant {
            host: host.to_string(),
            project: ProjectNumber::new(project),
            ..bed.grant()
        };
        let greedy: Vec<_> = (0..36).map(|host| grant(1, host)).collect();
        let memory = SimDescriptor::Memory(SimMemory::new(4096));
        // Nearly half of the mappings, at 64 each.
        assert_share(bed, &greedy, (add_region::<4096>, &memory), 126, grant(2, 0)).await;
    });
}

#[test]
fn mutations_of_the_fuzz_corpus_cause_no_harm() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus/vhost");
    let first = seeds::setting("ASHLAR_FIRST_SEED").unwrap_or(0);
    for entry in std::fs::read_dir(folder).unwrap() {
        let original = std::fs::read(entry.unwrap().path()).unwrap();
        fuzz(&original);
        for seed in first..first + seeds::setting("ASHLAR_SEEDS").unwrap_or(100) {
            let (mut input, mut rng) = (original.clone(), Prng::new(seed));
            for _ in 0..rng.between(1, 4) {
                input[rng.index(original.len())] ^= 1 << rng.below(8);
            }
            fuzz(&input);
        }
    }
}
