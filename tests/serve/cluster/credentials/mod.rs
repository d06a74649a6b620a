//! Certificates and tokens over time.

mod removal;
mod rotation;

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;

use ashlar_api::codes;
use ashlar_client::Client;
use ashlar_client::credentials::Credentials;
use base64::prelude::{BASE64_STANDARD, Engine};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

use super::*;
use crate::harness::binary;
use crate::harness::node::expect_startup_error;

/// Adds lines to an existing table of the configuration.
pub(super) fn add_keys(dir: &NodeDir, table: &str, lines: &str) {
    let (text, header) = (fs::read_to_string(dir.config()).unwrap(), format!("[{table}]\n"));
    fs::write(dir.config(), text.replace(&header, &format!("{header}{lines}\n"))).unwrap();
}

/// Returns the value of a sample, or 0 if there is none.
pub(super) fn metric(node: &Node, sample: &str) -> u64 {
    node.metrics().lines().find_map(|line| line.strip_prefix(sample)?.trim().parse().ok()).unwrap_or(0)
}

fn expiry(node: &Node, certificate: &str) -> u64 {
    metric(node, &format!("ashlar_certificate_expiry_timestamp_seconds{{certificate=\"{certificate}\"}}"))
}

/// Waits until the finding about the certificate file explains the problem with `text`.
fn wait_for_cause(node: &Node, text: &str) {
    node.wait_until(text, || {
        std::thread::sleep(Duration::from_millis(100));
        // architecture: allows wording, because the wait is the assertion
        node.await_finding(&codes::security::CERTIFICATE_FILE_PROBLEM).to_string().contains(text)
    });
}

/// Creates an operator's token, and returns it with the option that presents it.
fn create_token(node: &Node, dir: &NodeDir, name: &str, lifetime: &str) -> (String, String) {
    let output = run(node, &format!("token create {name} --role operator --expires {lifetime}"));
    let token = output.lines().next().unwrap();
    fs::write(dir.path(name), token).unwrap();
    (token.to_owned(), format!("--token-file {}", dir.path(name).display()))
}

#[test]
fn only_an_admin_cancels_the_drain_of_a_node() {
    let dirs = ["a", "b"].map(member);
    let a = dirs[0].start();
    let _b = join(&dirs[1], &a);
    run(&a, "node drain b");
    let operations = a.client.operations().unwrap().operations;
    let number = operations.iter().find(|it| it.description.contains("drain")).unwrap().id;
    let (_, operator) = create_token(&a, &dirs[0], "operator", "1h");
    assert_fails(&a, &format!("operation cancel {number} {operator}"), 4, "only the admin role");
}

