//! Unit attentions: which nexus gets which, when, and how often.

use std::sync::Arc;

use ashlar_env::units::VolumeId;
use ashlar_env::volume::VolumeInfo;
use ashlar_env::{Instant, Volume};
use ashlar_iscsi::scsi::copy::env::CopyEnv;
use ashlar_iscsi::scsi::sense::Asc;
use ashlar_iscsi::scsi::space::Space;
use ashlar_iscsi::scsi::{Request, Status};
use ashlar_iscsi::server::exports::Exports;
use ashlar_iscsi::view::Targets;

use super::fixture::{Fixture, Memory, TARGET, cdb_16, sense, targets};

const READY: [u8; 6] = [0; 6];

#[test]
fn a_new_nexus_gets_one_unit_attention_that_inquiry_bypasses() {
    let fixture = Fixture::small();
    let other = fixture.other(2);
    for cdb in [&[0x12, 0, 0, 0, 96, 0][..], &[0xA0, 0, 0, 0, 0, 0, 0, 0, 0, 255, 0, 0]] {
        assert_eq!(fixture.run_as(&other, cdb, &[]).status, Status::Good);
    }
    assert_eq!(sense(&fixture.run_as(&other, &READY, &[])), (6, 0x29, 0));
    assert_eq!(fixture.run_as(&other, &READY, &[]).status, Status::Good);
    assert_eq!(fixture.run(&READY, &[]).status, Status::Good);
}

#[test]
fn a_command_that_gets_a_unit_attention_has_no_effect() {
    let fixture = Fixture::small();
    let other = fixture.other(2);
    assert_eq!(sense(&fixture.run_as(&other, &cdb_16(0x8A, 0, 1), &[1; 512])), (6, 0x29, 0));
    assert_eq!(fixture.memory.bytes()[0], 0);
}

#[test]
fn request_sense_clears_the_pending_unit_attention() {
    let fixture = Fixture::small();
    let other = fixture.other(2);
    let reported = fixture.run_as(&other, &[0x03, 0, 0, 0, 255, 0], &[]);
    assert_eq!(
        (reported.status, reported.data.gather()[2], reported.data.gather()[12]),
        (Status::Good, 6, 0x29)
    );
    assert_eq!(fixture.run_as(&other, &READY, &[]).status, Status::Good);
    assert_eq!(fixture.data(&[0x03, 0, 0, 0, 255, 0])[2], 0);
    assert_eq!(fixture.data(&[0x03, 1, 0, 0, 255, 0])[..4], [0x72, 0, 0, 0]);
    assert_eq!(fixture.data(&[0x03, 0, 0, 0, 4, 0]).len(), 4);
}

#[test]
fn a_resize_raises_capacity_changed() {
    let mut fixture = Fixture::small();
    fixture.configure(|targets| {
        let target = targets.targets.get_mut(TARGET).unwrap();
        target.units.get_mut(&1).unwrap().volume.blocks = 2048;
    });
    assert_eq!(fixture.sense(&READY, &[]), (6, 0x2A, 9));
    // Announcing the same configuration again raises nothing.
    let targets = fixture.targets.clone();
    ashlar_sim::run_to_end(fixture.shared.announce(&targets));
    assert_eq!(fixture.run(&READY, &[]).status, Status::Good);
}

#[test]
fn low_space_is_reported_once_to_each_nexus() {
    let fixture = Fixture::small();
    let other = fixture.other(2);
    while fixture.run_as(&other, &READY, &[]).status != Status::Good {}
    let gib = 1 << 30;
    let space = |free_gib: u64| Space {
        total_bytes: 100 * gib,
        free_bytes: free_gib * gib,
        threshold_bytes: 20 * gib,
        is_low: free_gib < 20,
    };
    // There are no thresholds before the first space report.
    let log = |page: u8| [0x4D, 0, 0x40 | page, 0, 0, 0, 0, 0, 255, 0];
    assert_eq!(fixture.sense(&log(0x0C), &[]), (5, 0x24, 0));
    fixture.shared.set_space(space(50));
    assert_eq!(fixture.run(&READY, &[]).status, Status::Good);
    assert_eq!(fixture.data(&[0x12, 1, 0xB2, 0, 255, 0])[4], 15, "sets of 16 MiB, in blocks of 512 bytes");
    fixture.shared.set_space(space(15));
    fixture.shared.set_space(space(10));
    for nexus in [&fixture.nexus, &other] {
        assert_eq!(sense(&fixture.run_as(nexus, &READY, &[])), (6, 0x38, 7));
        assert_eq!(fixture.run_as(nexus, &READY, &[]).status, Status::Good);
    }
    let page = fixture.data(&log(0x0C));
    let sets = |at: usize| u32::from_be_bytes(page[at..at + 4].try_into().unwrap());
    assert_eq!((page.len(), &page[..4]), (28, &[0x0C, 0, 0, 24][..]));
    assert_eq!((page[5], sets(8), page[17], sets(20)), (1, 10 * 64, 2, 90 * 64));
    assert_eq!(fixture.data(&log(0)), [0, 0, 0, 3, 0, 0x0C, 0x2F]);
    // The threshold in the mode page: available resources, 20 GiB.
    let mode = fixture.data(&[0x1A, 0x08, 0x1C, 0x02, 255, 0]);
    assert_eq!(mode[4..8], [0x5C, 0x02, 0, 20]);
    assert_eq!(mode[20..], [0x80, 1, 0, 0, 0, 0, 5, 0]);
}

