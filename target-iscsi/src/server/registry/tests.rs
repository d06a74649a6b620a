//! Registry tests with simulated connections whose requests arrive in any order.

use std::collections::BTreeSet;

use ashlar_env::mesh::ReactorId;

use super::*;
use crate::login::parameters::Parameters;
use crate::view::{Access, Host, Target};

fn targets(access: Access) -> Arc<Targets> {
    let target = Target {
        name: "iqn.t".into(),
        alias: String::new(),
        access,
        listen: BTreeSet::new(),
        units: BTreeMap::new(),
        ports: BTreeMap::new(),
        port_groups: BTreeMap::new(),
        remote_nodes: Vec::new(),
        project: None,
    };
    Arc::new(Targets { targets: [("iqn.t".into(), target)].into(), portals: Vec::new() })
}

fn registry(sessions_max: u32, targets: &Arc<Targets>) -> Registry {
    let limits = Limits { sessions_max, sessions_per_initiator_max: 3, ..Limits::default() };
    let mut registry = Registry::new(&limits, 100);
    registry.set_targets(Arc::clone(targets));
    registry
}

fn connection(number: u64) -> ConnectionId {
    ConnectionId { reactor: ReactorId(0), number }
}

fn established(targets: &Arc<Targets>, initiator: &str, isid: u8) -> Box<Established> {
    Box::new(Established {
        initiator: initiator.into(),
        isid: [0, 0, 0, 0, 0, isid],
        tsih: 0,
        cid: 1,
        target: Some("iqn.t".into()),
        portal_tag: 1,
        local: ([10, 0, 0, 1], 3260).into(),
        parameters: Parameters::default(),
        admitted_by: Arc::clone(targets),
    })
}

fn effects(registry: &mut Registry) -> Vec<(u64, Reply)> {
    std::iter::from_fn(|| registry.poll_effect()).map(|(to, reply)| (to.number, reply)).collect()
}

#[test]
fn a_login_waits_for_the_session_it_replaces() {
    let targets = targets(Access::any_host());
    let mut registry = registry(10, &targets);
    let register = |registry: &mut Registry, number| {
        let request = Request::Register(established(&targets, "iqn.a", 1));
        registry.request(connection(number), request, Instant(1));
        effects(registry)
    };
    let first = register(&mut registry, 1);
    let [(1, Reply::Registered(Ok(Registration { tsih: 1, session: 100, .. })))] = first[..] else {
        panic!("{first:?}")
    };
    let second = register(&mut registry, 2);
    assert!(matches!(second[..], [(1, Reply::End)]), "{second:?}");
    let third = register(&mut registry, 3);
    let superseded = Err(LoginStatus::ServiceUnavailable);
    assert!(matches!(&third[..], [(2, Reply::Registered(status))] if *status == superseded), "{third:?}");
    registry.request(connection(1), Request::Disconnected, Instant(2));
    let registration = effects(&mut registry);
    let [(3, Reply::Registered(Ok(Registration { tsih: 2, session: 101, .. })))] = registration[..] else {
        panic!("{registration:?}")
    };
    assert_eq!(registry.report().len(), 1);
}

#[test]
fn connection_reinstatement() {
    let targets = targets(Access::any_host());
    let mut registry = registry(10, &targets);
    let mut register = |number, tsih, cid, parameters| {
        let established = Established { tsih, cid, parameters, ..*established(&targets, "iqn.a", 1) };
        registry.request(connection(number), Request::Register(Box::new(established)), Instant(1));
        let mut replies = effects(&mut registry);
        if matches!(replies[..], [(_, Reply::End)]) {
            registry.request(connection(number - 1), Request::Disconnected, Instant(2));
            replies = effects(&mut registry);
        }
        let [(to, Reply::Registered(result))] = replies[..] else { panic!("{replies:?}") };
        assert_eq!(to, number);
        result
    };
    let agreed =
        Parameters { initial_r2t: false, burst_bytes: 4096, for_session: true, ..Parameters::default() };
    assert_eq!(register(1, 0, 7, agreed).map(|registration| registration.tsih), Ok(1));
    assert_eq!(register(2, 1, 8, agreed), Err(LoginStatus::TooManyConnections));
    assert_eq!(register(2, 9, 7, agreed), Err(LoginStatus::NoSuchSession));
    // Session-wide parameters are inherited; connection parameters are new.
    let own = Parameters { data_digest: true, send_segment_bytes: 512, ..Parameters::default() };
    let registration = register(2, 1, 7, own).expect("the connection is reinstated");
    assert_eq!((registration.tsih, registration.session), (1, 101));
    assert_eq!(registration.parameters, Parameters { data_digest: true, send_segment_bytes: 512, ..agreed });
    let again = Parameters { for_session: true, ..own };
    assert_eq!(register(3, 1, 7, again).map(|registration| registration.parameters), Ok(again));
    assert_eq!(registry.report().len(), 1);
}

