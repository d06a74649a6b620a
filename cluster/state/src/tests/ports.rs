//! Port and port group identifiers are assigned once and then persist.

use core::net::SocketAddr;

use crate::testing::*;
use crate::*;

/// Returns a UUID whose preferred identifiers collide with those of UUID 9, for any block size.
const fn like_9(number: u128) -> Uuid {
    Uuid::from_u128(9 + ((number * 16383 * 8191) << 32))
}

fn create(text: &str, id: Uuid) -> Action {
    Action::CreateTarget(NewTarget { id, ..new_target(text) })
}

/// Returns the action that records addresses that differ in their last octet.
fn listen(last: &[u8]) -> Action {
    let listen = last.iter().map(|last| SocketAddr::from(([10, 0, 0, *last], 3260))).collect();
    Action::Report(NodeReport::SetPortals { listen })
}

/// Returns a target's port identifiers by address, and its port group offset.
fn numbers(state: &State, text: &str) -> (Vec<(u8, u16)>, u16) {
    let numbers = state.exports().targets()[&name(text)].port_ids.as_ref().unwrap();
    let last = |address: &SocketAddr| address.to_string().split(['.', ':']).nth(3).unwrap().parse().unwrap();
    let mut ports: Vec<_> =
        state.exports().portals().iter().map(|(tag, address)| (last(address), numbers.ports[tag])).collect();
    ports.sort_unstable();
    (ports, numbers.port_group_offset)
}

#[test]
fn first_portals_give_port_ids_to_existing_targets() {
    for (portals, from_first_volume, of_second) in [
        (&[1, 2][..], &[(1, 37), (2, 38)][..], &[(1, 41), (2, 42)][..]),
        (
            &[1, 2, 3, 4, 5],
            &[(1, 73), (2, 74), (3, 75), (4, 76), (5, 77)],
            &[(1, 81), (2, 82), (3, 83), (4, 84), (5, 85)],
        ),
    ] {
        let mut state = State::default();
        // A target deleted before that startup reserves no identifiers.
        run(&mut state, [create("gone", like_9(0)), create("z", like_9(1)), create("a", like_9(2))]);
        run(&mut state, [Action::DeleteTarget { target: name("gone"), force: false }]);
        let text = String::from_utf8(state.encode()).unwrap();
        assert!(!text.contains("portals") && !text.contains("port_ids"), "{text}");
        let mut state = State::decode(text.as_bytes()).unwrap();
        assert_eq!(run(&mut state, [listen(portals)]), [Event::PortalsChanged]);
        assert_eq!(numbers(&state, "z"), (from_first_volume.to_vec(), 9));
        assert_eq!(numbers(&state, "a"), (of_second.to_vec(), 10));
        assert_eq!(State::decode(&state.encode()).unwrap(), state);
    }
}

#[test]
fn port_ids_are_stable_across_target_and_portal_changes() {
    let mut state = State::default();
    run(&mut state, [listen(&[1, 2, 3, 4]), create("old", like_9(0)), create("t", like_9(1))]);
    let (ports, groups) = numbers(&state, "t");
    let assert_kept = |state: &State| {
        let (now, groups_now) = numbers(state, "t");
        assert!(ports.iter().all(|port| now.contains(port)), "{ports:?}: {now:?}");
        assert_eq!(groups_now, groups);
    };
    // The older target had displaced this one from its preferred identifiers.
    run(&mut state, [Action::DeleteTarget { target: name("old"), force: false }]);
    assert_kept(&state);
    run(&mut state, [listen(&[5, 4, 3, 2, 1])]);
    assert_kept(&state);
    run(&mut state, [create("new", like_9(2))]);
    assert_kept(&state);
    // A temporarily removed address gets its identifier back.
    run(&mut state, [listen(&[4])]);
    run(&mut state, [listen(&[1, 2, 3, 4])]);
    assert_kept(&state);
    assert_eq!(run(&mut state, [listen(&[2, 1])]), []);
    let all = ["t", "new"].iter().flat_map(|target| numbers(&state, target).0);
    let all: std::collections::BTreeSet<u16> = all.map(|(_, port)| port).collect();
    assert_eq!(all.len(), 10);
}

#[test]
fn replacement_address_inherits_the_port_id() {
    let mut state = State::default();
    run(&mut state, [listen(&[1, 2]), create("t", like_9(0))]);
    let before = numbers(&state, "t").0;
    run(&mut state, [listen(&[1, 7])]);
    assert_eq!(numbers(&state, "t").0, [(1, before[0].1), (7, before[1].1)]);
    // One address may be listed twice where the kernel picks the port.
    run(&mut state, [listen(&[8, 8, 1])]);
    assert_eq!(state.portal_tags(&[state.exports().portals()[&1]; 1]), [1]);
    assert_eq!(state.exports().portals().len(), 3);
}
