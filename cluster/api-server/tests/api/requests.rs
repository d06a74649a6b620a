//! Tests of the API through its client: every request, the exit code of every error, and restarts.

use std::time::{Duration, Instant};

use ashlar_api::*;
use ashlar_api_server::http;
use ashlar_client::{ClientError, EXIT_NO_NODE};
use ashlar_control::service::Startup;
use ashlar_state::{Action, ChapSecret, NodeReport, VolumeId};

use crate::common::{Server, block_on};

fn memory(name: &str) -> CreateVolumeRequest {
    CreateVolumeRequest {
        name: name.into(),
        backing: Backing::Memory,
        size_bytes: Some(1 << 20),
        block_size_bytes: None,
        read_only: false,
        compression: None,
        replicas: None,
        erasure_code: None,
        min_replicas: None,
        failure_domain: None,
        class: None,
        node_selector: None,
        lanes: None,
        dedup: None,
        encrypt: false,
        limits: QosLimits::default(),
        force: false,
        node: None,
        preferred_node: None,
        labels: std::collections::BTreeMap::new(),
    }
}

fn image(name: &str, path: &str) -> CreateVolumeRequest {
    let backing = Backing::Image { path: path.into() };
    CreateVolumeRequest { backing, size_bytes: None, ..memory(name) }
}

fn target(name: &str) -> CreateTargetRequest {
    CreateTargetRequest { name: name.into(), ..Default::default() }
}

fn attach(volume: &str) -> AttachVolumeRequest {
    AttachVolumeRequest { volume: volume.into(), nsid: None }
}

fn host(name: &str) -> CreateHostRequest {
    let nqn = Some(format!("nqn.2014-08.org.example:{name}"));
    CreateHostRequest { name: name.into(), nqn, ..Default::default() }
}

#[track_caller]
fn expect_error<T: std::fmt::Debug>(
    reply: Result<T, ClientError>,
    exit_code: u8,
    kind: ApiErrorKind,
) -> ClientError {
    let error = reply.expect_err("the request must fail");
    assert_eq!((error.exit_code, error.detail.kind), (exit_code, kind), "{error:?}");
    assert!(!error.detail.request.is_empty() && !error.detail.cause.is_empty(), "{error:?}");
    error
}

#[test]
fn volumes_from_creation_to_deletion() {
    let server = Server::start();
    let client = server.client();
    let created = client.create_volume(&memory("shop/db")).unwrap();
    assert_eq!((created.name.as_str(), created.group.as_str()), ("shop/db", "shop"));
    assert_eq!((created.size_bytes, created.block_size_bytes), (1 << 20, 512));
    assert_eq!(created.io.unwrap().reads, 3);
    assert_eq!(client.volume("shop/db").unwrap(), created);
    client.create_volume(&memory("a")).unwrap();
    let names: Vec<_> = client.volumes().unwrap().volumes.into_iter().map(|volume| volume.name).collect();
    assert_eq!(names, ["a", "shop/db"]);

    let larger = UpdateVolumeRequest { size_bytes: Some(1 << 21), ..Default::default() };
    assert_eq!(client.update_volume("shop/db", &larger).unwrap().size_bytes, 1 << 21);
    let smaller = UpdateVolumeRequest { size_bytes: Some(1 << 20), ..Default::default() };
    expect_error(client.update_volume("shop/db", &smaller), 4, ApiErrorKind::Conflict);
    let allowed = UpdateVolumeRequest { allow_shrink: true, ..smaller };
    assert_eq!(client.update_volume("shop/db", &allowed).unwrap().size_bytes, 1 << 20);
    let renamed = UpdateVolumeRequest { name: Some("shop/data".into()), ..Default::default() };
    let renamed = client.update_volume("shop/db", &renamed).unwrap();
    assert_eq!((renamed.name.as_str(), renamed.id), ("shop/data", created.id));
    let both = UpdateVolumeRequest {
        size_bytes: Some(512),
        name: Some("x".into()),
        allow_shrink: true,
        limits: None,
    };
    expect_error(client.update_volume("shop/data", &both), 2, ApiErrorKind::Invalid);
    expect_error(
        client.update_volume("shop/data", &UpdateVolumeRequest::default()),
        2,
        ApiErrorKind::Invalid,
    );

    client.delete_volume("shop/data").unwrap();
    expect_error(client.delete_volume("shop/data"), 3, ApiErrorKind::NotFound);
    expect_error(client.volume("shop/data"), 3, ApiErrorKind::NotFound);
}

