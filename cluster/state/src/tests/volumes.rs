//! Volumes, groups and saved reservations.

use crate::testing::*;
use crate::*;

fn create(text: &str) -> Action {
    Action::CreateVolume(new_volume(text))
}

fn with(text: &str, change: impl FnOnce(&mut NewVolume)) -> Action {
    let mut new = new_volume(text);
    change(&mut new);
    Action::CreateVolume(new)
}

fn image(path: &str) -> Backing {
    Backing::Image { path: path.into() }
}

fn resize(text: &str, size_bytes: u64, allow_shrink: bool) -> Action {
    Action::ResizeVolume { volume: volume_name(text), size_bytes, allow_shrink }
}

fn rename(from: &str, to: &str) -> Action {
    Action::RenameVolume { volume: volume_name(from), to: volume_name(to) }
}

fn delete(text: &str) -> Action {
    Action::DeleteVolume { volume: volume_name(text) }
}

#[test]
fn create_sets_every_field() {
    let mut state = State::default();
    let events = run(
        &mut state,
        [with("shop/db", |new| {
            new.backing = image("/srv/db.raw");
            new.block_size_bytes = Some(4096);
            new.read_only = true;
        })],
    );
    let id = VolumeId(id_of("shop/db"));
    assert_eq!(events, [Event::VolumeCreated { volume: id }]);
    let expected = Volume {
        id,
        name: volume_name("shop/db"),
        size_bytes: 1 << 20,
        block_size_bytes: 4096,
        backing: image("/srv/db.raw"),
        read_only: true,
        created_ms: 1_790_000_000_000,
        reservation: None,
        origin: None,
        parent: None,
        base_of: None,
        is_attachment: false,
        flattened_from: None,
        is_flattening_stopped: false,
        is_found_base: false,
        awaited_parent: None,
        limits: QosLimits::default(),
        failure: None,
        identity: DiskIdentity::default(),
        displaced: false,
    };
    assert_eq!(state.catalog().volume(&volume_name("shop/db")), Some(&expected));
    assert_eq!(state.catalog().groups().keys().collect::<Vec<_>>(), [&name("shop")]);
    run(&mut state, [create("plain")]);
    assert_eq!(state.catalog().volume(&volume_name("plain")).unwrap().block_size_bytes, 512);
}

#[test]
fn create_rejects_duplicates() {
    let mut state = State::default();
    run(&mut state, [create("db"), with("img", |new| new.backing = image("/a.raw"))]);
    assert_eq!(expect_error(&mut state, create("db")).kind, ApiErrorKind::Exists);
    let same_id = with("other", |new| new.id = VolumeId(id_of("db")));
    assert_eq!(expect_error(&mut state, same_id).kind, ApiErrorKind::Exists);
    let same_image = expect_error(&mut state, with("other", |new| new.backing = image("/a.raw")));
    assert_eq!(same_image.kind, ApiErrorKind::InUse);
    assert!(same_image.cause.contains("volume img already uses /a.raw"), "{same_image:?}");
}

#[test]
fn create_rejects_invalid_geometry() {
    let mut state = State::default();
    let sizes = |size, block| {
        with("db", |new| {
            new.size_bytes = size;
            new.block_size_bytes = block;
        })
    };
    for (size, block, cause) in [
        (None, None, "no size was given"),
        (Some(0), None, "must not be zero"),
        (Some(1000), None, "not a multiple of the block size, 512"),
        (Some(512), Some(4096), "not a multiple of the block size, 4096"),
        (Some(4096), Some(1024), "512 or 4096 bytes, not 1024"),
        (Some(4096), Some(0), "512 or 4096"),
        (Some(VOLUME_BYTES_MAX + 512), None, "the maximum is"),
        (Some(u64::MAX), None, "the maximum is"),
    ] {
        let error = expect_error(&mut state, sizes(size, block));
        assert_eq!(error.kind, ApiErrorKind::Invalid);
        assert!(error.cause.contains(cause), "{size:?} {block:?}: {error:?}");
    }
    run(&mut state, [sizes(Some(VOLUME_BYTES_MAX), Some(4096))]);
}

