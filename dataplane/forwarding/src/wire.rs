//! The messages between a gateway and an owner.
//!
//! A message is the little-endian encoding of its fields, in order. An enum starts with a one-byte tag, and a
//! list with a 32-bit count. The encoding travels in the frame's arguments if it fits, and otherwise as the
//! payload. Messages with block data always fit: they encode only its length, and the data is the payload. The
//! ranges of a batch of writes follow its data in the payload.

use std::sync::Arc;

use ashlar_env::buf::{ALIGN_BYTES, BufOwner, MAX_BYTES};
use ashlar_env::disk::Durability;
use ashlar_env::reservation::{
    Access, HostId, Nexus, NexusAction, Notice, NoticeKind, Registrant, ReservationAction, ReservationReport,
    ReservationType,
};
use ashlar_env::stripes::PartKey;
use ashlar_env::units::{BlockRange, Lba, VolumeId};
use ashlar_env::volume::{BATCH_WRITES_MAX, Extent, InitiatorKey, Issuer, Operation, Outcome, Rank};
use ashlar_env::{Buf, BufMut, VolumeError};
use ashlar_peer::{ARGS_BYTES_MAX, Message};
use smallvec::SmallVec;

use crate::BootId;

/// The maximum number of items in a list.
pub(crate) const ITEMS_MAX: usize = 1024;
/// The size limit of a reply that contains lists, in bytes. A report of 256 SCSI registrants has 67 KiB.
pub(crate) const LIST_REPLY_BYTES_MAX: usize = 96 << 10;

/// A volume, or a part of one, under one owner.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Target {
    pub key: PartKey,
    pub epoch: u64,
}

/// A position in an owner's notices.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cursor {
    /// Identifies the owner's log, which does not survive a restart.
    pub log: u64,
    pub next: u64,
}

#[derive(Debug)]
pub(crate) enum Request {
    Execute {
        target: Target,
        boot: BootId,
        issuer: Issuer,
        operation: Operation,
    },
    /// Answers [`Reply::Confirm`]. The reply is that of the operation.
    Decide {
        ticket: u64,
        verdict: Verdict,
    },
    AbortQueued {
        target: Target,
        boot: BootId,
        issuer: Issuer,
    },
    /// From an owner to a gateway: delivers `notices` to the hosts. `cursor` is the position after the last of them.
    Notify {
        cursor: Cursor,
        notices: Box<[Notice]>,
    },
}

#[derive(Debug)]
pub(crate) enum Reply {
    Done {
        outcome: Outcome,
    },
    Failed {
        error: VolumeError,
    },
    /// The operation was not executed, and will not be.
    Rejected,
    /// The operation waits for [`Request::Decide`].
    Confirm {
        ticket: u64,
    },
    /// The operation was not executed, because another reactor of the node serves the volume.
    Moved {
        reactor: u16,
    },
    /// The operation was not executed, because the owner has too many others.
    Busy,
    /// The update was not executed, because its session is unproven and its host may have replaced it.
    MayBeLate,
}

/// A gateway's answer to [`Reply::Confirm`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Proven,
    /// The host answers no probes. The session was `age_ns` old when the gateway received the question.
    Unprovable {
        age_ns: u64,
    },
    Refused,
}

/// The arguments and the payload of a frame.
#[derive(Default)]
pub(crate) struct Encoded {
    pub args: SmallVec<u8, ARGS_BYTES_MAX>,
    pub payload: SmallVec<Buf, 3>,
}

/// Encodes a message, sharing its buffers.
pub(crate) fn encode(message: &impl Wire) -> Encoded {
    let mut out = Encoded::default();
    message.put(&mut out);
    if out.args.len() > ARGS_BYTES_MAX {
        assert!(out.payload.is_empty(), "a message with block data fits the arguments");
        out.payload.push(Buf::from_heap(std::mem::take(&mut out.args)[..].into()));
    }
    out
}

