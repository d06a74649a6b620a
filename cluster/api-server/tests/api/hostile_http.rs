//! Tests that broken or malicious API clients are rejected and do not affect other clients.

use std::io::{Read, Write};
use std::time::{Duration, Instant};

use ashlar_api::ErrorBody;
use ashlar_api_server::http::{BODY_BYTES_MAX, CONNECTIONS_MAX};

use crate::common::Server;

/// The first bytes of a TLS handshake.
const TLS_PREFIX: &str = "\x16\x03\x01";

/// Parses the status code and error body of a response.
#[track_caller]
fn expect_error(reply: &str) -> (u16, ErrorBody) {
    let (head, body) = reply.split_once("\r\n\r\n").unwrap_or_else(|| panic!("no reply: {reply:?}"));
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    let body = serde_json::from_str(body).unwrap_or_else(|e| panic!("{e}: {reply}"));
    (status, body)
}

#[test]
fn invalid_bodies_are_reported() {
    let server = Server::start();
    for (body, cause) in [
        ("", "not valid JSON"),
        ("{", "not valid JSON"),
        ("[1,2", "invalid type"),
        ("[\"a\"", "not valid JSON"),
        ("null", "invalid type"),
        ("{\"backing\":{\"type\":\"memory\"}}", "missing field `name`"),
        ("{\"name\":1,\"backing\":{\"type\":\"memory\"}}", "invalid type: integer"),
        ("{\"name\":\"a\",\"backing\":{\"type\":\"floppy\"}}", "unknown variant `floppy`"),
        ("{\"name\":\"a\",\"backing\":{\"type\":\"memory\"},\"siez\":1}", "unknown field `siez`"),
        ("{\"name\":\"a\",\"backing\":{\"type\":\"memory\"},\"size_bytes\":-1}", "-1"),
        (
            "{\"name\":\"a\",\"backing\":{\"type\":\"memory\"},\"size_bytes\":99999999999999999999999}",
            "invalid type",
        ),
        ("{\"name\":\"a\",\"name\":\"b\",\"backing\":{\"type\":\"memory\"}}", "duplicate field"),
        ("{\"name\":\"\\ud800\"}", "not valid JSON"),
    ] {
        let (status, error) = expect_error(&server.json("POST", "/v1/volumes", body));
        assert_eq!(status, 400, "{body}");
        assert!(error.error.cause.contains(cause), "{body}: {error:?}");
        assert_eq!(error.error.request, "POST /v1/volumes");
    }
    let deep = "[".repeat(30_000);
    assert_eq!(expect_error(&server.json("POST", "/v1/volumes", &deep)).0, 400);
    assert_eq!(expect_error(&server.json("POST", "/v1/volumes", "\u{0}")).0, 400);
    assert!(server.control.state().catalog().volumes().is_empty());
}

#[test]
fn other_content_types_are_rejected() {
    let server = Server::start();
    let body = "{\"name\":\"a\",\"size_bytes\":512,\"backing\":{\"type\":\"memory\"}}";
    // Content types that a web form can send without a CORS preflight.
    for kind in [
        "text/plain",
        "application/x-www-form-urlencoded",
        "multipart/form-data",
        "text/plain;application/json",
    ] {
        let reply = server.as_admin(format!(
            "POST /v1/volumes HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-type: {kind}\r\n\
             content-length: {}\r\n\r\n{body}",
            body.len()
        ));
        assert_eq!(expect_error(&reply).0, 415, "{kind}");
    }
    assert!(server.control.state().catalog().volumes().is_empty());
    assert!(server.json("POST", "/v1/volumes", body).starts_with("HTTP/1.1 201"));
}