#[test]
fn node_probes_and_validates_images() {
    let server = Server::start();
    let client = server.client();
    let lab = client.create_volume(&image("lab", "/srv/disk.raw")).unwrap();
    assert_eq!((lab.size_bytes, lab.block_size_bytes), (1 << 30, 512));
    let error =
        expect_error(client.create_volume(&image("gone", "/srv/none.raw")), 3, ApiErrorKind::NotFound);
    assert_eq!(error.detail.request, "create volume gone");
    expect_error(client.create_volume(&image("full", "/full/disk.raw")), 1, ApiErrorKind::NoSpace);
    let body = "{\"name\":\"full\",\"backing\":{\"type\":\"image\",\"path\":\"/full/disk.raw\"}}";
    assert!(server.json("POST", "/v1/volumes", body).starts_with("HTTP/1.1 507"));
    // The state machine rejects these before the node opens anything ...
    expect_error(client.create_volume(&image("lab", "/srv/none.raw")), 4, ApiErrorKind::Exists);
    expect_error(client.create_volume(&image("lab2", "/srv/disk.raw")), 4, ApiErrorKind::InUse);
    assert_eq!(server.recorded().prepared, 4);
    // ... and if it rejects a command later, the node closes what it opened.
    let odd = CreateVolumeRequest { block_size_bytes: Some(4096), ..image("odd", "/srv/odd.raw") };
    server.recorded().images.insert("/srv/odd.raw".into(), 512 * 3);
    expect_error(client.create_volume(&odd), 2, ApiErrorKind::Invalid);
    let recorded = server.recorded();
    assert_eq!((recorded.prepared, recorded.abandoned), (5, 1));
    assert_eq!(recorded.open.iter().collect::<Vec<_>>(), ["/srv/disk.raw"]);
}

#[test]
fn targets_from_creation_to_deletion() {
    let server = Server::start();
    let client = server.client();
    for name in ["db", "logs"] {
        client.create_volume(&memory(name)).unwrap();
    }
    client.create_host(&host("esx1")).unwrap();
    let created = client.create_target(&target("vmware")).unwrap();
    let parts: Vec<_> = created.nqn.split(':').collect();
    assert!(matches!(parts[..], ["nqn.2026-11.io.ashlar", id, "vmware"] if id.len() == 12), "{parts:?}");
    assert_eq!(created.serial.len(), 20);
    assert!(!created.any_host && created.hosts.is_empty());

    client.attach_volume("vmware", &attach("db")).unwrap();
    let attached = client.attach_volume("vmware", &attach("logs")).unwrap();
    let numbers: Vec<_> = attached.namespaces.iter().map(|n| (n.nsid, n.volume.as_str())).collect();
    assert_eq!(numbers, [(1, "db"), (2, "logs")]);
    let place = AttachmentView { target: "vmware".into(), nsid: 2 };
    assert_eq!(client.volume("logs").unwrap().attached, [place]);
    expect_error(client.attach_volume("vmware", &attach("db")), 4, ApiErrorKind::Exists);
    expect_error(client.attach_volume("vmware", &attach("none")), 3, ApiErrorKind::NotFound);
    expect_error(client.delete_volume("db"), 4, ApiErrorKind::InUse);

    let allowed = client.allow_host("vmware", "esx1").unwrap();
    assert_eq!(allowed.hosts, ["esx1"]);
    assert_eq!(allowed.controllers[0].host.as_deref(), Some("esx1"));
    assert_eq!((allowed.connections, allowed.controllers[0].io_queues), (5, 4));
    expect_error(client.delete_host("esx1"), 4, ApiErrorKind::InUse);
    client.deny_host("vmware", "esx1").unwrap();
    assert!(client.set_any_host("vmware", true).unwrap().any_host);
    let listen = UpdateTargetRequest { any_host: None, listen: Some(vec!["10.0.0.1:4420".parse().unwrap()]) };
    assert_eq!(client.update_target("vmware", &listen).unwrap().listen.len(), 1);
    expect_error(client.update_target("vmware", &UpdateTargetRequest::default()), 2, ApiErrorKind::Invalid);

    let view = client.set_ana_state("vmware", "logs", AnaState::NonOptimized).unwrap();
    let states: Vec<_> = view.groups.iter().map(|g| (g.group.as_str(), g.ana_group_id, g.state)).collect();
    assert_eq!(states, [("db", 1, AnaState::Optimized), ("logs", 2, AnaState::NonOptimized)]);
    expect_error(client.set_ana_state("vmware", "none", AnaState::Change), 3, ApiErrorKind::NotFound);

    client.detach_volume("vmware", "logs").unwrap();
    expect_error(client.detach_volume("vmware", "logs"), 3, ApiErrorKind::NotFound);
    // The number is not reused: a host that has not rescanned would mistake the volume for the detached one.
    client.create_volume(&memory("other")).unwrap();
    let attached = client.attach_volume("vmware", &attach("other")).unwrap();
    assert_eq!(attached.namespaces.iter().map(|n| n.nsid).collect::<Vec<_>>(), [1, 3]);
    expect_error(client.delete_target("vmware", false), 4, ApiErrorKind::InUse);
    client.delete_target("vmware", true).unwrap();
    assert!(client.targets().unwrap().targets.is_empty());
    expect_error(client.target("vmware"), 3, ApiErrorKind::NotFound);
}

