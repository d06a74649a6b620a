//! Hosts and access control.

use crate::testing::*;
use crate::*;

fn create(text: &str) -> Action {
    Action::CreateHost(new_host(text))
}

fn allow(target: &str, host: &str) -> Action {
    Action::AllowHosts { target: name(target), hosts: [name(host)].into() }
}

fn deny(target: &str, host: &str) -> Action {
    Action::DenyHost { target: name(target), host: name(host) }
}

const ESX1: &str = "nqn.2014-08.org.example:esx1";

fn bench() -> State {
    let mut state = State::default();
    run(&mut state, [create("esx1"), create("esx2"), Action::CreateTarget(new_target("t"))]);
    state
}

fn may_connect(state: &State, nqn: &str) -> bool {
    state.exports().may_connect(&state.exports().targets()[&name("t")], nqn)
}

#[test]
fn host_names_and_ids_are_unique() {
    let mut state = bench();
    let iqn = Iqn::parse("iqn.1998-01.com.vmware:esx3").unwrap();
    let with_iqn = |text: &str, iqn: &Iqn| {
        Action::CreateHost(NewHost {
            id: id_of(text),
            name: name(text),
            nqn: None,
            iqn: Some(iqn.clone()),
            chap: None,
            limits: QosLimits::default(),
        })
    };
    assert_eq!(run(&mut state, [with_iqn("esx3", &iqn)]), [Event::HostCreated { host: name("esx3") }]);
    assert_eq!(expect_error(&mut state, create("esx1")).kind, ApiErrorKind::Exists);
    assert_eq!(expect_error(&mut state, with_iqn("esx4", &iqn)).kind, ApiErrorKind::Exists);
    let mut same_nqn = new_host("esx1");
    same_nqn.name = name("other");
    let error = expect_error(&mut state, Action::CreateHost(same_nqn.clone()));
    assert!(error.cause.contains("host esx1 has the NQN"), "{error:?}");
    let mut same_id = new_host("esx4");
    same_id.id = id_of("esx1");
    assert_eq!(expect_error(&mut state, Action::CreateHost(same_id)).kind, ApiErrorKind::Exists);
    let mut nameless = new_host("esx4");
    nameless.nqn = None;
    assert_eq!(expect_error(&mut state, Action::CreateHost(nameless)).kind, ApiErrorKind::Invalid);
    let mut discovery = new_host("esx4");
    discovery.nqn = Some(Nqn::parse(DISCOVERY_NQN).unwrap());
    assert_eq!(expect_error(&mut state, Action::CreateHost(discovery)).kind, ApiErrorKind::Invalid);
}

#[test]
fn allow_and_deny_control_access() {
    let mut state = bench();
    assert!(!may_connect(&state, ESX1));
    let events = run(&mut state, [allow("t", "esx1")]);
    assert_eq!(
        events,
        [Event::AccessChanged { target: name("t") }, Event::DiscoveryChanged { generation: 2 }]
    );
    assert_eq!(run(&mut state, [allow("t", "esx1")]), []);
    assert!(may_connect(&state, ESX1));
    assert!(!may_connect(&state, "nqn.2014-08.org.example:esx2"));
    run(&mut state, [deny("t", "esx1")]);
    assert!(!may_connect(&state, ESX1));
    assert_eq!(expect_error(&mut state, deny("t", "esx1")).kind, ApiErrorKind::NotFound);
    assert_eq!(expect_error(&mut state, allow("t", "esx9")).kind, ApiErrorKind::NotFound);
    assert_eq!(expect_error(&mut state, allow("u", "esx1")).kind, ApiErrorKind::NotFound);
    assert_eq!(expect_error(&mut state, deny("t", "esx9")).kind, ApiErrorKind::NotFound);
}

#[test]
fn any_host_admits_all_hosts_until_cleared() {
    let mut state = bench();
    let any = |any_host| Action::SetAnyHost { target: name("t"), any_host };
    assert_eq!(run(&mut state, [any(true)]).len(), 2);
    assert_eq!(run(&mut state, [any(true)]), []);
    assert!(may_connect(&state, "nqn.2014-08.org.example:stranger"));
    run(&mut state, [any(false)]);
    assert!(!may_connect(&state, "nqn.2014-08.org.example:stranger"));
    let missing = Action::SetAnyHost { target: name("u"), any_host: true };
    assert_eq!(expect_error(&mut state, missing).kind, ApiErrorKind::NotFound);
}

