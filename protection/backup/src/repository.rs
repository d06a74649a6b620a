//! An open repository: its immutable objects, and the list of its backups.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_api::{BackupList, BackupView};
use ashlar_state::{
    ApiErrorKind, BackupLocation, GroupId, Name, ProjectName, SecretKey, Selector, SnapshotName, format_utc,
};
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::ObjectStoreExt;
use object_store::path::Path;
use tokio::time::Instant;
use uuid::Uuid;

use crate::format::{
    Catalog, Descriptor, Entry, Index, Keys, Kind, Manifest, Object, Reference, VERSION, group_path, to_json,
};
use crate::register::{CONFLICTS_MAX, Register, back_off};
use crate::store::{Contents, SHORT_RETRY_WINDOW, Store};
use crate::{Error, Result, blocking};

/// The name that stands for the newest backup of a group.
pub const LATEST: &str = "latest";
/// A command without a cluster cannot resume, so it repeats each request for longer.
const STANDALONE_RETRY_WINDOW: Duration = Duration::from_secs(30);
pub(crate) const DESCRIPTOR: &str = "repository.json";
const DESCRIPTOR_BYTES_MAX: u64 = 4096;
/// Maximum number of objects or backups in a listing.
const LISTED_MAX: usize = 1 << 18;
/// Maximum number of backups that the error about an ambiguous name lists.
const CANDIDATES_MAX: usize = 8;
const CONCURRENT_CATALOGS: usize = 32;
/// Bounds the search for repositories near a mistyped URL: its levels, the directories of each, and its time.
const NEARBY: (usize, usize, Duration) = (3, 64, Duration::from_secs(5));

/// Objects of a directory. An omission can cause an upload, but never a deletion.
pub(crate) type Listing = BTreeMap<Reference, Kind>;

/// A place that holds the backups of any number of groups and clusters.
#[derive(Clone)]
pub struct Repository {
    pub(crate) store: Store,
    id: Uuid,
    keys: Keys,
    /// Such a repository is read-only.
    pub(crate) is_format_1: bool,
}

impl Repository {
    /// Opens the repository at `location`, without writing to it. It must have the UUID `id`, if that is given.
    pub async fn open(location: &BackupLocation, id: Option<Uuid>) -> Result<Self> {
        Self::open_with(location, id, SHORT_RETRY_WINDOW).await
    }

    /// Opens the repository at `location` for a long transfer that no job would resume.
    pub async fn open_without_cluster(location: &BackupLocation) -> Result<Self> {
        Ok(Self::open(location, None).await?.with_retry_window(STANDALONE_RETRY_WINDOW))
    }

    /// Returns a handle that repeats each failing request for `retry_window`.
    pub(crate) fn with_retry_window(&self, retry_window: Duration) -> Self {
        let mut repository = self.clone();
        repository.store.retry_window = retry_window;
        repository
    }

    /// Opens the repository at `location`, and repeats each failing request for `retry_window`.
    pub(crate) async fn open_with(
        location: &BackupLocation,
        id: Option<Uuid>,
        retry_window: Duration,
    ) -> Result<Self> {
        let owned = location.clone();
        let mut store = blocking(move || Store::connect(&owned, false)).await??;
        store.retry_window = retry_window;
        let repository = Self::in_store(store, location.plain_key()?, false).await?;
        if id.is_some_and(|id| id != repository.id) {
            let cause = "the repository's URL now holds another repository; remove it and add it again";
            return Err(Error::Refused(ApiErrorKind::Conflict, cause.into()));
        }
        Ok(repository)
    }

