//! The trust of the API's clients after the removal of a node.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;

use ashlar_client::Client;
use ashlar_client::credentials::Credentials;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::super::intruder::Intruder;
use super::super::*;

/// Serves an API with a certificate from the stolen CA, and returns its address.
fn impersonate_the_api(intruder: &Intruder) -> String {
    let certificate = intruder.ca.issue_server(["127.0.0.1"], &intruder.key.public_key(), u64::MAX);
    let builder = ServerConfig::builder_with_provider(ashlar_client::tls::crypto_provider());
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let config = Arc::new(builder.with_single_cert(vec![certificate.0.into()], intruder.key.der()).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for socket in listener.incoming() {
            let connection = ServerConnection::new(Arc::clone(&config)).unwrap();
            let mut stream = StreamOwned::new(connection, socket.unwrap());
            if stream.read(&mut [0; 4096]).is_ok() {
                let _ = stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n");
            }
        }
    });
    address
}

#[test]
fn clients_and_paired_clusters_stop_trusting_the_key_of_the_ca_after_a_removal() {
    let dirs = ["a", "b", "c", "west"].map(member);
    let (a, west) = (dirs[0].start(), dirs[3].start());
    let (b, c) = (join(&dirs[1], &a), join(&dirs[2], &a));
    wait_until_healthy(&a);
    let token = run(&a, &format!("remote token west --address {}", a.api));
    run(&west, &format!("remote add east {} --address {}", token.lines().next().unwrap(), west.api));
    b.stop();
    a.wait_until("there is a quorum", || a.client.nodes().is_ok());
    let impostor = impersonate_the_api(&Intruder::new(&dirs[1], &a));

    // Each client has its own copy of the CA from before the removal, and is like a new process.
    let token_file = dirs[0].path("token");
    fs::copy(dirs[0].data().join("admin.token"), &token_file).unwrap();
    let [active, idle] = ["active.pem", "idle.pem"].map(|name| dirs[0].path(name));
    for path in [&active, &idle] {
        fs::copy(dirs[0].data().join("ca.pem"), path).unwrap();
    }
    let client = |address: &str, ca_file: &Path| {
        Client::new(address, Credentials::load(Some(&token_file), Some(ca_file), &[]))
    };
    assert_eq!(client(&impostor, &active).delete_volume("db"), Ok(()));

    assert!(!run(&a, "node remove b --yes").contains("until the API has new certificates"));
    client(&c.api, &active).nodes().unwrap();
    let refusal = client(&impostor, &active).delete_volume("db").unwrap_err();
    assert!(refusal.detail.impact.contains("no token was sent"), "{refusal:?}");

    run(&a, "node remove c --yes");
    for ca_file in [&active, &idle] {
        client(&a.api, ca_file).nodes().unwrap();
    }
    let mut curl = Command::new("curl");
    curl.args(["--fail", "--silent", "--show-error", "--noproxy", "*", "--cacert"]).arg(&idle);
    let output = curl.arg(format!("https://{}/readyz", a.api)).output().unwrap();
    assert!(output.status.success(), "{output:?}");

    a.wait_until("the remote has confirmed", || a.client.rotation().unwrap().waiting_for_remotes.is_empty());
    a.stop();
    west.stop();
    let [east, west] = [&dirs[0], &dirs[3]]
        .map(|dir| ashlar_control::store::read_state(&dir.data().join("control.redb")).unwrap());
    let issuer = east.membership().cluster().unwrap().rotations.api.current.as_ref().unwrap();
    let trusted: Vec<_> = west.mirrors().remotes().values().flat_map(|it| it.ca_certificates()).collect();
    assert_eq!((issuer.generation, trusted), (2, vec![issuer.certificate.as_slice()]));
}