#[test]
fn allowed_host_cannot_be_removed() {
    let mut state = bench();
    run(&mut state, [allow("t", "esx1")]);
    let delete = Action::DeleteHost { host: name("esx1") };
    let error = expect_error(&mut state, delete.clone());
    assert_eq!((error.kind, error.hint.as_str()), (ApiErrorKind::InUse, "ashlar target deny t esx1"));
    run(&mut state, [deny("t", "esx1")]);
    assert_eq!(run(&mut state, [delete.clone()]), [Event::HostDeleted { host: name("esx1") }]);
    assert_eq!(expect_error(&mut state, delete).kind, ApiErrorKind::NotFound);
}

fn secret(text: &str) -> Option<Secret<ChapSecret>> {
    Some(ChapSecret::parse(text).unwrap().into())
}

fn set(host: &str, incoming: Option<Secret<ChapSecret>>, mutual: Option<Secret<ChapSecret>>) -> Action {
    Action::SetChap { host: name(host), secret: incoming, mutual, user: None }
}

const FIRST: &str = "first-secret-1";
const SECOND: &str = "second-secret-2";

#[test]
fn chap_can_be_set_updated_and_cleared() {
    let mut state = bench();
    run(&mut state, [Action::CreateHost(chap_host("win1", FIRST))]);
    let chap = |state: &State| state.exports().hosts()[&name("win1")].chap.clone();
    assert_eq!(chap(&state).unwrap(), Chap { secret: secret(FIRST).unwrap(), mutual: None, user: None });

    let changed = [Event::HostChanged { host: name("win1") }];
    assert_eq!(run(&mut state, [set("win1", None, secret(SECOND))]), changed);
    assert_eq!(
        chap(&state).unwrap(),
        Chap { secret: secret(FIRST).unwrap(), mutual: secret(SECOND), user: None }
    );
    assert_eq!(run(&mut state, [set("win1", None, secret(SECOND))]), []);
    run(&mut state, [set("win1", secret("third-secret-3"), None)]);
    assert_eq!(chap(&state).unwrap().mutual, secret(SECOND));

    let clear = Action::ClearChap { host: name("win1") };
    assert_eq!(run(&mut state, [clear.clone()]), changed);
    assert_eq!(chap(&state), None);
    assert_eq!(run(&mut state, [clear]), []);
    assert_eq!(
        expect_error(&mut state, Action::ClearChap { host: name("win2") }).kind,
        ApiErrorKind::NotFound
    );
}

#[test]
fn ineffective_chap_settings_are_rejected() {
    let mut state = bench();
    // esx1 has an NQN only.
    let error = expect_error(&mut state, set("esx1", secret(FIRST), None));
    assert!(error.kind == ApiErrorKind::Invalid && error.cause.contains("no IQN"), "{error:?}");
    let mut without_iqn = new_host("esx3");
    without_iqn.chap = chap_host("esx3", FIRST).chap;
    assert_eq!(expect_error(&mut state, Action::CreateHost(without_iqn)).kind, ApiErrorKind::Invalid);

    let mut same = chap_host("win1", FIRST);
    same.chap.as_mut().unwrap().mutual = secret(FIRST);
    let error = expect_error(&mut state, Action::CreateHost(same));
    assert!(error.cause.contains("the same"), "{error:?}");
    let mut plain = chap_host("win1", FIRST);
    plain.chap = None;
    run(&mut state, [Action::CreateHost(plain)]);
    let error = expect_error(&mut state, set("win1", None, secret(SECOND)));
    assert!(error.hint.contains("--chap --mutual"), "{error:?}");
    run(&mut state, [set("win1", secret(FIRST), secret(SECOND))]);
    assert_eq!(expect_error(&mut state, set("win1", secret(SECOND), None)).kind, ApiErrorKind::Invalid);
}

