//! Reads volumes and snapshots from a raw device image, following the tables and procedures of `FORMATS.md`.

use std::cell::RefCell;
use std::collections::BTreeMap;

use ashlar_codec::{crc32c, data_checksum};
use zstd_safe::{DCtx, DParameter, FrameFormat};

use super::document::{Document, Values, tag};

const BLOCK: usize = 4096;
const GRANULE: usize = 64;

/// Returns the data checksum of a block or page in the segment with `secret`.
fn checksum_of(secret: u128, bytes: &[u8]) -> u32 {
    data_checksum(secret as u64 ^ (secret >> 64) as u64, bytes)
}

/// A map entry, which locates a block or a page.
#[derive(Clone, Copy, Debug)]
struct Entry {
    segment: u64,
    position: u64,
    granules: usize,
    checksum: u64,
}

impl Entry {
    /// Converts decoded fields to an entry. Returns `None` for an unmapped entry.
    fn from_values(values: &Values) -> Option<Self> {
        let location = values.get("location");
        let granules = match location >> 18 & 0xFF {
            0 => return None,
            form @ 4..=67 => form - 3,
            form @ 68.. => form - 67,
            form => panic!("these lanes have no entry of form {form}"),
        };
        Some(Self {
            segment: values.get("segment") | (location >> 26) << 32 | (values.get("birth") >> 31) << 38,
            position: location & 0x3FFFF,
            granules: granules as usize,
            checksum: values.get("checksum"),
        })
    }
}

/// A volume, or its state in a snapshot.
#[derive(Clone)]
struct Version {
    id: u128,
    size: usize,
    level: u64,
    root: Option<Entry>,
    /// Block changes from metadata deltas and the log that are newer than `root`.
    changes: BTreeMap<u64, Option<Entry>>,
}

type Volumes = BTreeMap<u64, Version>;

struct Chunk<'a> {
    kind: u64,
    secret: u128,
    data: &'a [u8],
}

/// A reader for one lane on a device.
pub struct Reader<'a> {
    document: &'a Document,
    align: usize,
    chunks: BTreeMap<u64, Chunk<'a>>,
    fanout_bits: u64,
    volumes: Volumes,
    snapshots: BTreeMap<u64, Volumes>,
    /// The relocation targets of each compacted segment.
    targets: BTreeMap<u64, Vec<(u64, u64)>>,
    /// The valid length, in bytes, of each segment that was open.
    lengths: BTreeMap<u64, usize>,
    /// How often each format feature was encountered.
    coverage: RefCell<BTreeMap<&'static str, u64>>,
}

/// Returns the mapped entries of a page by index.
pub fn entries(document: &Document, page: &[u8], fanout: usize) -> BTreeMap<usize, Values> {
    let mut rest = page;
    let head = document.read("page", &mut rest).expect("a page");
    let count = head.get("entries") as usize;
    let numbers: Vec<_> = match head.get("form") {
        0 => (0..fanout).collect(),
        _ => {
            let numbers = rest.split_off(..(2 * count).next_multiple_of(16)).expect("numbers");
            numbers.as_chunks().0[..count].iter().map(|number| u16::from_le_bytes(*number).into()).collect()
        }
    };
    let all =
        numbers.into_iter().map(|number| (number, document.read("entry", &mut rest).expect("an entry")));
    all.filter(|(_, entry)| entry.get("location") != 0).collect()
}

