//! The objects of a repository, as `docs/design/backup-format.md` specifies them.

mod envelope;
mod index;

use std::collections::{BTreeMap, BTreeSet};

use ashlar_state::{
    Compression, DeviceClass, ErasureCode, FailureDomain, GroupId, Labels, Name, NodeSelector, QosLimits,
    ScheduleId, VOLUME_BYTES_MAX, VolumeName,
};
use object_store::path::Path;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub(crate) use envelope::{Keys, Kind};
pub(crate) use index::{Index, Pack, push_block};

/// The format of new repositories. Format 1 differs only in where a catalog is.
pub(crate) const VERSION: u32 = 2;
pub(crate) const BLOCK_BYTES: usize = 4096;
/// Maximum number of blocks in a pack: 4 MiB.
pub(crate) const PACK_BLOCKS: usize = 1024;
/// Blocks per region: 256 MiB. A manifest may specify fewer.
pub(crate) const REGION_BLOCKS: usize = 1 << 16;
/// Maximum number of regions with data in a backup: 128 TiB.
pub(crate) const REGIONS_MAX: usize = 1 << 19;
/// Maximum number of volumes in a backup.
pub(crate) const VOLUMES_MAX: usize = 4096;
/// Maximum number of backups and leases in a catalog.
pub(crate) const ENTRIES_MAX: usize = 8192;
/// Maximum number of damaged objects that a catalog lists.
pub(crate) const DAMAGE_MAX: usize = if cfg!(test) { 16 } else { 4096 };

/// The contents of `repository.json`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Descriptor {
    pub format: u32,
    pub id: Uuid,
    pub encrypted: bool,
    pub fingerprint: String,
}

/// Names an immutable object within its directory, and authenticates it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Reference {
    /// The number of the backup that wrote it.
    pub number: u64,
    #[serde(with = "hex")]
    pub checksum: [u8; 32],
    pub size_bytes: u32,
}

impl Reference {
    pub fn path(&self, directory: &Path, kind: Kind) -> Path {
        directory.clone().join(format!("{}-{}.{}", self.number, hex::encode(self.checksum), kind.as_str()))
    }

    /// Parses the name of a listed object. Returns `None` for a foreign one.
    pub fn parse(name: &str, size_bytes: u64) -> Option<(Self, Kind)> {
        let (number, rest) = name.split_once('-')?;
        let (digits, extension) = rest.split_once('.')?;
        let kind =
            [Kind::Manifest, Kind::Index, Kind::Pack].into_iter().find(|kind| kind.as_str() == extension)?;
        let mut checksum = [0; 32];
        hex::decode_to_slice(digits, &mut checksum).ok()?;
        Some((Self { number: number.parse().ok()?, checksum, size_bytes: size_bytes.try_into().ok()? }, kind))
    }
}

/// Identifies a manifest, an index or a pack within its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Object {
    /// The volume and the number of its region; `None` for a manifest.
    pub region: Option<(Uuid, u64)>,
    pub reference: Reference,
}

impl Object {
    pub fn manifest(reference: Reference) -> Self {
        Self { region: None, reference }
    }
}

/// Returns the path of `name` in the directory of `group`.
pub(crate) fn group_path(group: &Name, name: &str) -> Path {
    Path::from(format!("groups/{group}/{name}"))
}

/// Returns the directory of a region's indexes and packs.
pub(crate) fn region_path(group: &Name, volume: Uuid, region: u64) -> Path {
    group_path(group, &format!("data/{volume}/{region}"))
}

/// Identifies a snapshot across clusters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Origin {
    pub group: GroupId,
    pub snapshot: u64,
    pub created_ms: u64,
}

/// The description of a backup, in both its manifest and the catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub id: Uuid,
    pub name: Name,
    pub origin: Origin,
    pub scheduled: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub schedules: Vec<ScheduleId>,
    pub size_bytes: u64,
    pub uploaded_bytes: u64,
    pub regions: u32,
}

impl Summary {
    /// Returns the schedules that the backup belongs to.
    pub fn schedules(&self) -> &[ScheduleId] {
        if self.scheduled && self.schedules.is_empty() { &[ScheduleId::OWN] } else { &self.schedules }
    }
}

/// How a group was stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Layout {
    /// `None` with an erasure code.
    pub replicas: Option<u8>,
    pub erasure_code: Option<ErasureCode>,
    /// `None` for the default of 2 replicas, which is no number.
    pub min_replicas: Option<u8>,
    pub failure_domain: FailureDomain,
    #[serde(default)]
    pub class: DeviceClass,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_selector: Option<NodeSelector>,
    pub lanes: u8,
    pub dedup: Option<Name>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Volume {
    pub id: Uuid,
    pub name: VolumeName,
    pub size_bytes: u64,
    pub block_size_bytes: u32,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub thick: bool,
    #[serde(default, skip_serializing_if = "QosLimits::is_none")]
    pub limits: QosLimits,
    /// The indexes by region. An absent region reads as zeros.
    pub regions: BTreeMap<u64, Reference>,
}

/// The root of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub summary: Summary,
    pub group: Name,
    pub compression: Compression,
    /// Whether the group was encrypted at rest.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypted: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub layout: Option<Layout>,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    pub region_blocks: usize,
    pub volumes: Vec<Volume>,
}

