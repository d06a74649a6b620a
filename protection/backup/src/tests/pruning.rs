//! Pruning, concurrently with everything else.

use ashlar_state::ApiErrorKind;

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
        fixture.repository.prune(&name("vm"), Selection::One(e.manifest().summary.id)).await.unwrap();
        assert_eq!(fixture.store.objects("").await.len(), 3, "only the descriptors and the catalog remain");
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
    fixture.store.inject(Faults { down_at: Some(6), ..Faults::default() });
    fixture.restore(&a).await.unwrap_err();
    fixture.store.reset();
    assert_eq!(fixture.keep_last(1).await, Ok(Pruned { backups: 0, in_use: 1, freed_bytes: 0 }));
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
async fn corrupt_metadata_stops_pruning_but_not_restores() {
    let [a, b, c, ..] = history();
    for suffix in ["catalog", ".manifest"] {
        for how in [Corruption::Delete, Corruption::Alter] {
            let fixture = Fixture::with(&[&a, &b, &c]).await;
            fixture.keep_last(2).await.unwrap();
            fixture.corrupt(suffix, how).await;
            let before = fixture.store.objects("").await;
            assert!(matches!(fixture.keep_last(2).await, Err(Error::Corrupt(it)) if it.contains(suffix)));
            assert_eq!(fixture.store.objects("").await, before);
            fixture.restore(&c).await.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn retention_spares_manual_foreign_and_last_good_backups() {
    let [a, b, c, d, e] = history();
    let (fixture, group) = (Fixture::with(&[&a, &b, &c, &d, &e]).await, name("vm"));
    let mut classify = |catalog: &mut Catalog| {
        catalog.backups[1..].iter_mut().for_each(|entry| entry.summary.scheduled = true);
        catalog.backups[1].summary.origin.group = GroupId(2);
        catalog.backups[4].corrupt = true;
        Ok(())
    };
    fixture.repository.update(&group, &mut classify).await.unwrap();
    let selection = Selection::Scheduled(GroupId(1), Retention { last: 1, ..Retention::default() });
    fixture.repository.prune(&group, selection).await.unwrap();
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
    assert_eq!(fixture.keep_last(1).await.unwrap().backups, 0);
    fixture.restore(&a).await.unwrap();
    fixture.back_up(&c.written([21])).await.unwrap();
    assert_eq!(fixture.keep_last(1).await.unwrap().backups, 3);
}