#[test]
fn oversized_bodies_are_rejected_with_or_without_content_length() {
    let server = Server::start();
    let large = format!("{{\"name\":\"{}\"}}", "x".repeat(BODY_BYTES_MAX));
    let (status, error) = expect_error(&server.json("POST", "/v1/hosts", &large));
    assert_eq!(status, 413);
    assert!(error.error.cause.contains("65536 bytes"), "{error:?}");

    // A declared length of 8 EiB, with no body sent.
    let head = "POST /v1/hosts HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\nconnection: close\r\n";
    let head = server.authorized(head);
    let reply = server.raw(format!("{head}content-length: 9223372036854775807\r\n\r\n"));
    assert_eq!(expect_error(&reply).0, 413);

    // A chunked body that never ends.
    let mut stream = server.connect();
    stream.write_all(format!("{head}transfer-encoding: chunked\r\n\r\n").as_bytes()).unwrap();
    let chunk = format!("1000\r\n{}\r\n", "x".repeat(0x1000));
    for _ in 0..64 {
        if stream.write_all(chunk.as_bytes()).is_err() {
            break;
        }
    }
    let mut reply = [0; 12];
    stream.read_exact(&mut reply).unwrap();
    assert_eq!(&reply, b"HTTP/1.1 413");
}

#[test]
fn request_headers_are_bounded() {
    let server = Server::start();
    let long_header =
        format!("GET /healthz HTTP/1.1\r\nhost: localhost\r\nx: {}\r\n\r\n", "x".repeat(20_000));
    assert!(server.raw(long_header).starts_with("HTTP/1.1 431"));
    let many: String = (0..200).map(|i| format!("x{i}: y\r\n")).collect();
    assert!(
        server
            .raw(format!("GET /healthz HTTP/1.1\r\nhost: localhost\r\n{many}\r\n"))
            .starts_with("HTTP/1.1 431")
    );
    let long_path = format!("GET /{} HTTP/1.1\r\nhost: localhost\r\n\r\n", "x".repeat(20_000));
    let reply = server.raw(long_path);
    assert!(reply.starts_with("HTTP/1.1 414") || reply.starts_with("HTTP/1.1 431"), "{reply}");
}

#[test]
fn server_survives_malformed_requests() {
    let server = Server::start();
    for bytes in [
        &b"\x00\x00\x00\x00"[..],
        b"GET\r\n\r\n",
        b"\x16\x03\x01\x00\x06\x01\x00\x00\x02\x03\x03",
        b"\x16\x03\x01\xff\xff",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        b"GET /healthz HTTP/1.1\r\nhost: localhost\r\ncontent-length: 1\r\ncontent-length: 2\r\n\r\n",
        b"POST /v1/hosts HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked\r\ncontent-type: application/json\r\n\r\nzz\r\n",
        b"GET /healthz HTTP/1.1\r\n host: localhost\r\n\r\n",
        &[0xff; 40_000],
    ] {
        let reply = server.raw(bytes);
        let is_tls_alert = bytes[0] == 0x16 && reply.starts_with('\x15');
        assert!(reply.is_empty() || reply.starts_with("HTTP/1.1 4") || is_tls_alert, "{reply}");
    }
    let reply = server.as_admin(
        "POST /v1/hosts HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked\r\n\
         content-type: application/json\r\n\r\nzz\r\n",
    );
    assert!(reply.is_empty() || reply.starts_with("HTTP/1.1 400"), "{reply}");
    assert!(server.client().status().is_ok());
}

#[test]
fn unknown_paths_and_methods_are_reported() {
    let server = Server::start();
    for path in
        ["/", "/v1", "/v1/volumes/a/b", "/v1/../v1/status", "//v1/status", "/v1/volumes/%2e%2e/%2e%2e"]
    {
        let (status, error) = expect_error(&server.json("GET", path, ""));
        assert_eq!(status, 404, "{path}");
        assert!(error.error.hint.contains("openapi"), "{error:?}");
    }
    for (method, path) in [("DELETE", "/v1/volumes"), ("PUT", "/v1/status"), ("BREW", "/healthz")] {
        let (status, error) = expect_error(&server.json(method, path, ""));
        assert_eq!(status, 405, "{method} {path}");
        assert!(error.error.cause.contains("method"), "{error:?}");
    }
    // Not UTF-8 once decoded.
    assert_eq!(expect_error(&server.json("GET", "/v1/volumes/%ff%fe", "")).0, 400);
    assert_eq!(expect_error(&server.json("DELETE", "/v1/targets/t?force=maybe", "")).0, 400);
    assert_eq!(expect_error(&server.json("DELETE", "/v1/targets/t?fource=true", "")).0, 400);
}