    /// Opens the repository at `location`. If there is none, creates one with `create` or in an empty directory, so
    /// that a mistyped URL does not. Also returns whether it is new.
    pub async fn open_or_create(location: &BackupLocation, create: bool) -> Result<(Self, bool)> {
        let owned = location.clone();
        let connect = move || match Store::directory_is_empty(&owned) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && !create => Ok(None),
            is_empty => Store::connect(&owned, create).map(|store| Some((store, is_empty.unwrap_or(false)))),
        };
        if let Some((store, is_empty)) = blocking(connect).await?? {
            let is_new = store.get(&Path::from(DESCRIPTOR), DESCRIPTOR_BYTES_MAX).await?.is_none();
            if !is_new || create || is_empty {
                return Ok((Self::in_store(store, location.plain_key()?, is_new).await?, is_new));
            }
            check_no_backups(&store).await?;
        }
        let mut found = BTreeSet::new();
        let _ = tokio::time::timeout(NEARBY.2, find_nearby(location, &mut found)).await;
        let nearby = match found.is_empty() {
            true => String::new(),
            false => {
                format!(" (nearby repositories: {})", Vec::from_iter(found.into_iter().take(8)).join(", "))
            }
        };
        let cause =
            format!("there is no repository at {}{nearby}. To create one, add --create", location.url);
        Err(Error::Refused(ApiErrorKind::NotFound, cause))
    }

    pub(crate) async fn in_store(store: Store, key: Option<&SecretKey>, create: bool) -> Result<Self> {
        let path = Path::from(DESCRIPTOR);
        if create && store.get(&path, DESCRIPTOR_BYTES_MAX).await?.is_none() {
            check_no_backups(&store).await?;
            store.make_private(Contents::Unknown).await?;
            let id = Uuid::new_v4();
            let fingerprint = Keys::derive(id, key).fingerprint();
            let bytes = to_json(&Descriptor { format: VERSION, id, encrypted: key.is_some(), fingerprint });
            let bytes = agree_on_descriptor(&store, bytes).await?;
            // No object can be decrypted without the id.
            store.put(&Path::from("repository.copy"), bytes.clone()).await?;
            store.put(&path, bytes).await?;
        }
        // A file system may just not be mounted.
        let missing =
            || Error::Unavailable(format!("there is no repository at this URL: {DESCRIPTOR} is missing"));
        let bytes = store.get(&path, DESCRIPTOR_BYTES_MAX).await?.ok_or_else(missing)?;
        let Descriptor { format, id, encrypted, fingerprint } = serde_json::from_slice(&bytes)
            .map_err(|_| Error::corrupt(&path, "is malformed; restore it from repository.copy"))?;
        let keys = Keys::derive(id, key);
        match (encrypted, key) {
            _ if !(1..=VERSION).contains(&format) => Err(Error::invalid(format!(
                "the repository has format {format}, but this release reads formats 1 to {VERSION}"
            ))),
            (true, None) => Err(Error::invalid("the repository is encrypted, and no key was given")),
            (false, Some(_)) => Err(Error::invalid("a key was given, but the repository is not encrypted")),
            _ if fingerprint == keys.fingerprint() => Ok(Self { store, id, keys, is_format_1: format == 1 }),
            (true, _) => Err(Error::invalid("the key is not that of the repository")),
            (false, _) => Err(Error::corrupt(&path, "was altered; restore it from repository.copy")),
        }
    }

    /// Returns the UUID that the repository got at its creation.
    pub fn id(&self) -> Uuid {
        self.id
    }

    pub(crate) async fn seal(&self, kind: Kind, content: Vec<u8>) -> Result<([u8; 32], Vec<u8>)> {
        let keys = self.keys.clone();
        blocking(move || keys.seal(kind, &content)).await
    }

    pub(crate) async fn unseal(
        &self,
        path: &Path,
        kind: Kind,
        object: Vec<u8>,
    ) -> Result<([u8; 32], Vec<u8>)> {
        let keys = self.keys.clone();
        blocking(move || keys.open(kind, object))
            .await?
            .ok_or_else(|| Error::corrupt(path, "fails its checksum"))
    }

    /// Uploads an object of backup `number`, unless it is in `existing`.
    pub(crate) async fn put(
        &self,
        directory: &Path,
        kind: Kind,
        number: u64,
        content: Vec<u8>,
        existing: &Listing,
    ) -> Result<Reference> {
        let (checksum, object) = self.seal(kind, content).await?;
        let reference = Reference { number, checksum, size_bytes: object.len() as u32 };
        if !existing.contains_key(&reference) {
            self.store.throttle(reference.size_bytes).await;
            self.store.put(&reference.path(directory, kind), object).await?;
        }
        Ok(reference)
    }

    /// Downloads an object, verifies it, and returns its content.
    pub(crate) async fn get(&self, directory: &Path, kind: Kind, reference: Reference) -> Result<Vec<u8>> {
        let path = reference.path(directory, kind);
        let object = self.store.get(&path, kind.object_bytes_max()).await?;
        let object = object.ok_or_else(|| Error::corrupt(&path, "is missing"))?;
        if object.len() < reference.size_bytes as usize {
            return Err(Error::corrupt(&path, "is truncated"));
        }
        self.store.throttle(reference.size_bytes).await;
        match self.unseal(&path, kind, object).await? {
            (checksum, content) if checksum == reference.checksum => Ok(content),
            _ => Err(Error::corrupt(&path, "was replaced by another object")),
        }
    }

    pub(crate) async fn index(&self, directory: &Path, reference: Reference, blocks: usize) -> Result<Index> {
        let index = Index::decode(&self.get(directory, Kind::Index, reference).await?, blocks);
        index.ok_or_else(|| Error::corrupt(&reference.path(directory, Kind::Index), "is malformed"))
    }

    pub(crate) async fn manifest(&self, group: &Name, reference: Reference) -> Result<Manifest> {
        let directory = group_path(group, "manifests");
        let manifest = Manifest::decode(&self.get(&directory, Kind::Manifest, reference).await?);
        let manifest = manifest.filter(|manifest| manifest.group == *group);
        manifest.ok_or_else(|| Error::corrupt(&reference.path(&directory, Kind::Manifest), "is malformed"))
    }

    pub(crate) async fn listing(&self, directory: &Path) -> Result<Listing> {
        let mut objects = self.store.list(directory);
        let mut listing = Listing::new();
        while listing.len() < LISTED_MAX
            && let Some(object) = objects.next().await?
        {
            if object.location.parent().as_ref() == Some(directory) {
                listing.extend(Reference::parse(object.location.filename().unwrap_or_default(), object.size));
            }
        }
        Ok(listing)
    }

    /// Looks up a backup by its name, together with the damaged objects of its group. It must have the UUID `id`, if
    /// that is given.
    pub(crate) async fn entry(
        &self,
        backup: &SnapshotName,
        id: Option<Uuid>,
    ) -> Result<(Entry, BTreeSet<Object>)> {
        let (Catalog { backups, damage, .. }, _) = self.catalog(&backup.group).await?;
        let is_it =
            |it: &Entry| it.summary.name == backup.snapshot && id.is_none_or(|id| id == it.summary.id);
        let missing =
            || Error::Refused(ApiErrorKind::NotFound, format!("the repository has no backup {backup}"));
        Ok((backups.into_iter().find(is_it).ok_or_else(missing)?, damage))
    }

    /// Returns the UUID of a backup. Unlike its name, that is never reused.
    pub async fn backup_id(&self, backup: &SnapshotName) -> Result<Uuid> {
        Ok(self.entry(backup, None).await?.0.summary.id)
    }

    /// Returns the name of the group's newest backup for `GROUP@latest`, and otherwise `backup` itself. A backup that has
    /// the name [`LATEST`] keeps it; no new backup gets that name.
    ///
    /// # Errors
    /// If several groups of that name have backups, and none of them is `own`, the group that has the name in this cluster.
    pub async fn resolve(&self, backup: &SnapshotName, own: Option<GroupId>) -> Result<SnapshotName> {
        if backup.snapshot.as_str() != LATEST {
            return Ok(backup.clone());
        }
        let group = &backup.group;
        let (catalog, _) = self.catalog(group).await?;
        let latest = catalog.latest_by_lineage();
        let named = catalog.backups.iter().find(|entry| entry.summary.name == backup.snapshot);
        let mut candidates = match named.or(own.and_then(|id| latest.get(&id).copied())) {
            Some(entry) => vec![entry],
            None => latest.into_values().collect(),
        };
        if candidates.len() <= 1 {
            let snapshot = candidates.first().map_or(&backup.snapshot, |entry| &entry.summary.name).clone();
            return Ok(SnapshotName { group: group.clone(), snapshot });
        }
        candidates.sort_by_key(|entry| entry.summary.origin.created_ms);
        let describe = |entry: &&Entry| {
            format!("{group}@{} of {}", entry.summary.name, format_utc(entry.summary.origin.created_ms))
        };
        let names: Vec<String> = candidates.iter().rev().take(CANDIDATES_MAX).map(describe).collect();
        Err(Error::invalid(format!(
            "{backup} is ambiguous, because {} different groups were backed up under that name. Name one of their newest \
             backups: {}",
            candidates.len(),
            names.join(", ")
        )))
    }

    /// Lists the backups of `group`, or of all groups, oldest first within each group. `selector` applies to the labels
    /// that each group had at its last backup. With a `project`, omits the groups outside it.
    pub async fn list(
        &self,
        group: Option<Name>,
        selector: Option<&Selector>,
        project: Option<&ProjectName>,
    ) -> Result<BackupList> {
        let mut groups: Vec<Name> = group.into_iter().collect();
        if groups.is_empty() {
            for path in self.store.directories(&Path::from("groups")).await? {
                groups.extend(Name::parse(path.filename().unwrap_or_default()).ok());
            }
            groups.sort();
        }
        groups.retain(|group| project.is_none_or(|project| project.contains(group.as_str())));
        let reads: Vec<_> = groups.into_iter().map(|group| self.owned_catalog(group)).collect();
        let mut catalogs = stream::iter(reads).buffered(CONCURRENT_CATALOGS);
        let mut list = BackupList::default();
        while let Some(catalog) = catalogs.try_next().await? {
            if list.backups.len() > LISTED_MAX {
                return Err(Error::Refused(
                    ApiErrorKind::Limit,
                    "there are too many backups; name a group".into(),
                ));
            }
            if selector.is_none_or(|selector| selector.matches(&catalog.labels)) {
                extend_list(&mut list, catalog);
            }
        }
        Ok(list)
    }

    async fn owned_catalog(&self, group: Name) -> Result<Catalog> {
        Ok(self.catalog(&group).await?.0)
    }
}

