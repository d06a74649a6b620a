//! Strangers, impostors, removed nodes and malformed input.

use std::future::poll_fn;
use std::io::{IoSlice, IoSliceMut};
use std::path::Path;
use std::pin::pin;
use std::task::{Context, Waker};

use ashlar_env::{Clock, Net, Spawn, Stream};
use ashlar_peer::CallError::NotSent;
use ashlar_peer::ConnectionError::{
    ClosedByPeer, ConnectTimeout, NotMember, Protocol, Refused, Tls, Unresponsive, Untrusted,
};
use ashlar_peer::Encryption::{Optional, Required};
use ashlar_peer::testing::{self, Planted, RawConnection, frame};
use ashlar_peer::{Cause, Config, NodeId, Refusal};
use ashlar_sim::script::ScriptEnv;
use ashlar_sim::{Prng, Profile, SimStream};

use crate::cluster::*;

/// Sends `bytes`, and waits until the server closes the connection.
async fn send_until_closed(stream: SimStream, mut bytes: &[u8]) {
    while !bytes.is_empty()
        && let Ok(len) = poll_fn(|cx| stream.poll_send(cx, &[IoSlice::new(bytes)])).await
    {
        bytes = &bytes[len..];
    }
    while let Ok(1..) = poll_fn(|cx| stream.poll_recv(cx, &mut [IoSliceMut::new(&mut [0; 256])])).await {}
}

#[test]
fn a_node_of_another_cluster_and_the_wrong_node_are_rejected() {
    run(async |cluster, env| {
        let (server, node) = (cluster.node(1).echoing(BULK), cluster.node(2));
        let foreign = Cluster::new(cluster.control.clone(), 201).node(1).echoing(BULK);
        for (from, expected, at) in [(&node, 1, &foreign), (&foreign, 1, &server), (&node, 3, &server)] {
            let client = from.endpoint.client(NodeId(expected), &[at.address_on(0)], Optional);
            let error = from.call(&client, BULK, &[]).await.unwrap_err();
            assert!(matches!(error, NotSent(Cause::Connection(Untrusted(_)))), "{error}");
        }
        let token = crate::join::issue(&cluster, &env, &[server.contact()]);
        let anonymous = testing::connect_anonymously(&env, &config(), &token, node.id).await;
        assert_eq!(anonymous, Err(Refused(Refusal::NotAuthenticated)));
    });
}

#[test]
fn a_member_cannot_impersonate_another() {
    let attempt = |bug| {
        try_run(1, Profile::fault_free(), async move |cluster, env| {
            let (server, node) = (cluster.node(1), cluster.node(2));
            testing::plant(&server.endpoint, bug);
            let result = RawConnection::open(&node.endpoint, server.contact(), NodeId(3), Required).await;
            match result {
                Ok(_) => env.fail("impersonation", "the server accepted the claim"),
                Err(error) => assert_eq!(error, Refused(Refusal::NotAuthenticated)),
            }
        })
    };
    attempt(None).unwrap();
    assert_eq!(attempt(Some(Planted::ClaimUnchecked)).unwrap_err().check, "impersonation");
}

#[test]
fn a_removed_node_is_cut_off_in_both_directions() {
    run(async |cluster, env| {
        // The removed node has its own control state, in which it is still a member.
        let (server, removed) = (cluster.node(1), Cluster::new(cluster.control.clone(), 200).node(2));
        let (inbound, outbound) = (removed.client(&server, Required), server.client(&removed, Required));
        let waiting = removed.call(&inbound, BULK, &[]);
        sleep(&env, ms(100)).await;
        assert_eq!(cluster.control.connection_count(server.env.node()), 2);
        cluster.directory.removed.borrow_mut().insert(removed.id);
        let received = pin!(server.endpoint.receive(BULK)).poll(&mut Context::from_waker(Waker::noop()));
        assert!(received.is_pending(), "a request that had arrived is not executed");
        let error = server.call(&outbound, BULK, &[]).await.unwrap_err();
        assert_eq!(error, NotSent(Cause::Connection(NotMember(removed.id))));
        assert!(waiting.await.is_err());
        let error = removed.call(&inbound, BULK, &[]).await.unwrap_err();
        assert_eq!(error, NotSent(Cause::Connection(Refused(Refusal::NotMember))));

        let idle = cluster.node(3).client(&server, Required);
        idle.connected().await;
        cluster.directory.removed.borrow_mut().insert(NodeId(3));
        eventually(&env, ms(260), "an idle connection closes", || server.endpoint.stats().connections == 0)
            .await;
    });
}