#[test]
fn a_rule_that_changed_during_login_counts() {
    let old = targets(Access::any_host());
    let mut registry = registry(10, &old);
    registry.set_targets(targets(Access::Hosts(BTreeMap::from([("iqn.a".into(), Host::default())]))));
    for (number, initiator, registration) in [(1, "iqn.b", false), (2, "iqn.a", true)] {
        let request = Request::Register(established(&old, initiator, 1));
        registry.request(connection(number), request, Instant(1));
        let replies = effects(&mut registry);
        assert!(
            matches!(&replies[..], [(_, Reply::Registered(result))] if result.is_ok() == registration),
            "{replies:?}"
        );
    }
}

#[test]
fn session_limits_are_enforced() {
    let targets = targets(Access::any_host());
    let mut registry = registry(5, &targets);
    let mut registration = 0;
    for (number, initiator) in (0..).zip(["iqn.a", "iqn.a", "iqn.a", "iqn.a", "iqn.b", "iqn.b", "iqn.b"]) {
        let request = Request::Register(established(&targets, initiator, number as u8));
        registry.request(connection(number), request, Instant(1));
        for (_, reply) in effects(&mut registry) {
            match reply {
                Reply::Registered(Ok(_)) => registration += 1,
                Reply::Registered(Err(status)) => assert_eq!(status, LoginStatus::OutOfResources),
                other => panic!("{other:?}"),
            }
        }
    }
    assert_eq!(registration, 5, "3 per initiator, 5 in total");
}

#[test]
fn discovery_sessions_cannot_use_all_sessions() {
    let targets = targets(Access::any_host());
    let mut registry = registry(5, &targets);
    let mut registration = |number: u8, target: Option<&str>| {
        let established = established(&targets, &format!("iqn.{number}"), number);
        let established = Established { target: target.map(str::to_owned), ..*established };
        registry.request(connection(number.into()), Request::Register(Box::new(established)), Instant(1));
        matches!(effects(&mut registry)[..], [(_, Reply::Registered(Ok(_)))])
    };
    assert_eq!([1, 2, 3, 4].map(|number| registration(number, None)), [true, true, true, false]);
    assert_eq!([5, 6, 7].map(|number| registration(number, Some("iqn.t"))), [true, true, false]);
}

#[test]
fn discovery_under_the_name_of_a_host_does_not_lock_it_out() {
    let targets = targets(Access::any_host());
    let mut registry = registry(100, &targets);
    let mut registration = |number: u8, target: Option<&str>| {
        let established = established(&targets, "iqn.victim", number);
        let established = Established { target: target.map(str::to_owned), ..*established };
        registry.request(connection(number.into()), Request::Register(Box::new(established)), Instant(1));
        matches!(effects(&mut registry)[..], [(_, Reply::Registered(Ok(_)))])
    };
    assert_eq!([1, 2, 3, 4].map(|number| registration(number, None)), [true; 4]);
    assert_eq!([5, 6, 7, 8].map(|number| registration(number, Some("iqn.t"))), [true, true, true, false]);
}

