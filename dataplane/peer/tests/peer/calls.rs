//! Calls between members: sizes, flow control, deadlines, failures and reconnection.

use std::cell::Cell;
use std::rc::Rc;

use ashlar_env::buf::PoolPlan;
use ashlar_env::{Buf, Clock, Env, Listener, Net, Spawn};
use ashlar_peer::CallError::{NotSent, OutcomeUnknown};
use ashlar_peer::Encryption::{Optional, Required};
use ashlar_peer::{
    Cause, Config, ConnectionError, Destination, Outgoing, PAYLOAD_BYTES_MAX, Refusal, ReplySpace, ServiceId,
};

use crate::cluster::*;

#[test]
fn payloads_of_every_shape_round_trip_even_without_pool_buffers() {
    run(async |cluster, _| {
        let starved = Config { receive_pool: PoolPlan { limits: [1, 0, 0, 0, 0] }, ..config() };
        let server = cluster.start(cluster.machine(), &cluster.identity(1), starved).echoing(BULK);
        let node = cluster.node(2);
        for mode in MODES {
            let client = node.client(&server, mode);
            assert_eq!(client.connected().await.is_encrypted, mode == Required);
            for (len, parts) in
                [(0, 1), (1, 3), (4096, 1), (5000, 200), ((1 << 20) + 1, 2), (PAYLOAD_BYTES_MAX, 5)]
            {
                let data = pattern(len as u64, len);
                let cut = |part| len * part / parts;
                let payload: Vec<Buf> = (0..parts).map(|n| data.slice(cut(n), cut(n + 1) - cut(n))).collect();
                let args = &data[..len.min(128)];
                let request = Outgoing { payload: &payload, ..node.outgoing(BULK, args, ms(5000)) };
                let reply = client.call(request, ReplySpace::UpTo(len)).await.unwrap();
                assert!(*reply.args == *args && payload_of(&reply) == *data, "{len} bytes");
                assert!(reply.payload.iter().all(|buf| buf.as_ptr().addr() % 4096 == 0));
            }
            let buffer = node.env.buffers().try_alloc(8192).unwrap();
            let (address, payload) = (buffer.as_ptr(), [pattern(1, 100)]);
            let request = Outgoing { payload: &payload, ..node.outgoing(BULK, &[], ms(5000)) };
            let reply = client.call(request, ReplySpace::Buffer(buffer)).await.unwrap();
            assert!(reply.payload[0].as_ptr() == address && payload_of(&reply) == *payload[0]);
        }
    });
}

#[test]
fn invalid_calls_fail_and_leave_the_connection_usable() {
    run(async |cluster, _| {
        let (server, node) = (cluster.node(1).echoing(BULK), cluster.node(2));
        let client = node.client(&server, Required);
        let (valid, unknown) = (node.outgoing(BULK, &[], ms(5000)), ServiceId::new(3).unwrap());
        let (one, too_many) = ([Buf::zeroes(1)], [(); 5].map(|()| Buf::zeroes(1 << 20)));
        for (request, reply_bytes, expected) in [
            (Outgoing { args: &[0; 129], ..valid }, 0, NotSent(Cause::TooLarge)),
            (Outgoing { payload: &too_many, ..valid }, 0, NotSent(Cause::TooLarge)),
            (valid, PAYLOAD_BYTES_MAX + 1, NotSent(Cause::TooLarge)),
            (Outgoing { deadline: node.env.now(), ..valid }, 0, NotSent(Cause::Deadline)),
            (Outgoing { service: unknown, ..valid }, 0, NotSent(Cause::UnknownService(unknown))),
            (Outgoing { payload: &one, ..valid }, 0, OutcomeUnknown(Cause::Unanswered)),
        ] {
            assert_eq!(client.call(request, ReplySpace::UpTo(reply_bytes)).await.unwrap_err(), expected);
        }
        node.call(&client, BULK, &[]).await.unwrap();
        assert_eq!(server.endpoint.stats().failures, 0);
    });
}

#[test]
fn a_stalled_service_blocks_only_itself_and_then_receives_everything_in_order() {
    run(async |cluster, env| {
        let (server, node) = (cluster.node(1).echoing(CONTROL), cluster.node(2));
        let client = node.client(&server, Required);
        let send = |number: u16| client.send(node.outgoing(BULK, &number.to_le_bytes(), ms(600_000)));
        (0..4096).for_each(|number| send(number).unwrap());
        assert_eq!(send(4096), Err(NotSent(Cause::QueueFull)));
        sleep(&env, ms(30_000)).await;
        node.call(&client, CONTROL, &[]).await.unwrap();
        for number in 0..4096_u16 {
            assert_eq!(*server.endpoint.receive(BULK).await.message.args, number.to_le_bytes());
        }
        assert_eq!(server.endpoint.stats().failures, 0, "keepalives held the connection");
    });
}

