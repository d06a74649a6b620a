//! Pruning, concurrently with everything else.

use ashlar_state::{ApiErrorKind, ScheduleId};

use super::*;
use crate::format::Catalog;

/// Returns snapshots that each replace one pack and a part of another.
fn history() -> [Snapshot; 5] {
    let mut last = Snapshot::filled(24, 8);
    std::array::from_fn(|index| {
        last = last.written((0..8).chain([9 + 3 * index]));
        last.clone()
    })
}

#[tokio::test(start_paused = true)]
async fn pruners_race_with_backups_and_a_restore() {
    let [a, b, c, d, e] = history();
    for seed in 0..60 {
        let fixture = Fixture::with(&[&a, &b, &c]).await;
        fixture.store.inject(Faults {
            seed,
            omits_objects: seed % 3 == 0,
            repeats_writes: seed % 4 == 0,
            ..Faults::default()
        });
        let prune = async |last: u32| {
            for _ in 0..3 {
                fixture.keep_last(last).await.unwrap();
            }
        };
        // After a failover, two nodes may run the same job.
        let (first, former, successor, restored, (), ()) = tokio::join!(
            fixture.back_up(&d),
            fixture.back_up(&e),
            fixture.back_up(&e),
            fixture.restore(&b),
            prune(1),
            prune(2)
        );
        // The older backup may be pruned before it learns that it has committed.
        assert!(
            first.err().is_none_or(|error| error.to_string().contains("must start again")),
            "seed {seed}"
        );
        former.and(successor).unwrap();
        assert!(matches!(restored, Ok(()) | Err(Error::Refused(ApiErrorKind::NotFound, _))), "{restored:?}");
        fixture.store.reset();
        let names = fixture.names().await;
        for snapshot in [&a, &b, &c, &d].into_iter().filter(|it| names.contains(&it.name().to_string())) {
            fixture.restore(snapshot).await.unwrap();
        }
        fixture.keep_last(1).await.unwrap();
        fixture.restore(&e).await.unwrap();
        fixture.repository.delete(&e.name()).await.unwrap();
        assert_eq!(
            fixture.store.objects("").await.len(),
            4,
            "only the three descriptors and the catalog remain"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn pruning_survives_an_outage_at_any_step() {
    let [a, b, c, ..] = history();
    for step in 0.. {
        let fixture = Fixture::with(&[&a, &b, &c]).await;
        fixture.store.inject(Faults { down_at: Some(step), ..Faults::default() });
        let pruned = fixture.keep_last(2).await;
        fixture.store.reset();
        fixture.restore(&b).await.and(fixture.restore(&c).await).unwrap();
        if let Ok(pruned) = pruned {
            return assert!(step > 10 && pruned.backups == 1 && pruned.freed_bytes > 8 * BLOCK);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn interrupted_restore_pins_its_backup() {
    let [a, b, ..] = history();
    let fixture = Fixture::with(&[&a, &b]).await;
    fixture.store.inject(Faults { down_at: Some(16), ..Faults::default() });
    fixture.restore(&a).await.unwrap_err();
    fixture.store.reset();
    assert_eq!(fixture.keep_last(1).await, Ok(Pruned { in_use: 1, ..Pruned::default() }));
    fixture.restore(&a).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn backup_whose_lease_has_expired_does_not_commit() {
    let (fixture, snapshot) = (Fixture::with(&[]).await, Snapshot::filled(24, 4));
    let mut paused = Box::pin(fixture.back_up(&snapshot));
    while fixture.store.objects(".pack").await.is_empty() {
        tokio::time::timeout(std::time::Duration::from_millis(20), &mut paused).await.unwrap_err();
    }
    let mut expire = |catalog: &mut Catalog| {
        catalog.leases.values_mut().for_each(|lease| lease.expires_ms = 0);
        Ok(())
    };
    fixture.repository.update(&name("vm"), &mut expire).await.unwrap();
    assert!(fixture.keep_last(1).await.unwrap().freed_bytes > 0);
    assert!(matches!(paused.await, Err(Error::Unavailable(it)) if it.contains("expired")));
    fixture.back_up(&snapshot).await.unwrap();
    fixture.restore(&snapshot).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn damaged_metadata_retains_what_it_could_need_until_its_backup_expires() {
    let [a, b, c, d, _] = history();
    let undamaged = Fixture::with(&[&a, &b, &c, &d]).await;
    undamaged.keep_last(1).await.unwrap();
    for suffix in [".manifest", ".index"] {
        for how in [Corruption::Delete, Corruption::Alter] {
            let fixture = Fixture::with(&[&a]).await;
            let old = fixture.store.objects(suffix).await;
            fixture.back_up(&b).await.unwrap();
            // The last index of the second backup also refers to a pack of the first.
            let object =
                fixture.store.objects(suffix).await.into_iter().rfind(|it| !old.contains(it)).unwrap();
            fixture.back_up(&c).await.and(fixture.back_up(&d).await).unwrap();
            let bytes = fixture.store.inner.get(&object.location).await.unwrap().bytes().await.unwrap();
            fixture.corrupt(object.location.filename().unwrap(), how).await;
            let delete = async |it: &Snapshot| fixture.repository.delete(&it.name()).await.unwrap();
            delete(&a).await;
            assert_eq!(fixture.marked().await, [b.name().to_string()], "{suffix} {how:?}");
            assert!(delete(&c).await.freed_bytes > 8 * BLOCK, "later objects are still freed");
            fixture.store.inner.put(&object.location, bytes.into()).await.unwrap();
            fixture.restore(&b).await.unwrap();
            fixture.corrupt(object.location.filename().unwrap(), how).await;
            fixture.keep_last(1).await.unwrap();
            assert_eq!(fixture.store.objects("").await.len(), undamaged.store.objects("").await.len());
            fixture.restore(&d).await.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn lost_catalog_is_rebuilt_and_prunes_nothing_old_until_its_repair() {
    let [a, b, c, d, e] = history();
    for how in [Corruption::Delete, Corruption::Alter] {
        let (fixture, group) = (Fixture::with(&[&a, &b, &c]).await, name("vm"));
        // As in a copy of the repository that is still being made.
        let (inner, late) =
            (&fixture.store.inner, fixture.store.objects(".manifest").await.remove(1).location);
        let bytes = inner.get(&late).await.unwrap().bytes().await.unwrap();
        inner.delete(&late).await.unwrap();
        fixture.corrupt_catalog(how).await;
        let old = fixture.store.objects(".pack").await;
        assert_eq!(fixture.repository.list(None, None, None).await.unwrap().warnings.len(), 1);
        fixture.back_up(&d).await.and(fixture.back_up(&e).await).unwrap();
        assert_eq!(d.read_bytes.replace(0), d.data.len(), "nothing builds on a backup of unknown state");
        let pruned = fixture.keep_last(1).await.unwrap();
        assert_eq!((pruned.backups, pruned.frozen), (1, 2));
        let refused = fixture.repository.delete(&a.name()).await;
        assert!(matches!(refused, Err(Error::Refused(_, it)) if it.contains("backup repair vm")));
        let packs = fixture.store.objects(".pack").await;
        assert!(old.iter().all(|it| packs.contains(it)));

        inner.put(&late, bytes.into()).await.unwrap();
        assert_eq!(fixture.repository.repair(&group).await, Ok((4, 0)));
        assert_eq!(fixture.repository.problems(&group, None).await, Ok(Default::default()));
        assert_eq!(fixture.keep_last(3).await.unwrap().backups, 1);
        for snapshot in [&b, &c, &e] {
            fixture.restore(snapshot).await.unwrap();
        }
        fixture.keep_last(1).await.unwrap();
        assert!(fixture.store.objects(".pack").await.iter().all(|it| !old.contains(it)));
    }
}

#[tokio::test(start_paused = true)]
async fn data_without_catalog_or_manifests_is_not_garbage() {
    let fixture = Fixture::with(&[&history()[0]]).await;
    fixture.corrupt_catalog(Corruption::Delete).await;
    fixture.corrupt(".manifest", Corruption::Delete).await;
    assert_eq!(fixture.keep_last(1).await, Ok(Pruned::default()));
    assert!(fixture.repository.problems(&name("vm"), None).await.unwrap().is_rebuilt);
}

#[tokio::test(start_paused = true)]
async fn retention_spares_manual_foreign_and_last_good_backups() {
    let [a, b, c, d, e] = history();
    let (fixture, group) = (Fixture::with(&[&a, &b, &c, &d, &e]).await, name("vm"));
    let mut classify = |catalog: &mut Catalog| {
        catalog.backups[1..].iter_mut().for_each(|entry| entry.summary.scheduled = true);
        catalog.backups[1].summary.origin.group = GroupId(2);
        Ok(())
    };
    fixture.repository.update(&group, &mut classify).await.unwrap();
    let newest = fixture.store.objects(".manifest").await.pop().unwrap();
    fixture.corrupt(newest.location.filename().unwrap(), Corruption::Alter).await;
    let schedules = [(ScheduleId::OWN, Retention { last: 1, ..Retention::default() })];
    fixture
        .repository
        .prune(&group, Selection::Scheduled(GroupId(1), &schedules), &Progress::default())
        .await
        .unwrap();
    assert_eq!(fixture.names().await, [&a, &b, &d, &e].map(|it| it.name().to_string()));
    fixture.keep_last(1).await.unwrap();
    assert_eq!(fixture.names().await, [&b, &d, &e].map(|it| it.name().to_string()));
}

#[tokio::test(start_paused = true)]
async fn backup_that_shares_a_corrupt_object_displaces_no_intact_one() {
    let a = Snapshot::filled(24, 8);
    let b = a.written(0..8);
    let c = b.written([20]);
    let fixture = Fixture::with(&[&a]).await;
    let intact = fixture.store.objects(".pack").await;
    fixture.back_up(&b).await.unwrap();
    let shared = fixture.store.objects(".pack").await.into_iter().find(|it| !intact.contains(it)).unwrap();
    fixture.corrupt(shared.location.filename().unwrap(), Corruption::Alter).await;
    fixture.back_up(&c).await.unwrap();
    fixture.restore(&b).await.unwrap_err();
    fixture.keep_last(1).await.unwrap();
    assert_eq!(fixture.names().await, [&a, &c].map(|it| it.name().to_string()));
    fixture.restore(&a).await.unwrap();
    fixture.back_up(&c.written([21])).await.unwrap();
    assert_eq!(fixture.keep_last(2).await.unwrap().backups, 0, "a damaged backup does not expire early");
    assert_eq!(fixture.keep_last(1).await.unwrap().backups, 2);
    assert!(fixture.repository.catalog(&name("vm")).await.unwrap().0.damage.is_empty());
    assert!(!fixture.store.objects(".pack").await.iter().any(|it| it.location == shared.location));
}

/// An operator can move a group between schedules by its labels, and must not delete backups that way.
#[tokio::test(start_paused = true)]
async fn schedule_expires_only_its_own_backups() {
    let [a, b, c, d, e] = history();
    let [gold, cheap, removed] = ["gold", "cheap", "removed"].map(|it| ScheduleId::of(&it.parse().unwrap()));
    let fixture = Fixture::with(&[]).await;
    for (snapshot, schedules) in [
        (&a, vec![removed, cheap]),
        (&b, vec![gold]),
        (&c, vec![gold, cheap]),
        (&d, vec![cheap]),
        (&e, vec![cheap]),
    ] {
        let mut manifest = snapshot.manifest();
        (manifest.summary.scheduled, manifest.summary.schedules) = (true, schedules);
        fixture.repository.back_up(manifest, snapshot, &Progress::default()).await.unwrap();
    }
    let schedules =
        [(gold, 2), (cheap, 1)].map(|(id, last)| (id, Retention { last, ..Retention::default() }));
    fixture
        .repository
        .prune(&name("vm"), Selection::Scheduled(GroupId(1), &schedules), &Progress::default())
        .await
        .unwrap();
    assert_eq!(fixture.names().await, [&a, &b, &c, &e].map(|it| it.name().to_string()));
}