/// Decodes a received message, taking over its buffers. Returns `None` if it is malformed.
pub(crate) fn decode<T: Wire>(message: Message) -> Option<T> {
    let payload: SmallVec<Buf, 4> = message.payload.into_iter().map(BufMut::freeze).collect();
    decode_parts(&message.args, &payload)
}

/// `payload` consists of buffers of which all but the last hold [`MAX_BYTES`].
fn decode_parts<T: Wire>(args: &[u8], payload: &[Buf]) -> Option<T> {
    let mut input = match (args, payload) {
        ([], [bytes]) => Reader { bytes, payload: &[], payload_offset: 0 },
        _ => Reader { bytes: args, payload, payload_offset: 0 },
    };
    let message = T::get(&mut input)?;
    (input.bytes.is_empty() && input.payload_offset == total_bytes(input.payload)).then_some(message)
}

fn total_bytes(buffers: &[Buf]) -> usize {
    buffers.iter().map(|buf| buf.len()).sum()
}

/// Decodes `data` as a request and as a reply, and checks that what decodes survives a round trip. The first
/// byte is the length of the arguments, and the bytes after them are the payload.
///
/// # Panics
/// If it finds a bug.
pub fn fuzz(data: &[u8]) {
    fn check<T: Wire>(args: &[u8], payload: &[u8]) {
        let Some(message) = decode_parts::<T>(args, &receive(payload)) else { return };
        let first = flatten(&encode(&message));
        let again: T = decode_parts(&first.0, &receive(&first.1)).expect("an encoded message decodes");
        assert!(first == flatten(&encode(&again)), "a round trip changed the message");
    }
    let Some((&len, rest)) = data.split_first() else { return };
    let (args, payload) = rest.split_at(usize::from(len).min(ARGS_BYTES_MAX).min(rest.len()));
    check::<Request>(args, payload);
    check::<Reply>(args, payload);
}

/// Splits a payload as the transport does.
fn receive(payload: &[u8]) -> Vec<Buf> {
    payload.chunks(MAX_BYTES).map(|chunk| Buf::from_heap(chunk.into())).collect()
}

fn flatten(encoded: &Encoded) -> (Vec<u8>, Vec<u8>) {
    (encoded.args.to_vec(), encoded.payload.iter().map(|buf| &buf[..]).collect::<Vec<_>>().concat())
}

pub(crate) struct Reader<'a> {
    bytes: &'a [u8],
    payload: &'a [Buf],
    /// The end of the block data that has been decoded.
    payload_offset: usize,
}

/// A type with an encoding.
pub(crate) trait Wire: Sized {
    fn put(&self, out: &mut Encoded);
    fn get(input: &mut Reader<'_>) -> Option<Self>;
}

impl<const N: usize> Wire for [u8; N] {
    fn put(&self, out: &mut Encoded) {
        out.args.extend(self);
    }

    fn get(input: &mut Reader<'_>) -> Option<Self> {
        let (bytes, rest) = input.bytes.split_first_chunk()?;
        input.bytes = rest;
        Some(*bytes)
    }
}

/// Returns the payload offset of `len` bytes of block data that follow offset `end`. The data is aligned and
/// lies within one received buffer, so the receiver never copies it.
fn data_offset(end: usize, len: usize) -> usize {
    let aligned = end.next_multiple_of(ALIGN_BYTES);
    if aligned % MAX_BYTES + len > MAX_BYTES { aligned.next_multiple_of(MAX_BYTES) } else { aligned }
}

impl Wire for Buf {
    fn put(&self, out: &mut Encoded) {
        (self.len() as u32).put(out);
        let end = total_bytes(&out.payload);
        let padding = data_offset(end, self.len()) - end;
        out.payload.extend((padding > 0).then(|| Self::zeroes(padding)));
        out.payload.push(self.clone());
    }