#[test]
fn hosts_from_creation_to_removal() {
    let server = Server::start();
    let client = server.client();
    let created = client.create_host(&host("esx1")).unwrap();
    assert_eq!(created.nqn.as_deref(), Some("nqn.2014-08.org.example:esx1"));
    assert_eq!(client.host("esx1").unwrap(), created);
    assert_eq!(client.hosts().unwrap().hosts, [created]);
    expect_error(client.create_host(&host("esx1")), 4, ApiErrorKind::Exists);
    let nameless = CreateHostRequest { name: "x".into(), ..Default::default() };
    expect_error(client.create_host(&nameless), 2, ApiErrorKind::Invalid);
    let bad = CreateHostRequest { nqn: Some("esx2".into()), ..nameless };
    let error = expect_error(client.create_host(&bad), 2, ApiErrorKind::Invalid);
    assert!(error.detail.cause.contains("\"esx2\" is not a valid NQN"), "{error:?}");
    client.delete_host("esx1").unwrap();
    expect_error(client.host("esx1"), 3, ApiErrorKind::NotFound);
}

#[test]
fn node_of_a_host_is_set_kept_and_cleared() {
    let server = Server::start();
    let client = server.client();
    let add = |node: &str| client.create_host(&CreateHostRequest { node: Some(node.into()), ..host("kvm") });
    expect_error(add("absent"), 3, ApiErrorKind::NotFound);
    assert_eq!(add("rack1-a").unwrap().node.as_deref(), Some("rack1-a"));
    let update = |node: Option<&str>| {
        client.update_host("kvm", &UpdateHostRequest { node: node.map(String::from), ..Default::default() })
    };
    expect_error(update(Some("absent")), 3, ApiErrorKind::NotFound);
    let request = UpdateHostRequest { node: Some("rack1-a".into()), ..Default::default() };
    let error = expect_error(client.update_host("absent", &request), 3, ApiErrorKind::NotFound);
    assert_eq!(error.detail.request, "set the node of host absent");
    for (node, expected) in [(None, Some("rack1-a")), (Some(""), None), (Some("rack1-a"), Some("rack1-a"))] {
        assert_eq!(update(node).unwrap().node.as_deref(), expected);
    }
}

#[test]
fn host_update_is_all_or_nothing() {
    let server = Server::start();
    let client = server.client();
    client.create_host(&host("esx1")).unwrap();
    let iqn = Some("iqn.1998-01.com.vmware:esx1".to_owned());
    let change = |iops_max| UpdateHostRequest {
        iqn: iqn.clone(),
        limits: QosChange { iops_max: Some(iops_max), ..Default::default() },
        ..Default::default()
    };
    let error = expect_error(client.update_host("esx1", &change(u64::MAX)), 2, ApiErrorKind::Invalid);
    assert_eq!(error.detail.impact, "nothing was changed");
    assert_eq!(client.host("esx1").unwrap().iqn, None);
    let changed = client.update_host("esx1", &change(500)).unwrap();
    assert_eq!((changed.iqn, changed.limits.iops_max), (iqn, Some(500)));
}

