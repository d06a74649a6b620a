//! Creating and restoring backups.

use super::*;
use crate::format::{Keys, Kind, REGION_BLOCKS};

#[tokio::test(start_paused = true)]
async fn backups_follow_writes_zeroing_and_resizing() {
    let first = Snapshot::filled(40, 8);
    let mut zeroed = first.written((5..20).chain([39]));
    zeroed.data[6 * BLOCK_BYTES..18 * BLOCK_BYTES].fill(0);
    let grown = zeroed.clone().resized(100).written([0, 70]);
    let unchanged = grown.written([]);
    let shrunk = unchanged.clone().resized(27).written([]);
    let all = [&first, &zeroed, &grown, &unchanged, &shrunk];
    let fixture = Fixture::with(&all).await;
    assert_eq!(unchanged.read_bytes.get(), 0);
    for snapshot in all {
        fixture.restore(snapshot).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn uploads_and_space_stay_bounded_over_300_increments() {
    let mut snapshot = Snapshot::filled(2000, REGION_BLOCKS);
    let (fixture, size_bytes) = (Fixture::with(&[&snapshot]).await, snapshot.data.len());
    for round in 1..=300 {
        snapshot = snapshot.written((0..20).map(|index| random(round * 20 + index) as usize % 2000));
        fixture.store.reset();
        fixture.back_up(&snapshot).await.unwrap();
        let written_bytes = fixture.store.reset().written_bytes;
        assert!(written_bytes <= size_bytes / 50, "round {round}: {written_bytes} bytes");
        if round % 20 == 0 {
            fixture.keep_last(1).await.unwrap();
        }
    }
    fixture.restore(&snapshot).await.unwrap();
    let stored_bytes: u64 = fixture.store.objects("").await.iter().map(|object| object.size).sum();
    assert!(stored_bytes < 2 * size_bytes as u64, "{stored_bytes} bytes");
}

#[tokio::test(start_paused = true)]
async fn backup_resumes_after_an_outage_at_any_step() {
    let first = Snapshot::filled(24, 4);
    for step in 0.. {
        let (fixture, second) = (Fixture::with(&[&first]).await, first.written(4..24));
        fixture.store.inject(Faults { down_at: Some(step), ..Faults::default() });
        let Err(error) = fixture.back_up(&second).await else { return assert!(step > 30) };
        assert!(matches!(error, Error::Unavailable(_)), "{error}");
        fixture.store.reset();
        fixture.keep_last(2).await.unwrap();
        let packs_left = 11 - fixture.store.objects(".pack").await.len();
        let regions_left = 11 - fixture.store.objects(".index").await.len();
        second.read_bytes.set(0);
        fixture.back_up(&second).await.unwrap();
        assert!(fixture.store.reset().written_bytes < (4 * packs_left + 2) * BLOCK_BYTES, "step {step}");
        assert!(second.read_bytes.get() <= 4 * regions_left * BLOCK_BYTES, "step {step}");
        assert_eq!(fixture.names().await, ["vm@s1", "vm@s2"]);
        fixture.restore(&first).await.and(fixture.restore(&second).await).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn restore_advances_through_repeated_outages() {
    let snapshot = Snapshot::filled(120, 4);
    let (fixture, memory, progress) =
        (Fixture::with(&[&snapshot]).await, Memory::default(), Progress::default());
    for seed in 0..40 {
        // One attempt would need more than 60 steps.
        fixture.store.inject(Faults { seed, down_at: Some(30), ..Faults::default() });
        if fixture
            .repository
            .read(&snapshot.name(), None, Uuid::nil(), Some(&memory), &progress)
            .await
            .is_ok()
        {
            return assert!(seed > 2 && memory.0.into_inner() == snapshot.data);
        }
    }
    panic!("the restore does not resume");
}

#[tokio::test(start_paused = true)]
async fn full_store_refuses_backups_but_serves_restores() {
    let first = Snapshot::filled(8, 4);
    let fixture = Fixture::with(&[&first]).await;
    fixture.store.inject(Faults { is_full: true, ..Faults::default() });
    assert!(
        matches!(fixture.back_up(&first.written([1])).await, Err(Error::Unavailable(it)) if it.contains("full"))
    );
    fixture.restore(&first).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn missing_and_truncated_objects_are_not_inherited() {
    for suffix in [".pack", ".index", ".manifest"] {
        for how in [Corruption::Delete, Corruption::Truncate] {
            let first = Snapshot::filled(24, 4);
            let (fixture, second) = (Fixture::with(&[&first]).await, first.written([20]));
            fixture.corrupt(suffix, how).await;
            assert_eq!(
                fixture.back_up(&second).await.unwrap().findings().damaged.len(),
                1,
                "{suffix} {how:?}"
            );
            assert_eq!(fixture.marked().await, ["vm@s1"]);
            fixture.restore(&second).await.unwrap();
            assert!(matches!(fixture.restore(&first).await, Err(Error::Corrupt(it)) if it.contains(suffix)));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn backup_after_a_failed_verification_uploads_only_the_damaged_data_again() {
    for suffix in [".pack", ".index", ".manifest"] {
        for how in [Corruption::Alter, Corruption::Replace] {
            let first = Snapshot::filled(24, 4);
            let second = first.written([20]);
            let (fixture, third) = (Fixture::with(&[&first, &second]).await, second.written([21]));
            fixture.corrupt(suffix, how).await;
            let verified = fixture.repository.verify(&first.name(), &Progress::default()).await;
            assert!(matches!(verified, Err(Error::Corrupt(it)) if it.contains(suffix)), "{suffix} {how:?}");
            let (marked, lost_blocks) =
                if suffix == ".manifest" { (&["vm@s1"][..], 0) } else { (&["vm@s1", "vm@s2"][..], 4) };
            assert_eq!(fixture.marked().await, marked);
            fixture.back_up(&third).await.unwrap();
            assert_eq!(third.read_bytes.get(), (1 + lost_blocks) * BLOCK_BYTES, "{suffix} {how:?}");
            assert_eq!(fixture.marked().await, marked);
            fixture.restore(&third).await.unwrap();
        }
    }
}

#[test]
fn envelope_detects_every_altered_or_missing_byte() {
    let content = b"the secret of a host";
    for key in [None, Some(SecretKey::new([1; 32]))] {
        let keys = Keys::derive(Uuid::nil(), key.as_ref());
        let (checksum, object) = keys.seal(Kind::Pack, content);
        assert_eq!(object.windows(content.len()).any(|it| it == content), key.is_none());
        assert_eq!(keys.open(Kind::Pack, object.clone()), Some((checksum, content.to_vec())));
        assert_eq!(keys.open(Kind::Catalog, object.clone()), None);
        for index in 0..object.len() {
            let mut altered = object.clone();
            altered[index] ^= 0x10;
            assert_eq!(
                keys.open(Kind::Pack, altered).or(keys.open(Kind::Pack, object[..index].to_vec())),
                None
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn wrong_keys_and_unsafe_stores_are_refused() {
    async fn refusal(store: &Arc<FaultyStore>, key: Option<u8>) -> String {
        let key = key.map(|byte| SecretKey::new([byte; 32]));
        let opened = Repository::in_store(Store::new(store.clone(), None), key.as_ref(), true).await;
        opened.err().map(|error| error.to_string()).unwrap_or_default()
    }
    let fixture = Fixture::with(&[&Snapshot::filled(1, 1)]).await;
    assert!(refusal(&fixture.store, None).await.contains("no key"));
    assert!(refusal(&fixture.store, Some(8)).await.contains("not that of the repository"));
    fixture.corrupt(".json", Corruption::Delete).await;
    assert!(refusal(&fixture.store, Some(7)).await.contains("backups exist"));
    let store = Arc::new(FaultyStore::default());
    store.inject(Faults { lists_nothing: true, ..Faults::default() });
    assert!(refusal(&store, None).await.contains("consistent listings"));
    store.reset();
    assert_eq!(refusal(&store, None).await, "");
    assert!(refusal(&store, Some(7)).await.contains("not encrypted"));
}

#[tokio::test(start_paused = true)]
async fn bandwidth_limits_uploads_and_downloads() {
    let store = Store::new(Arc::new(object_store::memory::InMemory::new()), Some(10 * BLOCK));
    let (repository, snapshot) =
        (Repository::in_store(store, None, true).await.unwrap(), Snapshot::filled(101, 16));
    let began = tokio::time::Instant::now();
    repository.back_up(snapshot.manifest(), &snapshot, &Progress::default()).await.unwrap();
    assert_eq!(began.elapsed().as_secs(), 10);
    repository.verify(&snapshot.name(), &Progress::default()).await.unwrap();
    assert_eq!(began.elapsed().as_secs(), 20);
}

/// A snapshot whose volume has left the earlier ones.
struct Recreated(Snapshot);

impl Source for Recreated {
    fn has_base(&self, origin: &Origin) -> bool {
        self.0.has_base(origin)
    }

    fn is_in_base(&self, _: Uuid, _: u64) -> bool {
        false
    }

    fn changes(
        &self,
        volume: Uuid,
        base: Option<u64>,
        offset_bytes: u64,
    ) -> LocalBoxFuture<'_, Result<Page>> {
        assert_eq!(base, None, "the base lacks the volume");
        self.0.changes(volume, base, offset_bytes)
    }

    fn read(&self, volume: Uuid, extents: Vec<Extent>) -> LocalBoxFuture<'_, Result<Vec<u8>>> {
        self.0.read(volume, extents)
    }
}

#[tokio::test(start_paused = true)]
async fn volume_that_has_left_the_base_is_backed_up_in_full() {
    let first = Snapshot::filled(24, 8);
    let (fixture, source) = (Fixture::with(&[&first]).await, Recreated(first.written([1])));
    fixture.repository.back_up(source.0.manifest(), &source, &Progress::default()).await.unwrap();
    assert_eq!(source.0.read_bytes.get(), source.0.data.len());
    fixture.restore(&source.0).await.unwrap();
}

/// `format1.json` has the objects of a repository that a node wrote. It must never be regenerated.
#[tokio::test(start_paused = true)]
async fn repository_of_format_1_stays_readable_and_unchanged() {
    let objects: std::collections::BTreeMap<String, String> =
        serde_json::from_str(include_str!("format1.json")).unwrap();
    let (store, key, memory) = (Arc::new(FaultyStore::default()), SecretKey::new([7; 32]), Memory::default());
    for (path, digits) in objects {
        store.inner.put(&path.into(), hex::decode(digits).unwrap().into()).await.unwrap();
    }
    let before = store.objects("").await;
    let repository = Repository::in_store(Store::new(store.clone(), None), Some(&key), false).await.unwrap();
    assert!(repository.list(None, None, None).await.unwrap().warnings.is_empty());
    repository
        .read(&snapshot_name("vm@s"), None, Uuid::nil(), Some(&memory), &Progress::default())
        .await
        .unwrap();
    assert!(memory.0.into_inner() == [vec![1; 4096], vec![0; 4096], vec![2; 512]].concat());
    repository.verify(&snapshot_name("vm@s"), &Progress::default()).await.unwrap();
    let next = Snapshot::filled(1, 1);
    repository.back_up(next.manifest(), &next, &Progress::default()).await.unwrap_err();
    repository.delete(&snapshot_name("vm@s")).await.unwrap_err();
    repository.repair(&name("vm")).await.unwrap_err();
    assert_eq!(store.objects("").await, before);

    let fixture = Fixture { store, repository };
    fixture.corrupt(".pack", Corruption::Delete).await;
    let verified = fixture.repository.verify(&snapshot_name("vm@s"), &Progress::default()).await;
    assert!(matches!(verified, Err(Error::Corrupt(_))), "{verified:?}");
}

#[test]
fn error_of_a_server_is_reduced_to_its_code_and_message() {
    let reply = "404: <Error><Code>NoSuchBucket</Code><Message>not\nhere</Message><Key>secret</Key></Error>";
    let error = Error::from(object_store::Error::Generic { store: "S3", source: reply.into() });
    assert_eq!(error.to_string(), "a request to the store failed: NoSuchBucket: not here");
}

#[tokio::test]
async fn errors_of_opening_do_not_reveal_the_url() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("file://{}/hidden", directory.path().display());
    let location = ashlar_state::BackupLocation { url, ..Default::default() };
    let missing = Repository::open(&location, None).await.map(drop).unwrap_err().to_string();
    assert!(missing.contains("cannot open") && !missing.contains("hidden"), "{missing}");
    Repository::open_or_create(&location, true).await.unwrap();
    let replaced = Repository::open(&location, Some(Uuid::nil())).await.map(drop).unwrap_err().to_string();
    assert!(replaced.contains("another repository") && !replaced.contains("hidden"), "{replaced}");
}

#[tokio::test]
async fn only_the_owner_can_read_a_repository_in_a_directory() {
    use std::os::unix::fs::PermissionsExt;

    let parent = tempfile::tempdir().unwrap();
    let path = |name: &str| parent.path().join(name);
    let mode = |name: &str| std::fs::metadata(path(name)).unwrap().permissions().mode() & 0o7777;
    let set_mode =
        |name: &str, mode| std::fs::set_permissions(path(name), PermissionsExt::from_mode(mode)).unwrap();
    let create = async |name: &str| {
        let url = format!("file://{}", path(name).display());
        Repository::open_or_create(&ashlar_state::BackupLocation { url, ..Default::default() }, true).await
    };
    create("new").await.unwrap();
    assert_eq!(mode("new"), 0o700);

    for (name, mode) in [("empty", 0o755), ("tmp", 0o1777), (".", 0o755)] {
        std::fs::create_dir_all(path(name)).unwrap();
        set_mode(name, mode);
    }
    let (repository, _) = create("empty").await.unwrap();
    assert_eq!(mode("empty"), 0o700);
    set_mode("empty", 0o750);
    let snapshot = Snapshot::filled(1, 8);
    repository.back_up(snapshot.manifest(), &snapshot, &Progress::default()).await.unwrap();
    assert_eq!(mode("empty"), 0o700);

    for shared in ["tmp", "."] {
        let before = mode(shared);
        let error = create(shared).await.map(drop).unwrap_err();
        assert!(error.to_string().contains("is shared"), "{error}");
        assert_eq!(mode(shared), before);
    }
}