    fn get(input: &mut Reader<'_>) -> Option<Self> {
        let len = u32::get(input).map(|len| len as usize).filter(|len| (1..=MAX_BYTES).contains(len))?;
        let offset = data_offset(input.payload_offset, len);
        let buf = input.payload.get(offset / MAX_BYTES)?;
        let start = offset % MAX_BYTES;
        input.payload_offset = offset + len;
        (start + len <= buf.len()).then(|| buf.slice(start, len))
    }
}

fn put_list<T: Wire>(items: &[T], out: &mut Encoded) {
    (items.len() as u32).put(out);
    items.iter().for_each(|item| item.put(out));
}

impl<T: Wire> Wire for Vec<T> {
    fn put(&self, out: &mut Encoded) {
        put_list(self, out);
    }

    fn get(input: &mut Reader<'_>) -> Option<Self> {
        let count = u32::get(input).filter(|count| *count as usize <= ITEMS_MAX)?;
        (0..count).map(|_| T::get(input)).collect()
    }
}

impl<T: Wire> Wire for Box<[T]> {
    fn put(&self, out: &mut Encoded) {
        put_list(self, out);
    }

    fn get(input: &mut Reader<'_>) -> Option<Self> {
        Vec::get(input).map(Vec::into_boxed_slice)
    }
}

impl<T: Wire> Wire for Box<T> {
    fn put(&self, out: &mut Encoded) {
        T::put(self, out);
    }

    fn get(input: &mut Reader<'_>) -> Option<Self> {
        T::get(input).map(Self::new)
    }
}

impl<T: Wire> Wire for Option<T> {
    fn put(&self, out: &mut Encoded) {
        self.is_some().put(out);
        self.iter().for_each(|value| value.put(out));
    }

    fn get(input: &mut Reader<'_>) -> Option<Self> {
        if bool::get(input)? { T::get(input).map(Some) } else { Some(None) }
    }
}

impl Wire for BlockRange {
    fn put(&self, out: &mut Encoded) {
        self.first().put(out);
        self.blocks().put(out);
    }

    fn get(input: &mut Reader<'_>) -> Option<Self> {
        Self::new(Lba::get(input)?, u64::get(input)?)
    }
}

/// The ranges of a batch do not fit the arguments, so their encoding travels like block data.
impl Wire for Arc<[BlockRange]> {
    fn put(&self, out: &mut Encoded) {
        let mut list = Encoded::default();
        list.args.reserve(size_of::<u32>() + size_of_val::<[BlockRange]>(self));
        put_list(self, &mut list);
        Buf::from_heap(list.args[..].into()).put(out);
    }

    fn get(input: &mut Reader<'_>) -> Option<Self> {
        let ranges: Vec<BlockRange> = decode_parts(&Buf::get(input)?, &[])?;
        (1..=BATCH_WRITES_MAX).contains(&ranges.len()).then(|| ranges.into())
    }
}

impl Wire for Arc<Nexus> {
    fn put(&self, out: &mut Encoded) {
        put_list(self.initiator().as_bytes(), out);
        self.isid().put(out);
        self.port().put(out);
    }

