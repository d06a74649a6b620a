//! Checks that each log segment has a single writer.

use ashlar_engine::format::record::decode_header;
use ashlar_engine::ids::SegmentSecret;

/// Checks that all records of a sealed log segment have the same epoch: a writer never appends to a segment
/// that another writer started. `bytes` is the whole segment with `secret`.
pub fn check_epochs(secret: SegmentSecret, bytes: &[u8]) -> Result<(), String> {
    let (mut at, mut first) = (0, None);
    while at < bytes.len() {
        let record = decode_header(&bytes[at..], secret.at(at as u32))
            .map_err(|error| format!("at byte {at}: {error}"))?;
        let epoch = record.header.epoch;
        if epoch != *first.get_or_insert(epoch) {
            return Err(format!("the record at byte {at} has a different epoch"));
        }
        at += record.total_bytes();
    }
    Ok(())
}
