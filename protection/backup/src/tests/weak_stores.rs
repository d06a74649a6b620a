//! Stores that deny requests or deletions, and the register that replaces conditional writes.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use super::*;
use crate::register::{Register, back_off};
use crate::service::retry::Attempts;

/// Appends `byte` to the register's value, and returns the value that it has then seen to be final.
async fn append(register: &Register<'_>, byte: u8) -> Vec<u8> {
    for conflicts in 0..100 {
        let began = Instant::now();
        let (value, seen) = register.read(1024).await.unwrap();
        let mut value = value.unwrap_or_default();
        if !value.contains(&byte) {
            value.push(byte);
        } else if register.confirm(&seen).await.unwrap() {
            return value;
        }
        if register.swap(&seen, value.clone()).await.unwrap() {
            return value;
        }
        // The first attempts are to collide.
        if conflicts > 2 {
            back_off(began, conflicts).await;
        }
    }
    panic!("writer {byte} starves");
}

/// Runs concurrent writers, of which one dies after `lifetime`, and checks that their results form one history.
async fn race(store: &Store, lifetime: Duration) {
    let register = Register { store, directory: "register".into() };
    let writers = join_all((0..4).map(|byte| append(&register, byte)));
    let (values, _) = tokio::join!(writers, tokio::time::timeout(lifetime, append(&register, 4)));
    let last = append(&register, 5).await;
    assert!(values.iter().all(|value| last.starts_with(value)), "{values:?}, then {last:?}");
}

#[tokio::test(start_paused = true)]
async fn register_loses_no_completed_change() {
    for seed in 0..300 {
        let objects = Arc::new(FaultyStore::default());
        objects.inject(Faults { seed, denies_deletes: seed % 2 == 0, ..Faults::default() });
        race(&Store::new(objects, None), Duration::from_millis(seed * 100)).await;
    }
}

#[tokio::test]
async fn register_in_a_directory_loses_no_completed_change() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("file://{}", directory.path().display());
    let store = Store::connect(&ashlar_state::BackupLocation { url, ..Default::default() }, false).unwrap();
    race(&store, Duration::from_secs(600)).await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_creators_get_the_same_repository() {
    for seed in 0..40 {
        let objects = Arc::new(FaultyStore::default());
        objects.inject(Faults { seed, ..Faults::default() });
        let create = || Repository::in_store(Store::new(objects.clone(), None), None, true);
        let (first, second) = tokio::join!(create(), create());
        assert_eq!(first.unwrap().id(), second.unwrap().id(), "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn key_that_cannot_delete_does_everything_but_pruning() {
    let first = Snapshot::filled(24, 8);
    let second = first.written([20]);
    let fixture = Fixture::with(&[]).await;
    fixture.store.inject(Faults { denies_deletes: true, ..Faults::default() });
    fixture.back_up(&first).await.unwrap();
    fixture.corrupt(".pack", Corruption::Alter).await;
    fixture.verify(&first).await.unwrap_err();
    fixture.back_up(&second).await.unwrap();
    fixture.verify(&second).await.unwrap();
    let before = fixture.store.objects("").await;
    fixture.keep_last(1).await.unwrap_err();
    assert_eq!(fixture.store.objects("").await, before, "a refused pruning changes nothing");

    fixture.store.reset();
    assert_eq!(fixture.keep_last(1).await.unwrap().backups, 1);
    assert_eq!(fixture.store.objects(".version").await.len(), 2, "one catalog, and the creation");
    fixture.restore(&second).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn verification_that_cannot_record_damage_is_retried() {
    let snapshot = Snapshot::filled(8, 8);
    let fixture = Fixture::with(&[&snapshot]).await;
    fixture.corrupt(".pack", Corruption::Alter).await;
    fixture.store.inject(Faults { is_full: true, ..Faults::default() });
    assert!(matches!(fixture.verify(&snapshot).await, Err(Error::Unavailable(_))));
}

#[tokio::test(start_paused = true)]
async fn verification_that_finds_damage_in_a_read_only_directory_ends() {
    let snapshot = Snapshot::filled(8, 8);
    let fixture = Fixture::with(&[&snapshot]).await;
    fixture.store.inject(Faults { is_read_only: true, ..Faults::default() });
    fixture.verify(&snapshot).await.unwrap();
    fixture.corrupt(".pack", Corruption::Alter).await;
    let progress = Progress::default();
    let mut attempts = Attempts::default();
    for _ in 0..10 {
        let error = fixture.repository.verify(&snapshot.name(), &progress).await.unwrap_err();
        assert!(error.to_string().contains("is damaged"), "{error}");
        if attempts.record_failure(&error, progress.get()).is_none() {
            return;
        }
    }
    panic!("the job does not end: {attempts:?}");
}

#[tokio::test]
async fn directory_that_forbids_writes_is_no_outage() {
    // Not even root can create a file there.
    let location = ashlar_state::BackupLocation { url: "file:///sys".into(), ..Default::default() };
    let mut store = Store::connect(&location, false).unwrap();
    store.retry_window = Duration::ZERO;
    let written = store.put(&"object".into(), Vec::new()).await;
    assert!(matches!(written, Err(Error::Refused(..))), "{written:?}");
}

/// Repeats `attempt` by the rules of a job.
async fn run_job<T>(fixture: &Fixture, attempt: impl AsyncFn(&Repository, &Progress) -> Result<T>) {
    let progress = Progress::default();
    let mut attempts = Attempts::default();
    while let Err(error) =
        attempt(&fixture.repository.with_retry_window(attempts.retry_window()), &progress).await
    {
        assert!(attempts.record_failure(&error, progress.get()).is_some(), "{error}: {attempts:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn jobs_complete_although_most_requests_are_denied() {
    let first = Snapshot::filled(120, 4);
    let second = first.written(0..100);
    for denied_percent in [10, 50, 90] {
        let fixture = Fixture::with(&[&first]).await;
        fixture.store.inject(Faults { denied_percent, ..Faults::default() });
        run_job(&fixture, async |it, progress| it.back_up(second.manifest(), &second, progress).await).await;
        let selection = Selection::One(first.manifest().summary.id);
        run_job(&fixture, async |it, progress| it.prune(&name("vm"), selection, progress).await).await;
        let memory = Memory::default();
        run_job(&fixture, async |it, progress| {
            it.read(&second.name(), None, Uuid::nil(), Some(&memory), progress).await
        })
        .await;
        assert!(memory.0.into_inner() == second.data);
        assert_eq!(fixture.store.objects(".pack").await.len(), 30);
    }
}

#[tokio::test(start_paused = true)]
async fn listing_continues_after_a_failed_page() {
    let fixture = Fixture::with(&[&Snapshot::filled(40, 4)]).await;
    fixture.store.inject(Faults { fails_second_page: true, ..Faults::default() });
    let store = fixture.repository.with_retry_window(Duration::from_secs(1)).store;
    let mut objects = store.list(&"".into());
    for expected in fixture.store.objects("").await {
        assert_eq!(objects.next().await, Ok(Some(expected)));
    }
    assert_eq!(objects.next().await, Ok(None));
}