    fn get(input: &mut Reader<'_>) -> Option<Self> {
        let name = String::from_utf8(Vec::get(input)?).ok()?;
        Nexus::new(&name, Wire::get(input)?, u16::get(input)?).map(Self::new)
    }
}

/// Encodes each type as another one, given a conversion and a fallible inverse.
macro_rules! wire_as {
    ($($type:ty: $into:expr, $from:expr;)*) => {$(
        impl Wire for $type {
            fn put(&self, out: &mut Encoded) {
                Some(*self).map($into).iter().for_each(|value| value.put(out));
            }

            fn get(input: &mut Reader<'_>) -> Option<Self> {
                Wire::get(input).and_then($from)
            }
        }
    )*};
}

wire_as! {
    u8: u8::to_le_bytes, |bytes| Some(u8::from_le_bytes(bytes));
    u16: u16::to_le_bytes, |bytes| Some(u16::from_le_bytes(bytes));
    u32: u32::to_le_bytes, |bytes| Some(u32::from_le_bytes(bytes));
    u64: u64::to_le_bytes, |bytes| Some(u64::from_le_bytes(bytes));
    bool: u8::from, |byte: u8| (byte <= 1).then_some(byte == 1);
    Lba: |lba| lba.0, |block| Some(Lba(block));
    BootId: |boot| boot.0, |number| Some(BootId(number));
    HostId: |host| host.0, |bytes| Some(HostId(bytes));
    VolumeId: |id| id.0.into_bytes(), |bytes| Some(VolumeId(uuid::Uuid::from_bytes(bytes)));
    InitiatorKey: InitiatorKey::to_bytes, |bytes| Some(InitiatorKey::from_bytes(bytes));
    BufOwner: BufOwner::to_bits, |bits| Some(BufOwner::from_bits(bits));
    Rank: |rank| rank.index() as u8, |index: u8| Rank::from_index(index.into());
    ReservationType: |kind| kind as u8, ReservationType::from_code;
}

/// Encodes each struct as the listed fields.
macro_rules! wire_structs {
    ($($type:ident { $($field:ident),* })*) => {$(
        impl Wire for $type {
            fn put(&self, out: &mut Encoded) {
                $(self.$field.put(out);)*
            }

            fn get(input: &mut Reader<'_>) -> Option<Self> {
                Some(Self { $($field: Wire::get(input)?),* })
            }
        }
    )*};
}

wire_structs! {
    PartKey { volume, index }
    Target { key, epoch }
    Cursor { log, next }
    Issuer { host, session, queue, initiator, owner, rank }
    Extent { range, allocated }
    Notice { volume, host, kind }
    Registrant { host, key, holder, nexus }
    ReservationReport { generation, kind, persist, registrants, unit }
}

/// Encodes each enum as a tag and the listed fields. A variant after `except` must never be encoded.
macro_rules! wire_enums {
    ($($type:ident {
        $($tag:literal $variant:ident $({ $($field:ident),* })? $(($value:ident))?,)*
        $(except $local:ident)?
    })*) => {$(
        impl Wire for $type {
            fn put(&self, out: &mut Encoded) {
                match self {
                    $(Self::$variant $({ $($field),* })? $(($value))? => {
                        out.args.push($tag);
                        $($($field.put(out);)*)?
                        $($value.put(out);)?
                    })*
                    $(Self::$local { .. } => unreachable!("the gateway rejects this variant"),)?
                }
            }

            fn get(input: &mut Reader<'_>) -> Option<Self> {
                match u8::get(input)? {
                    $($tag => {
                        $($(let $field = Wire::get(input)?;)*)?
                        $(let $value = Wire::get(input)?;)?
                        Some(Self::$variant $({ $($field),* })? $(($value))?)
                    })*
                    _ => None,
                }
            }
        }
    )*};
}

wire_enums! {
    Request {
        1 Execute { target, boot, issuer, operation },
        2 Decide { ticket, verdict },
        3 AbortQueued { target, boot, issuer },
        4 Notify { cursor, notices },
    }
    Reply {
        1 Done { outcome },
        2 Failed { error },
        3 Rejected,
        4 Confirm { ticket },
        6 Moved { reactor },
        7 Busy,
        8 MayBeLate,
    }
    Verdict { 1 Proven, 2 Unprovable { age_ns }, 3 Refused, }
    Operation {
        1 Read { range },
        2 Write { range, data, durability },
        3 Flush,
        4 WriteZeroes { range, free, durability },
        5 Unmap { ranges },
        6 Compare { range, expected },
        7 CompareAndWrite { range, expected, data, durability },
        8 Verify { range },
        9 Copy { sources, to, durability },
        10 CopyFrom { volume, source, to },
        11 Allocation { range },
        12 Usage,
        13 Reserve(action),
        14 ReserveNexus(action),
        15 CheckAccess(access),
        16 Barrier,
        17 WriteBatch { data, ranges, durability },
        except CompareAndWritePart
    }
    ReservationAction {
        1 Register { key, persist },
        2 Unregister { key, ignore_key, persist },
        3 Replace { key, new_key, ignore_key, persist },
        4 Acquire { key, kind },
        5 Preempt { key, victim, kind, abort },
        6 Release { key, kind },
        7 Clear { key },
        8 SetPersist(persist),
        9 Report,
    }
    NexusAction {
        1 Register { nexus, key, new_key, ignore_key, persist },
        2 Move { to, key, new_key, unregister, persist },
        3 ReserveUnit,
        4 ReleaseUnit,
        5 ResetUnit,
    }
    Outcome { 1 Done, 2 Data(data), 3 Extents(extents), 4 Usage { allocated_blocks }, 5 Reservation { report, notices }, }
    VolumeError {
        1 OutOfRange,
        2 ReadOnly,
        3 NoSpace,
        4 Miscompare { at_bytes },
        5 ReservationConflict,
        6 Invalid,
        7 TooManyRegistrants,
        8 Unsupported,
        9 Aborted,
        10 NotServed,
        11 ReadFault,
        12 WriteFault,
    }
    Durability { 1 Cached, 2 Fua, }
    Access { 1 Read, 2 Write, 3 NonMedia, }
    NoticeKind { 1 RegistrationPreempted, 2 ReservationReleased, 3 ReservationPreempted, }
}

#[cfg(test)]
mod tests {
    use ashlar_env::reservation::INITIATOR_NAME_BYTES_MAX;
    use ashlar_volume::reservation::REGISTRANTS_MAX;

