//! Conformance checks for `Net`, `Listener` and `Stream`.

use std::future::poll_fn;
use std::io::{IoSlice, IoSliceMut};
use std::net::SocketAddr;
use std::task::Poll;
use std::time::Duration;

use ashlar_env::net::NetError;
use ashlar_env::timeout::within;
use ashlar_env::{Env, Listener, Stream};

use super::{Signal, fill, first_difference, join_all, receive, send_all, sleep};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Runs all network checks on `address`, which must be a local address with port 0.
pub async fn all<E: Env>(env: E, address: SocketAddr) {
    assert_eq!(address.port(), 0, "the suite picks free ports");
    addresses_are_reported(&env, address).await;
    an_address_in_use_is_refused(&env, address);
    connecting_without_a_listener_is_refused(&env, address).await;
    bytes_arrive_unchanged_both_ways(&env, address).await;
    many_slices_are_one_stream(&env, address).await;
    shutdown_delivers_pending_data_then_eof(&env, address).await;
    drop_delivers_pending_data_then_eof(&env, address).await;
    a_writer_waits_for_a_reader_that_stops(&env, address).await;
    a_send_fails_after_the_peer_closes(&env, address).await;
    an_accepted_connection_may_be_dropped(&env, address).await;
    a_dropped_accept_loses_no_connection(&env, address).await;
}

fn must_be_send<T: Send>(value: T) -> T {
    value
}

/// Returns both ends of a local connection: the connecting side and the accepting side.
async fn pair<E: Env>(env: &E, address: SocketAddr) -> (E::Stream, E::Stream) {
    let listener = env.listen(address).expect("a free port");
    let to = listener.local_addr();
    let both = within(env, TIMEOUT, join_two(env.connect(to), listener.accept())).await;
    let (client, accepted) = both.expect("connecting timed out");
    let (accepted, peer) = accepted.expect("a connection");
    let client = client.expect("a connection");
    let server = env.adopt(must_be_send(accepted)).expect("a reactor adopts what it accepted");
    assert_eq!(peer, server.peer_addr(), "accept and the stream report different peers");
    (client, server)
}

async fn join_two<A: Future, B: Future>(a: A, b: B) -> (A::Output, B::Output) {
    let (mut a, mut b) = (Box::pin(a), Box::pin(b));
    let (mut x, mut y) = (None, None);
    poll_fn(move |cx| {
        if x.is_none()
            && let Poll::Ready(value) = a.as_mut().poll(cx)
        {
            x = Some(value);
        }
        if y.is_none()
            && let Poll::Ready(value) = b.as_mut().poll(cx)
        {
            y = Some(value);
        }
        match (x.take(), y.take()) {
            (Some(x), Some(y)) => Poll::Ready((x, y)),
            (left, right) => {
                (x, y) = (left, right);
                Poll::Pending
            }
        }
    })
    .await
}

async fn addresses_are_reported<E: Env>(env: &E, address: SocketAddr) {
    let listener = env.listen(address).expect("a free port");
    assert_ne!(listener.local_addr().port(), 0, "binding port 0 must assign a port");
    drop(listener);
    let (client, server) = pair(env, address).await;
    assert_eq!(client.peer_addr(), server.local_addr());
    assert_eq!(client.local_addr(), server.peer_addr());
}

fn an_address_in_use_is_refused<E: Env>(env: &E, address: SocketAddr) {
    let listener = env.listen(address).expect("a free port");
    let again = env.listen(listener.local_addr());
    assert!(matches!(again, Err(NetError::CannotListen(_))), "the same address was bound twice");
    drop(listener);
    let foreign = env.listen(SocketAddr::from(([192, 0, 2, 1], 0)));
    assert!(matches!(foreign, Err(NetError::CannotListen(_))), "an address of another machine was bound");
}

async fn connecting_without_a_listener_is_refused<E: Env>(env: &E, address: SocketAddr) {
    let listener = env.listen(address).expect("a free port");
    let gone = listener.local_addr();
    drop(listener);
    let refused =
        within(env, TIMEOUT, env.connect(gone)).await.expect("the connection attempt did not fail in time");
    assert!(matches!(refused, Err(NetError::Unreachable(_))), "connected without a listener");
}

async fn bytes_arrive_unchanged_both_ways<E: Env>(env: &E, address: SocketAddr) {
    const BYTES: usize = 300_000;
    let (client, server) = pair(env, address).await;
    let (mut up, mut down) = (vec![0; BYTES], vec![0; BYTES]);
    fill(1, 0, &mut up);
    fill(2, 0, &mut down);
    let (mut up_got, mut down_got) = (vec![0; BYTES], vec![0; BYTES]);
    let sends = join_two(send_all(&client, &up), send_all(&server, &down));
    let receives = join_two(receive(&server, &mut up_got), receive(&client, &mut down_got));
    let all =
        within(env, TIMEOUT, join_two(sends, receives)).await.expect("the bidirectional transfer timed out");
    assert_eq!(all, ((Ok(()), Ok(())), (Ok(BYTES), Ok(BYTES))));
    assert_eq!(first_difference(1, 0, &up_got), None, "a byte changed in transit");
    assert_eq!(first_difference(2, 0, &down_got), None, "a byte changed in transit");
}