#[test]
fn create_rejects_invalid_image_paths() {
    let mut state = State::default();
    let long = format!("/{}", "x".repeat(IMAGE_PATH_BYTES_MAX));
    for (path, cause) in
        [("disk.raw", "absolute"), ("", "absolute"), (&long, "longer"), ("/a\0b", "NUL byte")]
    {
        let error = expect_error(&mut state, with("db", |new| new.backing = image(path)));
        assert_eq!(error.kind, ApiErrorKind::Invalid);
        assert!(error.cause.contains(cause), "{path:?}: {error:?}");
    }
}

#[test]
fn shrinking_requires_allow_shrink() {
    let mut state = State::default();
    run(&mut state, [create("db")]);
    let events = run(&mut state, [resize("db", 2 << 20, false)]);
    let id = VolumeId(id_of("db"));
    let expected = Event::VolumeResized {
        volume: id,
        backing: Backing::Memory,
        size_bytes_before: 1 << 20,
        size_bytes: 2 << 20,
    };
    assert_eq!(events, [expected]);
    assert_eq!(run(&mut state, [resize("db", 2 << 20, false)]), []);
    let error = expect_error(&mut state, resize("db", 1 << 20, false));
    assert_eq!(error.kind, ApiErrorKind::Conflict);
    assert!(error.hint.contains("--shrink"), "{error:?}");
    run(&mut state, [resize("db", 1 << 20, true)]);
    assert_eq!(state.catalog().volumes()[&id].size_bytes, 1 << 20);
    assert_eq!(expect_error(&mut state, resize("db", 1000, true)).kind, ApiErrorKind::Invalid);
    assert_eq!(expect_error(&mut state, resize("none", 1024, true)).kind, ApiErrorKind::NotFound);
}

#[test]
fn a_volume_is_renamed_within_its_group() {
    let mut state = State::default();
    run(&mut state, [create("db"), create("shop/a"), create("shop/b")]);
    let ana_group_id = state.catalog().groups()[&name("db")].ana_group_id;

    let events = run(&mut state, [rename("shop/a", "shop/c")]);
    assert_eq!(
        events,
        [Event::VolumeRenamed { volume: VolumeId(id_of("shop/a")), from: volume_name("shop/a") }]
    );
    assert_eq!(expect_error(&mut state, rename("shop/a", "shop/d")).kind, ApiErrorKind::NotFound);
    assert_eq!(expect_error(&mut state, rename("shop/c", "shop/b")).kind, ApiErrorKind::Exists);
    assert_eq!(expect_error(&mut state, rename("shop/c", "alone")).kind, ApiErrorKind::Conflict);
    assert_eq!(expect_error(&mut state, rename("db", "shop/db")).kind, ApiErrorKind::Exists);
    assert_eq!(run(&mut state, [rename("db", "db")]), []);

    // Renaming a group's only volume renames the group. Hosts see the same ANA group.
    run(&mut state, [rename("db", "prod")]);
    assert!(!state.catalog().groups().contains_key(&name("db")));
    assert_eq!(state.catalog().groups()[&name("prod")].ana_group_id, ana_group_id);
}

#[test]
fn renaming_a_group_keeps_its_path_state() {
    let mut state = State::default();
    let group = name("db");
    run(
        &mut state,
        [
            create("db"),
            Action::CreateTarget(new_target("t")),
            Action::AttachVolume { target: name("t"), volume: volume_name("db"), nsid: None },
            Action::SetAnaState { target: name("t"), group, state: AnaState::Inaccessible },
            rename("db", "prod"),
        ],
    );
    assert_eq!(state.exports().targets()[&name("t")].ana_state(&name("prod")), AnaState::Inaccessible);
    assert_eq!(state.exports().targets()[&name("t")].nsid_of(VolumeId(id_of("db"))), Some(1));
}

#[test]
fn attached_volume_cannot_be_deleted() {
    let mut state = State::default();
    run(
        &mut state,
        [
            create("db"),
            Action::CreateTarget(new_target("t")),
            Action::AttachVolume { target: name("t"), volume: volume_name("db"), nsid: None },
        ],
    );
    let error = expect_error(&mut state, delete("db"));
    assert_eq!(error.kind, ApiErrorKind::InUse);
    assert_eq!(error.hint, "ashlar target detach t db");
    run(&mut state, [Action::DetachVolume { target: name("t"), volume: volume_name("db") }]);
    let events = run(&mut state, [delete("db")]);
    assert!(matches!(&events[..], [Event::VolumeDeleted { volume, .. }] if volume.name == volume_name("db")));
    let error = expect_error(&mut state, delete("db"));
    assert_eq!(error.kind, ApiErrorKind::NotFound);
}

