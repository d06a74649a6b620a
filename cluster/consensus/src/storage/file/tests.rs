//! Tests of the file under crashes, full disks and corruption.

use std::os::unix::fs::MetadataExt;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::SeqCst;

use ashlar_sim::Prng;
use redb::BackendError;
use tempfile::TempDir;

use super::*;

/// The number of writes that succeed before the disk is full.
#[derive(Clone, Debug)]
pub struct Faults(Arc<AtomicI64>);

impl Default for Faults {
    fn default() -> Self {
        Self(Arc::new(i64::MAX.into()))
    }
}

impl Faults {
    fn fill_after(&self, writes: i64) {
        self.0.store(writes, SeqCst);
    }

    fn check(&self) -> io::Result<()> {
        if self.0.fetch_sub(1, SeqCst) <= 0 { Err(ErrorKind::StorageFull.into()) } else { Ok(()) }
    }
}

#[derive(Debug)]
pub struct FaultyBackend {
    pub inner: GrowingFile,
    pub faults: Faults,
}

impl StorageBackend for FaultyBackend {
    fn len(&self) -> Result<u64, BackendError> {
        self.inner.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.inner.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.faults.check()?;
        self.inner.set_len(len)
    }

    /// These tests do not cover power loss, so a real sync would only slow them down.
    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.faults.check()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.faults.check()?;
        self.inner.write(offset, data)
    }
}

fn directory() -> (TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("control.redb");
    (directory, path)
}

fn put(storage: &mut RedbStorage, number: u64) -> Result<(), StorageError> {
    storage.write(&[Change::Put((0, 0, number), vec![number as u8; 100].into())])?;
    storage.sync()
}

fn numbers(storage: &RedbStorage) -> Result<Vec<u64>, StorageError> {
    let mut records = Vec::new();
    storage.scan(&mut |key, value| records.push((key.2, value.to_vec())))?;
    assert!(records.iter().all(|(number, value)| *value == [*number as u8; 100]));
    Ok(records.into_iter().map(|(number, _)| number).collect())
}

/// Reads a file with these contents, and checks that it is not modified.
fn read_bytes(bytes: &[u8]) -> Result<Vec<u64>, StorageError> {
    let (_directory, path) = directory();
    fs::write(&path, bytes).unwrap();
    let result = RedbStorage::open(&path).and_then(|storage| numbers(&storage));
    assert!(fs::read(&path).unwrap() == bytes, "the file was modified");
    result
}

fn set_layout(path: &Path, layout: &[u8]) {
    let database = Database::create(path).unwrap();
    let transaction = database.begin_write().unwrap();
    transaction.open_table(META).unwrap().insert("format", layout).unwrap();
    transaction.commit().unwrap();
}

#[test]
fn the_file_is_private_and_locked() {
    let (_directory, path) = directory();
    let mode = || fs::metadata(&path).unwrap().permissions().mode() & 0o777;
    let mut storage = RedbStorage::open(&path).unwrap();
    let error = RedbStorage::open(&path).err().unwrap();
    assert_eq!(error.kind, StorageErrorKind::Locked);
    assert!(error.message.contains(&format!("process {}", std::process::id())), "{error}");
    put(&mut storage, 1).unwrap();
    drop(storage);
    assert_eq!(mode(), 0o600);
    assert_eq!(fs::metadata(path.with_extension("lock")).unwrap().permissions().mode() & 0o777, 0o600);
    fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
    assert_eq!(numbers(&RedbStorage::open(&path).unwrap()), Ok(vec![1]));
    assert_eq!(mode(), 0o600);
}

