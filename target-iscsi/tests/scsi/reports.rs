//! Commands that report identity, capacity and capabilities.

use std::collections::BTreeMap;

use ashlar_env::units::BlockSize;
use ashlar_iscsi::scsi::table::COMMANDS;
use ashlar_iscsi::scsi::units::GroupChange;
use ashlar_iscsi::scsi::{Cdb, Request, Status, lun};
use ashlar_iscsi::view::{Access, AluaState, Target};

use super::fixture::{Fixture, TARGET, info, sense};

fn vpd(page: u8) -> [u8; 6] {
    [0x12, 1, page, 1, 0, 0]
}

#[test]
fn standard_inquiry_data_describes_the_unit() {
    let data = Fixture::small().data(&[0x12, 0, 0, 1, 0, 0]);
    assert_eq!(data.len(), 96);
    assert_eq!(data[..5], [0, 0, 6, 0x12, 91]);
    assert_eq!(data[5] & 0xF7, 0x30, "TPGS");
    assert_eq!(data[6..8], [0x10, 0x02]);
    assert_eq!(&data[8..32], b"ASHLAR  Virtual Disk    ");
    assert!(data[32..36].iter().all(u8::is_ascii));
    assert_eq!(data[58..66], [0x00, 0xA0, 0x09, 0x60, 0x04, 0x60, 0x04, 0xC0]);
}

#[test]
fn inquiry_is_truncated_to_the_allocation_length() {
    let fixture = Fixture::small();
    for len in [0_u16, 1, 4, 36, 96, 256, 65535] {
        let [high, low] = len.to_be_bytes();
        assert_eq!(fixture.data(&[0x12, 0, 0, high, low, 0]).len(), usize::from(len).min(96));
    }
    for cdb in [[0x12, 0, 1, 1, 0, 0], [0x12, 2, 0, 1, 0, 0], vpd(0x01), vpd(0xB6)] {
        assert_eq!(fixture.sense(&cdb, &[]), (5, 0x24, 0));
    }
}

#[test]
fn every_listed_vpd_page_exists() {
    let fixture = Fixture::small();
    for thin in [true, false] {
        fixture.memory.change(|info| info.thin = thin);
        let pages = fixture.data(&vpd(0x00));
        assert!(pages[4..].is_sorted());
        assert_eq!(pages[4..].contains(&0xB2), thin);
        for page in &pages[4..] {
            let data = fixture.data(&vpd(*page));
            assert_eq!(data[..2], [0, *page]);
            assert_eq!(usize::from(u16::from_be_bytes([data[2], data[3]])), data.len() - 4, "{page:#x}");
        }
    }
}

#[test]
fn the_unit_is_named_by_its_volume_and_the_port_by_its_target() {
    let fixture = Fixture::small();
    assert_eq!(&fixture.data(&vpd(0x80))[4..], b"0123456789ab4def8123456789abcdef");
    let data = fixture.data(&vpd(0x83));
    let mut designators = BTreeMap::new();
    let mut rest = &data[4..];
    while let [set, kind, _, len, tail @ ..] = rest {
        let (bytes, tail) = tail.split_at(usize::from(*len));
        assert!(designators.insert(kind & 0x3F, (set & 0x0F, bytes.to_vec())).is_none());
        rest = tail;
    }
    assert!(rest.is_empty());
    let (set, naa) = &designators[&0x03];
    assert_eq!((*set, naa.len(), naa[0] >> 4), (1, 16, 6));
    let (set, vendor) = &designators[&0x01];
    assert_eq!((*set, &vendor[..8]), (2, &b"ASHLAR  "[..]));
    assert_eq!(designators[&0x14], (1, vec![0, 0, 0, 1]));
    assert_eq!(designators[&0x15], (1, vec![0, 0, 0, 1]));
    let name = |text: &str| {
        let mut bytes = text.as_bytes().to_vec();
        bytes.resize((text.len() + 1).next_multiple_of(4), 0);
        (3, bytes)
    };
    assert_eq!(designators[&0x18], name(&format!("{TARGET},t,0x0001")));
    assert_eq!(designators[&0x28], name(TARGET));
}