pub(crate) fn extend_list(list: &mut BackupList, catalog: Catalog) {
    let Catalog { group, mut backups, rebuilt, unreadable, labels, .. } = catalog;
    if rebuilt {
        let missing = unreadable
            .map(|count| format!(". Backups that are missing because their manifests are unreadable, and that may be newer: {count}"))
            .unwrap_or_default();
        list.warnings.push(format!(
            "the catalog of group {group} was lost, and its backups were found by their manifests; they are not \
             pruned until you run `ashlar backup repair {group}`{missing}"
        ));
    }
    let last = backups.iter().map(|entry| entry.manifest.number).max();
    backups.sort_by_key(|entry| entry.summary.origin.created_ms);
    list.backups.extend(backups.into_iter().map(|entry| {
        let Entry { summary, manifest, corrupt, verified_ms, verification_failed } = entry;
        BackupView {
            name: format!("{group}@{}", summary.name),
            lineage: format!("{:016x}", summary.origin.group.0),
            created_ms: summary.origin.created_ms,
            size_bytes: summary.size_bytes,
            uploaded_bytes: summary.uploaded_bytes,
            scheduled: summary.scheduled,
            corrupt,
            verified_ms: verified_ms.filter(|_| !verification_failed && !corrupt),
            verification_failed,
            labels: if last == Some(manifest.number) { labels.to_map() } else { BTreeMap::new() },
        }
    }));
}

