//! Allocations, copies and system calls per call.

use ashlar_env::memcpy::{CopyPath, thread_copied_bytes};
use ashlar_env::{Instant, Listener, Net, Spawn};
use ashlar_peer::{Encryption, NodeId, Outgoing, ReplySpace, testing};
use ashlar_sim::script::{ADDRESS, ScriptEnv};

use crate::cluster::{BULK, pattern};

#[derive(Debug, PartialEq)]
struct Cost {
    allocations: u64,
    copied_bytes: u64,
    system_calls: u64,
}

/// Returns the cost of one call with `len` bytes each way, on both sides.
fn cost(encryption: Encryption, len: usize) -> Cost {
    const CALLS: u64 = 8;
    let env = ScriptEnv::no_alloc();
    let endpoint = testing::endpoint(env.clone());
    let (net, server) = (env.clone(), endpoint.clone());
    env.spawn(async move {
        let (accepted, _) = net.listen(ADDRESS).unwrap().accept().await.unwrap();
        server.accept(net.adopt(accepted).unwrap());
    });
    let (client, payload) = (endpoint.client(NodeId(1), &[ADDRESS], encryption), [pattern(1, len)]);
    let mut deadline = Instant(0);
    let mut calls = || {
        for _ in 0..CALLS {
            deadline.0 += 1000;
            let request = Outgoing { service: BULK, args: b"args", payload: &payload, deadline };
            let call = client.call(request, ReplySpace::UpTo(len));
            env.run(endpoint.receive(BULK)).reply(b"args", &payload);
            assert_eq!(env.run(call).unwrap().payload[0].len(), len);
        }
    };
    calls();
    let copied = || CopyPath::ALL.map(thread_copied_bytes).iter().sum::<u64>();
    let (before, timers, system_calls) = (copied(), env.timer_count(), env.system_calls());
    let allocations = allocation_counter::measure(calls).count_total;
    Cost {
        // A reactor's timer allocates.
        allocations: (allocations + env.timer_count() - timers).div_ceil(CALLS),
        copied_bytes: (copied() - before) / CALLS,
        system_calls: (env.system_calls() - system_calls).div_ceil(CALLS),
    }
}

#[test]
fn a_plaintext_call_allocates_nothing_and_copies_only_the_read_ahead() {
    let small = Cost { allocations: 0, copied_bytes: 2 * (4096 + 4), system_calls: 4 };
    assert_eq!(cost(Encryption::Optional, 4096), small);
    let large = Cost { allocations: 0, copied_bytes: 2 * 1024, system_calls: 6 };
    assert_eq!(cost(Encryption::Optional, 128 << 10), large);
    assert_eq!(cost(Encryption::Optional, 1 << 20), large);
}

#[test]
fn an_encrypted_call_allocates_only_in_rustls() {
    let Cost { allocations, copied_bytes, system_calls } = cost(Encryption::Required, 4096);
    assert!(allocations <= 10, "{allocations} allocations");
    assert_eq!((copied_bytes, system_calls), (2 * 4 * (24 + 4 + 4096), 4));
}