async fn many_slices_are_one_stream<E: Env>(env: &E, address: SocketAddr) {
    let (client, server) = pair(env, address).await;
    let mut bytes = [0; 4000];
    fill(3, 0, &mut bytes);
    let send = async {
        let mut sent = 0;
        while sent < bytes.len() {
            let rest = &bytes[sent..];
            let (a, b) = rest.split_at(rest.len() / 3);
            let slices = [IoSlice::new(a), IoSlice::new(&[]), IoSlice::new(b)];
            sent += poll_fn(|cx| client.poll_send(cx, &slices)).await.expect("a send");
        }
    };
    let mut got = Vec::new();
    let receive = async {
        while got.len() < bytes.len() {
            let (mut a, mut b) = ([0; 7], [0; 1000]);
            let count = poll_fn(|cx| {
                server.poll_recv(
                    cx,
                    &mut [IoSliceMut::new(&mut a), IoSliceMut::new(&mut []), IoSliceMut::new(&mut b)],
                )
            })
            .await
            .expect("a receive");
            assert!(count > 0, "premature end of stream");
            got.extend_from_slice(&a[..count.min(7)]);
            got.extend_from_slice(&b[..count.saturating_sub(7)]);
        }
    };
    within(env, TIMEOUT, join_two(send, receive)).await.expect("the transfer timed out");
    assert_eq!(first_difference(3, 0, &got), None, "slices were filled out of order");
    let nothing = poll_fn(|cx| client.poll_send(cx, &[])).await;
    assert_eq!(nothing, Ok(0), "an empty send");
    let nothing = poll_fn(|cx| server.poll_recv(cx, &mut [])).await;
    assert_eq!(nothing, Ok(0), "an empty receive");
}

async fn shutdown_delivers_pending_data_then_eof<E: Env>(env: &E, address: SocketAddr) {
    let (client, server) = pair(env, address).await;
    send_all(&client, b"the rest").await.expect("a send");
    client.shutdown();
    let mut got = [0; 64];
    let count = within(env, TIMEOUT, receive(&server, &mut got)).await.expect("EOF did not arrive in time");
    assert_eq!(count, Ok(8), "data sent before a shutdown must arrive before EOF");
    assert_eq!(&got[..8], b"the rest");
    let after = within(env, TIMEOUT, send_all(&client, b"more")).await.expect("an answer");
    assert!(after.is_err(), "a send after a shutdown");
    let mut byte = [0];
    let after = within(env, TIMEOUT, receive(&client, &mut byte)).await.expect("an answer");
    assert!(matches!(after, Ok(0) | Err(_)), "a receive after a shutdown");
}

async fn drop_delivers_pending_data_then_eof<E: Env>(env: &E, address: SocketAddr) {
    let (client, server) = pair(env, address).await;
    send_all(&client, b"the rest").await.expect("a send");
    drop(client);
    let mut got = [0; 64];
    let count = within(env, TIMEOUT, receive(&server, &mut got)).await.expect("EOF did not arrive in time");
    assert_eq!(count, Ok(8), "data sent before a close must arrive before EOF");
}

async fn a_writer_waits_for_a_reader_that_stops<E: Env>(env: &E, address: SocketAddr) {
    let (client, server) = pair(env, address).await;
    let chunk = vec![5; 65_536];
    let mut sent = 0_usize;
    // Kernels buffer a few MiB at most.
    while sent < 64 << 20 {
        let more = within(
            env,
            Duration::from_millis(50),
            poll_fn(|cx| client.poll_send(cx, &[IoSlice::new(&chunk)])),
        );
        match more.await {
            Some(count) => sent += count.expect("a send"),
            None => break,
        }
    }
    assert!(sent < 64 << 20, "64 MiB were accepted although the peer does not read");
    let mut got = vec![0; sent];
    let drained = join_two(receive(&server, &mut got), send_all(&client, b"x"));
    let (count, more) = within(env, TIMEOUT, drained).await.expect("the writer is woken");
    assert_eq!((count, more), (Ok(sent), Ok(())));
}

async fn a_send_fails_after_the_peer_closes<E: Env>(env: &E, address: SocketAddr) {
    let (client, server) = pair(env, address).await;
    drop(server);
    let write = async {
        loop {
            if let Err(error) = send_all(&client, &[0; 1000]).await {
                return error;
            }
            sleep(env, Duration::from_millis(1)).await;
        }
    };
    let error = within(env, TIMEOUT, write).await.expect("the writer got no error in time");
    assert_eq!(error, NetError::Reset);
}

async fn an_accepted_connection_may_be_dropped<E: Env>(env: &E, address: SocketAddr) {
    let listener = env.listen(address).expect("a free port");
    let to = listener.local_addr();
    let (client, accepted) =
        within(env, TIMEOUT, join_two(env.connect(to), listener.accept())).await.expect("a connection");
    let client = client.expect("a connection");
    drop(accepted);
    let mut byte = [0];
    let end = within(env, TIMEOUT, receive(&client, &mut byte)).await.expect("EOF did not arrive in time");
    assert!(matches!(end, Ok(0) | Err(NetError::Reset)), "{end:?}");
}

async fn a_dropped_accept_loses_no_connection<E: Env>(env: &E, address: SocketAddr) {
    let listener = env.listen(address).expect("a free port");
    let to = listener.local_addr();
    let early = within(env, Duration::from_millis(5), listener.accept()).await;
    assert!(early.is_none(), "accept returned without a connection attempt");
    let connected = Signal::default();
    let connect = async {
        let streams = join_all((0..3).map(|_| env.connect(to))).await;
        connected.set();
        streams
    };
    let accept = async {
        connected.wait().await;
        let mut all = Vec::new();
        for _ in 0..3 {
            all.push(listener.accept().await.expect("a connection"));
        }
        all
    };
    let both = within(env, TIMEOUT, join_two(connect, accept)).await;
    let (streams, accepted) = both.expect("accepting 3 connections timed out");
    assert!(streams.iter().all(Result::is_ok));
    assert_eq!(accepted.len(), 3);
}