#[test]
fn chap_secrets_are_write_only() {
    let (first, second) = ("first-secret-1", "second-secret-2");
    let server = Server::start();
    let client = server.client();
    let iqn = Some("iqn.1991-05.com.microsoft:WIN1".into());
    let secret = |text: &str| Some(ChapSecret::parse(text).unwrap());
    let request =
        CreateHostRequest { name: "win1".into(), iqn, chap_secret: secret(first), ..Default::default() };
    assert!(!format!("{request:?}").contains(first));
    let created = client.create_host(&request).unwrap();
    assert_eq!(
        (created.chap, created.iqn.as_deref()),
        (ChapMode::OneWay, Some("iqn.1991-05.com.microsoft:win1"))
    );
    // The fake node reports a session of this initiator in every target.
    assert_eq!(created.sessions, 0);
    let target = client.create_target(&target("t")).unwrap();
    let session = &target.sessions[0];
    assert_eq!((session.host.as_deref(), session.isid.as_str()), (Some("win1"), "800000000001"));
    assert_eq!((session.tsih, session.portal, target.iscsi_addresses.len()), (9, 2, 1));
    assert_eq!(client.host("win1").unwrap().sessions, 1);
    let both = ChapRequest { mutual_chap_secret: secret(second), ..Default::default() };
    assert_eq!(client.set_chap("win1", &both).unwrap().chap, ChapMode::Mutual);
    assert_eq!(client.set_chap("win1", &both).unwrap().chap, ChapMode::Mutual);

    let same = ChapRequest { chap_secret: secret(second), ..Default::default() };
    let error = expect_error(client.set_chap("win1", &same), 2, ApiErrorKind::Invalid);
    assert!(!format!("{error:?}").contains(second), "{error:?}");
    expect_error(client.set_chap("win1", &ChapRequest::default()), 2, ApiErrorKind::Invalid);
    expect_error(client.set_chap("win2", &both), 3, ApiErrorKind::NotFound);
    let mutual_alone = CreateHostRequest { chap_secret: None, mutual_chap_secret: secret(second), ..request };
    expect_error(client.create_host(&mutual_alone), 2, ApiErrorKind::Invalid);
    let short = server.json("PUT", "/v1/hosts/win1/chap", "{\"chap_secret\":\"elevenchars\"}");
    assert!(short.starts_with("HTTP/1.1 400") && short.contains("12 to 255"), "{short}");
    assert!(!short.contains("elevenchars"), "{short}");

    for path in ["/v1/hosts", "/v1/hosts/win1", "/v1/status", "/v1/targets", "/metrics"] {
        let reply =
            server.as_admin(format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n"));
        assert!(reply.starts_with("HTTP/1.1 200"), "{reply}");
        assert!(!reply.contains(first) && !reply.contains(second), "{reply}");
    }
    client.clear_chap("win1").unwrap();
    client.clear_chap("win1").unwrap();
    assert_eq!(client.host("win1").unwrap().chap, ChapMode::None);
    expect_error(client.clear_chap("win2"), 3, ApiErrorKind::NotFound);
}

#[test]
fn invalid_names_are_reported_in_every_position() {
    let server = Server::start();
    let client = server.client();
    for name in ["", "a b", "../etc", "x?y", "a/b/c", "\u{e4}"] {
        // An empty segment is another path.
        let kind = if name.is_empty() { (3, ApiErrorKind::NotFound) } else { (2, ApiErrorKind::Invalid) };
        expect_error(client.volume(name), kind.0, kind.1);
        expect_error(client.create_volume(&memory(name)), 2, ApiErrorKind::Invalid);
        expect_error(client.create_target(&target(name)), 2, ApiErrorKind::Invalid);
        expect_error(client.create_host(&host(name)), 2, ApiErrorKind::Invalid);
        expect_error(client.attach_volume("t", &attach(name)), 2, ApiErrorKind::Invalid);
    }
}

#[test]
fn status_shows_the_node_and_its_warnings() {
    let server = Server::start();
    let client = server.client();
    client.create_volume(&memory("db")).unwrap();
    client.create_target(&target("t")).unwrap();
    client.attach_volume("t", &attach("db")).unwrap();
    let status = client.status().unwrap();
    assert_eq!((status.node.name.as_str(), status.node.phase), ("rack1-a", Phase::Ready));
    assert_eq!((status.counts.volumes, status.counts.targets, status.counts.hosts), (1, 1, 0));
    assert_eq!((status.counts.connections, status.counts.controllers), (5, 1));
    assert_eq!(status.capacity.provisioned_bytes, 1 << 20);
    assert_eq!(status.node.changes, server.control.state().applied());
    assert!(status.findings[0].is(&codes::security::TARGET_WITHOUT_HOSTS), "{:?}", status.findings);
    client.set_any_host("t", true).unwrap();
    assert_eq!(client.status().unwrap().findings, []);
}

#[test]
fn a_data_path_that_hangs_does_not_hang_the_api() {
    let server = Server::start();
    server.recorded().live_delay = Duration::from_secs(3600);
    let start = Instant::now();
    let status = server.client().status().unwrap();
    assert!(start.elapsed() < Duration::from_secs(10));
    assert!(status.findings[0].is(&codes::cluster::NODE_UNRESPONSIVE), "{:?}", status.findings);
}

#[test]
fn a_target_names_the_nodes_whose_hosts_are_unknown() {
    let server = Server::start();
    server.json("POST", "/v1/targets", r#"{"name":"t"}"#);
    assert_eq!(server.client().target("t").unwrap().unreported_nodes.len(), 0);
    server.recorded().live_delay = Duration::from_secs(3600);
    assert_eq!(server.client().target("t").unwrap().unreported_nodes.len(), 1);
}

#[test]
fn metrics_wait_only_once_for_a_hung_data_path() {
    let server = Server::start();
    let is_up = || server.json("GET", "/metrics", "").contains("data_path_up true");
    assert!(is_up());
    server.recorded().live_hangs = true;
    assert!(!is_up());
    let reports = server.recorded().reports;
    assert!(!is_up());
    assert_eq!(server.recorded().reports, reports, "the data path is not asked again");
    server.recorded().live_hangs = false;
    while !is_up() {
        std::thread::yield_now();
    }
}

#[test]
fn state_survives_a_restart() {
    let server = Server::start();
    let client = server.client();
    client.create_volume(&memory("db")).unwrap();
    client.create_target(&target("t")).unwrap();
    let attached = client.attach_volume("t", &attach("db")).unwrap();
    let before = client.status().unwrap();
    let server = server.restart();
    let client = server.client();
    let after = client.status().unwrap();
    assert_eq!((after.node.id, after.node.changes), (before.node.id, before.node.changes));
    assert_eq!(client.target("t").unwrap(), attached);
}

#[test]
fn node_is_notified_in_order_before_the_response() {
    use ashlar_state::Event;
    let server = Server::start();
    let client = server.client();
    client.create_volume(&memory("db")).unwrap();
    assert!(matches!(server.recorded().events[..], [Event::VolumeCreated { .. }]));
    client.create_target(&target("t")).unwrap();
    client.attach_volume("t", &attach("db")).unwrap();
    client.delete_target("t", true).unwrap();
    let kinds: Vec<_> = server
        .recorded()
        .events
        .iter()
        .map(|event| format!("{event:?}").split([' ', '{', '(']).next().unwrap().to_owned())
        .collect();
    assert_eq!(
        kinds,
        [
            "VolumeCreated",
            "TargetCreated",
            "DiscoveryChanged",
            "NamespaceAttached",
            "NamespaceDetached",
            "TargetDeleted",
            "DiscoveryChanged"
        ]
    );
}

#[test]
fn starting_or_draining_node_accepts_only_reservations() {
    let server = Server::start();
    let client = server.client();
    let volume = VolumeId(client.create_volume(&memory("db")).unwrap().id);
    for phase in [Phase::Starting, Phase::Draining] {
        server.control.set_phase(phase);
        expect_error(client.create_volume(&memory("x")), 1, ApiErrorKind::Unavailable);
        assert_eq!(client.status().unwrap().node.phase, phase);
        assert_eq!(client.volume("db").unwrap().name, "db");
        let generation = server.control.state().catalog().volumes()[&volume]
            .reservation
            .as_ref()
            .map_or(0, |r| r.generation);
        // Submit from a thread without a tokio runtime, like a reactor.
        let save = Action::Report(NodeReport::SetReservation {
            volume,
            generation: generation + 1,
            blob: vec![1, 2, 3],
        });
        let done = block_on(server.control.submit(save)).unwrap();
        assert_eq!(
            done.state.catalog().volumes()[&volume].reservation.as_ref().unwrap().generation,
            generation + 1
        );
    }
}

#[test]
fn concurrent_attachments_get_distinct_nsids() {
    let server = Server::start();
    let client = server.client();
    client.create_target(&target("t")).unwrap();
    std::thread::scope(|scope| {
        for i in 0..16 {
            let client = server.client();
            scope.spawn(move || {
                client.create_volume(&memory(&format!("v{i}"))).unwrap();
                client.attach_volume("t", &attach(&format!("v{i}"))).unwrap();
            });
        }
    });
    let numbers: Vec<_> = client.target("t").unwrap().namespaces.iter().map(|n| n.nsid).collect();
    assert_eq!(numbers, (1..=16).collect::<Vec<_>>());
}

#[test]
fn shutdown_completes_in_flight_requests() {
    let mut server = Server::start();
    server.recorded().prepare_delay = Duration::from_millis(500);
    let client = server.client();
    let request = std::thread::spawn(move || client.create_volume(&memory("db")));
    while server.recorded().preparing == 0 {
        assert!(!request.is_finished(), "{:?}", request.join().unwrap());
        std::thread::sleep(Duration::from_millis(1));
    }
    server.stop();
    assert_eq!(request.join().unwrap().unwrap().name, "db");
    let start = Instant::now();
    server.stop();
    assert!(start.elapsed() < Duration::from_secs(6));
    assert_eq!(server.client().status().unwrap_err().exit_code, EXIT_NO_NODE);
    let error = block_on(server.control.submit(Action::DeleteVolume { volume: "db".parse().unwrap() }));
    assert_eq!(error.unwrap_err().kind, ApiErrorKind::Unavailable);
}

#[test]
fn port_in_use_is_reported() {
    let server = Server::start();
    let error = http::bind(server.address).unwrap_err();
    assert_eq!(error.kind.exit_code(), 4);
    assert!(error.request.contains(&server.address.to_string()), "{error:?}");
    let error = http::bind("192.0.2.1:7070".parse().unwrap()).unwrap_err();
    assert_eq!(error.kind.exit_code(), 2, "{error:?}");
}

#[test]
fn a_second_node_on_the_same_state_is_refused() {
    let server = Server::start();
    let error = ashlar_control::store::open(&server.store_path()).err().unwrap();
    assert_eq!(error.kind.exit_code(), 4);
    assert!(error.cause.contains("control.redb") && error.hint.contains("--data"), "{error:?}");
}

const HEALTHZ: &str = "GET /healthz HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";

#[test]
fn healthz_fails_for_a_hung_reactor_but_not_for_a_long_recovery() {
    let server = Server::start();
    for (phase, silent_s, status) in
        [(Phase::Ready, 10, 503), (Phase::Starting, 10, 200), (Phase::Starting, 600, 503)]
    {
        server.control.set_phase(phase);
        let waited = Duration::from_secs(silent_s);
        server.recorded().unanswered = Some(http::Unanswered { reactor: 1, waited });
        let reply = server.raw(HEALTHZ);
        assert!(reply.starts_with(&format!("HTTP/1.1 {status}")), "{reply}");
        assert_eq!(reply.contains("reactor 1 has not answered"), status == 503, "{reply}");
    }
}

#[test]
fn healthz_and_status_answer_while_the_control_thread_is_blocked() {
    let server = Server::start();
    server.recorded().blocks_control = true;
    let client = server.client();
    let change = std::thread::spawn(move || client.create_volume(&memory("db")).is_ok());
    while server.recorded().preparing == 0 {
        std::thread::yield_now();
    }
    let status = server.client().status();
    let health = status.is_ok().then(|| server.raw(HEALTHZ));
    server.recorded().blocks_control = false;
    assert!(health.is_some_and(|reply| reply.starts_with("HTTP/1.1 200")), "{status:?}");
    assert!(change.join().unwrap());
}

#[test]
fn health_readiness_and_metrics() {
    let server = Server::start();
    let get = |path: &str| {
        server.as_admin(format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n"))
    };
    assert!(get("/healthz").starts_with("HTTP/1.1 200"));
    assert!(get("/readyz").starts_with("HTTP/1.1 200"));
    for phase in [Phase::Starting, Phase::Draining] {
        server.control.set_phase(phase);
        assert!(get("/healthz").starts_with("HTTP/1.1 200"));
        let ready = get("/readyz");
        assert!(ready.starts_with("HTTP/1.1 503") && ready.contains(phase.as_str()), "{ready}");
    }
    server.control.set_phase(Phase::Ready);
    server.client().create_volume(&memory("db")).unwrap();
    expect_error(server.client().create_volume(&memory("db")), 4, ApiErrorKind::Exists);
    let metrics = get("/metrics");
    assert!(metrics.contains("content-type: application/openmetrics-text; version=1.0.0"), "{metrics}");
    for line in [
        "ashlar_control_actions_total{action=\"create_volume\",outcome=\"done\"} 1",
        "ashlar_control_actions_total{action=\"create_volume\",outcome=\"exists\"} 1",
        "ashlar_api_requests_total{method=\"POST\",status=\"201\"} 1",
        "ashlar_api_requests_total{method=\"GET\",status=\"503\"} 2",
        "# EOF",
    ] {
        assert!(metrics.contains(line), "{line}\n{metrics}");
    }
}

#[test]
fn openapi_document_covers_every_client_request() {
    let server = Server::start();
    let document = server.client().openapi().unwrap();
    assert_eq!(document, serde_json::from_str::<serde_json::Value>(&http::openapi_json()).unwrap());
    assert!(document["openapi"].as_str().unwrap().starts_with("3.1"), "{}", document["openapi"]);
    let expected = [
        ("/v1/status", "get"),
        ("/healthz", "get"),
        ("/readyz", "get"),
        ("/metrics", "get"),
        ("/v1/volumes", "get"),
        ("/v1/volumes", "post"),
        ("/v1/volumes/{name}", "get"),
        ("/v1/volumes/{name}", "patch"),
        ("/v1/volumes/{name}", "delete"),
        ("/v1/volumes/{name}/reopen", "post"),
        ("/v1/volumes/{name}/flatten", "post"),
        ("/v1/clones", "post"),
        ("/v1/groups", "get"),
        ("/v1/groups/{name}", "get"),
        ("/v1/groups/{name}", "patch"),
        ("/v1/groups/{name}/rename", "post"),
        ("/v1/groups/{name}/optimize", "post"),
        ("/v1/groups/{name}/move", "post"),
        ("/v1/groups/{name}/schedule", "put"),
        ("/v1/groups/{name}/schedule", "delete"),
        ("/v1/schedules", "get"),
        ("/v1/events", "get"),
        ("/v1/groups/{name}/pin", "put"),
        ("/v1/groups/{name}/pin", "delete"),
        ("/v1/nodes/{name}/drain", "put"),
        ("/v1/nodes/{name}/drain", "delete"),
        ("/v1/nodes/{name}/maintenance", "put"),
        ("/v1/nodes/{name}/maintenance", "delete"),
        ("/v1/plan", "get"),
        ("/v1/volumes/{name}/explanation", "get"),
        ("/v1/snapshots", "get"),
        ("/v1/snapshots", "post"),
        ("/v1/snapshots/{name}", "get"),
        ("/v1/snapshots/{name}", "delete"),
        ("/v1/snapshots/{name}/restore", "post"),
        ("/v1/snapshots/{name}/diff", "get"),
        ("/v1/devices", "get"),
        ("/v1/devices", "post"),
        ("/v1/devices/{device}", "get"),
        ("/v1/devices/{device}", "patch"),
        ("/v1/devices/{device}", "delete"),
        ("/v1/devices/{device}/loss", "get"),
        ("/v1/devices/{device}/replace", "post"),
        ("/v1/devices/{device}/reopen", "post"),
        ("/v1/disks/{path}/loss", "get"),
        ("/v1/nodes/{name}/loss", "get"),
        ("/v1/load", "get"),
        ("/v1/load/history", "get"),
        ("/v1/volumes/{name}/load", "get"),
        ("/v1/whoami", "get"),
        ("/v1/targets/{name}/connect-help", "get"),
        ("/v1/operations", "get"),
        ("/v1/operations/{number}", "get"),
        ("/v1/operations/{number}", "delete"),
        ("/v1/checks", "post"),
        ("/v1/checks/{number}", "get"),
        ("/v1/targets", "get"),
        ("/v1/targets", "post"),
        ("/v1/targets/{name}", "get"),
        ("/v1/targets/{name}", "patch"),
        ("/v1/targets/{name}", "delete"),
        ("/v1/targets/{name}/volumes", "post"),
        ("/v1/targets/{name}/volumes/{volume}", "delete"),
        ("/v1/targets/{name}/snapshots", "post"),
        ("/v1/groups/{name}", "delete"),
        ("/v1/groups/{name}/protection", "put"),
        ("/v1/groups/{name}/protection", "delete"),
        ("/v1/snapshots/{name}/protection", "put"),
        ("/v1/snapshots/{name}/protection", "delete"),
        ("/v1/templates/{name}", "put"),
        ("/v1/templates/{name}", "delete"),
        ("/v1/templates", "get"),
        ("/v1/groups/{name}/temporaries/{tag}", "put"),
        ("/v1/groups/{name}/temporaries/{tag}", "post"),
        ("/v1/groups/{name}/temporaries/{tag}", "delete"),
        ("/v1/targets/{name}/hosts", "post"),
        ("/v1/targets/{name}/hosts/{host}", "delete"),
        ("/v1/targets/{name}/ana/{group}", "put"),
        ("/v1/shares", "get"),
        ("/v1/shares/{volume}/members/{host}", "put"),
        ("/v1/shares/{volume}/members/{host}", "delete"),
        ("/v1/shares/{volume}/members/{host}/commands", "post"),
        ("/v1/hosts", "get"),
        ("/v1/hosts", "post"),
        ("/v1/hosts/{name}", "get"),
        ("/v1/hosts/{name}", "delete"),
        ("/v1/hosts/{name}/chap", "put"),
        ("/v1/hosts/{name}/chap", "delete"),
        ("/v1/hosts/{name}", "patch"),
        ("/v1/backup/repositories", "get"),
        ("/v1/backup/repositories", "post"),
        ("/v1/backup/repositories/{name}", "delete"),
        ("/v1/backup/repositories/{name}/backups", "get"),
        ("/v1/backup/repositories/{name}/schedules", "put"),
        ("/v1/backup/repositories/{name}/schedules", "delete"),
        ("/v1/backup/repositories/{name}/schedules/{group}", "put"),
        ("/v1/backup/repositories/{name}/schedules/{group}", "delete"),
        ("/v1/backup/repositories/{name}/jobs", "post"),
        ("/v1/nodes", "get"),
        ("/v1/nodes/{name}", "get"),
        ("/v1/nodes/{name}", "patch"),
        ("/v1/nodes/{name}", "delete"),
        ("/v1/nodes/{name}/sole-paths", "get"),
        ("/v1/projects", "get"),
        ("/v1/projects", "post"),
        ("/v1/projects/{name}", "get"),
        ("/v1/projects/{name}", "patch"),
        ("/v1/projects/{name}", "delete"),
        ("/v1/cluster/join-tokens", "get"),
        ("/v1/cluster/join-tokens", "post"),
        ("/v1/cluster/join-tokens/{id}", "delete"),
        ("/v1/cluster/backup", "get"),
        ("/v1/pairing-tokens", "post"),
        ("/v1/remotes", "get"),
        ("/v1/remotes", "post"),
        ("/v1/remotes/{name}", "patch"),
        ("/v1/remotes/{name}", "delete"),
        ("/v1/mirrors", "get"),
        ("/v1/mirrors", "post"),
        ("/v1/mirrors/{group}", "get"),
        ("/v1/mirrors/{group}", "delete"),
        ("/v1/mirrors/{group}/commands", "post"),
        ("/v1/mirrors/{group}/test", "post"),
        ("/v1/cluster/ca", "get"),
        ("/v1/cluster/ca/rotation", "post"),
        ("/v1/cluster/rotation", "get"),
        ("/v1/nodes/{name}/rotate-key", "post"),
        ("/v1/master-key", "get"),
        ("/v1/master-key/rotate", "post"),
        ("/v1/master-key/abandon", "post"),
        ("/v1/cluster/resume", "post"),
        ("/v1/groups/{name}/salvage", "post"),
        ("/v1/hosts/{name}/nvme-keys", "patch"),
        ("/v1/hosts/{name}/nvme-keys/previous", "delete"),
        ("/v1/hosts/{name}/nvme-keys/dhchap", "delete"),
        ("/v1/hosts/{name}/nvme-keys/tls", "delete"),
        ("/v1/targets/{name}/tls", "put"),
        ("/v1/tokens", "get"),
        ("/v1/tokens", "post"),
        ("/v1/tokens/{name}", "delete"),
    ];
    let mut ids = std::collections::BTreeSet::new();
    for (path, method) in expected {
        let operation = &document["paths"][path][method];
        assert!(ids.insert(operation["operationId"].as_str().unwrap()), "{method} {path}: {operation}");
        assert!(operation["summary"].is_string(), "{method} {path}: {operation}");
        assert!(operation["responses"].is_object(), "{method} {path}");
    }
    for schema in ["CreateHostRequest", "ChapRequest"] {
        for field in ["chap_secret", "mutual_chap_secret"] {
            let property = &document["components"]["schemas"][schema]["properties"][field];
            assert_eq!(property["writeOnly"], true, "{schema}.{field}: {property}");
        }
    }
    let described: usize =
        document["paths"].as_object().unwrap().values().map(|p| p.as_object().unwrap().len()).sum();
    assert_eq!(described, expected.len());
    check_references(&document, &document);
    for (name, schema) in document["components"]["schemas"].as_object().unwrap() {
        for (field, property) in schema["properties"].as_object().into_iter().flatten() {
            // An optional object has its description next to the reference.
            let described =
                property["description"].is_string() || property["oneOf"][0]["description"].is_string();
            assert!(described, "{name}.{field} is not described: {property}");
        }
    }
}

/// Checks that every `$ref` of the document resolves within it.
fn check_references(document: &serde_json::Value, node: &serde_json::Value) {
    use serde_json::Value;
    match node {
        Value::Object(map) => {
            if let Some(Value::String(reference)) = map.get("$ref") {
                assert!(
                    document.pointer(reference.trim_start_matches('#')).is_some(),
                    "{reference} leads nowhere"
                );
            }
            map.values().for_each(|value| check_references(document, value));
        }
        Value::Array(list) => list.iter().for_each(|value| check_references(document, value)),
        _ => {}
    }
}

fn volume_names(server: &Server) -> Vec<String> {
    server.client().volumes().unwrap().volumes.into_iter().map(|volume| volume.name).collect()
}

#[test]
fn any_node_answers_and_only_diagnostics_work_without_a_quorum() {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut voter = Server::start_member(directories[0].path(), "a", Startup::Normal);
    let (token, _) = block_on(voter.control.create_join_token(Duration::from_secs(600), false)).unwrap();
    let learner = Server::start_member(directories[1].path(), "b", Startup::Join(token));
    learner.client().create_volume(&memory("db")).unwrap();
    assert_eq!(volume_names(&voter), ["db"]);
    let status = learner.client().status().unwrap();
    assert!(!status.findings.iter().any(|it| it.is(&codes::cluster::NO_QUORUM)), "{status:?}");

    voter.stop();
    let client = learner.client();
    let read = std::thread::spawn(move || client.volumes());
    let status = learner.client().status().unwrap();
    assert_eq!((status.health, status.counts.volumes), (Health::Unavailable, 1));
    assert!(status.findings[0].is(&codes::cluster::NO_QUORUM), "{status:?}");
    for path in ["/v1/load", "/v1/openapi.json", "/healthz", "/metrics"] {
        assert!(learner.json("GET", path, "").starts_with("HTTP/1.1 200"), "{path}");
    }
    let error = read.join().unwrap().unwrap_err().detail;
    assert!(error.kind == ApiErrorKind::Unavailable && error.cause.contains("no quorum"), "{error:?}");
}