#[test]
fn tokens_expire_on_every_node_and_a_revocation_names_silent_nodes() {
    let dirs = ["a", "b"].map(member);
    let a = dirs[0].start();
    let b = join(&dirs[1], &a);
    assert_fails(&a, "token create --role viewer --expires 0", 2, "between 1 s and");
    // A join token that expires before it is proposed is not created.
    let join_token = run(&a, "cluster join-token --valid-for 10s");
    let (_, short) = create_token(&a, &dirs[0], "short", "10s");
    let (token, long) = create_token(&a, &dirs[0], "long", "30d");
    a.wait_until("the token expires", || a.client.tokens().unwrap().tokens.iter().any(|it| it.expired));
    for node in [&a, &b] {
        assert_fails(node, &format!("volume list {short}"), 4, "has expired");
        assert_eq!(metric(node, "ashlar_refusals_total{interface=\"api\",reason=\"expired\"}"), 1);
        run(node, &format!("volume list {long}"));
    }
    assert!(run(&b, "token list").lines().any(|line| line.starts_with("short") && line.contains("expired")));
    assert!(
        expect_startup_error(serve(&member("c"), &["--join", join_token.trim()]), 1).contains("has expired")
    );

    // The interim response shows that the request was authorized. Its body arrives after the revocation.
    let (mut stream, body) = (TcpStream::connect(&b.api).unwrap(), r#"{"name":"late"}"#);
    let head = format!(
        "POST /v1/targets HTTP/1.1\r\nauthorization: Bearer {token}\r\ncontent-type: application/json\r\n\
         content-length: {}\r\nexpect: 100-continue\r\nconnection: close\r\n\r\n",
        body.len()
    );
    stream.write_all(head.as_bytes()).unwrap();
    let mut status = [0; 12];
    stream.read_exact(&mut status).unwrap();
    assert_eq!(&status, b"HTTP/1.1 100");
    run(&b, "token revoke long --yes");
    let mut response = String::new();
    let _ = (stream.write_all(body.as_bytes()), stream.read_to_string(&mut response));
    assert!(
        response.contains("revoked during the request") || response.contains("did not arrive"),
        "{response}"
    );
    assert!(!run(&a, "target list").contains("late"));

    b.crash();
    assert!(run(&a, "token revoke short --yes").contains("have not confirmed the revocation: b."));
}

/// Starts node `a` with a master key, and the storage-only node `b` without one.
fn holder_and_keyless(lifetime: &str) -> ([NodeDir; 2], [Node; 2]) {
    let dirs = ["a", "b"].map(member);
    let key = dirs[0].path("master.key");
    let generated = Command::new(binary::path()).args(["master-key", "generate"]).arg(&key).output();
    assert!(generated.unwrap().status.success());
    configure(&dirs[0], "a", &format!("[security]\nmaster_key_file = {key:?}"));
    configure(&dirs[1], "b", "roles = [\"storage\", \"control\"]");
    dirs.iter().for_each(|dir| add_keys(dir, "cluster", &format!("certificate_lifetime = {lifetime:?}")));
    let a = dirs[0].start();
    let b = join(&dirs[1], &a);
    b.wait_until("both have stored a certificate", || {
        dirs.iter().all(|dir| dir.data().join("api.pem").exists())
    });
    (dirs, [a, b])
}

#[test]
fn a_node_without_the_master_key_renews_through_another_even_after_the_expiry() {
    let (dirs, [a, mut b]) = holder_and_keyless("20s");
    // The status must stay readable after the certificate has expired.
    b.client = Client::new(&format!("http://{}", b.api), Credentials::of_node(b.data()));
    let expiries = || [expiry(&a, "node"), expiry(&a, "api"), expiry(&b, "node"), expiry(&b, "api")];
    let latest = expiries().into_iter().max();
    b.wait_until("all certificates are renewed", || expiries().into_iter().min() > latest);

    a.crash();
    b.wait_until("clients refuse the API", || {
        std::thread::sleep(Duration::from_millis(500));
        b.cli(&["events"]).1.contains("expired")
    });
    let warnings = || {
        ["node", "api"].map(|it| metric(&b, &format!("ashlar_certificate_warning{{certificate=\"{it}\"}}")))
    };
    b.wait_until("it warns", || warnings() == [1, 1]);
    let remedy = b.await_remedy(&codes::security::CERTIFICATE_NOT_RENEWED, 1);
    assert_eq!(remedy.finding.subject.name, "b");
    let _a = dirs[0].start();
    remedy.follow(&b, &[]);
    b.wait_until("it recovers", || warnings() == [0, 0] && b.cli(&["node", "list"]).0 == 0);
}

#[test]
fn a_node_without_the_master_key_admits_a_join_and_one_that_lost_it_serves_https() {
    let (dirs, [a, b]) = holder_and_keyless("90d");
    let third = member("c");
    configure(&third, "c", "roles = [\"storage\"]");
    let c = join(&third, &b);
    assert_eq!(node_names(&c), ["a", "b", "c"]);
    a.crash();
    configure(&dirs[0], "a", "");
    dirs[0].start().await_finding(&codes::security::MASTER_KEY_MISSING);
}

fn pem(label: &str, der: &[u8]) -> String {
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", BASE64_STANDARD.encode(der))
}

/// Writes a new root to `root_file`, and returns a chain below it and its key.
fn issue_chain(root_file: &Path, years: [i32; 2]) -> ([String; 2], String) {
    let authority = |name: &str| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    };
    let [root_key, middle_key, key] = [(); 3].map(|()| KeyPair::generate().unwrap());
    fs::write(root_file, pem("CERTIFICATE", authority("root").self_signed(&root_key).unwrap().der()))
        .unwrap();
    let middle =
        authority("middle").signed_by(&middle_key, &Issuer::new(authority("root"), root_key)).unwrap();
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    [params.not_before, params.not_after] = years.map(|year| rcgen::date_time_ymd(year, 1, 1));
    let leaf = params.signed_by(&key, &Issuer::new(authority("middle"), middle_key)).unwrap();
    ([leaf, middle].map(|it| pem("CERTIFICATE", it.der())), pem("PRIVATE KEY", key.serialized_der()))
}