#[test]
fn block_limits_match_the_enforced_limits() {
    let fixture = Fixture::new(info(BlockSize::B4096, 1024));
    let data = fixture.data(&vpd(0xB0));
    let at = |at: usize| u32::from_be_bytes(data[at..at + 4].try_into().unwrap());
    assert_eq!((data.len(), data[4], data[5]), (64, 1, 128));
    assert_eq!(u16::from_be_bytes([data[6], data[7]]), 8);
    assert_eq!([at(8), at(12), at(20), at(24), at(28), at(32)], [256, 256, 1 << 20, 256, 8, 1 << 31]);
    assert_eq!((at(36), at(40), at(44)), (0, 4096, 0));
    fixture.memory.change(|info| (info.thin, info.atomic_write_blocks) = (false, 1 << 20));
    let data = fixture.data(&vpd(0xB0));
    assert!(data[20..36].iter().all(|byte| *byte == 0));
    assert_eq!(data[44..48], [0, 0, 1, 0]);
    assert_eq!(fixture.data(&vpd(0xB1))[4..6], [0, 1]);
}

#[test]
fn read_capacity_10_and_16() {
    let fixture = Fixture::small();
    assert_eq!(fixture.data(&[0x25, 0, 0, 0, 0, 0, 0, 0, 0, 0]), [0, 0, 3, 0xFF, 0, 0, 2, 0]);
    let long = |len: u8| [0x9E, 0x10, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, len, 0, 0];
    let data = fixture.data(&long(255));
    assert_eq!(data[..16], [0, 0, 0, 0, 0, 0, 3, 0xFF, 0, 0, 2, 0, 0, 3, 0xC0, 0]);
    for len in [0, 1, 15, 32] {
        assert_eq!(fixture.data(&long(len)).len(), usize::from(len));
    }
    fixture.memory.change(|info| (info.blocks, info.thin) = (1 << 40, false));
    assert_eq!(fixture.data(&[0x25, 0, 0, 0, 0, 0, 0, 0, 0, 0])[..4], [0xFF; 4]);
    assert_eq!(fixture.data(&long(32))[..8], [0, 0, 0, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF]);
    assert_eq!(fixture.data(&long(32))[14], 0);
}

#[test]
fn report_luns_and_commands_to_unmapped_luns() {
    let mut fixture = Fixture::small();
    let luns = |select: u8, len: u8| [0xA0, 0, select, 0, 0, 0, 0, 0, 0, len, 0, 0];
    assert_eq!(fixture.data(&luns(0, 255)), [0, 0, 0, 8, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0]);
    for select in [0x01, 0x10, 0x12] {
        assert_eq!(fixture.data(&luns(select, 255)), [0; 8]);
    }
    assert_eq!(fixture.data(&luns(2, 255)).len(), 16);
    assert_eq!(fixture.data(&luns(0, 1)).len(), 1);
    assert_eq!(fixture.sense(&luns(3, 255), &[]), (5, 0x24, 0));
    fixture.configure(|targets| {
        let units = &mut targets.targets.get_mut(TARGET).unwrap().units;
        let unit = units[&1].clone();
        units.insert(300, unit);
    });
    assert_eq!(fixture.data(&luns(0, 255))[16..], [0x41, 0x2C, 0, 0, 0, 0, 0, 0]);
    let other = |lun: u64, cdb: &[u8]| {
        let request = Request { lun, cdb: Cdb::new(cdb), ..fixture.request(&[], 0) };
        fixture.submit(&fixture.nexus, &request, &[])
    };
    let first = |lun: u64| other(lun, &[0x12, 0, 0, 0, 255, 0]).data.gather()[0];
    assert_eq!(
        [first(0), first(lun::encode(2)), first(0xC101 << 48), first(u64::MAX)],
        [0x3F, 0x7F, 0x7F, 0x7F]
    );
    assert_eq!(first(0x4001 << 48), 0, "the flat form of a mapped LUN");
    for cdb in [&[0; 6][..], &vpd(0x83), &[0x28, 0, 0, 0, 0, 0, 0, 0, 1, 0], &[0xFF; 10]] {
        let completion = other(0, cdb);
        assert_eq!(completion.status, Status::CheckCondition);
    }
    assert_eq!(sense(&other(0, &[0; 6])), (5, 0x25, 0));
    assert_eq!(other(0, &luns(0, 255)).data.bytes(), 24);
    let reported = other(0, &[0x03, 0, 0, 0, 255, 0]);
    assert_eq!((reported.status, reported.data.gather()[12]), (Status::Good, 0x25));
}