/// Secrets may appear in the serialized state and commands, but never in human-readable output.
#[test]
fn secrets_never_appear_in_messages() {
    let mut state = bench();
    let actions = [Action::CreateHost(chap_host("win1", FIRST)), set("win1", None, secret(SECOND))];
    for action in actions {
        let command = command(action);
        let mut shown = format!("{command:?} {} {}", command.action.describe(), command.action.label());
        shown.push_str(&format!("{:?}", state.apply(&command).unwrap()));
        shown.push_str(&format!("{state:?}"));
        assert!(!shown.contains(FIRST) && !shown.contains(SECOND), "{shown}");
    }
    let error = expect_error(&mut state, set("win1", secret(SECOND), None));
    assert!(!format!("{error:?}").contains(SECOND));
    let stored = String::from_utf8(state.encode()).unwrap();
    assert!(stored.contains(FIRST) && stored.contains(SECOND));
}

#[test]
fn login_follows_the_allow_list() {
    let mut state = bench();
    run(&mut state, [Action::CreateHost(chap_host("win1", FIRST))]);
    let may = |state: &State| {
        state.exports().may_log_in(&state.exports().targets()[&name("t")], "iqn.1998-01.com.vmware:win1")
    };
    assert!(!may(&state));
    run(&mut state, [allow("t", "win1")]);
    assert!(may(&state));
    assert!(
        !state.exports().may_log_in(&state.exports().targets()[&name("t")], "iqn.1998-01.com.vmware:win2")
    );
}

#[test]
fn missing_nqn_or_iqn_can_be_added() {
    let mut state = bench();
    let iqn = Iqn::parse("iqn.1998-01.com.vmware:esx1").unwrap();
    let give = |host: &str, nqn: Option<&str>, iqn: Option<&Iqn>| Action::SetHostNames {
        host: name(host),
        nqn: nqn.map(|nqn| Nqn::parse(nqn).unwrap()),
        iqn: iqn.cloned(),
    };
    let events = run(&mut state, [give("esx1", None, Some(&iqn))]);
    assert_eq!(events[0], Event::HostChanged { host: name("esx1") });
    assert_eq!(state.exports().hosts()[&name("esx1")].iqn.as_ref(), Some(&iqn));
    assert_eq!(run(&mut state, [give("esx1", Some(ESX1), Some(&iqn))]), [], "both names are already set");
    assert!(expect_error(&mut state, give("esx2", None, Some(&iqn))).cause.contains("host esx1 has the IQN"));
    let other = expect_error(&mut state, give("esx1", Some("nqn.2014-08.org.example:other"), None));
    assert!(other.kind == ApiErrorKind::Conflict && other.cause.contains(ESX1), "{other:?}");
}

fn locate(host: &str, node: Option<NodeId>) -> Action {
    Action::LocateHost { host: name(host), node }
}

#[test]
fn host_is_declared_only_on_a_member() {
    let mut state = cluster_of(3);
    perform(&mut state, N1, create("kvm"));
    let located = Event::HostLocated { host: name("kvm") };
    for node in [Some(N2), None, Some(N3)] {
        assert!(perform(&mut state, N1, locate("kvm", node)).contains(&located));
        assert_eq!(state.exports().hosts()[&name("kvm")].node, node);
        assert_eq!(perform(&mut state, N1, locate("kvm", node)), []);
    }
    state.remove_node(N3, TIME_MS);
    assert_eq!(State::decode(&state.encode()).unwrap(), state);
    for action in [locate("kvm", Some(N3)), locate("absent", Some(N2))] {
        assert_eq!(submit(&mut state, N1, action).unwrap_err().kind, ApiErrorKind::NotFound);
    }
}

#[test]
fn host_stays_on_a_node_that_is_reinstalled() {
    let (mut state, hash, reinstalled) = (cluster_of(3), SecretHash::of(b"again"), NodeId(9));
    let token = Action::CreateJoinToken { hash, expires_at_ms: TIME_MS + 1, reusable: false };
    for action in [create("a"), create("b"), locate("a", Some(N2)), locate("b", Some(N3)), token] {
        perform(&mut state, N1, action);
    }
    let node = NewNode { name: new_node(N2).name, ..new_node(reinstalled) };
    perform(&mut state, reinstalled, Action::JoinNode { token: hash, node });
    assert_eq!(
        ["a", "b"].map(|host| state.exports().hosts()[&name(host)].node),
        [Some(reinstalled), Some(N3)]
    );
}
