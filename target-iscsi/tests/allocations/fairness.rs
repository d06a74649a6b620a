//! A flood of commands on one connection must not delay another connection: each gets a bounded time slice.

use ashlar_sim::script::ScriptEnv;

use super::host::{Host, Kind};
use super::{BLOCKS, null, serve};
use crate::bytes::Digests;

/// The number of commands in the flood, all sent at once.
const FLOOD: usize = 128;
/// The maximum number of flood commands that may run ahead of another connection's command.
const BEFORE_OTHERS: usize = 16;
/// The size of each read in bytes.
const BYTES: usize = 4096;

#[test]
fn a_flood_is_served_in_time_slices() {
    let env = ScriptEnv::no_alloc();
    serve(&env, &null(&env));
    let [mut light, mut flood] =
        ["iqn.quiet", "iqn.flood"].map(|name| Host::log_in(&env, name, Digests::default()));
    let mut one = light.batch([(Kind::Read, 8)].into_iter(), BLOCKS);
    // Establish this connection as one with queue depth 1.
    (0..100).for_each(|_| light.run(&mut one));
    let mut batch = flood.batch((0..FLOOD).map(|_| (Kind::Read, 8)), BLOCKS);
    flood.send(&mut batch);
    let mut served = 0;
    while served < FLOOD {
        let before = light.received_bytes();
        light.send(&mut one);
        env.poll_tasks();
        assert!(light.received_bytes() >= before + BYTES, "the other connection is served during the flood");
        let now = flood.received_bytes() / BYTES;
        assert!(now - served <= BEFORE_OTHERS, "{} commands in one time slice", now - served);
        served = now;
    }
}
