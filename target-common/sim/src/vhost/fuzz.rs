//! A front end and a guest that do whatever a fuzzer says.

use std::time::Duration;

use ashlar_env::ipc::SharedMemory;
use ashlar_env::spawn::yield_now;
use ashlar_env::units::BlockSize;
use ashlar_sim::{SimDescriptor, SimMemory};
use ashlar_vhost::driver::{Attachment, Layout};
use ashlar_vhost::wire::EventKind;

use super::bed::{Bed, PATH, run};
use super::disk::DISK_BYTES;
use super::guest::Guest;

/// 16 pages: for each queue, its 3 parts, its headers, and its 4 buffers.
const LAYOUT: Layout = Layout { queues: 2, depth: 4, payload_bytes: 4096 };
/// Maximum number of steps of an input.
const STEPS_MAX: usize = 64;

/// The fuzzer's bytes. Zeros follow their end.
struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn byte(&mut self) -> u8 {
        self.0.split_off_first().copied().unwrap_or(0)
    }

    fn number(&mut self) -> u64 {
        u16::from_le_bytes([self.byte(), self.byte()]).into()
    }

    /// Takes a length, and that many bytes.
    fn bytes(&mut self) -> &'a [u8] {
        let count = usize::from(self.byte());
        let (first, rest) = self.0.split_at(count.min(self.0.len()));
        self.0 = rest;
        first
    }
}

/// Runs `data` as a sequence of steps. Afterwards, another guest must find the node working.
///
/// # Panics
/// If the target panics, hangs, leaks, or issues an invalid operation.
pub fn fuzz(data: &[u8]) {
    let data = data.to_vec();
    let result = run(0, async move |bed| {
        attack(bed, Input(&data)).await;
        bed.disk.set_held(false);
        bed.sleep_ms(1).await;
        let guest = bed.guest(LAYOUT).await;
        assert_eq!(guest.write((0, 0), 0, &[7; 4096]).await, 0);
        assert_eq!(guest.read((1, 0), 0, 4096).await, Ok(vec![7; 4096]));
    });
    result.unwrap_or_else(|failure| panic!("{failure}"));
}

/// No time passes here, because a guest can make its rings overlap so that the device never runs out of requests.
async fn attack(bed: &Bed, mut input: Input<'_>) {
    bed.disk.delay_max.set(Duration::ZERO);
    let (guest, options) = (Guest::new(bed.env.clone(), LAYOUT), input.byte());
    if options & 1 != 0 {
        bed.disk.set_geometry(DISK_BYTES, BlockSize::B4096);
    }
    guest.open(bed.node, PATH);
    let (_channel, socket) = bed.env.socket_pair();
    let descriptors = [
        guest.descriptor(Attachment::Memory),
        guest.descriptor(Attachment::Event(0, EventKind::Kick)),
        SimDescriptor::Memory(SimMemory::new(64)),
        socket,
    ];
    let selected = |bits: u8| -> Vec<&SimDescriptor> {
        descriptors.iter().enumerate().filter(|(bit, _)| (bits >> bit) & 1 != 0).map(|(_, it)| it).collect()
    };
    let mut slots = (0..LAYOUT.depth).flat_map(|slot| (0..LAYOUT.queues).map(move |queue| (queue, slot)));
    for _ in 0..STEPS_MAX {
        if input.0.is_empty() {
            return;
        }
        match input.byte() % 8 {
            0 => {
                bed.disk.set_held(false);
                guest.connect(bed.node, PATH).await;
            }
            1 => _ = guest.send(input.bytes(), &selected(input.byte())),
            2 => {
                let (code, payload) = (u32::from(input.byte()), input.bytes());
                let header = [code, 1, payload.len() as u32].map(u32::to_le_bytes);
                guest.send(&[header.as_flattened(), payload].concat(), &selected(input.byte()));
            }
            3 => {
                let request = (u32::from(input.byte()), input.number(), input.number() as u32);
                if let Some(slot) = slots.next() {
                    guest.offer(slot, &guest.prepare(slot, request));
                }
            }
            4 => {
                let offset = u64::from(input.byte() % 16) * 4096 + input.number() % 1024;
                guest.memory.write(offset, input.bytes()).expect("it is within a page");
            }
            5 => {
                // The record of requests in flight, which the next connection reads.
                let offset = LAYOUT.ring(0).used + input.number() % 36;
                guest.memory.write(offset, input.bytes()).expect("it is within a page");
            }
            6 => bed.disk.set_held(input.byte() & 1 != 0),
            _ => {
                (0..LAYOUT.queues).for_each(|queue| guest.kick(queue));
                for _ in 0..8 {
                    yield_now().await;
                }
            }
        }
    }
}