#[test]
fn an_operators_certificate_is_validated_and_reloaded_and_the_clusters_ca_still_works() {
    let dirs = ["a", "b", "remote"].map(member);
    let (dir, file) = (&dirs[0], dirs[0].path("own.pem"));
    add_keys(dir, "api", &format!("certificate_file = {file:?}"));
    assert!(dir.expect_startup_error(2).contains("key_file"));
    add_keys(dir, "api", &format!("key_file = {file:?}"));
    let a = dir.start();
    wait_for_cause(&a, "cannot read");
    let install = |(chain, key): &([String; 2], String)| fs::write(&file, chain.concat() + key).unwrap();
    let is_trusted_by =
        |root: &str| a.cli(&["volume", "list", "--ca-file", dir.path(root).to_str().unwrap()]).0 == 0;
    let [first, second] = ["first", "second"].map(|root| issue_chain(&dir.path(root), [2020, 2100]));
    install(&first);
    a.wait_until("it is loaded", || expiry(&a, "operator") == 4_102_444_800);

    // The node reads the file twice, so no chain may be valid with the key of the next case.
    for (files, cause) in [
        (([second.0[0].clone(), first.0[1].clone()], second.1.clone()), "BadSignature"),
        ((second.0.clone(), first.1.clone()), "does not belong"),
        (issue_chain(&dir.path("other"), [2020, 2021]), "it expired at 2021"),
        (issue_chain(&dir.path("other"), [2099, 2100]), "not valid yet"),
    ] {
        install(&files);
        wait_for_cause(&a, cause);
        assert!(is_trusted_by("first"), "{cause}");
    }
    let remedy = a.await_remedy(&codes::security::CERTIFICATE_FILE_PROBLEM, 1);
    install(&second);
    remedy.follow(&a, &[]);
    a.wait_until("it is replaced", || {
        metric(&a, "ashlar_certificate_warning{certificate=\"operator\"}") == 0 && is_trusted_by("second")
    });
    assert_eq!(["first", "second", "data/ca.pem"].map(is_trusted_by), [false, true, true]);

    assert_eq!(node_names(&join(&dirs[1], &a)), ["a", "b"]);
    let remote = dirs[2].start();
    let token = run(&a, &format!("remote token remote --address {}", a.api));
    run(&remote, &format!("remote add a {} --address {}", token.lines().next().unwrap(), remote.api));
}

#[test]
fn a_removal_names_the_nodes_that_may_still_trust_the_removed_one() {
    let (_dirs, [a, b]) = holder_and_keyless("90d");
    b.wait_until("it reports a stored certificate", || {
        (1..expiry(&b, "node") - 80 * 86_400).contains(&expiry(&b, "api"))
    });
    assert_eq!(metric(&b, "ashlar_certificate_warning{certificate=\"api\"}"), 0);
    let dir = member("c");
    configure(&dir, "c", "roles = [\"storage\"]");
    join(&dir, &a).crash();
    let output = run(&a, "node remove b --yes");
    assert!(
        output.contains("have not confirmed the removal: c.") && !output.contains("key of the CA"),
        "{output}"
    );
}
