//! Tests of the network model: each fault occurs, and only when it is enabled.

use std::cell::Cell;
use std::future::poll_fn;
use std::io::IoSlice;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::net::NetError;
use ashlar_env::timeout::within;
use ashlar_env::{Clock, Listener, Net, Stream};
use ashlar_sim::conformance::{Signal, fill, first_difference, receive, send_all, sleep};
use ashlar_sim::{Control, Crash, LinkFault, NodeId, Profile, Rate, Sim, SimEnv, SimStream};

const PORT: u16 = 4420;

fn address(node: NodeId) -> SocketAddr {
    SocketAddr::new(node.ip(0), PORT)
}

/// Accepts connections in a loop and spawns `serve` for each.
async fn serve_each<F: Future<Output = ()> + 'static>(env: SimEnv, serve: impl Fn(SimEnv, SimStream) -> F) {
    let listener = env.listen(([0, 0, 0, 0], PORT).into()).expect("the port is free");
    loop {
        let (accepted, _) = listener.accept().await.expect("accept");
        if let Ok(stream) = env.adopt(accepted) {
            ashlar_env::Spawn::spawn(&env, serve(env.clone(), stream));
        }
    }
}

/// Receives and discards data until the stream ends.
async fn drain(_: SimEnv, stream: SimStream) {
    let mut buf = [0; 4096];
    while let Ok(1..) = receive(&stream, &mut buf).await {}
}

/// Holds a connection and never reads.
async fn ignore(env: SimEnv, stream: SimStream) {
    sleep(&env, Duration::from_secs(100_000)).await;
    drop(stream);
}

struct Fixture {
    sim: Sim,
    server: NodeId,
    host: NodeId,
    control: Control,
}

fn fixture(seed: u64, change: impl FnOnce(&mut Profile)) -> Fixture {
    let mut profile = Profile::fault_free();
    change(&mut profile);
    let sim = Sim::new(seed, profile);
    let (server, host) = (sim.node("server", 1), sim.node("host", 1));
    let control = sim.control();
    Fixture { sim, server, host, control }
}

fn run(sim: &Sim) {
    if let Err(failure) = sim.run() {
        panic!("{failure}");
    }
}

/// Sends until the stream fails. Returns the error and the number of bytes accepted.
async fn send_until_error(stream: &SimStream) -> (NetError, usize) {
    let mut sent = 0;
    loop {
        match poll_fn(|cx| stream.poll_send(cx, &[IoSlice::new(&[7; 1000])])).await {
            Ok(count) => sent += count,
            Err(error) => return (error, sent),
        }
    }
}

#[test]
fn resets_occur_in_mid_stream() {
    for seed in 0..20 {
        let bed = fixture(seed, |profile| profile.net.reset = Rate::percent(1));
        let to = address(bed.server);
        bed.sim.spawn_on(bed.server, 0, |env| serve_each(env, drain));
        bed.sim.goal_on(bed.host, 0, move |env| async move {
            let stream = env.connect(to).await.expect("a connection");
            assert_eq!(send_until_error(&stream).await.0, NetError::Reset);
        });
        run(&bed.sim);
        assert!(bed.sim.marks().count("net: reset in mid-stream") > 0);
    }
}

#[test]
fn a_crawling_link_takes_few_steps_per_segment() {
    const SEGMENTS: usize = 1000;
    let bed = fixture(0, |_| {});
    let to = address(bed.server);
    bed.control.set_link_fault(bed.host, bed.server, Some(LinkFault::Crawls { bytes_per_second: 100 }));
    bed.sim.spawn_on(bed.server, 0, |env| serve_each(env, drain));
    bed.sim.goal_on(bed.host, 0, move |env| async move {
        let stream = env.connect(to).await.expect("a connection");
        for _ in 0..SEGMENTS {
            poll_fn(|cx| stream.poll_send(cx, &[IoSlice::new(&[7])])).await.expect("one byte is sent");
        }
        sleep(&env, Duration::from_secs(20)).await;
    });
    let steps = bed.sim.run().unwrap_or_else(|failure| panic!("{failure}")).steps as usize;
    assert!((SEGMENTS..10 * SEGMENTS).contains(&steps), "{steps} steps");
}

