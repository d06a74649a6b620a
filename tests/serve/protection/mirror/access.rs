//! Access control of the link, against a hostile remote and an unpaired client.

use std::io::{Read, Write};
use std::net::TcpStream;

use ashlar_attach::{Cluster, Takeover};
use ashlar_client::Client;
use ashlar_control::store::{FILE_NAME, read_state};
use ashlar_state::{ApiErrorKind, Remote, VolumeName};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};

use super::site::Site;
use crate::attach::token;

#[track_caller]
fn assert_answer(site: &Site, secret: &[u8; 32], request: &Value, expected: &str) {
    let (body, secret) = (request.to_string(), URL_SAFE_NO_PAD.encode(secret));
    let message = format!(
        "POST /v1/link HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\nauthorization: Ashlar-Pair {secret}\r\n\
         content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    let (mut stream, mut answer) = (TcpStream::connect(&site.node().api).unwrap(), String::new());
    stream.write_all(message.as_bytes()).unwrap();
    stream.read_to_string(&mut answer).unwrap();
    assert!(answer.contains(expected), "{request}: {answer}");
}

#[test]
fn remote_reaches_only_its_own_mirrors() {
    let (mut a, b, _) = Site::mirrored_pair();
    for site in [&a, &b] {
        site.run("volume create private --size 1MiB");
    }
    a.run("snapshot create vm@private");
    a.refuses("mirror enable private --to b", "is in use");
    a.refuses("mirror show private", "not mirrored");
    a.refuses("remote token b", "--replace");
    a.refuses("remote add c nonsense", "malformed");
    a.refuses(&format!("remote add c {}", a.run("remote token c")), "itself");
    let misdirected = a.run(&format!("remote token c --address {}", b.proxy.address));
    b.refuses(&format!("remote add c {misdirected}"), "certificate");

    a.crash();
    let state = read_state(&a.dir.data().join(FILE_NAME)).unwrap();
    a.start(&[]);
    let (own, of_b) =
        (state.mirrors().all().values().next().unwrap(), state.mirrors().remotes().values().next().unwrap());
    let (point, of_b) = (own.progress.points[0].name.as_str(), of_b.secret.plain().unwrap().0.expose());
    let read = |point: &str, volume: &str, length_bytes: u64| {
        let volume = own.volume_key(state.catalog().volume(&VolumeName::parse(volume).unwrap()).unwrap().id);
        let extents = json!([{ "offset_bytes": 0, "length_bytes": length_bytes }]);
        json!({ "read": { "id": own.id, "point": point, "volume": volume, "extents": extents } })
    };
    let valid = read(point, "vm/data", 512);
    assert_answer(&a, of_b, &valid, "{\"data\":");
    assert_answer(&a, of_b, &read(point, "private", 512), "no such volume");
    assert_answer(&a, of_b, &read("private", "vm/data", 512), "no such snapshot");
    assert_answer(&a, of_b, &read(point, "vm/data", 1 << 40), "is limited to");

    let token = a.run("remote token c");
    let token = URL_SAFE_NO_PAD.decode(token.trim().strip_prefix("ashlar-pair-").unwrap()).unwrap();
    let (token, of_c) =
        (*serde_json::from_slice::<Remote>(&token).unwrap().secret.plain().unwrap().0.expose(), [7; 32]);
    let pair = json!({ "pair": { "addresses": ["127.0.0.1:1"], "ca_certificate": "00", "secret": hex::encode(of_c) } });
    assert_answer(&a, &of_c, &valid, "HTTP/1.1 401");
    assert_answer(&a, &token, &valid, "not paired");
    assert_answer(&a, of_b, &pair, "unauthenticated");
    assert_answer(&a, &token, &pair, "done");
    assert_answer(&a, &token, &pair, "HTTP/1.1 401");
    assert_answer(&a, &of_c, &valid, "no such group");
    let description = json!({ "description": { "id": own.id } });
    assert_answer(&a, of_b, &description, "\"labels\"");
    assert_answer(&a, &of_c, &description, "no such group");
    assert_answer(&a, &of_c, &json!({ "sides": {} }), "\"sides\":[]");
    for group in ["vm", "private"] {
        let invite = json!({ "invite": { "id": own.id, "group": group, "interval_ms": 1000 } });
        assert_answer(&a, &of_c, &invite, "is in use");
    }
    let visible = [a.node().log(), a.run("remote list --output json"), a.run("events")].concat();
    assert!([of_b, &of_c, &token].iter().all(|secret| !visible.contains(&hex::encode(secret))));

    // A revoked pair continues its mirrors once it is paired again.
    a.run("remote remove b --force -y");
    assert_answer(&a, of_b, &valid, "HTTP/1.1 401");
    a.refuses("remote token b", "--replace");
    b.run(&format!("remote add a {} --replace", a.run("remote token b --replace")));
    a.run("mirror sync vm");
    assert_eq!(b.view().last_transfer_bytes, 0);
}

#[test]
fn a_driver_ends_the_mirror_of_a_deleted_volume_but_cannot_touch_the_replica() {
    let (a, b) = Site::pair();
    a.run("project create acme");
    a.run("volume create acme.db --size 1MiB");
    a.run("mirror enable acme.db --to b");
    b.node().wait_until("the replica is complete", || {
        b.node().client.mirror("acme.db").is_ok_and(|mirror| mirror.snapshot.is_some())
    });
    let client = |site: &Site, options| {
        Client::new(&site.node().api, token(&site.dir, site.node(), "driver", options))
    };
    let refused = client(&b, "--role operator").disable_mirror("acme.db").unwrap_err();
    assert_eq!(refused.detail.kind, ApiErrorKind::Forbidden);
    Cluster::new(client(&a, "--role operator --project acme")).delete("acme.db", Takeover::Never).unwrap();
    assert!(a.node().client.volumes().unwrap().volumes.is_empty());
    b.node().client.volume("acme.db").unwrap();
}