#[test]
fn supported_operation_codes_are_those_of_the_table() {
    let fixture = Fixture::small();
    let rsoc = |options: u8, opcode: u8, action: u8| {
        [0xA3, 0x0C, options, opcode, 0, action, 0, 0, 0xFF, 0xFF, 0, 0]
    };
    let all = fixture.data(&rsoc(0, 0, 0));
    let (descriptors, rest) = all[4..].as_chunks::<8>();
    assert!(rest.is_empty());
    assert_eq!(u32::from_be_bytes(all[..4].try_into().unwrap()) as usize, all.len() - 4);
    let missing = ["WRITE ATOMIC (16)"];
    assert_eq!(descriptors.len() + missing.len(), COMMANDS.len());
    for d in descriptors {
        let (opcode, action, has_action) = (d[0], d[3], d[5] & 1 != 0);
        let (right, wrong) = if has_action { (2, 1) } else { (1, 2) };
        assert_eq!(fixture.sense(&rsoc(wrong, opcode, action), &[]), (5, 0x24, 0), "{opcode:#x}");
        for option in [right, 3] {
            let one = fixture.data(&rsoc(option, opcode, action));
            assert_eq!((one[1], one[3], one[4]), (3, d[7], opcode));
            assert_eq!(one.len(), 4 + usize::from(d[7]));
            if has_action {
                assert_eq!(one[5] & 0x1F, action);
            }
        }
    }
    let timed = fixture.data(&rsoc(0x80, 0, 0));
    assert_eq!(timed.len(), 4 + 20 * descriptors.len());
    assert_eq!((timed[4 + 5] & 2, timed[4 + 9]), (2, 0x0A));
    assert_eq!(fixture.data(&rsoc(0x81, 0x28, 0)).len(), 4 + 10 + 12);
    for (options, opcode, action) in [(1, 0xFF, 0), (2, 0x9E, 0x1F), (3, 0x28, 1), (3, 0x9E, 0)] {
        assert_eq!(fixture.data(&rsoc(options, opcode, action)), [0, 1, 0, 0]);
    }
    assert_eq!(fixture.sense(&rsoc(4, 0, 0), &[]), (5, 0x24, 0));
    // A service action that exceeds the 5-bit CDB field is unsupported.
    assert_eq!(fixture.data(&[0xA3, 0x0C, 2, 0x9E, 1, 0x10, 0, 0, 0, 255, 0, 0]), [0, 1, 0, 0]);
    assert_eq!(fixture.data(&[0xA3, 0x0C, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0]).len(), 1);
}

#[test]
fn task_management_functions_are_reported() {
    let fixture = Fixture::small();
    assert_eq!(fixture.data(&[0xA3, 0x0D, 0, 0, 0, 0, 0, 0, 0, 255, 0, 0]), [0xDA, 0, 0, 0]);
    assert_eq!(fixture.data(&[0xA3, 0x0D, 0x80, 0, 0, 0, 0, 0, 0, 255, 0, 0])[..4], [0xDA, 0, 0, 12]);
}

#[test]
fn unknown_commands_and_unknown_service_actions_differ() {
    let fixture = Fixture::small();
    assert_eq!(fixture.sense(&[0xFF; 10], &[]), (5, 0x20, 0));
    assert_eq!(fixture.sense(&[0x9E, 0x1F, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0], &[]), (5, 0x24, 0));
    let mut naca = [0x12, 0, 0, 0, 96, 4];
    assert_eq!(fixture.sense(&naca, &[]), (5, 0x24, 0));
    naca[5] = 0xC0;
    assert_eq!(fixture.data(&naca).len(), 96);
}

#[test]
fn port_groups_are_reported_and_changed() {
    let mut fixture = Fixture::small();
    let rtpg = |format: u8| [0xA3, format << 5 | 0x0A, 0, 0, 0, 0, 0, 0, 0, 255, 0, 0];
    let group = [0, 0x8B, 0, 1, 0, 0, 0, 2, 0, 0, 0, 1, 0, 0, 0, 2];
    assert_eq!(fixture.data(&rtpg(0)), [&[0, 0, 0, 16][..], &group].concat());
    assert_eq!(fixture.data(&rtpg(1)), [&[0, 0, 0, 20, 0x10, 60, 0, 0][..], &group].concat());
    assert_eq!(fixture.sense(&rtpg(2), &[]), (5, 0x24, 0));
    let set = |fixture: &Fixture, state: u8, group: u8| {
        let list = [0, 0, 0, 0, state, 0, 0, group];
        fixture.run(&[0xA4, 0x0A, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0], &list)
    };
    assert_eq!(set(&fixture, 0, 1).status, Status::Good, "the current state");
    assert_eq!(sense(&set(&fixture, 1, 1)), (4, 0x67, 0x0A), "no callback is set");
    assert_eq!(sense(&set(&fixture, 2, 1)), (5, 0x26, 0));
    assert_eq!(sense(&set(&fixture, 0, 2)), (5, 0x26, 0));
    fixture.units.on_change_group(std::rc::Rc::new(|target, group, state| {
        assert_eq!((target, group), (TARGET, 1));
        let changed = match state {
            AluaState::NonOptimized => GroupChange::Applied,
            _ => GroupChange::Busy,
        };
        Box::pin(std::future::ready(changed))
    }));
    assert_eq!(set(&fixture, 3, 1).status, Status::Busy);
    let list = [0, 0, 0, 0, 1, 0, 0, 1];
    let cdb = [0xA4, 0x0A, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0];
    assert_eq!(fixture.run(&cdb, &list).status, Status::Good);
    assert_eq!(fixture.sense(&cdb, &list[..7]), (5, 0x0E, 3));
    assert_eq!(fixture.sense(&[0xA4, 0x0A, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0], &list[..7]), (5, 0x1A, 0));
}