#[test]
fn bad_input_before_authentication_is_rejected() {
    run(async |cluster, env| {
        let server = cluster.node(1);
        let failure = async |bytes: &[u8]| {
            let start = env.now();
            send_until_closed(env.connect(server.address_on(0)).await.unwrap(), bytes).await;
            (server.last_failure().unwrap(), env.now().since(start).as_secs())
        };
        assert!(matches!(failure(b"GET / HTTP/1.1\r\n\r\n").await, (Tls(_), 0)));
        assert!(matches!(failure(&pattern(1, 100_000)).await, (Tls(_), 0)));
        assert!(matches!(failure(&frame(2, 0, 0, [0; 3], &[])).await, (Tls(_), 0)));
        assert!(matches!(failure(&[22, 3, 1, 255, 255]).await, (Tls(_), 0)));
        // A ClientHello of 60 KiB in small records.
        let endless = [&[22, 3, 1, 0, 4, 1, 0, 240, 0][..], &[22, 3, 1, 0, 1, 0].repeat(5000)].concat();
        assert_eq!(failure(&endless).await, (Protocol("oversized handshake"), 0));
        assert_eq!(failure(&[22, 3, 1, 0, 100, 1]).await, (ConnectTimeout, 5));
        assert_eq!(failure(&[]).await, (ConnectTimeout, 5));
    });
}

#[test]
fn bad_frames_close_only_their_connection() {
    let request = |tag| frame(2, 0, tag, [0; 3], &[]);
    let mut corrupt = frame(2, 0, 0, [1, 2, 0], b"abc");
    corrupt[26] ^= 1;
    let cases = [
        (pattern(1, 500).to_vec(), Protocol("corrupt frame header")),
        (corrupt, Protocol("corrupt frame body")),
        (frame(2, 0, 0, [129, 0, 0], &[]), Protocol("oversized frame")),
        (frame(2, 0, 0, [0, u32::MAX, 0], &[]), Protocol("oversized frame")),
        (frame(2, 0, 0, [0, 0, (4 << 20) + 1], &[]), Protocol("oversized frame")),
        (frame(9, 0, 0, [0; 3], &[]), Protocol("malformed frame header")),
        (frame(2, 16, 0, [0; 3], &[]), Protocol("malformed frame header")),
        (frame(1, 0, 0, [0, 1, 0], b"a"), Protocol("malformed frame header")),
        (frame(2, 7, 0, [0; 3], &[]), Protocol("a request for a service that is not offered")),
        (frame(4, 0, 0, [0; 3], &[]), Protocol("the client sent a server's frame")),
        ([request(5), request(5)].concat(), Protocol("a request reuses a tag")),
        ((0..9).flat_map(request).collect(), Protocol("a request exceeds the window")),
        (request(0)[..23].to_vec(), Unresponsive),
        (frame(2, 0, 0, [0, 4096, 0], b"abc"), Unresponsive),
    ];
    run(async move |cluster, _| {
        let (server, node) = (cluster.node(1).echoing(CONTROL), cluster.node(2));
        let honest = node.client(&server, Required);
        let forbidden =
            (frame(2, 15, 0, [0; 3], &[]), Protocol("a request for a service that is not offered"));
        let all =
            cases.iter().flat_map(|case| MODES.map(|mode| (case, mode))).chain([(&forbidden, Optional)]);
        for (count, ((bytes, expected), mode)) in (1..).zip(all) {
            let mut raw = RawConnection::open(&node.endpoint, server.contact(), node.id, mode).await.unwrap();
            let _ = raw.send(bytes).await;
            raw.closed().await;
            node.call(&honest, CONTROL, &[]).await.unwrap();
            assert_eq!(
                (server.last_failure().as_ref(), server.endpoint.stats().failures),
                (Some(expected), count)
            );
        }
        node.call(&honest, BULK, b"first").detach();
        assert_eq!(*server.endpoint.receive(BULK).await.message.args, *b"first");
    });
}

#[test]
fn only_an_unencrypted_payload_has_a_crc() {
    run(async |cluster, _| {
        let (server, node) = (cluster.node(1), cluster.node(2));
        let without = [&frame(2, 0, 0, [1, 2, 0], b"a")[..], b"bc"].concat();
        for (mode, bytes) in [(Required, without), (Optional, frame(2, 0, 0, [1, 2, 0], b"abc"))] {
            let mut raw = RawConnection::open(&node.endpoint, server.contact(), node.id, mode).await.unwrap();
            raw.send(&bytes).await.unwrap();
            assert_eq!(*server.endpoint.receive(BULK).await.message.payload[0], *b"bc");
        }
    });
}