    use super::*;

    const VOLUME: VolumeId = VolumeId(uuid::Uuid::from_u128(7));

    fn execute(operation: Operation) -> Request {
        let issuer =
            Issuer { queue: 3, initiator: InitiatorKey::from_name("a"), ..Issuer::new(HostId([1; 16]), 2) };
        Request::Execute {
            target: Target { key: PartKey::part(VOLUME, 6), epoch: 4 },
            boot: BootId(5),
            issuer,
            operation,
        }
    }

    fn swap(len: usize) -> Request {
        let [expected, data] = [1, 2].map(|byte| Buf::from_heap(vec![byte; len].into()));
        let range = BlockRange::new(Lba(9), len as u64 / 512).unwrap();
        execute(Operation::CompareAndWrite { range, expected, data, durability: Durability::Fua })
    }

    fn nexus() -> Arc<Nexus> {
        Arc::new(Nexus::new(&"i".repeat(INITIATOR_NAME_BYTES_MAX), [6; 6], 8).unwrap())
    }

    fn report(count: usize) -> Reply {
        let host = HostId([1; 16]);
        let registrants = vec![Registrant { host, key: 2, holder: true, nexus: Some(nexus()) }; count];
        let kind = Some(ReservationType::ExclusiveAccess);
        let report = ReservationReport { generation: 3, kind, persist: true, registrants, unit: Some(host) };
        let notices =
            vec![Notice { volume: VOLUME, host, kind: NoticeKind::ReservationPreempted }; 2 * count];
        Reply::Done {
            outcome: Outcome::Reservation { report: Some(Box::new(report)), notices: notices.into() },
        }
    }

    /// Checks a round trip, and returns the message as a fuzz input.
    fn input<T: Wire + std::fmt::Debug>(message: &T) -> Vec<u8> {
        let (args, payload) = flatten(&encode(message));
        let decoded: T = decode_parts(&args, &receive(&payload)).unwrap();
        assert_eq!(format!("{decoded:?}"), format!("{message:?}"));
        [&[args.len() as u8], &args[..], &payload].concat()
    }

