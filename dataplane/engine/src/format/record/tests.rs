//! Tests of the record format: round trips, corruption and hostile input.

use proptest::prelude::*;

use super::*;
use crate::format::lane_record::RUNS_MAX;
use crate::format::lane_record::tests::sample as lane_record;
use crate::ids::SegmentSecret;

const SECRET: SegmentSecret = SegmentSecret([7; TAG_BYTES]);
const KEY: TagKey = SECRET.at(8192);

#[derive(Clone, Debug)]
enum Part {
    Data(u32, u64, Vec<(u8, u8)>),
    Zero(u32, u64, u32),
    Unmap(u32, u64, u32),
    Control(Vec<u8>),
}

fn part() -> impl Strategy<Value = Part> {
    let first = 0..BLOCK_END_MAX - (1 << 32);
    prop_oneof![
        (any::<u32>(), first.clone(), proptest::collection::vec((1u8..=64, any::<u8>()), 1..6))
            .prop_map(|(volume, first, blocks)| Part::Data(volume, first, blocks)),
        (any::<u32>(), first.clone(), 1..u32::MAX).prop_map(|(v, f, c)| Part::Zero(v, f, c)),
        (any::<u32>(), first, 1..u32::MAX).prop_map(|(v, f, c)| Part::Unmap(v, f, c)),
        proptest::collection::vec(any::<u8>(), 0..200).prop_map(Part::Control),
    ]
}

fn header() -> impl Strategy<Value = Header> {
    (any::<u16>(), any::<u64>(), any::<u64>(), any::<u32>(), 9u8..=12).prop_map(
        |(in_flight, epoch, sequence, previous, align_shift)| Header {
            in_flight,
            epoch: Epoch(epoch),
            sequence,
            previous,
            copy_bytes: 0,
            payload_bytes: 0,
            align_shift,
        },
    )
}

/// Encodes a record from `header` and `parts`.
fn build(mut header: Header, parts: &[Part]) -> Vec<u8> {
    let (mut payload, mut checksums) = (Vec::new(), Vec::new());
    for part in parts {
        match part {
            Part::Data(_, _, blocks) => {
                let blocks: Vec<_> = blocks
                    .iter()
                    .map(|&(granules, fill)| {
                        let bytes = vec![fill; usize::from(granules) * GRANULE_BYTES];
                        payload.extend_from_slice(&bytes);
                        BlockChecksum { value: SECRET.checksum_seed().checksum(&bytes), granules }
                    })
                    .collect();
                checksums.push(blocks);
            }
            Part::Control(bytes) => {
                payload.extend_from_slice(bytes);
                payload.resize(payload.len().next_multiple_of(GRANULE_BYTES), 0);
                checksums.push(Vec::new());
            }
            Part::Zero(..) | Part::Unmap(..) => checksums.push(Vec::new()),
        }
    }
    header.payload_bytes = payload.len() as u32;
    let mut out = Vec::new();
    let extents = parts.iter().zip(&checksums).map(|(part, checksums)| extent(part, checksums));
    encode_header(&header, extents, KEY, &mut out);
    let align = 1 << header.align_shift;
    out.resize(out.len().next_multiple_of(align), 0);
    out.extend_from_slice(&payload);
    out.resize(out.len().next_multiple_of(align), 0);
    out
}

fn extent<'a>(part: &'a Part, checksums: &'a [BlockChecksum]) -> Extent<'a> {
    match part {
        &Part::Data(volume, first, _) => Extent::Data { volume, first, checksums },
        &Part::Zero(volume, first, count) => Extent::Zero { volume, first, count },
        &Part::Unmap(volume, first, count) => Extent::Unmap { volume, first, count },
        Part::Control(bytes) => {
            Extent::Control { bytes: bytes.len() as u32, checksum: control_checksum(KEY, bytes) }
        }
    }
}

fn check(bytes: &[u8]) -> Result<(), RecordError> {
    verify_payload(&decode_header(bytes, KEY)?, bytes)
}

const HEADER: Header = Header {
    epoch: Epoch(2),
    sequence: 9,
    previous: 0x1234_5678,
    copy_bytes: 0,
    in_flight: 3,
    payload_bytes: 0,
    align_shift: 9,
};

fn sample() -> Vec<u8> {
    let parts =
        [Part::Data(1, 5, vec![(3, 0xAB), (1, 0)]), Part::Control(b"made".to_vec()), Part::Unmap(2, 100, 50)];
    build(HEADER, &parts)
}