#[test]
fn deadlines_and_drops_cancel_requests() {
    run(async |cluster, env| {
        let (server, node) = (cluster.node(1), cluster.node(2));
        let client = node.client(&server, Required);
        let start = node.env.now();
        // Each call takes the whole window.
        let call =
            |args, timeout| client.call(node.outgoing(BULK, args, ms(timeout)), ReplySpace::UpTo(1 << 20));
        let (sent, expired, dropped, last) =
            (call(b"a", 100), call(b"b", 50), call(b"c", 900), call(b"d", 900));
        let mut request = server.endpoint.receive(BULK).await;
        drop(dropped);
        assert_eq!(expired.await.unwrap_err(), NotSent(Cause::Deadline));
        assert!((ms(50)..ms(52)).contains(&node.env.now().since(start)) && !request.is_cancelled());
        request.cancelled().await;
        assert_eq!(sent.await.unwrap_err(), OutcomeUnknown(Cause::Deadline));
        assert!((ms(100)..ms(105)).contains(&node.env.now().since(start)));
        request.reply(b"late", &[]);
        let mut request = server.endpoint.receive(BULK).await;
        assert!(*request.message.args == *b"d" && !request.is_cancelled() && request.peer() == node.id);
        drop(last);
        request.cancelled().await;
        assert!(node.env.now().since(start) < ms(120));
        drop((request, client));
        eventually(&env, ms(50), "the connection closes", || server.endpoint.stats().connections == 0).await;
    });
}

#[test]
fn a_lost_connection_fails_calls_promptly_and_is_reestablished() {
    for (is_reset, limit) in [(true, ms(50)), (false, ms(2300))] {
        run(async move |cluster, env| {
            let (server, node) = (cluster.node(1).echoing(CONTROL), cluster.node(2));
            let client = node.client(&server, Required);
            let call = || client.call(node.outgoing(BULK, &[], ms(60_000)), ReplySpace::UpTo(1 << 20));
            let (sent, queued) = (call(), call());
            let mut request = server.endpoint.receive(BULK).await;
            let start = env.now();
            if is_reset {
                cluster.control.reset_connections(server.env.node());
            } else {
                cluster.control.set_partition(server.env.node(), node.env.node(), true);
            }
            assert!(matches!(sent.await, Err(OutcomeUnknown(Cause::Connection(_)))));
            assert!(matches!(queued.await, Err(NotSent(Cause::Connection(_)))));
            request.cancelled().await;
            assert!(env.now().since(start) < limit, "{:?}", env.now().since(start));
            cluster.control.heal_network();
            node.call(&client, CONTROL, &[]).await.unwrap();
        });
    }
}

#[test]
fn reconnection_backs_off_with_jitter_and_tries_every_address() {
    run(async |cluster, env| {
        let (server, node) = (cluster.node(1).echoing(BULK), cluster.node(2));
        let listener = env.listen((env.node().ip(0), 1).into()).unwrap();
        let client = node.endpoint.client(server.id, &[listener.local_addr()], Required);
        let mut times = Vec::new();
        while times.len() < 20 {
            drop(listener.accept().await);
            times.push(env.now());
        }
        let gaps: Vec<_> = times.windows(2).map(|pair| pair[1].since(pair[0])).collect();
        let (min, max) = (*gaps[7..].iter().min().unwrap(), *gaps[7..].iter().max().unwrap());
        assert!(gaps[0] < ms(15) && min >= ms(500) && max < ms(1005) && max - min > ms(100), "{gaps:?}");
        // The listener now accepts nothing, so the first address times out.
        client.set_addresses(&[listener.local_addr(), server.address_on(1)]);
        assert_eq!(client.connected().await.address, server.address_on(1));
    });
}

#[test]
fn a_client_has_a_connection_only_while_it_is_used() {
    run(async |cluster, env| {
        let (node, server) = (cluster.node(1), cluster.node(2).echoing(BULK));
        let (client, timeout) = (node.client(&server, Required), config().unused_timeout);
        let connections = || cluster.control.connection_count(server.env.node());
        for _ in 0..2 {
            assert!(node.call(&client, BULK, &[]).await.is_ok());
            sleep(&env, timeout - ms(1_000)).await;
            assert_eq!(connections(), 1);
            sleep(&env, ms(2_000)).await;
            assert_eq!((connections(), client.status()), (0, None));
        }

        let unanswered = client.call(node.outgoing(CONTROL, &[], 3 * timeout), ReplySpace::UpTo(0));
        sleep(&env, 2 * timeout).await;
        echo(server.endpoint.receive(CONTROL).await);
        assert!(unanswered.await.is_ok(), "a call in progress keeps its connection");
    });
}