/// Linux and Windows compare paths through two targets using the port group list from either one.
#[test]
fn port_groups_of_all_targets_with_the_volume_are_reported_and_changed() {
    const OTHER: &str = "iqn.2016-04.com.example:other";
    let mut fixture = Fixture::small();
    fixture.configure(|targets| {
        let sibling = |name: &str, group: u16, access| {
            let mut sibling = targets.targets[TARGET].clone();
            sibling.units.get_mut(&1).unwrap().port_group = group;
            let ports = [(1, group * 10 + 1), (2, group * 10 + 2)].into();
            let port_groups = [(group, AluaState::NonOptimized)].into();
            (name.to_owned(), Target { name: name.into(), access, ports, port_groups, ..sibling })
        };
        // One target that no portal serves, and one that denies this host access.
        let mut nowhere = sibling("iqn.2016-04.com.example:nowhere", 7, Access::any_host());
        nowhere.1.listen = [([10, 0, 0, 1], 1).into()].into();
        let closed = sibling("iqn.2016-04.com.example:closed", 5, Access::Hosts(BTreeMap::new()));
        let others = [sibling(OTHER, 9, Access::any_host()), nowhere, closed];
        targets.targets.extend(others);
    });
    let rtpg = [0xA3, 0x0A, 0, 0, 0, 0, 0, 0, 0, 255, 0, 0];
    let own = [0, 0x8B, 0, 1, 0, 0, 0, 2, 0, 0, 0, 1, 0, 0, 0, 2];
    let other = [1, 0x8B, 0, 9, 0, 0, 0, 2, 0, 0, 0, 91, 0, 0, 0, 92];
    assert_eq!(fixture.data(&rtpg), [&[0, 0, 0, 32][..], &own, &other].concat());

    let asked = std::rc::Rc::new(std::cell::RefCell::new(Vec::new()));
    let note = std::rc::Rc::clone(&asked);
    fixture.units.on_change_group(std::rc::Rc::new(move |target, group, state| {
        note.borrow_mut().push((target.to_owned(), group, state));
        Box::pin(std::future::ready(GroupChange::Applied))
    }));
    let set = |list: &[u8]| fixture.run(&[0xA4, 0x0A, 0, 0, 0, 0, 0, 0, 0, list.len() as u8, 0, 0], list);
    assert_eq!(sense(&set(&[0, 0, 0, 0, 0, 0, 0, 5])), (5, 0x26, 0));
    assert_eq!(set(&[0, 0, 0, 0, 0, 0, 0, 9]).status, Status::Good);
    assert_eq!(asked.take(), [(OTHER.to_owned(), 9, AluaState::Optimized)]);
    assert_eq!(set(&[0, 0, 0, 0, 1, 0, 0, 1, 0, 0, 0, 9]).status, Status::Good);
    let both = [(TARGET.to_owned(), 1, AluaState::NonOptimized), (OTHER.to_owned(), 9, AluaState::Optimized)];
    assert_eq!(asked.take(), both);

    // The state of a path through the other target changes.
    fixture.configure(|targets| {
        targets.targets.get_mut(OTHER).unwrap().port_groups.insert(9, AluaState::Unavailable);
    });
    assert_eq!(fixture.sense(&[0; 6], &[]), (6, 0x2A, 6));
    assert_eq!(fixture.data(&rtpg)[20], AluaState::Unavailable as u8);
    assert_eq!(
        fixture.run(&[0; 6], &[]).status,
        Status::Good,
        "the nexus's own target still serves the unit"
    );
}