/// Encodes a record without a payload.
fn with_extents(extents: &[Extent<'_>]) -> Vec<u8> {
    let mut out = Vec::new();
    encode_header(&HEADER, extents.iter().copied(), KEY, &mut out);
    out.resize(out.len().next_multiple_of(1 << HEADER.align_shift), 0);
    out
}

fn marker() -> Vec<u8> {
    with_extents(&[Extent::Marker(&lane_record(2).encode())])
}

/// Encodes an empty record that follows one at byte 0.
fn with_copy() -> Vec<u8> {
    let (mut copy, mut out) = (Vec::new(), Vec::new());
    let previous = encode_header(&HEADER, [Extent::Next(SegmentId(3))].into_iter(), SECRET.at(0), &mut copy);
    encode_header(
        &Header { previous, copy_bytes: copy.len() as u16, ..HEADER },
        [].into_iter(),
        KEY,
        &mut out,
    );
    out.extend(copy);
    out.resize(1 << HEADER.align_shift, 0);
    out
}

#[test]
fn the_copy_of_a_header_is_valid_only_for_the_place_of_its_original() {
    let mut bytes = with_copy();
    let restore = |bytes: &[u8], key| decode_header(bytes, KEY).unwrap().previous_header(key)?.next();
    assert_eq!(restore(&bytes, SECRET.at(0)), Some(SegmentId(3)));
    for key in [KEY, SegmentSecret([8; TAG_BYTES]).at(0)] {
        assert_eq!(restore(&bytes, key), None);
    }
    bytes[FIXED_BYTES..].fill(0);
    assert_eq!((check(&bytes), restore(&bytes, SECRET.at(0))), (Ok(()), None), "a repair has lost the copy");
}

/// Returns the defect of the record `bytes` once it has `byte` at offset `at`, and a matching tag.
fn defect_with(mut bytes: Vec<u8>, at: usize, byte: u8) -> RecordError {
    bytes[at] = byte;
    let tag = header_tag(KEY, &bytes[..u32_at(&bytes, 28) as usize]);
    bytes[TAG_AT..TAG_END].copy_from_slice(&tag);
    check(&bytes).unwrap_err()
}

#[test]
fn every_bit_flip_and_truncation_is_detected() {
    for good in [sample(), marker(), with_copy()] {
        assert_eq!(check(&good), Ok(()));
        for at in 0..good.len() {
            for bit in 0..8 {
                let mut bad = good.clone();
                bad[at] ^= 1 << bit;
                assert!(check(&bad).is_err(), "bit {bit} of byte {at}");
            }
            assert!(check(&good[..at]).is_err(), "truncated at {at}");
        }
    }
}

#[test]
fn a_record_belongs_at_one_offset_of_one_segment() {
    for key in [SECRET.at(4096), SegmentSecret([8; TAG_BYTES]).at(8192)] {
        assert_eq!(decode_header(&sample(), key).err(), Some(RecordError::Tag));
    }
}

#[test]
fn invalid_fields_are_rejected_despite_a_valid_checksum() {
    let with = |at, byte| defect_with(sample(), at, byte);
    assert_eq!(with(24, 5), RecordError::Version(5));
    assert_eq!(with(26, 13), RecordError::Align(13));
    assert_eq!(with(27, 1), RecordError::Reserved(27));
    assert_eq!(with(63, 0x81), RecordError::HeaderBytes(0x8100));
    assert!(matches!(with(52, 1), RecordError::PayloadBytes(_)));
    assert_eq!(with(56, 2), RecordError::Extents);
    assert_eq!(with(56, 4), RecordError::Extents);
    assert_eq!(with(FIXED_BYTES, 9), RecordError::Kind(9));
    assert_eq!(with(FIXED_BYTES, 5), RecordError::Next);
    assert_eq!(with(FIXED_BYTES + 1, 5), RecordError::Reserved(FIXED_BYTES + 1));
    assert!(matches!(with(FIXED_BYTES + 16, 0), RecordError::Range { .. }));
    assert!(matches!(with(FIXED_BYTES + 15, 1), RecordError::Range { .. }));
    assert_eq!(with(FIXED_BYTES + EXTENT_BYTES + 4, 65), RecordError::Granules(65));
    assert_eq!(with(FIXED_BYTES + EXTENT_BYTES + 4, 0), RecordError::Granules(0));
}

#[test]
fn a_marker_with_any_number_of_runs_fits_into_a_header_and_round_trips() {
    for count in [1, 2, RUNS_MAX] {
        let encoded = lane_record(count).encode();
        let bytes = with_extents(&[Extent::Marker(&encoded)]);
        assert!(bytes.len() <= HEADER_BYTES_MAX);
        assert_eq!(u32_at(&bytes, 28) as usize, FIXED_BYTES + Extent::Marker(&encoded).header_bytes());
        assert_eq!(check(&bytes), Ok(()));
        let record = decode_header(&bytes, KEY).unwrap();
        assert_eq!(record.marker(), Some(lane_record(count)));
        assert_eq!((record.has_operations(), record.next()), (false, None));
        let mut found = Vec::new();
        record.for_each(&mut Vec::new(), |extent, _| {
            found.push(matches!(extent, Extent::Marker(it) if it == encoded))
        });
        assert_eq!(found, [true]);
    }
}

#[test]
fn other_records_are_not_markers() {
    for bytes in [sample(), with_extents(&[]), with_extents(&[Extent::Next(SegmentId(1))])] {
        assert_eq!(decode_header(&bytes, KEY).unwrap().marker(), None);
    }
}

#[test]
fn invalid_markers_are_rejected_despite_a_valid_tag() {
    let encoded = lane_record(2).encode();
    let unmap = Extent::Unmap { volume: 1, first: 2, count: 3 };
    for extents in [[unmap, Extent::Marker(&encoded)], [Extent::Marker(&encoded), unmap]] {
        assert_eq!(check(&with_extents(&extents)), Err(RecordError::Marker));
    }
    for length in 0..encoded.len() {
        assert_eq!(check(&with_extents(&[Extent::Marker(&encoded[..length])])), Err(RecordError::Marker));
    }
    let with = |at, byte| defect_with(marker(), at, byte);
    assert_eq!(with(52, 64), RecordError::PayloadBytes(64));
    assert_eq!(with(FIXED_BYTES + 4, 1), RecordError::Marker);
    assert_eq!(with(FIXED_BYTES + 8, 1), RecordError::Marker);
    assert_eq!(with(FIXED_BYTES + 16, 0), RecordError::Extents);
    assert_eq!(with(FIXED_BYTES + 19, 0xFF), RecordError::Extents);
    assert_eq!(with(FIXED_BYTES + 20, 1), RecordError::Reserved(FIXED_BYTES + 20));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..Default::default() })]

    #[test]
    fn encoding_round_trips(header in header(), parts in proptest::collection::vec(part(), 0..12)) {
        let bytes = build(header, &parts);
        let record = decode_header(&bytes, KEY).unwrap();
        prop_assert_eq!(Header { payload_bytes: 0, ..record.header }, header);
        prop_assert_eq!(record.total_bytes(), bytes.len());
        prop_assert_eq!(verify_payload(&record, &bytes), Ok(()));
        let (mut at, mut scratch) = (0, Vec::new());
        record.for_each(&mut scratch, |extent, payload_offset| {
            match (&parts[at], extent) {
                (Part::Data(v, f, blocks), Extent::Data { volume, first, checksums }) => {
                    assert_eq!((volume, first, checksums.len()), (*v, *f, blocks.len()));
                    let mut from = payload_offset;
                    for (checksum, &(granules, fill)) in checksums.iter().zip(blocks) {
                        let end = from + usize::from(granules) * GRANULE_BYTES;
                        assert_eq!(checksum.granules, granules);
                        assert!(bytes[from..end].iter().all(|&byte| byte == fill));
                        from = end;
                    }
                }
                (Part::Zero(v, f, c), Extent::Zero { volume, first, count })
                | (Part::Unmap(v, f, c), Extent::Unmap { volume, first, count }) => {
                    assert_eq!((volume, first, count), (*v, *f, *c));
                }
                (Part::Control(sent), Extent::Control { bytes: length, .. }) => {
                    assert_eq!(&bytes[payload_offset..payload_offset + length as usize], &sent[..]);
                }
                (sent, got) => panic!("{sent:?} became {got:?}"),
            }
            at += 1;
        });
        prop_assert_eq!(at, parts.len());
    }

    #[test]
    fn decoding_arbitrary_bytes_does_not_panic(
        mut bytes in proptest::collection::vec(any::<u8>(), 0..1024),
        kind in 0u8..4,
    ) {
        // Random bytes. The higher `kind` is, the more header fields are valid.
        if kind > 0 && bytes.len() >= FIXED_BYTES {
            bytes[..8].copy_from_slice(&MAGIC);
            bytes[24..26].copy_from_slice(&VERSION.to_le_bytes());
            if kind > 1 {
                let length = bytes.len() as u32;
                bytes[28..32].copy_from_slice(&length.to_le_bytes());
            }
            if kind > 2 {
                bytes[26..28].copy_from_slice(&[12, 0]);
                bytes[62..64].fill(0);
                bytes[54..60].copy_from_slice(&[0, 0, 1, 0, 0, 0]);
                let tag = header_tag(KEY, &bytes);
                bytes[TAG_AT..TAG_END].copy_from_slice(&tag);
            }
        }
        let _ = check(&bytes);
    }
}
