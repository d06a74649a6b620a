//! The oracle: every state that a group has had, according to its only writer.
//!
//! The writer makes one change at a time to any volume, so the states form a sequence. A crash-consistent copy
//! equals one of them.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The volumes of a group, by their names within it.
pub type Image = BTreeMap<String, VolumeImage>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeImage {
    pub size_bytes: u64,
    /// The tag that fills each block that hosts use. It identifies a write, unless it is 0.
    pub tags: Vec<u64>,
}

struct Version {
    image: Image,
    /// From the start of the change that made it, until the next change was acknowledged.
    lifetime_ms: RangeInclusive<u64>,
}

pub struct Timeline(Vec<Version>);

impl Timeline {
    pub fn new(image: Image) -> Self {
        Self(vec![Version { image, lifetime_ms: 0..=u64::MAX }])
    }

    pub fn latest(&self) -> &Image {
        &self.0.last().expect("there is a first version").image
    }

    /// Records the start of a change.
    pub fn begin(&mut self, now_ms: u64, change: impl FnOnce(&mut Image)) {
        let mut image = self.latest().clone();
        change(&mut image);
        self.0.push(Version { image, lifetime_ms: now_ms..=u64::MAX });
    }

    /// Records that the latest change is complete.
    pub fn acknowledge(&mut self, now_ms: u64) {
        let previous = self.0.iter_mut().nth_back(1).expect("a change has begun");
        previous.lifetime_ms = *previous.lifetime_ms.start()..=now_ms;
    }

    /// Checks that the group may have equalled `found` at one instant of `period_ms`.
    pub fn check(&self, found: &Image, period_ms: &RangeInclusive<u64>) -> Result<(), String> {
        let overlaps = |it: &&Version| {
            it.lifetime_ms.start() <= period_ms.end() && period_ms.start() <= it.lifetime_ms.end()
        };
        let all = self.0.iter().filter(overlaps).map(|it| differences(&it.image, found));
        let fewest = all.min_by_key(Vec::len).expect("the lifetimes have no gaps");
        if fewest.is_empty() {
            return Ok(());
        }
        let actual = self.0.iter().find(|it| it.image == *found).map(|it| &it.lifetime_ms);
        Err(format!("expected a state of {period_ms:?} ms, found that of {actual:?}: {}", fewest.join("; ")))
    }
}

fn differences(expected: &Image, found: &Image) -> Vec<String> {
    let [expected_sizes, found_sizes] = [expected, found]
        .map(|image| image.iter().map(|(name, it)| (name, it.size_bytes)).collect::<Vec<_>>());
    if expected_sizes != found_sizes {
        return vec![format!("the volumes are {found_sizes:?} instead of {expected_sizes:?}")];
    }
    let mut all = Vec::new();
    for (name, volume) in expected {
        for (block, (expected, found)) in volume.tags.iter().zip(&found[name].tags).enumerate() {
            if expected != found {
                all.push(format!("block {block} of {name} has {found:x} instead of {expected:x}"));
            }
        }
    }
    all
}
