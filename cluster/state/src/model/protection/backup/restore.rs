//! The options of a restore, and the data that it has lost.

use std::ops::{Not, Range};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{Compression, DeviceClass, ErasureCode, FailureDomain, Labels, NodeSelector};

const VOLUMES_MAX: usize = 64;

const RANGES_MAX: usize = 512;

/// How a restored group differs from the original. By default, it has the policy that the backup records.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RestoreOptions {
    /// The replica count, in place of the original count or erasure code.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u8>,
    /// The erasure code, in place of the original count or code.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub erasure_code: Option<ErasureCode>,
    /// The minimum replica count. The original one applies only with the original redundancy and failure domain.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_replicas: Option<u8>,
    /// The failure domain.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure_domain: Option<FailureDomain>,
    /// The device class.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub class: Option<DeviceClass>,
    /// The node selector.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_selector: Option<NodeSelector>,
    /// Whether the group loses its original node selector.
    #[serde(skip_serializing_if = "Not::not")]
    pub any_node: bool,
    /// The compression.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compression: Option<Compression>,
    /// Whether the group is encrypted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encrypt: Option<bool>,
    /// Whether all volumes are thick, or all are thin.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub thick: Option<bool>,
    /// Whether the group stays out of its dedup domain.
    #[serde(skip_serializing_if = "Not::not")]
    pub no_dedup: bool,
    /// Whether the volumes lose their QoS limits.
    #[serde(skip_serializing_if = "Not::not")]
    pub no_limits: bool,
    /// Whether the group loses its original labels.
    #[serde(skip_serializing_if = "Not::not")]
    pub no_labels: bool,
    /// Labels to add or replace.
    #[serde(skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    /// Whether the data of damaged objects is restored as zeros, instead of failing the restore.
    #[serde(skip_serializing_if = "Not::not")]
    pub skip_damaged: bool,
}

/// The data that a restore has replaced by zeros.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreLoss {
    /// The total of all volumes.
    pub lost_bytes: u64,
    /// The number of volumes that have lost data.
    pub volume_count: u32,
    /// The first 64 of them.
    pub volumes: Vec<VolumeLoss>,
}

/// The data that one volume has lost in a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeLoss {
    /// The restored volume.
    pub volume: String,
    /// The size of its lost data.
    pub lost_bytes: u64,
    /// Ascending ranges that cover all its lost data. If a restore has more than 512, the closest ones are merged, and
    /// then include intact data.
    pub ranges: Vec<LostRange>,
}

/// A range of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LostRange {
    /// Its start.
    pub offset_bytes: u64,
    /// Its length.
    pub length_bytes: u64,
}

impl LostRange {
    fn end(self) -> u64 {
        self.offset_bytes + self.length_bytes
    }
}

impl RestoreLoss {
    /// Adds a range of `volume`, which `is_first` of that volume or else follows the one that was added last.
    pub fn add(&mut self, volume: &str, is_first: bool, range: Range<u64>) {
        let length_bytes = range.end - range.start;
        self.lost_bytes += length_bytes;
        self.volume_count += u32::from(is_first);
        if self.volume_count as usize > VOLUMES_MAX {
            return;
        }
        if is_first {
            self.volumes.push(VolumeLoss { volume: volume.to_owned(), lost_bytes: 0, ranges: Vec::new() });
        }
        let loss = self.volumes.last_mut().expect("the first range has added its volume");
        loss.lost_bytes += length_bytes;
        match loss.ranges.last_mut() {
            Some(last) if last.end() == range.start => last.length_bytes += length_bytes,
            _ => loss.ranges.push(LostRange { offset_bytes: range.start, length_bytes }),
        }
        if self.volumes.iter().map(|it| it.ranges.len()).sum::<usize>() > RANGES_MAX {
            self.merge_closest();
        }
    }

    /// Closes the smallest quarter of the gaps between ranges.
    fn merge_closest(&mut self) {
        let pairs = self.volumes.iter().flat_map(|it| it.ranges.windows(2));
        let mut gaps: Vec<u64> = pairs.map(|pair| pair[1].offset_bytes - pair[0].end()).collect();
        gaps.sort_unstable();
        let widest = gaps[gaps.len() / 4];
        let mut left = gaps.len() / 4;
        for loss in &mut self.volumes {
            loss.ranges.dedup_by(|next, last| {
                let merges = left > 0 && next.offset_bytes - last.end() <= widest;
                if merges {
                    (last.length_bytes, left) = (next.end() - last.offset_bytes, left - 1);
                }
                merges
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounded_ranges_cover_everything_that_was_lost() {
        let (mut loss, starts) = (RestoreLoss::default(), (0..5000_u64).map(|n| n * 100 + n * n % 89));
        for volume in 0..70 {
            for start in starts.clone().take(if volume == 1 { 5000 } else { 2 }) {
                loss.add(&volume.to_string(), start == 0, start..start + 10);
            }
        }
        assert_eq!((loss.lost_bytes, loss.volume_count, loss.volumes.len()), (51_380, 70, VOLUMES_MAX));
        let count: usize = loss.volumes.iter().map(|it| it.ranges.len()).sum();
        assert!((RANGES_MAX / 2..=RANGES_MAX).contains(&count), "{count}");
        let VolumeLoss { lost_bytes, ranges, .. } = &loss.volumes[1];
        assert_eq!(*lost_bytes, 50_000);
        for start in starts {
            assert!(ranges.iter().any(|it| it.offset_bytes <= start && start + 10 <= it.end()), "{start}");
        }
    }
}