#[test]
fn a_client_fails_over_to_another_network() {
    run(async |cluster, env| {
        let (server, node) = (cluster.node(1), cluster.node(2));
        let client = node.endpoint.client(server.id, &[0, 1].map(|path| server.address_on(path)), Required);
        assert_eq!(client.connected().await.address, server.address_on(0));
        cluster.control.set_path_down(server.env.node(), node.env.node(), Some(0), true);
        sleep(&env, ms(2300)).await;
        assert_eq!(client.status().unwrap().unwrap().address, server.address_on(1));
    });
}

#[test]
fn plaintext_needs_both_sides_and_reaches_only_services_that_allow_it() {
    run(async |cluster, _| {
        let (server, node) = (cluster.node(1).echoing(CONTROL), cluster.node(2));
        let client = node.client(&server, Optional);
        assert_eq!(
            node.call(&client, CONTROL, &[]).await.unwrap_err(),
            NotSent(Cause::UnknownService(CONTROL))
        );
        let strict = Config { services: config().services.split_off(1), ..config() };
        let strict = cluster.start(cluster.machine(), &cluster.identity(3), strict);
        assert!(node.client(&strict, Optional).connected().await.is_encrypted);
    });
}

#[test]
fn versions_are_negotiated() {
    run(async |cluster, _| {
        let start = |id, versions| {
            cluster.start(cluster.machine(), &cluster.identity(id), Config { versions, ..config() })
        };
        let (old, middle, new) = (start(1, 1..=2), start(2, 1..=3), start(3, 3..=4));
        assert_eq!(middle.client(&old, Required).connected().await.version, 2);
        assert_eq!(middle.client(&new, Required).connected().await.version, 3);
        let refused = ConnectionError::Refused(Refusal::Version { min: 1, max: 2 });
        let client = new.client(&old, Required);
        assert_eq!(new.call(&client, BULK, &[]).await.unwrap_err(), NotSent(Cause::Connection(refused)));
    });
}

#[test]
fn a_closed_endpoint_serves_nothing() {
    run(async |cluster, env| {
        let (server, node) = (cluster.node(1), cluster.node(2));
        let client = node.client(&server, Required);
        let call = node.call(&client, BULK, &[]);
        sleep(&env, ms(50)).await;
        server.endpoint.close();
        let was_delivered = Rc::new(Cell::new(false));
        let (flag, endpoint) = (Rc::clone(&was_delivered), server.endpoint.clone());
        server.env.spawn(async move {
            endpoint.receive(BULK).await;
            flag.set(true);
        });
        assert!(call.await.is_err() && !was_delivered.get());
        let refused = NotSent(Cause::Connection(Refusal::Unavailable.into()));
        assert_eq!(node.call(&client, BULK, &[]).await.unwrap_err(), refused);
    });
}

#[test]
fn a_connection_that_names_a_reactor_is_handed_to_its_endpoint() {
    run(async |cluster, _| {
        let machine = cluster.control.node("machine", 2);
        let [control, data] = [0, 1].map(|reactor| {
            let env = cluster.control.env(machine, reactor);
            let (identity, directory) = (cluster.identity(1), cluster.directory.clone());
            let endpoint = ashlar_peer::Endpoint::new(env.clone(), &identity, directory, config());
            Node { id: identity.credentials().node, env, endpoint }.echoing(BULK)
        });
        let (server, receiver) = (control.endpoint.clone(), data.clone());
        let listener = control.env.listen(control.address_on(0)).unwrap();
        let hand_over = move |destination, stream: ashlar_sim::SimStream| {
            if destination == Destination::Reactor(513) {
                receiver.endpoint.accept(receiver.env.adopt(stream.release()).unwrap());
            }
        };
        control.env.spawn(async move { server.serve_or_hand_over(listener, hand_over).await });

        let node = cluster.node(2);
        let client = |to| node.endpoint.client_of(control.id, to, &[control.address_on(0)], Required);
        let connections = || [&control, &data].map(|server| server.endpoint.stats().connections);
        assert!(matches!(node.call(&client(Destination::Devices), BULK, &[]).await, Err(NotSent(_))));
        let (handed, plain) = (client(Destination::Reactor(513)), node.client(&control, Required));
        node.call(&handed, BULK, &[]).await.unwrap();
        node.call(&plain, BULK, &[]).await.unwrap();
        assert_eq!(connections(), [1, 1]);
    });
}