    /// The corpus also pins the format. `UPDATE_EXPECTED=1` rewrites it.
    #[test]
    fn the_corpus_is_current_and_its_mutations_are_handled() {
        let range = BlockRange::new(Lba(1), 2).unwrap();
        let action = NexusAction::Move { to: nexus(), key: 1, new_key: 2, unregister: true, persist: false };
        let preempt = ReservationAction::Preempt {
            key: 1,
            victim: 2,
            kind: ReservationType::WriteExclusive,
            abort: true,
        };
        let extents = Outcome::Extents([Extent { range, allocated: true }].into());
        let notice = Notice { volume: VOLUME, host: HostId([1; 16]), kind: NoticeKind::ReservationReleased };
        let ranges = [BlockRange::new(Lba(7), 1).unwrap(), BlockRange::new(Lba(3), 7).unwrap()].into();
        let batch = Operation::WriteBatch { ranges, data: Buf::zeroes(4096), durability: Durability::Fua };
        let inputs = [
            ("compare_and_write", input(&swap(512))),
            ("batch", input(&execute(batch))),
            ("copy_from", input(&execute(Operation::CopyFrom { volume: VOLUME, source: range, to: Lba(8) }))),
            ("unmap", input(&execute(Operation::Unmap { ranges: [range; 5].into() }))),
            ("move", input(&execute(Operation::ReserveNexus(Box::new(action))))),
            ("preempt", input(&execute(Operation::Reserve(preempt)))),
            (
                "notify",
                input(&Request::Notify { cursor: Cursor { log: 2, next: 3 }, notices: [notice].into() }),
            ),
            ("decide", input(&Request::Decide { ticket: 1, verdict: Verdict::Unprovable { age_ns: 2 } })),
            ("report", input(&report(1))),
            ("moved", input(&Reply::Moved { reactor: 3 })),
            ("extents", input(&Reply::Done { outcome: extents })),
            ("miscompare", input(&Reply::Failed { error: VolumeError::Miscompare { at_bytes: 5 } })),
        ];
        for (name, input) in inputs {
            let path = format!("{}/fuzz/corpus/forwarding/{name}", env!("CARGO_MANIFEST_DIR"));
            if std::env::var_os("UPDATE_EXPECTED").is_some() {
                std::fs::write(&path, &input).unwrap();
            }
            assert!(std::fs::read(&path).unwrap() == input, "the encoding of {name} has changed");
            for index in 0..input.len().min(200) {
                fuzz(&input[..index]);
                for byte in (0..=17).chain([0x80, 0xff]) {
                    fuzz(&[&input[..index], &[byte], &input[index + 1..]].concat());
                }
            }
        }
    }

    #[test]
    fn block_data_is_aligned_and_not_copied() {
        for len in [512, 4096, MAX_BYTES / 2, MAX_BYTES / 2 + 512, MAX_BYTES] {
            let (args, payload) = flatten(&encode(&swap(len)));
            let received = receive(&payload);
            let Some(Request::Execute {
                operation: Operation::CompareAndWrite { expected, data, .. }, ..
            }) = decode_parts(&args, &received)
            else {
                panic!("{len} bytes do not decode");
            };
            assert!(expected[..] == vec![1; len] && data[..] == vec![2; len]);
            let last = received.last().unwrap();
            assert!(std::ptr::eq(&data[0], &last[last.len() - len]));
            assert_eq!((last.len() - len) % ALIGN_BYTES, 0);
            assert!(decode_parts::<Request>(&args, &receive(&payload[1..])).is_none());
        }
    }

    #[test]
    fn lists_are_bounded_and_the_largest_report_fits() {
        assert!(input(&report(REGISTRANTS_MAX)).len() <= LIST_REPLY_BYTES_MAX);
        let ranges = vec![BlockRange::new(Lba(0), 1).unwrap(); ITEMS_MAX + 1].into();
        let encoded = encode(&execute(Operation::Unmap { ranges }));
        assert!(decode_parts::<Request>(&encoded.args, &encoded.payload).is_none());
    }
}