#[test]
fn a_client_rejects_bad_replies() {
    let reply = |tag| frame(4, 0, tag, [0; 3], &[]);
    for (bytes, expected) in [
        ([reply(0), reply(3)].concat(), ClosedByPeer),
        (reply(4), Protocol("a reply without a request")),
        ([reply(1), reply(1)].concat(), Protocol("a reply without a request")),
        (frame(4, 0, 0, [0, 101, 0], &[0; 101]), Protocol("a reply exceeds its space")),
        (frame(2, 0, 0, [0; 3], &[]), Protocol("the server sent a client's frame")),
    ] {
        assert_eq!(testing::feed_client(&testing::endpoint(ScriptEnv::no_alloc()), &bytes, 7), expected);
    }
}

#[test]
fn stalling_and_flooding_strangers_do_not_disturb_members() {
    run(async |cluster, env| {
        let limits = Config { handshakes_max: 12, handshakes_per_source_max: 4, ..config() };
        let server = cluster.start(cluster.machine(), &cluster.identity(1), limits).echoing(BULK);
        let (node, address) = (cluster.node(2), server.address_on(0));
        for bytes in [&[][..], &[], &[22, 3, 1, 0, 100], b"garbage"] {
            let stranger = cluster.machine();
            stranger.clone().spawn(async move {
                loop {
                    if let Ok(stream) = stranger.connect(address).await {
                        stranger.spawn(send_until_closed(stream, bytes));
                    }
                    sleep(&stranger, ms(1)).await;
                }
            });
        }
        let established = node.client(&server, Required);
        for _ in 0..20 {
            sleep(&env, ms(50)).await;
            let start = env.now();
            node.call(&established, BULK, &[]).await.unwrap();
            node.call(&node.client(&server, Required), BULK, &[]).await.unwrap();
            assert!(env.now().since(start) < ms(50));
            assert!(server.endpoint.stats().handshakes <= 12);
            assert!(cluster.control.task_count(server.env.node()) <= 20);
        }
        assert!(server.endpoint.stats().failures > 1000);
    });
}

#[test]
fn the_connections_of_one_node_are_limited() {
    run(async |cluster, _| {
        let limits = Config { connections_per_peer_max: 1, ..config() };
        let (server, node) =
            (cluster.start(cluster.machine(), &cluster.identity(1), limits), cluster.node(2));
        let first = node.client(&server, Required);
        first.connected().await;
        let second = node.client(&server, Required);
        let refused = NotSent(Cause::Connection(Refused(Refusal::Unavailable)));
        assert_eq!(node.call(&second, BULK, &[]).await.unwrap_err(), refused);
        cluster.node(3).client(&server, Required).connected().await;
        drop(first);
        second.connected().await;
    });
}

#[test]
fn a_real_node_rejects_the_insecure_primitives() {
    run(async |cluster, _| {
        let insecure = Config { crypto: testing::insecure_crypto(), ..config() };
        let (real, fake) =
            (cluster.node(1), cluster.start(cluster.machine(), &cluster.identity(2), insecure));
        for (from, to) in [(&real, &fake), (&fake, &real)] {
            let error = from.call(&from.client(to, Required), BULK, &[]).await.unwrap_err();
            assert!(matches!(error, NotSent(Cause::Connection(Tls(_)))), "{error}");
        }
    });
}

/// `UPDATE_EXPECTED=1` rewrites the corpus.
#[test]
fn the_fuzz_corpus_and_its_mutations_cause_no_panic() {
    let (endpoint, mut rng) = (testing::endpoint(ScriptEnv::no_alloc()), Prng::new(1));
    for (name, seed) in testing::fuzz_seeds(&endpoint) {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus/peer").join(name);
        if std::env::var_os("UPDATE_EXPECTED").is_some() {
            std::fs::write(&path, &seed).unwrap();
        }
        testing::fuzz(&endpoint, &std::fs::read(&path).unwrap());
        for _ in seeds(200) {
            let mut input = seed.clone();
            for _ in 0..rng.between(1, 3) {
                input[1 + rng.index(seed.len() - 1)] ^= 1 << rng.below(8);
            }
            input.truncate(rng.index(4 * seed.len()));
            testing::fuzz(&endpoint, &input);
        }
    }
}