impl<'a> Reader<'a> {
    pub fn open(document: &'a Document, device: &'a [u8], key: u64) -> Self {
        let superblock = document.read("superblock", &mut &device[..512]).expect("a superblock");
        let align = superblock.get("alignment") as usize;
        let mut chunks = BTreeMap::new();
        let (start, size) = (superblock.get("slots start") as usize, superblock.get("slot size") as usize);
        for slot in device[start..].chunks_exact(size).take(superblock.get("slots") as usize) {
            let copies = [&slot[..512], &slot[4096..4608]].into_iter();
            let intact = copies.filter(|copy| {
                let crc = crc32c(&[&copy[..8], &copy[12..]].concat());
                crc.to_le_bytes() == copy[8..12]
            });
            let headers = intact.filter_map(|mut copy| document.read("slot header", &mut copy));
            let Some(header) = headers.max_by_key(|header| header.get("sequence")) else { continue };
            let length = match header.get("state") {
                2 => size - 8192,
                3 => header.get("length") as usize,
                _ => continue,
            };
            if header.get("lane key") == key {
                let kind = header.get("kind");
                chunks.insert(
                    header.get("segment"),
                    Chunk { kind, secret: header.wide("secret"), data: &slot[8192..8192 + length] },
                );
            }
        }
        let mut reader = Self {
            document,
            align,
            chunks,
            fanout_bits: 0,
            volumes: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            targets: BTreeMap::new(),
            lengths: BTreeMap::new(),
            coverage: RefCell::default(),
        };
        let marker = reader.newest_marker();
        let newest = reader.checkpoint_of(&marker);
        reader.begin(&newest);
        reader.apply_deltas(&newest);
        reader.log(&newest, marker.list("runs"));
        reader
    }

    fn cover(&self, what: &'static str) {
        *self.coverage.borrow_mut().entry(what).or_default() += 1;
    }