#[test]
fn a_new_lun_raises_a_unit_attention_that_report_luns_clears() {
    let mut fixture = Fixture::small();
    let add = |fixture: &mut Fixture, lun: u16| {
        fixture.configure(|targets| {
            let units = &mut targets.targets.get_mut(TARGET).unwrap().units;
            let mut unit = units[&1].clone();
            unit.volume.id = VolumeId(uuid::Uuid::from_u128(lun.into()));
            units.insert(lun, unit);
        });
    };
    add(&mut fixture, 2);
    assert_eq!(fixture.sense(&READY, &[]), (6, 0x3F, 0x0E));
    add(&mut fixture, 3);
    fixture.data(&[0xA0, 0, 0, 0, 0, 0, 0, 0, 0, 255, 0, 0]);
    assert_eq!(fixture.run(&READY, &[]).status, Status::Good);
}

#[test]
fn each_kind_of_unit_change_has_its_unit_attention() {
    let mut fixture = Fixture::small();
    let change = |fixture: &mut Fixture, change: fn(&mut ashlar_iscsi::view::Unit)| {
        fixture.configure(|targets| {
            change(targets.targets.get_mut(TARGET).unwrap().units.get_mut(&1).unwrap());
        });
        fixture.run(&READY, &[])
    };
    assert_eq!(
        change(&mut fixture, |unit| unit.name = "other".into()).status,
        Status::Good,
        "hosts do not see the name"
    );
    assert_eq!(sense(&change(&mut fixture, |unit| unit.volume.thin = false)), (6, 0x3F, 3));
    assert_eq!(sense(&change(&mut fixture, |unit| unit.volume.read_only = true)), (6, 0x2A, 1));
}

#[test]
fn a_reset_restores_mode_parameters_and_notifies_all_nexuses() {
    let fixture = Fixture::small();
    let other = fixture.other(2);
    fixture.run_as(&other, &READY, &[]);
    let mut page = fixture.data(&[0x1A, 8, 0x0A, 0, 255, 0]);
    page[4 + 4] |= 0x08;
    page[..4].fill(0);
    assert_eq!(fixture.run(&[0x15, 0x10, 0, 0, page.len() as u8, 0], &page).status, Status::Good);
    assert_eq!(sense(&fixture.run_as(&other, &READY, &[])), (6, 0x2A, 1));
    let id = fixture.targets.targets[TARGET].units[&1].volume.id;
    fixture.shared.reset_unit(id);
    assert_eq!(sense(&fixture.run(&READY, &[])), (6, 0x29, 3));
    assert_eq!(fixture.run(&cdb_16(0x8A, 0, 1), &[0; 512]).status, Status::Good);
    assert_eq!(sense(&fixture.run_as(&other, &READY, &[])), (6, 0x29, 3));
    fixture.shared.reset_target(&fixture.targets.targets[TARGET]);
    assert_eq!(sense(&fixture.run_as(&other, &READY, &[])), (6, 0x29, 0));
    assert_eq!(sense(&fixture.run(&READY, &[])), (6, 0x29, 0));
    assert_eq!(fixture.run(&READY, &[]).status, Status::Good);
}

#[test]
fn an_ended_nexus_gets_no_unit_attention() {
    let fixture = Fixture::small();
    let id = fixture.targets.targets[TARGET].units[&1].volume.id;
    let (gone, stays) = (fixture.other(2), fixture.other(3));
    let state = Arc::clone(gone.state());
    while state.take(id).is_some() {}
    drop(gone);
    assert_eq!(fixture.shared.nexuses().len(), 2);
    fixture.shared.raise(id, Asc::RESERVATIONS_PREEMPTED, |nexus| nexus.issuer.session != 1);
    assert!(!state.any());
    assert_eq!(sense(&fixture.run_as(&stays, &READY, &[])), (6, 0x29, 0));
    assert_eq!(sense(&fixture.run_as(&stays, &READY, &[])), (6, 0x2A, 3));
}

#[test]
fn the_aca_attribute_is_refused_without_aca() {
    let fixture = Fixture::small();
    let request = Request { attribute: ashlar_iscsi::scsi::Attribute::Aca, ..fixture.request(&READY, 0) };
    assert_eq!(sense(&fixture.submit(&fixture.nexus, &request, &[])), (5, 0x49, 0));
}

#[test]
fn a_lun_reports_a_reset_as_soon_as_it_leads_to_another_volume() {
    let fixture = Fixture::small();
    let copy_env = CopyEnv::new(|| Instant(0), || 0, drop);
    let exports = Exports::new(Arc::clone(&fixture.shared), copy_env);
    let update = |targets: Targets| {
        let open = |_| Some(Memory::new(targets.targets[TARGET].units[&1].volume));
        ashlar_sim::run_to_end(exports.update(&Arc::new(targets.clone()), open));
    };
    update(fixture.targets.clone());
    assert!(!fixture.shared.nexuses()[0].any());
    update(targets(VolumeInfo { id: VolumeId(uuid::Uuid::from_u128(77)), ..fixture.memory.info() }));
    assert!(fixture.shared.nexuses()[0].any(), "the host could write to the other volume");
}
