//! Tokens, roles and HTTPS.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use ashlar_api::{ApiErrorKind, CreateTokenRequest, Phase, Role};
use ashlar_client::Client;
use ashlar_client::credentials::{CA_FILE, Credentials, TOKEN_FILE};

use crate::common::Server;

fn create_token(server: &Server, role: Role) -> String {
    let request =
        CreateTokenRequest { name: Some(role.as_str().into()), role, project: None, valid_for_ms: None };
    server.client().create_token(&request).unwrap().token.expose()
}

/// Sends a request with the header lines `headers`, and returns the response.
fn send(server: &Server, headers: &str, method: &str, path: &str, body: &str) -> String {
    server.raw(format!(
        "{method} {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n{headers}\
         content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    ))
}

fn status(server: &Server, token: Option<&str>, method: &str, path: &str, body: &str) -> u16 {
    let header = token.map(|token| format!("authorization: Bearer {token}\r\n")).unwrap_or_default();
    send(server, &header, method, path, body)[9..12].parse().unwrap()
}

fn is_accepted(server: &Server, token: &str) -> bool {
    status(server, Some(token), "GET", "/v1/status", "") == 200
}

fn wait_until(what: &str, holds: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !holds() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// States the policy a second time, as rules instead of a table.
fn required_role(method: &str, path: &str) -> Option<Role> {
    let collection = path.split('/').nth(2).unwrap_or_default();
    match (method, collection) {
        _ if ["/healthz", "/readyz", "/metrics"].contains(&path) => None,
        ("GET", "status" | "whoami") => Some(Role::Monitor),
        ("GET", "cluster") if path.ends_with("/ca") || path.ends_with("/rotation") => Some(Role::Viewer),
        (_, "tokens" | "cluster" | "disks") => Some(Role::Admin),
        (_, "groups") if path.ends_with("/salvage") => Some(Role::Admin),
        ("GET", _) => Some(Role::Viewer),
        (_, "shares") if path.ends_with("/commands") => Some(Role::Viewer),
        (_, "shares") => Some(Role::Operator),
        (
            _,
            "volumes" | "clones" | "groups" | "snapshots" | "targets" | "hosts" | "checks" | "operations",
        ) => Some(Role::Operator),
        (_, "backup") if path.contains("/jobs") => Some(Role::Operator),
        (_, "mirrors") if path.ends_with("/commands") || path.ends_with("/test") => Some(Role::Operator),
        ("DELETE", "backup") if path.contains("/schedules/") => Some(Role::Operator),
        ("DELETE", "mirrors") => Some(Role::Operator),
        _ => Some(Role::Admin),
    }
}

#[test]
fn every_route_admits_exactly_the_permitted_roles() {
    let server = Server::start();
    let tokens = Role::ALL.map(|role| (role, create_token(&server, role)));
    let unknown = format!("ashlar_{}", "0".repeat(64));
    let document = Client::new(&server.address.to_string(), Credentials::none()).openapi().unwrap();
    let mut count = 0;
    for (route, item) in document["paths"].as_object().unwrap() {
        let parts: Vec<_> =
            route.split('/').map(|part| if part.starts_with('{') { "1" } else { part }).collect();
        let path = parts.join("/");
        for (method, operation) in item.as_object().unwrap() {
            let method = method.to_uppercase();
            let required = required_role(&method, route);
            let denial =
                |token| Some(status(&server, token, &method, &path, "")).filter(|s| [401, 403].contains(s));
            for token in [None, Some(unknown.as_str())] {
                assert_eq!(denial(token), required.map(|_| 401), "{method} {route}");
            }
            for (role, token) in &tokens {
                let expected = (Some(*role) < required).then_some(403);
                assert_eq!(denial(Some(token)), expected, "{method} {route} as {role:?}");
            }
            let documented = operation["security"][0]["token"][0].as_str();
            assert_eq!(documented, required.map(Role::as_str), "{method} {route}");
            count += 1;
        }
    }
    assert!(count >= 50, "{count}");
    for (method, path) in
        [("HEAD", "/v1/volumes"), ("GET", "/v1/nothing"), ("POST", "/healthz"), ("POST", "/v1/link")]
    {
        assert_eq!(status(&server, None, method, path, ""), 401, "{method} {path}");
    }
    assert_eq!(status(&server, None, "HEAD", "/healthz", ""), 200);
}

#[test]
fn only_an_admin_names_paths() {
    let server = Server::start();
    let (admin, operator) = (server.token(), create_token(&server, Role::Operator));
    let post = |token: &str, path, body| status(&server, Some(token), "POST", path, body);
    let image = r#"{"name":"lab","backing":{"type":"image","path":"/srv/disk.raw"}}"#;
    assert_eq!(post(&operator, "/v1/volumes", image), 403);
    assert!(server.recorded().open.is_empty());
    assert_eq!(post(&admin, "/v1/volumes", image), 201);
    assert_eq!(post(&operator, "/v1/volumes/lab/reopen", r#"{"image":"/etc/shadow"}"#), 403);
    assert_ne!(post(&operator, "/v1/volumes/lab/reopen", "{}"), 403);
    let memory = r#"{"name":"ram","size_bytes":512,"backing":{"type":"memory"}}"#;
    assert_eq!(post(&operator, "/v1/volumes", memory), 201);
}

#[test]
fn only_an_admin_deletes_or_decrypts_backups() {
    let server = Server::start();
    let (admin, operator) = (server.token(), create_token(&server, Role::Operator));
    let post =
        |token: &str, body| status(&server, Some(token), "POST", "/v1/backup/repositories/r/jobs", body);
    for (body, as_operator) in [
        (r#"{"type":"delete","backup":"vm@b"}"#, 403),
        (r#"{"type":"prune","group":"vm"}"#, 403),
        (r#"{"type":"repair","group":"vm"}"#, 403),
        (r#"{"type":"restore","backup":"vm@b","encrypt":false}"#, 403),
        (r#"{"type":"restore","backup":"vm@b"}"#, 404),
        (r#"{"type":"verify","backup":"vm@b"}"#, 404),
        (r#"{"type":"create","source":"vm"}"#, 404),
    ] {
        assert_eq!((post(&operator, body), post(&admin, body)), (as_operator, 404), "{body}");
    }
}

#[test]
fn invalid_credentials_are_explained_and_not_echoed() {
    let server = Server::start();
    let token = server.token();
    for (value, cause) in [
        (format!("Basic {token}"), "Bearer scheme"),
        (token.clone(), "Bearer scheme"),
        (format!("Bearer {token}0"), "malformed"),
        (format!("Bearer {}", &token[..token.len() - 2]), "malformed"),
        ("Bearer \u{e4}".to_owned(), "malformed"),
    ] {
        let reply = send(&server, &format!("authorization: {value}\r\n"), "GET", "/v1/status", "");
        assert!(reply.starts_with("HTTP/1.1 401") && reply.contains("www-authenticate: Bearer"), "{reply}");
        assert!(reply.contains(cause) && !reply.contains(&token[7..30]), "{reply}");
    }
    let reply = send(&server, &format!("authorization: bearer  {token}\r\n"), "GET", "/v1/status", "");
    assert!(reply.starts_with("HTTP/1.1 200"), "{reply}");
}

/// The server sends "100 Continue" when it starts to read a body.
#[test]
fn a_body_is_read_only_after_authorization() {
    let server = Server::start();
    let viewer = create_token(&server, Role::Viewer);
    for (token, expected) in [("none", "401"), (&viewer, "403"), (&server.token(), "100")] {
        let mut stream = server.connect();
        let head = format!(
            "POST /v1/hosts HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {token}\r\n\
             content-type: application/json\r\ncontent-length: 100\r\nexpect: 100-continue\r\n\r\n"
        );
        stream.write_all(head.as_bytes()).unwrap();
        let mut reply = [0; 12];
        stream.read_exact(&mut reply).unwrap();
        assert_eq!(String::from_utf8_lossy(&reply), format!("HTTP/1.1 {expected}"));
    }
}

/// Returns the number of requests that the server has refused for `reason`.
fn refusals(server: &Server, reason: &str) -> u64 {
    let sample = format!("ashlar_refusals_total{{interface=\"api\",reason=\"{reason}\"}} ");
    let metrics = send(server, "", "GET", "/metrics", "");
    metrics.lines().find_map(|line| line.strip_prefix(&sample)).map_or(0, |count| count.parse().unwrap())
}

#[test]
fn refusals_are_counted_by_their_reason() {
    let server = Server::start();
    let request =
        CreateTokenRequest { name: None, role: Role::Admin, project: None, valid_for_ms: Some(1000) };
    let expiring = server.client().create_token(&request).unwrap().token.expose();
    wait_until("the token expires", || {
        send(&server, &format!("authorization: Bearer {expiring}\r\n"), "GET", "/v1/status", "")
            .contains("has expired")
    });
    let (viewer, operator) = (create_token(&server, Role::Viewer), create_token(&server, Role::Operator));
    let image = r#"{"name":"lab","backing":{"type":"image","path":"/srv/disk.raw"}}"#;
    // The role of the operator suffices for the route, but not for this body.
    for token in [Some(viewer.as_str()), Some(&operator), None, None, None] {
        status(&server, token, "POST", "/v1/volumes", image);
    }
    assert_eq!(
        ["expired", "forbidden", "unauthenticated"].map(|reason| refusals(&server, reason)),
        [1, 2, 3]
    );
}

#[test]
fn a_revocation_ends_a_request_that_waits_for_its_body_but_not_the_revocation_itself() {
    let server = Server::start();
    let token = create_token(&server, Role::Admin);
    let mut stream = server.connect();
    let head = format!(
        "POST /v1/tokens HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {token}\r\nconnection: close\r\n\
         content-type: application/json\r\ncontent-length: 16\r\nexpect: 100-continue\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).unwrap();
    stream.read_exact(&mut [0; "HTTP/1.1 100".len()]).unwrap();
    assert_eq!(status(&server, Some(&token), "DELETE", "/v1/tokens/admin", ""), 200);
    // The server may have answered and closed the connection by now.
    let _ = stream.write_all(br#"{"role":"admin"}"#);
    let _ = stream.read_to_end(&mut Vec::new());
    assert_eq!(server.client().tokens().unwrap().tokens.len(), 1, "only the node's own token is left");
}

#[test]
fn a_token_of_a_project_is_refused_on_the_routes_of_the_whole_cluster() {
    let server = Server::start();
    assert!(server.json("POST", "/v1/projects", r#"{"name":"acme"}"#).starts_with("HTTP/1.1 201"));
    let request = CreateTokenRequest {
        name: None,
        role: Role::Operator,
        project: Some("acme".into()),
        valid_for_ms: None,
    };
    let token = server.client().create_token(&request).unwrap().token.expose();
    let get = |path| send(&server, &format!("authorization: Bearer {token}\r\n"), "GET", path, "");
    assert!(get("/v1/volumes").starts_with("HTTP/1.1 200"));
    assert!(get("/v1/devices").contains("may not make this request"));
}

#[test]
fn tokens_are_valid_until_revoked_and_stored_only_as_hashes() {
    let server = Server::start();
    let (admin, viewer) = (server.token(), create_token(&server, Role::Viewer));
    let server = server.restart();
    assert_eq!(server.token(), admin);
    let mode = fs::metadata(server.directory().join(TOKEN_FILE)).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    assert!(is_accepted(&server, &admin) && is_accepted(&server, &viewer));
    let stored = String::from_utf8_lossy(&fs::read(server.store_path()).unwrap()).into_owned();
    assert!(stored.contains("viewer") && !stored.contains(&viewer[7..]) && !stored.contains(&admin[7..]));

    let client = server.client();
    let again = client.create_token(&CreateTokenRequest {
        name: Some("viewer".into()),
        role: Role::Admin,
        project: None,
        valid_for_ms: None,
    });
    assert_eq!(again.unwrap_err().detail.kind, ApiErrorKind::Exists);
    client.revoke_token("viewer").unwrap();
    assert!(!is_accepted(&server, &viewer));
    assert_eq!(client.revoke_token("viewer").unwrap_err().exit_code, 3);
}

#[test]
fn a_revoked_or_deleted_admin_token_is_replaced() {
    let mut server = Server::start();
    let (client, revoked, file) = (server.client(), server.token(), server.directory().join(TOKEN_FILE));
    let [own] = &client.tokens().unwrap().tokens[..] else { panic!("the node has one token") };
    assert_eq!((own.node.as_deref(), own.role), (Some("rack1-a"), Role::Admin));
    client.revoke_token(&own.name).unwrap();
    let error = client.status().unwrap_err();
    assert!(error.exit_code == 4 && error.detail.cause.contains("admin.token is unknown"), "{error:?}");

    let deleted = server.token();
    assert!(is_accepted(&server, &deleted));
    fs::remove_file(&file).unwrap();
    wait_until("the deleted token is rejected", || !is_accepted(&server, &deleted));
    assert_eq!(server.client().tokens().unwrap().tokens.len(), 1);

    // As after a crash between the revocation and the replacement of the file.
    server.stop();
    fs::write(&file, &revoked).unwrap();
    let server = server.restart();
    assert!(!is_accepted(&server, &revoked) && is_accepted(&server, &server.token()));
}

#[test]
fn the_admin_token_works_while_it_cannot_be_registered() {
    let server = Server::start();
    let (old, file) = (server.token(), server.directory().join(TOKEN_FILE));
    server.control.set_phase(Phase::Draining);
    fs::remove_file(&file).unwrap();
    assert!(!server.keyring.update());
    let new = server.token();
    assert!(new != old && is_accepted(&server, &new));
    server.control.set_phase(Phase::Ready);
    assert!(server.keyring.update());
    assert!(server.token() == new && is_accepted(&server, &new) && !is_accepted(&server, &old));
}

#[test]
fn a_wildcard_listener_has_a_certificate_for_each_address_and_name() {
    let server = Server::start_on("0.0.0.0:0");
    for host in ["127.0.0.1", "127.0.0.77", "localhost"] {
        let address = format!("{host}:{}", server.address.port());
        let client = Client::new(&address, Credentials::of_node(server.directory()));
        assert_eq!(client.base(), format!("https://{address}"));
        client.status().unwrap();
    }
}

#[test]
fn a_server_of_another_cluster_receives_no_token() {
    let (own, other) = (Server::start(), Server::start());
    let status = |credentials| Client::new(&other.address.to_string(), credentials).status();
    let error = status(Credentials::of_node(own.directory())).unwrap_err();
    assert!(error.exit_code == 1 && error.detail.cause.contains("does not certify it"), "{error:?}");

    let find = |server: &Server| {
        let directories = [Path::new("/nowhere"), server.directory()];
        Credentials::load(None, Some(&other.directory().join(CA_FILE)), &directories)
    };
    let error = status(find(&own)).unwrap_err();
    assert!(error.exit_code == 4 && error.detail.cause.contains("was not sent"), "{error:?}");
    status(find(&other)).unwrap();
}

#[test]
fn a_process_on_the_port_of_a_stopped_node_receives_no_token() {
    let server = Server::start();
    let impostor = TcpListener::bind("127.0.0.1:0").unwrap();
    let client =
        Client::new(&impostor.local_addr().unwrap().to_string(), Credentials::of_node(server.directory()));
    let request = std::thread::spawn(move || client.status());
    let mut first_byte = [0];
    impostor.accept().unwrap().0.read_exact(&mut first_byte).unwrap();
    assert_eq!(first_byte, [22], "a TLS handshake record");
    request.join().unwrap().unwrap_err();
}