proptest::proptest! {
    /// Every login gets one reply, session names and TSIHs are unique, and every function completes.
    #[test]
    fn invariants_hold_for_any_sequence(steps in proptest::collection::vec((0..4_u8, 0..6_u64, 0..3_u8), 1..200)) {
        let targets = targets(Access::any_host());
        let mut registry = registry(100, &targets);
        // By connection number: whether its login has been answered, and whether it must end.
        let mut live: BTreeMap<u64, (bool, bool)> = BTreeMap::new();
        let (mut next, mut asked, mut answered) = (0, 0, 0);
        let mut pending: Vec<(u64, Reply)> = Vec::new();
        for (tmf, which, isid) in steps {
            let at = live.keys().nth(which as usize % live.len().max(1)).copied();
            match (tmf, at) {
                (0, _) => {
                    next += 1;
                    live.insert(next, (false, false));
                    let request = Request::Register(established(&targets, "iqn.a", isid));
                    registry.request(connection(next), request, Instant(next));
                }
                (1, Some(number)) => {
                    live.remove(&number);
                    registry.request(connection(number), Request::Disconnected, Instant(next));
                }
                (2, Some(number)) if live[&number].0 => {
                    asked += 1;
                    registry.request(connection(number), Request::Quiesce { tag: 1, lun: None }, Instant(next));
                }
                _ => {
                    for (number, reply) in pending.drain(..) {
                        let Reply::Quiesce { job, .. } = reply else { continue };
                        if live.contains_key(&number) {
                            registry.request(connection(number), Request::Quiesced(job), Instant(next));
                        }
                    }
                }
            }
            for (number, reply) in effects(&mut registry) {
                match reply {
                    Reply::Registered(result) => {
                        if let Some(state) = live.get_mut(&number) {
                            proptest::prop_assert!(!state.0, "answered once");
                            state.0 = true;
                            if result.is_err() {
                                live.remove(&number);
                                registry.request(connection(number), Request::Disconnected, Instant(next));
                            }
                        }
                    }
                    Reply::AllQuiesced { .. } => answered += 1,
                    Reply::Quiesce { .. } => pending.push((number, reply)),
                    Reply::End => {
                        if let Some(state) = live.get_mut(&number) {
                            state.1 = true;
                        }
                    }
                    other => panic!("{other:?}"),
                }
            }
            let report = registry.report();
            let names: BTreeSet<_> = report.iter().map(|session| session.isid).collect();
            let numbers: BTreeSet<_> = report.iter().map(|session| session.tsih).collect();
            proptest::prop_assert_eq!((names.len(), numbers.len()), (report.len(), report.len()));
        }
        for number in live.into_keys() {
            registry.request(connection(number), Request::Disconnected, Instant(next));
            answered += effects(&mut registry).iter().filter(|(_, reply)| matches!(reply, Reply::AllQuiesced { .. })).count();
        }
        proptest::prop_assert!(answered <= asked && registry.jobs.is_empty());
        proptest::prop_assert!(registry.report().is_empty() && registry.pending.is_empty());
    }
}

#[test]
fn a_moved_target_ends_its_sessions_before_new_logins_succeed() {
    let before = targets(Access::any_host());
    let mut registry = registry(10, &before);
    let register = |registry: &mut Registry, number, portal_tag, local: [u8; 4]| {
        let established = established(&before, "iqn.a", 1);
        let established = Established { portal_tag, local: (local, 3260).into(), ..*established };
        registry.request(connection(number), Request::Register(Box::new(established)), Instant(1));
        effects(registry)
    };
    register(&mut registry, 1, 1, [10, 0, 0, 1]);
    let mut after = Targets::clone(&before);
    after.targets.get_mut("iqn.t").unwrap().listen = BTreeSet::from([([10, 1, 0, 1], 3260).into()]);
    registry.set_targets(Arc::new(after));
    let replies = effects(&mut registry);
    assert!(matches!(replies[..], [(1, Reply::End)]), "{replies:?}");
    // A login that reached the old portal while the target moved must retry.
    let late = register(&mut registry, 2, 1, [10, 0, 0, 1]);
    let again = Err(LoginStatus::ServiceUnavailable);
    assert!(matches!(&late[..], [(2, Reply::Registered(status))] if *status == again), "{late:?}");
    assert!(
        register(&mut registry, 3, 2, [10, 1, 0, 1]).is_empty(),
        "commands of the old session are in flight"
    );
    registry.request(connection(1), Request::Disconnected, Instant(2));
    let registration = effects(&mut registry);
    assert!(matches!(registration[..], [(3, Reply::Registered(Ok(_)))]), "{registration:?}");
}