#[test]
fn the_connections_of_a_node_share_its_link() {
    for is_sender in [false, true] {
        let bed = fixture(0, |_| {});
        let (to, control, server) = (address(bed.server), bed.control.clone(), bed.server);
        control.limit_link(server, 1_000_000_000);
        control.limit_link(if is_sender { bed.host } else { server }, 100_000);
        bed.sim.spawn_on(bed.server, 0, |env| serve_each(env, drain));
        bed.sim.goal_on(bed.host, 0, move |env| async move {
            let mut streams = Vec::new();
            for _ in 0..2 {
                let stream = env.connect(to).await.expect("a connection");
                let mut rest = &[7; 100_000][..];
                while !rest.is_empty() {
                    let sent = poll_fn(|cx| stream.poll_send(cx, &[IoSlice::new(rest)])).await;
                    rest = &rest[sent.expect("the window has room")..];
                }
                streams.push(stream);
            }
            sleep(&env, Duration::from_secs(1)).await;
            // The turns that have begun count as received.
            assert!((100_000..=135_000).contains(&control.received_bytes(server)));
            sleep(&env, Duration::from_secs(1)).await;
            assert_eq!(control.received_bytes(server), 200_000);
        });
        bed.sim.run().unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn packet_loss_delays_but_does_not_corrupt_data() {
    for seed in 0..10 {
        let bed = fixture(seed, |profile| {
            profile.net.loss = Rate::percent(20);
            profile.net.split = Rate::percent(50);
            profile.net.partial = Rate::percent(50);
        });
        let to = address(bed.server);
        let done = Signal::default();
        let signal = done.clone();
        bed.sim.spawn_on(bed.server, 0, |env| {
            serve_each(env, move |_, stream| {
                let signal = signal.clone();
                async move {
                    let mut got = vec![0; 20_000];
                    assert_eq!(receive(&stream, &mut got).await, Ok(20_000));
                    assert_eq!(first_difference(9, 0, &got), None);
                    signal.set();
                }
            })
        });
        bed.sim.goal_on(bed.host, 0, move |env| async move {
            let stream = loop {
                match env.connect(to).await {
                    Ok(stream) => break stream,
                    Err(error) => assert!(matches!(error, NetError::Unreachable(_))),
                }
            };
            let mut bytes = vec![0; 20_000];
            fill(9, 0, &mut bytes);
            for chunk in bytes.chunks(500) {
                send_all(&stream, chunk).await.expect("a send");
            }
            done.wait().await;
        });
        run(&bed.sim);
        assert!(bed.sim.time().0 > 200_000_000, "seed {seed}: nothing was retransmitted");
    }
}

#[test]
fn a_refused_connection_reports_the_reason() {
    let bed = fixture(1, |profile| profile.net.refuse = Rate::ALWAYS);
    let to = address(bed.server);
    bed.sim.spawn_on(bed.server, 0, |env| serve_each(env, drain));
    bed.sim.goal_on(bed.host, 0, move |env| async move {
        assert!(matches!(env.connect(to).await, Err(NetError::Unreachable(why)) if why.contains("refused")));
        let nowhere = env.connect(([203, 0, 113, 1], 1).into()).await;
        assert!(matches!(nowhere, Err(NetError::Unreachable(why)) if why.contains("route")));
    });
    run(&bed.sim);
}

#[test]
fn a_partition_blocks_all_traffic_until_a_timeout() {
    let bed = fixture(2, |_| ());
    let (to, control) = (address(bed.server), bed.control.clone());
    let (server, host) = (bed.server, bed.host);
    bed.sim.spawn_on(bed.server, 0, |env| serve_each(env, drain));
    bed.sim.goal_on(bed.host, 0, move |env| async move {
        let stream = env.connect(to).await.expect("a connection");
        control.set_partition(host, server, true);
        let start = env.true_time();
        let refused = env.connect(to).await;
        assert!(matches!(refused, Err(NetError::Unreachable(why)) if why.contains("no answer")));
        send_all(&stream, b"sent into the partition").await.expect("the data fits in the window");
        let mut byte = [0];
        assert_eq!(receive(&stream, &mut byte).await, Err(NetError::Reset));
        assert!(env.true_time().since(start) > Duration::from_secs(60));
        control.set_partition(host, server, false);
        env.connect(to).await.expect("a connection after the partition");
    });
    run(&bed.sim);
}

#[test]
fn a_healed_partition_loses_nothing() {
    let bed = fixture(3, |_| ());
    let (to, control) = (address(bed.server), bed.control.clone());
    let (server, host) = (bed.server, bed.host);
    let got = Rc::new(Cell::new(0));
    let seen = Rc::clone(&got);
    bed.sim.spawn_on(bed.server, 0, |env| {
        serve_each(env, move |_, stream| {
            let seen = Rc::clone(&seen);
            async move {
                let mut bytes = [0; 1000];
                assert_eq!(receive(&stream, &mut bytes).await, Ok(1000));
                assert_eq!(first_difference(4, 0, &bytes), None);
                seen.set(seen.get() + 1);
            }
        })
    });
    bed.sim.goal_on(bed.host, 0, move |env| async move {
        let stream = env.connect(to).await.expect("a connection");
        let mut bytes = [0; 1000];
        fill(4, 0, &mut bytes);
        send_all(&stream, &bytes[..400]).await.expect("a send");
        control.set_path_down(host, server, Some(0), true);
        send_all(&stream, &bytes[400..]).await.expect("a send");
        sleep(&env, Duration::from_secs(20)).await;
        assert_eq!(got.get(), 0, "bytes crossed a partition");
        control.set_path_down(host, server, Some(0), false);
        sleep(&env, Duration::from_secs(20)).await;
        assert_eq!(got.get(), 1);
    });
    run(&bed.sim);
}

#[test]
fn a_powered_off_host_is_unresponsive_until_it_restarts() {
    for (how, silent) in [(Crash::Power, true), (Crash::Process, false)] {
        let bed = fixture(4, |_| ());
        let (to, control, server) = (address(bed.server), bed.control.clone(), bed.server);
        bed.sim.spawn_on(bed.server, 0, |env| serve_each(env, ignore));
        bed.sim.goal_on(bed.host, 0, move |env| async move {
            let stream = env.connect(to).await.expect("a connection");
            sleep(&env, Duration::from_millis(10)).await;
            control.crash(server, how);
            let mut byte = [0];
            let received = within(&env, Duration::from_secs(5), receive(&stream, &mut byte)).await;
            assert_eq!(received.is_none(), silent, "{how:?}: {received:?}");
            control.restart(server);
            if silent {
                let (error, _) = send_until_error(&stream).await;
                assert_eq!(error, NetError::Reset, "a restarted node resets old connections");
            }
            let refused = env.connect(to).await;
            assert!(refused.is_err(), "no listener exists after a restart");
        });
        run(&bed.sim);
        assert_eq!(bed.sim.connection_count(bed.server), 0);
    }
}

#[test]
fn a_half_closed_connection_works_in_the_other_direction() {
    let bed = fixture(5, |_| ());
    let to = address(bed.server);
    bed.sim.spawn_on(bed.server, 0, |env| {
        serve_each(env, |_, stream| async move {
            let mut buf = [0; 64];
            let count = receive(&stream, &mut buf).await.expect("a request");
            send_all(&stream, &buf[..count]).await.expect("a response after the half-close");
        })
    });
    bed.sim.goal_on(bed.host, 0, move |env| async move {
        let stream = env.connect(to).await.expect("a connection");
        send_all(&stream, b"question").await.expect("a send");
        stream.finish_sending();
        let mut buf = [0; 64];
        assert_eq!(receive(&stream, &mut buf).await, Ok(8));
        assert_eq!(&buf[..8], b"question");
    });
    run(&bed.sim);
}

#[test]
fn a_full_backlog_makes_hosts_wait() {
    let bed = fixture(6, |profile| profile.net.backlog = 1);
    let to = address(bed.server);
    let open = Signal::default();
    let gate = open.clone();
    bed.sim.spawn_on(bed.server, 0, |env| async move {
        let listener = env.listen(to).expect("the port is free");
        gate.wait().await;
        loop {
            let _ = listener.accept().await;
        }
    });
    let connected = Rc::new(Cell::new(0));
    for _ in 0..4 {
        let count = Rc::clone(&connected);
        bed.sim.goal_on(bed.host, 0, move |env| async move {
            env.connect(to).await.expect("the connection eventually succeeds");
            count.set(count.get() + 1);
        });
    }
    bed.sim.goal_on(bed.host, 0, move |env| async move {
        sleep(&env, Duration::from_millis(500)).await;
        assert_eq!(connected.get(), 1, "more connections than the backlog holds");
        open.set();
    });
    run(&bed.sim);
    assert!(bed.sim.marks().count("net: backlog full") >= 3);
}

#[test]
fn a_stall_delays_one_direction() {
    let bed = fixture(7, |profile| {
        profile.net.stall = Rate::ALWAYS;
        profile.net.stall_max = Duration::from_secs(10);
    });
    let (to, control) = (address(bed.server), bed.control.clone());
    bed.sim.spawn_on(bed.server, 0, |env| {
        serve_each(env, |_, stream| async move {
            let mut byte = [0];
            let _ = receive(&stream, &mut byte).await;
            let _ = send_all(&stream, &byte).await;
        })
    });
    bed.sim.goal_on(bed.host, 0, move |env| async move {
        let stream = env.connect(to).await.expect("a connection");
        let start = env.now();
        send_all(&stream, b"x").await.expect("a send");
        let mut byte = [0];
        assert_eq!(receive(&stream, &mut byte).await, Ok(1));
        assert!(env.now().since(start) > Duration::from_millis(100), "two stalls went unnoticed");
        control.heal_network();
        let stream = env.connect(to).await.expect("a connection");
        let start = env.now();
        send_all(&stream, b"x").await.expect("a send");
        assert_eq!(receive(&stream, &mut byte).await, Ok(1));
        assert!(env.now().since(start) < Duration::from_millis(100), "a healed network stalls");
    });
    run(&bed.sim);
}
