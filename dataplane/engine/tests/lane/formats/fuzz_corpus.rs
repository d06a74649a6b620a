//! A fuzz seed of another format version never gets past the version check. The example `engine_seeds` rewrites the
//! seeds, whose first byte selects the decoder.

use ashlar_engine::format::checkpoint::Checkpoint;
use ashlar_engine::format::record::decode_header;
use ashlar_engine::format::store::Superblock;
use ashlar_engine::ids::SegmentSecret;

#[test]
fn the_checkpoint_seeds_decode() {
    let whole = include_bytes!("../../../fuzz/corpus/segment_format/checkpoint");
    let part = include_bytes!("../../../fuzz/corpus/segment_format/checkpoint-part");
    let key = SegmentSecret([4; 16]).at(0);
    assert!(!Checkpoint::decode(&whole[1..], key).unwrap().is_part);
    assert!(Checkpoint::decode(&part[1..], key).unwrap().is_part);
}

#[test]
fn the_superblock_seed_decodes() {
    let [_, bytes @ ..] = include_bytes!("../../../fuzz/corpus/store_format/superblock-large");
    assert_eq!(Superblock::decode(bytes).err(), None);
}

#[test]
fn the_marker_seed_decodes() {
    let seed =
        std::fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/fuzz/corpus/segment_format/log-marker")).unwrap();
    assert!(decode_header(&seed[1..], SegmentSecret([4; 16]).at(0)).unwrap().marker().is_some());
}