/// Returns the same descriptor to all concurrent creators of a repository: the `proposal` of one of them.
async fn agree_on_descriptor(store: &Store, proposal: Vec<u8>) -> Result<Vec<u8>> {
    let register = Register { store, directory: Path::from("creation") };
    for conflicts in 0..CONFLICTS_MAX {
        let began = Instant::now();
        let (earlier, seen) = register.read(DESCRIPTOR_BYTES_MAX).await?;
        let descriptor = earlier.unwrap_or_else(|| proposal.clone());
        if register.swap(&seen, descriptor.clone()).await? {
            return Ok(descriptor);
        }
        back_off(began, conflicts).await;
    }
    Err(register.contended())
}

/// Fails if a store without a descriptor has backups.
async fn check_no_backups(store: &Store) -> Result<()> {
    if store.list(&Path::from("groups")).next().await?.is_none() {
        return Ok(());
    }
    Err(Error::corrupt(
        &Path::from(DESCRIPTOR),
        "is missing, but backups exist; restore it from repository.copy",
    ))
}

/// Adds the URLs of the repositories that are above, below or next to `location`.
async fn find_nearby(location: &BackupLocation, found: &mut BTreeSet<String>) {
    let mut url = location.url.trim_end_matches('/').to_owned();
    for _ in 0..NEARBY.0 {
        let base = BackupLocation { url: url.clone(), ..location.clone() };
        if let Ok(Ok(store)) = blocking(move || Store::connect(&base, false)).await {
            let listing = store.objects().list_with_delimiter(None).await;
            let mut directories = listing.map(|it| it.common_prefixes).unwrap_or_default();
            directories.truncate(NEARBY.1);
            directories.push(Path::default());
            let probes: Vec<_> = directories.into_iter().map(|directory| probe(&store, directory)).collect();
            for directory in join_all(probes).await.into_iter().flatten() {
                found.insert(format!("{url}/{directory}").trim_end_matches('/').to_owned());
            }
        }
        match url.rfind('/').filter(|at| !url[..*at].ends_with('/')) {
            Some(at) => url.truncate(at),
            None => return,
        }
    }
}

/// Returns `directory` if it has a repository.
async fn probe(store: &Store, directory: Path) -> Option<Path> {
    store.objects().head(&directory.clone().join(DESCRIPTOR)).await.ok().map(|_| directory)
}