#[test]
fn port_groups_of_other_nodes_are_reported_with_their_changes() {
    let mut fixture = Fixture::small();
    let rtpg = [0xA3, 0x0A, 0, 0, 0, 0, 0, 0, 0, 255, 0, 0];
    for state in [AluaState::NonOptimized, AluaState::Optimized] {
        fixture.configure(|targets| {
            let node = |tag, port_groups| ashlar_iscsi::view::RemoteNode {
                portals: vec![(tag, ([10, 0, 0, 2], 3260).into())],
                port_groups,
            };
            // The second node does not export the unit.
            let nodes = vec![node(3, [(1, (8, state))].into()), node(4, [].into())];
            targets.targets.get_mut(TARGET).unwrap().remote_nodes = nodes;
        });
        assert_eq!(fixture.sense(&[0; 6], &[]), (6, 0x2A, 6));
        let own = [0, 0x8B, 0, 1, 0, 0, 0, 2, 0, 0, 0, 1, 0, 0, 0, 2];
        let other = [state as u8, 0x8B, 0, 8, 0, 0, 0, 1, 0, 0, 0, 3];
        assert_eq!(fixture.data(&rtpg), [&[0, 0, 0, 28][..], &own, &other].concat());
    }
}

#[test]
fn an_inactive_path_still_serves_inquiry_commands() {
    let mut fixture = Fixture::small();
    for (state, want) in [(AluaState::Unavailable, (2, 4, 0x0C)), (AluaState::Transitioning, (2, 4, 0x0A))] {
        fixture.configure(|targets| {
            targets.targets.get_mut(TARGET).unwrap().port_groups.insert(1, state);
        });
        assert_eq!(fixture.sense(&[0; 6], &[]), (6, 0x2A, 6));
        assert_eq!(fixture.sense(&[0; 6], &[]), want);
        assert_eq!(fixture.sense(&[0x28, 0, 0, 0, 0, 0, 0, 0, 1, 0], &[]), want);
        for cdb in [&[0x12, 0, 0, 0, 96, 0][..], &[0x1A, 8, 0x3F, 0, 255, 0], &vpd(0x83)] {
            assert_eq!(fixture.run(cdb, &[]).status, Status::Good, "{cdb:02x?}");
        }
        let groups = fixture.data(&[0xA3, 0x0A, 0, 0, 0, 0, 0, 0, 0, 255, 0, 0]);
        assert_eq!(groups[4], state as u8);
    }
}

#[test]
fn start_stop_diagnostic_and_log_commands() {
    let fixture = Fixture::small();
    for cdb in [[0x1B, 0, 0, 0, 0, 0], [0x1B, 0, 0, 0, 1, 0], [0x1B, 1, 0, 0, 0x30, 0], [0x1D, 4, 0, 0, 0, 0]]
    {
        assert_eq!(fixture.run(&cdb, &[]).status, Status::Good);
    }
    for cdb in
        [[0x1B, 0, 0, 0, 2, 0], [0x1B, 0, 0, 0, 0x40, 0], [0x1D, 0x24, 0, 0, 0, 0], [0x1C, 1, 5, 0, 255, 0]]
    {
        assert_eq!(fixture.sense(&cdb, &[]), (5, 0x24, 0));
    }
    assert_eq!(fixture.data(&[0x1C, 1, 0, 0, 255, 0]), [0, 0, 0, 1, 0]);
    assert_eq!(fixture.run(&[0x1D, 0x10, 0, 0, 4, 0], &[0; 4]).status, Status::Good);
    assert_eq!(fixture.sense(&[0x1D, 0x10, 0, 0, 4, 0], &[7, 0, 0, 0]), (5, 0x26, 0));
    assert_eq!(fixture.data(&[0x4D, 0, 0x40, 0, 0, 0, 0, 0, 255, 0]), [0, 0, 0, 2, 0, 0x2F]);
    assert_eq!(fixture.data(&[0x4D, 0, 0x40, 0xFF, 0, 0, 0, 0, 255, 0]).len(), 10);
    assert_eq!(fixture.data(&[0x4D, 0, 0x6F, 0, 0, 0, 0, 0, 255, 0]).len(), 12);
    for cdb in [[0x4D, 1, 0x40, 0], [0x4D, 0, 0x41, 0], [0x4D, 0, 0x6F, 1]] {
        assert_eq!(fixture.sense(&[&cdb[..], &[0, 0, 0, 0, 255, 0]].concat(), &[]), (5, 0x24, 0));
    }
}