#[test]
fn dns_rebinding_is_rejected() {
    let server = Server::start();
    let reply =
        server.raw("GET /v1/status HTTP/1.1\r\nhost: rebound.example:7070\r\nconnection: close\r\n\r\n");
    let (status, error) = expect_error(&reply);
    assert_eq!(status, 421);
    assert!(
        error.error.cause.contains("rebound.example") && error.error.hint.contains("`names` in [api]"),
        "{error:?}"
    );
    let reply = server.raw("GET /healthz HTTP/1.1\r\nhost: rack1-a:7070\r\nconnection: close\r\n\r\n");
    assert!(reply.starts_with("HTTP/1.1 200"), "{reply}");
}

#[test]
fn slow_clients_time_out_without_blocking_others() {
    let server = Server::start();
    let mut silent = server.connect();
    let mut slow_head = server.connect();
    slow_head.write_all(b"GET /healthz HTTP/1.1\r\nhost: loc").unwrap();
    let mut slow_body = server.connect();
    let request = "POST /v1/hosts HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: 100\r\n\r\n{";
    slow_body.write_all(server.authorized(request).as_bytes()).unwrap();
    let mut slow_handshake = server.connect();
    slow_handshake.write_all(TLS_PREFIX.as_bytes()).unwrap();
    // Kept alive after a request, and then left idle.
    let mut idle = server.connect();
    idle.write_all(b"GET /healthz HTTP/1.1\r\nhost: localhost\r\n\r\n").unwrap();

    let start = Instant::now();
    assert!(server.client().status().is_ok());
    assert!(start.elapsed() < Duration::from_secs(2));

    let mut reply = String::new();
    idle.read_to_string(&mut reply).unwrap();
    assert!(reply.starts_with("HTTP/1.1 200"), "{reply}");
    for stream in [&mut silent, &mut slow_head, &mut slow_handshake] {
        let mut rest = Vec::new();
        let _ = stream.read_to_end(&mut rest);
        assert!(start.elapsed() < Duration::from_secs(9), "{:?}", start.elapsed());
    }
    let mut reply = [0; 12];
    slow_body.read_exact(&mut reply).unwrap();
    assert_eq!(&reply, b"HTTP/1.1 408");
    assert!(start.elapsed() < Duration::from_secs(15), "{:?}", start.elapsed());
}

#[test]
fn a_flood_of_idle_and_slow_connections_does_not_block_new_clients() {
    let slow_body = "POST /v1/hosts HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n\
                     content-length: 100\r\n\r\n{";
    for sent in ["", "GET /healthz HTTP/1.1\r\nhost: loc", TLS_PREFIX, slow_body] {
        let server = Server::start();
        let (expected, sent) = (if sent == slow_body { "HTTP/1.1 503" } else { "" }, server.authorized(sent));
        let connect = |_| {
            let mut stream = server.connect();
            stream.write_all(sent.as_bytes()).unwrap();
            stream
        };
        let mut flood: Vec<_> = (0..CONNECTIONS_MAX + 20).map(connect).collect();
        server.client().status().unwrap();
        // The oldest connection was evicted: a timeout would have answered a slow body with 408.
        let mut reply = Vec::new();
        let _ = flood[0].read_to_end(&mut reply);
        reply.truncate(12);
        assert_eq!(String::from_utf8_lossy(&reply), expected);
    }
}

#[test]
fn every_client_of_a_burst_gets_an_answer() {
    let server = Server::start();
    let mut burst: Vec<_> = (0..CONNECTIONS_MAX + 64).map(|_| server.connect()).collect();
    // A busy client opens all its connections before it sends anything.
    std::thread::sleep(Duration::from_millis(150));
    for (number, stream) in burst.iter_mut().enumerate() {
        let body =
            format!("{{\"name\":\"v{number}\",\"size_bytes\":512,\"backing\":{{\"type\":\"memory\"}}}}");
        let request = format!(
            "POST /v1/volumes HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-type: application/json\r\n\
             content-length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(server.authorized(&request).as_bytes()).unwrap();
    }
    for mut stream in burst {
        let mut reply = String::new();
        stream.read_to_string(&mut reply).unwrap();
        let is_deferred = reply.starts_with("HTTP/1.1 503") && reply.contains("retry-after: 1\r\n");
        assert!(reply.starts_with("HTTP/1.1 201") || is_deferred, "{reply:?}");
    }
}