impl Manifest {
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let manifest: Self = serde_json::from_slice(bytes).ok()?;
        let mut names = BTreeSet::new();
        let is_valid = (1..=REGION_BLOCKS).contains(&manifest.region_blocks)
            && (1..=VOLUMES_MAX).contains(&manifest.volumes.len())
            && manifest.volumes.iter().all(|volume| {
                let regions = volume.size_bytes.div_ceil(manifest.region_bytes());
                (1..=VOLUME_BYTES_MAX).contains(&volume.size_bytes)
                    && volume.regions.range(regions..).next().is_none()
                    && volume.name.group() == manifest.group
                    && names.insert(volume.name.clone())
            });
        is_valid.then_some(manifest)
    }

    pub fn region_bytes(&self) -> u64 {
        (self.region_blocks * BLOCK_BYTES) as u64
    }

    /// Returns the region `number` of `volume`, which must start within the volume.
    pub fn region(&self, volume: &Volume, number: u64) -> Region {
        let offset_bytes = number * self.region_bytes();
        Region {
            volume: volume.id,
            number,
            directory: region_path(&self.group, volume.id, number),
            offset_bytes,
            size_bytes: self.region_bytes().min(volume.size_bytes - offset_bytes),
        }
    }
}

/// The part of a volume that one index describes.
pub(crate) struct Region {
    pub volume: Uuid,
    pub number: u64,
    pub directory: Path,
    pub offset_bytes: u64,
    pub size_bytes: u64,
}

impl Region {
    /// Identifies one of its indexes or packs.
    pub fn object(&self, reference: Reference) -> Object {
        Object { region: Some((self.volume, self.number)), reference }
    }

    pub fn blocks(&self) -> usize {
        (self.size_bytes as usize).div_ceil(BLOCK_BYTES)
    }

    /// Returns the byte ranges of the volume that ascending `blocks` cover. Its last block may be partial.
    pub fn extents(&self, blocks: &[usize]) -> Vec<Extent> {
        let offset = |block: usize| self.offset_bytes + self.size_bytes.min((block * BLOCK_BYTES) as u64);
        blocks.chunk_by(|a, b| a + 1 == *b).map(|run| offset(run[0])..offset(run[0] + run.len())).collect()
    }
}

/// A complete backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub summary: Summary,
    pub manifest: Reference,
    /// Whether it needs a damaged object.
    pub corrupt: bool,
    /// When its last verification ended, with whatever result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verified_ms: Option<u64>,
    /// Whether that verification failed. Unlike `corrupt`, this is stored together with the time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub verification_failed: bool,
}

impl Entry {
    pub fn new(summary: Summary, manifest: Reference) -> Self {
        Self { summary, manifest, corrupt: false, verified_ms: None, verification_failed: false }
    }
}

/// Protects the objects of a running job from pruners.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lease {
    pub expires_ms: u64,
    /// The number of the backup that the job restores, verifies or builds on.
    pub reads: Option<u64>,
    /// The number of the backup that the job creates, and its snapshot.
    pub writes: Option<(u64, Origin)>,
}

/// The only mutable state of a group, and the authority on which of its backups exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Catalog {
    pub group: Name,
    /// Changes with every write. Is nil in a catalog that has never been stored.
    pub revision: Uuid,
    /// The catalog has issued the backup numbers from `first` up to, but excluding, `next`.
    pub first: u64,
    pub next: u64,
    /// Earlier backups may share a damaged object that `damage` lacks, so no new backup builds on them.
    pub trusted_from: u64,
    pub backups: Vec<Entry>,
    pub leases: BTreeMap<Uuid, Lease>,
    /// The objects that were found missing, truncated or altered, and that a backup needs.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub damage: BTreeSet<Object>,
    /// True from a rebuild until its repair. The catalog may then lack backups with numbers below `first`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rebuilt: bool,
    /// The number of manifests that the rebuild could not read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreadable: Option<std::num::NonZeroUsize>,
    /// The labels of the group at its last backup.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

impl Catalog {
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let catalog: Self = serde_json::from_slice(bytes).ok()?;
        (catalog.next < 1 << 63
            && catalog.backups.len() + catalog.leases.len() <= ENTRIES_MAX
            && catalog.damage.len() <= DAMAGE_MAX)
            .then_some(catalog)
    }

    /// Returns true if the backup `number` must not be deleted, because it dates from before a rebuild.
    pub fn is_frozen(&self, number: u64) -> bool {
        self.rebuilt && number < self.first
    }

    pub fn entry(&self, number: u64) -> Option<&Entry> {
        self.backups.iter().find(|entry| entry.manifest.number == number)
    }
}

pub(crate) fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the format has no fallible values")
}

/// Runs every decoder of the format on `data`, for fuzzing.
///
/// # Panics
/// If an accepted object does not round-trip.
pub fn fuzz_decoders(data: &[u8]) {
    for key in [None, Some(ashlar_state::SecretKey::new([1; 32]))] {
        Keys::derive(Uuid::nil(), key.as_ref()).open(Kind::Pack, data.to_vec());
    }
    Reference::parse(&String::from_utf8_lossy(data), 0);
    drop(serde_json::from_slice::<Descriptor>(data));
    if let Some(index) = Index::decode(data, REGION_BLOCKS) {
        assert_eq!(index.encode(), data);
    }
    if let Some(catalog) = Catalog::decode(data) {
        assert_eq!(Catalog::decode(&to_json(&catalog)), Some(catalog));
    }
    if let Some(manifest) = Manifest::decode(data) {
        for volume in &manifest.volumes {
            assert!(volume.regions.keys().all(|number| manifest.region(volume, *number).blocks() > 0));
        }
        assert_eq!(Manifest::decode(&to_json(&manifest)), Some(manifest));
    }
}

/// A range of a volume, in bytes.
pub(crate) type Extent = std::ops::Range<u64>;