#[test]
fn a_full_disk_loses_nothing_and_the_storage_recovers() {
    for writes in 0..16 {
        let (_directory, path) = directory();
        let mut storage = RedbStorage::open(&path).unwrap();
        put(&mut storage, 0).unwrap();
        storage.faults.fill_after(writes);
        let failed = (1..).find(|number| put(&mut storage, *number).is_err()).unwrap();
        let stored = numbers(&storage).unwrap();
        assert!(stored == Vec::from_iter(0..failed) || stored == Vec::from_iter(0..=failed), "{stored:?}");
        assert_eq!(read_bytes(&fs::read(&path).unwrap()), Ok(stored), "a restart finds the same");
        assert_eq!(put(&mut storage, failed).unwrap_err().kind, StorageErrorKind::NoSpace);
        storage.faults.fill_after(i64::MAX);
        put(&mut storage, failed).unwrap();
        assert_eq!(read_bytes(&fs::read(&path).unwrap()), Ok(Vec::from_iter(0..=failed)));
    }
}

#[test]
fn a_purge_erases_deleted_records_and_outlasts_a_full_disk() {
    let mut postponed = 0;
    for writes in (0..64).step_by(4) {
        let (_directory, path) = directory();
        let lingers = || fs::read(&path).unwrap().split(|byte| *byte != 7).any(|run| run.len() >= 100);
        let mut storage = RedbStorage::open(&path).unwrap();
        storage.write(&[Change::Put((1, 0, 0), vec![7; 100_000].into())]).unwrap();
        put(&mut storage, 0).unwrap();
        storage.write(&[Change::Delete((1, 0, 0), (1, 0, 0)), Change::Purge]).unwrap();
        storage.faults.fill_after(writes);
        if put(&mut storage, 1).is_err() {
            continue;
        }
        assert_eq!(read_bytes(&fs::read(&path).unwrap()), Ok(vec![0, 1]));
        storage.faults.fill_after(i64::MAX);
        postponed += usize::from(lingers());
        while storage.purge_in.is_some() {
            storage.sync().unwrap();
        }
        assert!(!lingers());
        put(&mut storage, 2).unwrap();
        assert_eq!(read_bytes(&fs::read(&path).unwrap()), Ok(vec![0, 1, 2]));
    }
    assert!(postponed > 0);
}

#[test]
fn the_reserve_grows_with_the_file_and_outlasts_deletions_and_restarts() {
    let (_directory, path) = directory();
    let reserve_mib = || {
        let metadata = fs::metadata(&path).unwrap();
        (metadata.blocks() * 512).saturating_sub(metadata.len()) >> 20
    };
    let mut storage = RedbStorage::open(&path).unwrap();
    put(&mut storage, 0).unwrap();
    assert_eq!(reserve_mib(), 8);
    storage.write(&[Change::Put((1, 0, 0), vec![7; 3 << 20].into())]).unwrap();
    storage.sync().and_then(|()| storage.replenish()).unwrap();
    let grown = reserve_mib();
    assert!(grown > 9, "{grown}");
    storage.write(&[Change::Delete((1, 0, 0), (1, 0, 0))]).unwrap();
    for number in 1..5 {
        put(&mut storage, number).unwrap();
        drop(storage);
        assert_eq!(reserve_mib(), grown);
        storage = RedbStorage::open(&path).unwrap();
    }
    assert_eq!(numbers(&storage), Ok(Vec::from_iter(0..5)));
}

/// A mounted file system, which is unmounted when this value is dropped.
struct Mount<'a>(&'a Path);

impl Drop for Mount<'_> {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.0).status();
    }
}

