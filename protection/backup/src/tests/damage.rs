//! Finding, marking and skipping damaged objects.

use std::time::Duration;

use super::*;
use crate::format::DAMAGE_MAX;

/// Returns snapshots of which the first two share the first pack. The third has replaced it.
fn history() -> [Snapshot; 3] {
    let a = Snapshot::filled(24, 8);
    let b = a.written([2, 3, 20]);
    let c = b.written(0..8);
    [a, b, c]
}

#[tokio::test(start_paused = true)]
async fn marks_follow_the_object() {
    let [a, b, c] = history();
    let fixture = Fixture::with(&[&a, &b, &c]).await;
    fixture.corrupt(".pack", Corruption::Alter).await;
    fixture.restore(&b).await.unwrap_err();
    assert_eq!(fixture.marked().await, ["vm@s1", "vm@s2"]);
    fixture.verify(&c).await.unwrap();
    assert_eq!(fixture.marked().await, ["vm@s1", "vm@s2"]);
    // The second alteration undoes the first.
    fixture.corrupt(".pack", Corruption::Alter).await;
    fixture.verify(&a).await.unwrap();
    assert!(fixture.marked().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn failed_verification_is_listed_until_one_passes() {
    let [a, b, _] = history();
    let fixture = Fixture::with(&[&a, &b]).await;
    let has_time_and_failure = async || {
        let backups = fixture.repository.list(None, None, None).await.unwrap().backups;
        let backup = backups.into_iter().find(|it| it.name == "vm@s2").unwrap();
        (backup.verified_ms.is_some(), backup.verification_failed)
    };
    assert_eq!(has_time_and_failure().await, (false, false));
    fixture.verify(&b).await.unwrap();
    assert_eq!(has_time_and_failure().await, (true, false));
    fixture.corrupt(".pack", Corruption::Alter).await;
    fixture.verify(&b).await.unwrap_err();
    assert_eq!(has_time_and_failure().await, (false, true));
    // The second alteration undoes the first.
    fixture.corrupt(".pack", Corruption::Alter).await;
    fixture.verify(&a).await.unwrap();
    fixture.restore(&b).await.unwrap();
    assert_eq!(has_time_and_failure().await, (false, true));
    fixture.verify(&b).await.unwrap();
    assert_eq!(has_time_and_failure().await, (true, false));
}

#[tokio::test(start_paused = true)]
async fn outage_marks_nothing() {
    let [a, b, c] = history();
    let fixture = Fixture::with(&[&a, &b]).await;
    for step in 0..70 {
        fixture.store.inject(Faults { down_at: Some(step), omits_objects: true, ..Faults::default() });
        let results = [fixture.verify(&b).await, fixture.back_up(&c).await.map(drop)];
        assert!(results.iter().all(|it| matches!(it, Ok(()) | Err(Error::Unavailable(_)))), "{results:?}");
        fixture.store.reset();
        assert!(fixture.marked().await.is_empty(), "step {step}");
    }
    fixture.store.inject(Faults { omits_objects: true, ..Faults::default() });
    fixture.back_up(&c).await.unwrap();
    assert!(fixture.marked().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn backup_that_races_with_a_verification_is_intact_or_marked() {
    let (a, mut outcomes) = (Snapshot::filled(24, 8), std::collections::BTreeSet::new());
    for seed in 0..60 {
        let (fixture, b) = (Fixture::with(&[&a]).await, a.written([20]));
        fixture.corrupt(".pack", Corruption::Alter).await;
        fixture.store.inject(Faults { seed, ..Faults::default() });
        let late = async {
            tokio::time::sleep(Duration::from_secs(seed % 6 * 25)).await;
            fixture.back_up(&b).await
        };
        let verify = async {
            tokio::time::sleep(Duration::from_secs(30)).await;
            fixture.verify(&a).await
        };
        let (_, first) = tokio::join!(verify, late);
        fixture.back_up(&b).await.unwrap();
        let is_marked = fixture.marked().await.contains(&b.name().to_string());
        assert_eq!(fixture.restore(&b).await.is_err(), is_marked, "seed {seed}");
        outcomes.insert((first.is_ok(), is_marked));
    }
    assert_eq!(outcomes.len(), 3, "marked, repeated, or intact at once: {outcomes:?}");
}

#[tokio::test(start_paused = true)]
async fn more_damage_than_a_catalog_lists_taints_all_earlier_backups() {
    let a = Snapshot::filled(2 * DAMAGE_MAX, 1);
    let b = a.written(0..DAMAGE_MAX + 4);
    let (fixture, c) = (Fixture::with(&[&a]).await, b.written([]));
    let packs = fixture.store.objects(".pack").await;
    fixture.back_up(&b).await.unwrap();
    for pack in packs {
        fixture.corrupt(pack.location.filename().unwrap(), Corruption::Alter).await;
    }
    assert!(matches!(fixture.verify(&a).await, Err(Error::Corrupt(it)) if it.contains("or more")));
    fixture.back_up(&c).await.unwrap();
    fixture.verify(&a).await.unwrap_err();
    assert_eq!(fixture.marked().await, ["vm@s1", "vm@s2"]);
    fixture.restore(&c).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn restore_skips_exactly_the_damaged_data_across_runners() {
    let [a, b, _] = history();
    let fixture = Fixture::with(&[&a, &b]).await;
    fixture.corrupt(".pack", Corruption::Truncate).await;
    let last_index = fixture.store.objects(".index").await.pop().unwrap();
    fixture.corrupt(last_index.location.filename().unwrap(), Corruption::Delete).await;
    // The second backup has blocks 2 and 3 in a pack of its own, and has compacted block 0 into that.
    let lost = [BLOCK..2 * BLOCK, 4 * BLOCK..8 * BLOCK, 16 * BLOCK..23 * BLOCK + 512];
    let mut expected = b.data.clone();
    lost.iter().for_each(|it| expected[it.start as usize..it.end as usize].fill(0));
    for step in 0..60 {
        for is_same_runner in [false, true] {
            let (memory, first, name) = (Memory(RefCell::default(), true), Progress::default(), b.name());
            fixture.store.inject(Faults { seed: step, down_at: Some(step), ..Faults::default() });
            let _ = fixture.repository.read(&name, None, Uuid::nil(), Some(&memory), &first).await;
            fixture.store.reset();
            let progress = if is_same_runner {
                first
            } else {
                Progress { counters: first.counters, ..Progress::default() }
            };
            fixture.repository.read(&name, None, Uuid::nil(), Some(&memory), &progress).await.unwrap();
            assert!(memory.0.into_inner() == expected, "step {step}");
            let loss = progress.loss().unwrap();
            let ranges =
                loss.volumes[0].ranges.iter().map(|it| it.offset_bytes..it.offset_bytes + it.length_bytes);
            assert_eq!(
                (Vec::from_iter(ranges), loss.lost_bytes),
                (lost.to_vec(), 12 * BLOCK + 512),
                "step {step}"
            );
        }
    }
    assert_eq!(fixture.marked().await, ["vm@s1", "vm@s2"]);
}

#[tokio::test(start_paused = true)]
async fn scheduled_verifications_take_turns_despite_damage() {
    let [a, b, c] = history();
    let fixture = Fixture::with(&[&a, &b, &c]).await;
    fixture.corrupt(".manifest", Corruption::Delete).await;
    let mut verified = Vec::new();
    for _ in 0..3 {
        let result =
            fixture.repository.verify_oldest(&name("vm"), Uuid::new_v4(), &Progress::default()).await;
        verified.push(result.ok().flatten());
    }
    assert_eq!(verified, [None, Some(b.name()), Some(c.name())]);
}

#[tokio::test(start_paused = true)]
async fn vanished_backups_differ_from_deleted_ones() {
    let ([a, ..], group) = (history(), name("vm"));
    let fixture = Fixture::with(&[&a]).await;
    fixture.repository.delete(&a.name()).await.unwrap();
    assert_eq!(fixture.repository.lacks(&group).await, Ok(false));
    fixture.corrupt_catalog(Corruption::Delete).await;
    assert_eq!(fixture.repository.lacks(&group).await, Ok(true));

    let fixture = Fixture::with(&[&a]).await;
    fixture.corrupt_catalog(Corruption::Delete).await;
    assert_eq!(fixture.repository.lacks(&group).await, Ok(false));
    fixture.corrupt(".manifest", Corruption::Delete).await;
    assert_eq!(fixture.repository.lacks(&group).await, Ok(true));
}

#[tokio::test(start_paused = true)]
async fn rebuilt_catalog_warns_of_unreadable_manifests_until_its_repair() {
    let [a, b, _] = history();
    let fixture = Fixture::with(&[&a, &b]).await;
    fixture.corrupt(".manifest", Corruption::Alter).await;
    fixture.corrupt_catalog(Corruption::Delete).await;
    // The first restore stores the catalog.
    for _ in 0..2 {
        let warnings = fixture.repository.list(None, None, None).await.unwrap().warnings;
        assert!(warnings[0].ends_with("may be newer: 1"), "{warnings:?}");
        fixture.restore(&b).await.unwrap();
    }
    assert_eq!(fixture.repository.repair(&name("vm")).await, Ok((1, 1)));
    assert!(fixture.repository.list(None, None, None).await.unwrap().warnings.is_empty());
}
