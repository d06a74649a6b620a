//! Tests a tree against a model: the contents of all its versions, and an exact count of the entries that
//! changes release.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::save::{encode, unsaved, unsaved_leaves};
use super::*;
use crate::format::map_page;
use crate::ids::{Birth, Generation, SegmentId};

const BLOCKS: u64 = 200;

#[derive(Clone, Debug)]
enum Step {
    Write(u64),
    Unmap(u64),
    Snapshot,
    Checkpoint,
    Unload(u64),
    Read(u64),
    MemoryPressure(bool),
    /// Clears a range of blocks, truncated to one leaf.
    Clear(u64, usize),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => (0..BLOCKS).prop_map(Step::Write),
        2 => (0..BLOCKS).prop_map(Step::Unmap),
        1 => Just(Step::Snapshot),
        1 => Just(Step::Checkpoint),
        2 => (0..BLOCKS).prop_map(Step::Unload),
        4 => (0..BLOCKS).prop_map(Step::Read),
        1 => any::<bool>().prop_map(Step::MemoryPressure),
        3 => (0..BLOCKS, 2..20_usize).prop_map(|(first, count)| Step::Clear(first, count)),
    ]
}

/// A simulated disk of pages, and the space accounting.
#[derive(Default)]
struct Model {
    pages: Vec<Vec<u8>>,
    next_block: u32,
    released: BTreeMap<u32, u32>,
    mapped: i64,
    is_under_pressure: bool,
    /// The dirty bytes that the trees estimated, and the bytes actually saved.
    unsaved_bytes: u64,
    saved_bytes: u64,
}

impl MapAccounting for Model {
    fn replaced(&mut self, old: Entry, new: Entry, _generation: Generation) {
        self.mapped += i64::from(!new.is_empty()) - i64::from(!old.is_empty());
        if !old.is_empty() {
            *self.released.entry(old.checksum()).or_default() += 1;
        }
    }

    fn dropped(&mut self, old: Entry, _generation: Generation) {
        if !old.is_empty() {
            *self.released.entry(old.checksum()).or_default() += 1;
        }
    }

    fn leaf_in_memory(&mut self, _block: u64) {}

    fn should_evict(&self, _page: Entry) -> bool {
        self.is_under_pressure
    }
}

impl Model {
    fn block(&mut self, birth: Birth) -> Entry {
        self.next_block += 1;
        Entry::new(Address { segment: SegmentId(1), position: 0 }, 64, self.next_block, birth)
    }

    fn page(&self, page: Entry) -> Vec<u8> {
        self.pages[page.checksum() as usize].clone()
    }

    fn find(&mut self, tree: &mut Tree, block: u64) -> Entry {
        loop {
            match tree.find(block) {
                Ok(entry) => return entry,
                Err(missing) => {
                    let bytes = self.page(missing.page);
                    tree.install(missing, &bytes, self).unwrap();
                }
            }
        }
    }

    fn set<I>(&mut self, tree: &mut Tree, block: u64, entries: I, generation: Generation)
    where
        I: ExactSizeIterator<Item = Entry> + Clone,
    {
        loop {
            let missing = match tree.set(block, entries.clone(), Birth(1), generation, self) {
                Ok(bytes) => break self.unsaved_bytes += bytes,
                Err(missing) => missing,
            };
            // The failed call dirtied the nodes on the path without reporting their bytes.
            let path_nodes = u64::from(tree.level() - missing.level);
            self.unsaved_bytes += path_nodes * (map_page::page_bytes_max(tree.shape().fanout()) as u64 + 64);
            let bytes = self.page(missing.page);
            tree.install(missing, &bytes, self).unwrap();
        }
    }