#[test]
fn group_is_deleted_with_its_last_volume_and_its_number_reused() {
    let mut state = State::default();
    // Names that sort next to each other but belong to three groups.
    run(&mut state, [create("db"), create("db-2"), create("db/x"), create("db.3")]);
    let number = |state: &State, group: &str| {
        state.catalog().groups().get(&name(group)).map(|group| group.ana_group_id)
    };
    assert_eq!(number(&state, "db"), Some(1));
    assert_eq!(number(&state, "db-2"), Some(2));
    assert_eq!(number(&state, "db.3"), Some(3));
    run(&mut state, [delete("db")]);
    assert_eq!(number(&state, "db"), Some(1));
    run(&mut state, [delete("db/x")]);
    assert_eq!(number(&state, "db"), None);
    run(&mut state, [create("new")]);
    assert_eq!(number(&state, "new"), Some(1));
}

#[test]
fn a_reservation_is_saved_once_per_generation() {
    let mut state = State::default();
    run(&mut state, [create("db")]);
    let volume = VolumeId(id_of("db"));
    let save = |generation, blob: &[u8]| {
        Action::Report(NodeReport::SetReservation { volume, generation, blob: blob.into() })
    };
    assert_eq!(expect_error(&mut state, save(0, b"a")).kind, ApiErrorKind::Invalid);
    assert_eq!(run(&mut state, [save(1, b"a")]), [Event::ReservationSaved { volume, generation: 1 }]);
    assert_eq!(run(&mut state, [save(1, b"a")]), []);
    assert_eq!(expect_error(&mut state, save(1, b"b")).kind, ApiErrorKind::Conflict);
    run(&mut state, [save(7, b"c")]);
    assert_eq!(expect_error(&mut state, save(6, b"d")).kind, ApiErrorKind::Conflict);
    let too_large = vec![0; RESERVATION_BYTES_MAX + 1];
    assert_eq!(expect_error(&mut state, save(8, &too_large)).kind, ApiErrorKind::Limit);
    run(&mut state, [save(8, &too_large[1..]), rename("db", "prod")]);
    assert_eq!(state.catalog().volumes()[&volume].reservation.as_ref().unwrap().generation, 8);
    run(&mut state, [delete("prod")]);
    assert_eq!(expect_error(&mut state, save(9, b"e")).kind, ApiErrorKind::NotFound);
}

/// The failure is persistent, so that a restarted node does not serve the volume either.
#[test]
fn lost_writes_are_recorded_until_the_volume_is_reopened() {
    let mut state = State::default();
    run(&mut state, [with("img", |new| new.backing = image("/dev/sdb")), create("ram")]);
    let [img, ram] = ["img", "ram"].map(|name| VolumeId(id_of(name)));
    let lose = |failure: Option<&str>| {
        Action::Report(NodeReport::LoseVolume { volume: img, failure: failure.map(str::to_owned) })
    };
    let failure = |state: &State| state.catalog().volumes()[&img].failure.clone();
    assert_eq!(run(&mut state, [lose(None)]), [Event::VolumeLost { volume: img }]);
    assert_eq!(failure(&state), None);
    run(&mut state, [lose(Some("lost")), lose(None)]);
    assert_eq!(failure(&state).as_deref(), Some("lost"));
    let reopened = run(&mut state, [Action::ReopenVolume { volume: img }]);
    assert_eq!((reopened, failure(&state)), (vec![Event::VolumeReopened { volume: img }], None));
    for action in [
        Action::ReopenVolume { volume: ram },
        Action::Report(NodeReport::LoseVolume { volume: ram, failure: None }),
    ] {
        assert_eq!(expect_error(&mut state, action).kind, ApiErrorKind::Conflict);
    }
    let unknown = Action::ReopenVolume { volume: VolumeId(id_of("none")) };
    assert_eq!(expect_error(&mut state, unknown).kind, ApiErrorKind::NotFound);
}