#[test]
fn the_reserve_serves_syncs_and_compactions_on_a_full_file_system() {
    let (directory, path) = directory();
    let mount =
        Command::new("mount").args(["-t", "tmpfs", "-o", "size=16m", "test"]).arg(directory.path()).output();
    if !mount.is_ok_and(|output| output.status.success()) {
        assert!(
            std::env::var_os("ASHLAR_GATE").is_none(),
            "mounting a tmpfs needs root, and so does the gate"
        );
        return eprintln!("not tested: mounting a tmpfs needs root");
    }
    let (_mount, filler) = (Mount(directory.path()), directory.path().join("filler"));
    put(&mut RedbStorage::open(&path).unwrap(), 0).unwrap();
    for round in 1..20 {
        // Another process takes whatever space is released.
        let mut file = OpenOptions::new().create(true).append(true).open(&filler).unwrap();
        io::copy(&mut io::repeat(1), &mut file).unwrap_err();
        let mut storage = RedbStorage::open(&path).unwrap();
        storage.write(&[Change::Put((2, round, 0), vec![7; 900_000].into())]).unwrap();
        storage.sync().unwrap();
        storage.write(&[Change::Delete((2, 0, 0), (2, round - 1, 0)), Change::Purge]).unwrap();
        put(&mut storage, round).unwrap();
        assert_eq!(storage.replenish().unwrap_err().kind, StorageErrorKind::NoSpace);
    }
    fs::remove_file(filler).unwrap();
    let mut storage = RedbStorage::open(&path).unwrap();
    storage.write(&[Change::Delete((2, 0, 0), (2, u64::MAX, 0))]).unwrap();
    storage.sync().unwrap();
    assert_eq!(numbers(&storage), Ok(Vec::from_iter(0..20)));
}

#[test]
fn the_file_is_created_atomically() {
    let (_directory, path) = directory();
    let mut storage = RedbStorage::open(&path).unwrap();
    for writes in (0..).step_by(3) {
        assert!(!path.exists());
        storage.faults.fill_after(writes);
        if put(&mut storage, 1).is_ok() {
            break;
        }
    }
    assert_eq!(read_bytes(&fs::read(&path).unwrap()), Ok(vec![1]));
}

#[test]
fn foreign_files_and_other_versions_are_rejected() {
    for bytes in [&b""[..], b"x", &[0; 4096], &[0xff; 100_000]] {
        assert_eq!(read_bytes(bytes).unwrap_err().kind, StorageErrorKind::Corrupt);
    }
    let (directory, path) = directory();
    for layout in [1, 3, LAYOUT + 1] {
        set_layout(&path, layout.to_string().as_bytes());
        let error = read_bytes(&fs::read(&path).unwrap()).unwrap_err();
        assert_eq!(error.kind, StorageErrorKind::Version);
        assert!(error.message.contains(&format!("layout version {layout}")), "{error}");
    }
    let error = RedbStorage::open(&directory.path().join("none/control.redb")).err().unwrap();
    assert_eq!(error.kind, StorageErrorKind::Io);
}

#[test]
fn corruption_is_detected_or_harmless() {
    const HEADER_BYTES: usize = 320;
    /// Selects the newer commit, among other flags.
    const FLAGS_OFFSET: usize = 9;
    let (_directory, path) = directory();
    let mut storage = RedbStorage::open(&path).unwrap();
    (0..5).for_each(|number| put(&mut storage, number).unwrap());
    let killed = fs::read(&path).unwrap();
    drop(storage);
    let mut rng = Prng::new(1);
    for bytes in [killed, fs::read(&path).unwrap()] {
        let check = |bytes: &[u8], what: &str| match read_bytes(bytes) {
            Ok(found) => assert_eq!(found, [0, 1, 2, 3, 4], "{what}"),
            Err(error) => {
                assert!(
                    matches!(error.kind, StorageErrorKind::Corrupt | StorageErrorKind::Version),
                    "{error}"
                );
            }
        };
        let used: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
        let header = (0..HEADER_BYTES).map(|at| (at, at % 8)).chain((0..8).map(|bit| (FLAGS_OFFSET, bit)));
        for (at, bit) in header.chain((0..64).map(|_| (used[rng.index(used.len())], rng.index(8)))) {
            let mut corrupt = bytes.clone();
            corrupt[at] ^= 1 << bit;
            check(&corrupt, &format!("byte {at}, bit {bit}"));
        }
        for length in (0..bytes.len()).step_by(bytes.len() / 20).chain([9, 319, 4096, bytes.len() - 1]) {
            check(&bytes[..length], &format!("{length} bytes"));
        }
    }
}