    /// Returns how often each format feature was encountered.
    pub fn coverage(&self) -> BTreeMap<&'static str, u64> {
        self.coverage.borrow().clone()
    }

    /// Returns the checkpoint at offset `byte` of `segment`, if it is complete and valid.
    fn checkpoint(&self, segment: u64, byte: usize) -> Option<Values> {
        let bytes = self.chunks[&segment].data.get(byte..)?;
        let found = self.document.read("checkpoint", &mut &*bytes)?;
        let length = found.get("length") as usize;
        let tagged = [&bytes[..64], bytes.get(80..length)?].concat();
        (found.wide("tag") == tag(self.chunks[&segment].secret, byte, 5, &tagged)).then_some(found)
    }

    /// Returns the lane record with the highest version. Nothing is damaged here, so an invalid record ends its segment.
    fn newest_marker(&self) -> Values {
        let mut markers = Vec::new();
        for (segment, _) in self.chunks.iter().filter(|(_, chunk)| chunk.kind == 1) {
            let mut at = 0;
            while let Some((record, length)) = self.record(*segment, at) {
                markers.extend(record.list("extents").iter().flat_map(|it| it.list("lane record")).cloned());
                at += length;
            }
        }
        assert!(
            markers.is_sorted_by_key(|it| (it.get("epoch"), it.get("revision"))),
            "versions grow along the log"
        );
        markers.pop().expect("a marker")
    }

    /// Returns the checkpoint that `marker` names.
    fn checkpoint_of(&self, marker: &Values) -> Values {
        let root = &marker.list("root")[0];
        let found = self.checkpoint(root.get("segment"), root.get("byte") as usize).expect("a checkpoint");
        assert_eq!(found.get("sequence"), marker.get("checkpoint"));
        assert_eq!(found.get("log segment"), root.get("log segment"));
        found
    }

    /// Loads the lists from a checkpoint and its parts.
    fn begin(&mut self, newest: &Values) {
        let at = |part: &Values| self.checkpoint(part.get("segment"), part.get("byte") as usize);
        let parts = newest
            .list("table parts")
            .iter()
            .chain(newest.list("parts"))
            .map(|part| at(part).expect("a part"));
        let all: Vec<_> = parts.chain([newest.clone()]).collect();
        self.fanout_bits = newest.get("fan-out");
        let lists_in_parts = newest.get("flags") & 8 != 0;
        let mut segments = BTreeMap::new();
        for part in &all {
            segments.extend(part.list("segments").iter().map(|segment| (segment.get("number"), segment)));
            let root = |of: &Values| {
                let entry = of.wide("root").to_le_bytes();
                Entry::from_values(&self.document.read("entry", &mut &entry[..]).expect("an entry"))
            };
            let version = |of: &Values, id| {
                let (size, level) = (of.get("size") as usize, of.get("level"));
                Version { id, size, level, root: root(of), changes: BTreeMap::new() }
            };
            // An incremental checkpoint repeats the volumes and snapshots of its base, unless both store them
            // in parts.
            if !lists_in_parts && part.get("sequence") != newest.get("sequence") {
                continue;
            }
            for volume in part.list("volumes") {
                self.volumes.insert(volume.get("number"), version(volume, volume.wide("id")));
            }
            for snapshot in part.list("snapshots") {
                let held = self.snapshots.entry(snapshot.get("number")).or_default();
                held.extend(snapshot.list("volumes").iter().map(|of| (of.get("volume"), version(of, 0))));
            }
        }
        for removed in newest.list("removed segments") {
            segments.remove(&removed.get("segment"));
        }
        let relocated = segments.iter().filter(|(_, segment)| segment.get("relocated") == 1);
        let targets =
            |of: &Values| of.list("targets").iter().map(|it| (it.get("segment"), it.get("end"))).collect();
        self.targets = relocated.map(|(number, segment)| (*number, targets(segment))).collect();
        self.lengths =
            segments.iter().map(|(number, segment)| (*number, segment.get("length") as usize)).collect();
        (0..all.len() - 1).for_each(|_| self.cover("part"));
        (0..usize::from(lists_in_parts)).for_each(|_| self.cover("lists in parts"));
    }

    fn apply_deltas(&mut self, newest: &Values) {
        let at = |one: &Values| self.checkpoint(one.get("segment"), one.get("byte") as usize);
        let earlier = newest.list("earlier deltas").iter().map(|one| at(one).expect("an earlier delta"));
        let all: Vec<_> = earlier.chain([newest.clone()]).map(|one| one.bytes("delta")).collect();
        for delta in all {
            let mut rest = &delta[..];
            while !rest.is_empty() {
                let (code, event) = self.document.read_code("Delta event", &mut rest).expect("a delta event");
                self.cover("delta");
                match code {
                    3 => {
                        let (segment, position) = (event.get("segment"), event.get("position"));
                        self.data(&event, segment, position, event.list("blocks"));
                    }
                    4 => self.clear(&event),
                    5 => self.change(&event.bytes("control")),
                    _ => {}
                }
            }
        }
    }

    /// Maps blocks to consecutive data that starts at granule `position` of `segment`.
    fn data(&mut self, event: &Values, segment: u64, mut position: u64, blocks: &[Values]) {
        let Some(volume) = self.volumes.get_mut(&event.get("volume")) else { return };
        for (block, checksum) in (event.get("first")..).zip(blocks) {
            let granules = checksum.get("granules") as usize;
            volume
                .changes
                .insert(block, Some(Entry { segment, position, granules, checksum: checksum.get("value") }));
            position += granules as u64;
        }
    }

    fn clear(&mut self, event: &Values) {
        let Some(volume) = self.volumes.get_mut(&event.get("volume")) else { return };
        let first = event.get("first");
        volume.changes.extend((first..first + event.get("count")).map(|block| (block, None)));
    }

    fn change(&mut self, mut bytes: &[u8]) {
        let (code, event) =
            self.document.read_code("Control operation", &mut bytes).expect("a control operation");
        self.cover("control");
        let number = || event.get("volume");
        match code {
            1 | 11 => {
                let (id, size) = (event.wide("id"), event.get("size") as usize);
                self.volumes
                    .insert(number(), Version { id, size, level: 0, root: None, changes: BTreeMap::new() });
            }
            2 => {
                let held = &self.snapshots[&event.get("snapshot")][&event.get("source volume")];
                self.volumes.insert(number(), Version { id: event.wide("id"), ..held.clone() });
            }
            3 => self.volumes.get_mut(&number()).expect("a volume").size = event.get("size") as usize,
            4 => drop(self.volumes.remove(&number())),
            5 => drop(self.snapshots.insert(event.get("snapshot"), self.volumes.clone())),
            6 => drop(self.snapshots.remove(&event.get("snapshot"))),
            7 => {
                for (number, held) in &self.snapshots[&event.get("snapshot")] {
                    if let Some(volume) = self.volumes.get_mut(number) {
                        *volume = Version { id: volume.id, ..held.clone() };
                    }
                }
            }
            9 => {
                let blocks = (event.get("first")..).zip(event.list("blocks").iter().map(Entry::from_values));
                self.volumes.get_mut(&number()).expect("a volume").changes.extend(blocks);
            }
            _ => {}
        }
    }

    /// Replays `runs` from the position in the checkpoint `newest`.
    fn log(&mut self, newest: &Values, mut runs: &[Values]) {
        let (mut segment, mut at) = (newest.get("log segment"), newest.get("log byte") as usize);
        let (mut sequence, mut previous) = (newest.get("log sequence"), newest.get("log previous"));
        loop {
            let run = &runs[0];
            let has_ended = run.get("ended") == 1;
            if has_ended && (segment, at as u64) == (run.get("last"), run.get("length")) {
                self.cover("ended run");
                runs = &runs[1..];
                (segment, at) = (runs[0].get("first"), 0);
                continue;
            }
            let data = self.chunks[&segment].data;
            let is_next = |it: &Values| (it.get("sequence"), it.get("previous")) == (sequence, previous);
            let Some((record, end)) = self.record(segment, at).filter(|(record, _)| is_next(record)) else {
                assert!(!has_ended && sequence >= run.get("floor"), "{run:?} lacks record {sequence}");
                return;
            };
            self.cover("record");
            let (length, copy_length) =
                (record.get("header length") as usize, record.get("copy length") as usize);
            if copy_length > 0 {
                self.cover("copy of a header");
                assert_eq!(u64::from(data_checksum(0, &data[at + length..][..copy_length])), previous);
            }
            let link = data_checksum(0, &data[at..at + length]);
            let mut place = at + (length + copy_length).next_multiple_of(self.align);
            let mut follows = None;
            for extent in record.list("extents") {
                match extent.get("kind") {
                    1 => {
                        self.data(extent, segment, (place / GRANULE) as u64, extent.list("checksums"));
                        place += stored(extent);
                    }
                    2 | 3 => self.clear(extent),
                    4 => {
                        self.change(&data[place..place + extent.get("count") as usize]);
                        place += stored(extent);
                    }
                    5 => follows = Some(extent.get("first")),
                    _ => {}
                }
            }
            at += end;
            (sequence, previous) = (sequence + 1, link.into());
            if let Some(next) = follows {
                (segment, at) = (next, 0);
            }
        }
    }

    /// Returns the record at byte `at` of `segment` and its length in bytes, if it is intact.
    fn record(&self, segment: u64, at: usize) -> Option<(Values, usize)> {
        let Chunk { secret, data, .. } = self.chunks[&segment];
        let bytes = &data[at..];
        let record = self.document.read("record", &mut &*bytes)?;
        let length = record.get("header length") as usize;
        let payload = (length + record.get("copy length") as usize).next_multiple_of(self.align);
        let end = payload + (record.get("payload length") as usize).next_multiple_of(self.align);
        let mut place = payload;
        let is_intact = |extent: &Values| {
            let bytes = &bytes[place..place + stored(extent)];
            place += bytes.len();
            match extent.get("kind") {
                1 => {
                    let mut rest = bytes;
                    extent.list("checksums").iter().all(|checksum| {
                        let block = rest.split_off(..checksum.get("granules") as usize * GRANULE);
                        block.is_some_and(|block| {
                            u64::from(checksum_of(secret, block)) == checksum.get("value")
                        })
                    })
                }
                4 => {
                    u64::from(tag(secret, at, 2, &bytes[..extent.get("count") as usize]) as u32)
                        == extent.get("checksum")
                }
                _ => true,
            }
        };
        let is_intact = tag(secret, at, 1, &bytes[24..length]) == record.wide("tag")
            && end <= bytes.len()
            && record.list("extents").iter().all(is_intact);
        is_intact.then_some((record, end))
    }

    /// Returns the current segment and position of the data of `entry`, following relocations.
    fn find(&self, entry: Entry) -> (u64, u64) {
        let Some(targets) = self.targets.get(&entry.segment) else { return (entry.segment, entry.position) };
        self.cover("relocated");
        let mut found = None;
        for (target, end_position) in targets {
            let data = self.chunks[target].data;
            let end = self.lengths[target];
            let mut at = 0;
            while let Some((items, length)) = self.batch(*target, at, &data[at..end]) {
                let is_it = |item: &&Values| {
                    (item.get("virtual segment"), item.get("virtual position"))
                        == (entry.segment, entry.position)
                        && item.get("position") < *end_position
                };
                found = items.iter().rfind(is_it).map(|item| (*target, item.get("position"))).or(found);
                at += length;
            }
        }
        found.expect("a relocation target has the item")
    }

    /// Returns the items of the batch at the start of `bytes`, which are from byte `at` of `segment`, and its length in
    /// bytes.
    fn batch(&self, segment: u64, at: usize, bytes: &[u8]) -> Option<(Vec<Values>, usize)> {
        let batch = self.document.read("batch", &mut &*bytes)?;
        let start = (batch.get("payload start") + batch.get("payload length")) as usize;
        let mut rest = bytes.get(start..)?;
        let own = batch.wide("tag") == tag(self.chunks[&segment].secret, at, 3, &bytes[24..64]);
        let items = (0..batch.get("items")).map(|_| self.document.read("item", &mut rest));
        let items = items.collect::<Option<_>>().filter(|_| own)?;
        Some((items, (bytes.len() - rest.len()).next_multiple_of(self.align)))
    }

    fn stored(&self, entry: Entry) -> &[u8] {
        let (segment, position) = self.find(entry);
        let start = position as usize * GRANULE;
        let stored = &self.chunks[&segment].data[start..start + entry.granules * GRANULE];
        assert_eq!(
            u64::from(checksum_of(self.chunks[&segment].secret, stored)),
            entry.checksum,
            "{entry:?} is in segment {segment} at {position}"
        );
        stored
    }

    fn block(&self, version: &Version, block: u64) -> Option<Entry> {
        if let Some(changed) = version.changes.get(&block) {
            return *changed;
        }
        let fanout = 1 << self.fanout_bits;
        let mut entry = version.root.filter(|_| block >> (self.fanout_bits * (version.level + 1)) == 0)?;
        for level in (0..=version.level).rev() {
            self.cover("page");
            let number = (block >> (self.fanout_bits * level)) as usize % fanout;
            entry = Entry::from_values(entries(self.document, self.stored(entry), fanout).get(&number)?)?;
        }
        Some(entry)
    }

    /// Returns the contents of a volume, or of its version in a snapshot.
    fn contents(&self, version: &Version) -> Vec<u8> {
        let mut contents = vec![0; version.size.next_multiple_of(BLOCK)];
        for (nth, out) in contents.chunks_mut(BLOCK).enumerate() {
            let Some(entry) = self.block(version, nth as u64) else { continue };
            let stored = self.stored(entry);
            if entry.granules == BLOCK / GRANULE {
                out.copy_from_slice(stored);
                continue;
            }
            let length = u16::from_le_bytes([stored[0], stored[1]]);
            let packed = &stored[2..2 + usize::from(length & 0x7FFF)];
            if length >> 15 == 0 {
                self.cover("LZ4");
                assert_eq!(lz4_flex::block::decompress_into(packed, out).ok(), Some(BLOCK));
            } else {
                self.cover("zstd");
                let mut context = DCtx::create();
                context.set_parameter(DParameter::Format(FrameFormat::Magicless)).unwrap();
                assert_eq!(context.decompress(out, packed), Ok(BLOCK));
            }
        }
        contents.truncate(version.size);
        contents
    }

    /// Returns the contents of all volumes by volume number.
    pub fn volumes(&self) -> BTreeMap<u64, Vec<u8>> {
        self.volumes.iter().map(|(number, volume)| (*number, self.contents(volume))).collect()
    }

    /// Returns the contents of all volumes in snapshot `number`.
    pub fn snapshot(&self, number: u64) -> BTreeMap<u64, Vec<u8>> {
        self.snapshots[&number].iter().map(|(number, held)| (*number, self.contents(held))).collect()
    }
}

/// Returns the bytes that an extent occupies in its record's payload.
fn stored(extent: &Values) -> usize {
    match extent.get("kind") {
        1 => {
            extent.list("checksums").iter().map(|checksum| checksum.get("granules") as usize * GRANULE).sum()
        }
        4 => (extent.get("count") as usize).next_multiple_of(GRANULE),
        _ => 0,
    }
}