    fn save(&mut self, tree: &Tree) {
        let mut levels = unsaved(tree);
        let leaves =
            levels.get(1).into_iter().flatten().flat_map(|parent| unsaved_leaves(tree.shape(), parent));
        let leaves: Vec<_> = leaves.collect();
        levels[0].extend(leaves);
        for (level, nodes) in levels.into_iter().enumerate() {
            for unsaved in nodes {
                while level == 0
                    && let Err(missing) = tree.merge_leaf(&unsaved.node, unsaved.first, self)
                {
                    let bytes = self.page(missing.page);
                    merge_with(&unsaved.node, tree.shape(), missing.page, &bytes, self).unwrap();
                }
                let mut bytes = Vec::new();
                let page = match encode(&unsaved.node, &mut bytes) {
                    0 => Entry::EMPTY,
                    len => {
                        self.saved_bytes += len as u64;
                        self.pages.push(bytes);
                        let number = self.pages.len() as u32 - 1;
                        let address = Address { segment: SegmentId(2), position: 0 };
                        Entry::new(address, (len / 64) as u8, number, Birth(1))
                    }
                };
                unsaved.node.set_saved(page);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]
    #[test]
    fn tree_matches_the_model_and_snapshots_are_immutable(
        bits in 1u32..5,
        steps in proptest::collection::vec(step(), 1..250),
    ) {
        let shape = Shape::new(bits).unwrap();
        let mut world = Model::default();
        let mut tree = Tree::new(shape, BLOCKS, Entry::EMPTY);
        let mut model = BTreeMap::new();
        let mut snapshots: Vec<(Tree, BTreeMap<u64, Entry>)> = Vec::new();
        let mut released: BTreeMap<u32, u32> = BTreeMap::new();
        let mut generation = Generation::FIRST;
        for step in steps {
            match step {
                Step::Write(block) => {
                    let entry = world.block(Birth(1));
                    world.set(&mut tree, block, [entry].into_iter(), generation);
                    if let Some(old) = model.insert(block, entry) {
                        *released.entry(old.checksum()).or_default() += 1;
                    }
                }
                Step::Unmap(block) => {
                    world.set(&mut tree, block, [Entry::hole(Birth(1))].into_iter(), generation);
                    if let Some(old) = model.remove(&block) {
                        *released.entry(old.checksum()).or_default() += 1;
                    }
                }
                Step::Snapshot => snapshots.push((tree.clone(), model.clone())),
                Step::Checkpoint => {
                    let frozen = tree.clone();
                    generation = generation.next();
                    for (version, _) in &snapshots {
                        world.save(version);
                    }
                    world.save(&frozen);
                    for (version, _) in &mut snapshots {
                        version.unload();
                    }
                    let (saved, unsaved) = (world.saved_bytes, world.unsaved_bytes);
                    prop_assert!(saved <= unsaved, "saved {} bytes, estimated {}", saved, unsaved);
                    (world.saved_bytes, world.unsaved_bytes) = (0, 0);
                    prop_assert_eq!(&world.released, &released);
                    prop_assert_eq!(world.mapped, model.len() as i64);
                }
                Step::Unload(block) => {
                    tree.unload_leaf(block, |_| true);
                }
                Step::MemoryPressure(is_under_pressure) => world.is_under_pressure = is_under_pressure,
                Step::Clear(first, count) => {
                    let count = count.min(shape.fanout() - shape.index(0, first));
                    let holes = std::iter::repeat_n(Entry::hole(Birth(1)), count);
                    world.set(&mut tree, first, holes, generation);
                    for old in model.extract_if(first..first + count as u64, |_, _| true) {
                        *released.entry(old.1.checksum()).or_default() += 1;
                    }
                }
                Step::Read(block) => {
                    let found = world.find(&mut tree, block);
                    prop_assert_eq!(found.checksum(), model.get(&block).map_or(0, |entry| entry.checksum()));
                }
            }
        }
        snapshots.push((tree, model));
        for (mut version, model) in snapshots {
            for block in 0..BLOCKS {
                let found = world.find(&mut version, block);
                let (entry, end) = version.extent(block).expect("its path is in memory");
                let mapped = !entry.is_empty();
                prop_assert_eq!((mapped, end > block), (!found.is_empty(), true));
                prop_assert!(mapped || (block..end.min(BLOCKS)).all(|block| !model.contains_key(&block)));
                prop_assert_eq!(found.checksum(), model.get(&block).map_or(0, |entry| entry.checksum()), "block {}", block);
            }
        }
    }
}
