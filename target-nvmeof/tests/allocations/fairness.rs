//! Fairness: time slices are bounded, so a flood of commands on one connection does not starve another.

use ashlar_nvmeof::wire::sqe::io;
use ashlar_sim::script::ScriptEnv;

use super::host::Host;
use super::{BLOCKS, null, serve};
use crate::bytes::Digests;

/// Number of commands in the flood, all submitted at once.
const FLOOD: u16 = 128;
/// Maximum number of flood commands served ahead of another connection's command.
const BEFORE_OTHERS: usize = 16;
/// I/O size in bytes.
const BYTES: usize = 4096;

#[test]
fn a_flood_is_served_in_time_slices() {
    let env = ScriptEnv::no_alloc();
    serve(&env, &null(&env));
    let [mut light, flood] = [(); 2].map(|()| Host::connect(&env, Digests::NONE, FLOOD + 1));
    let mut one = light.batch([(io::READ, 8)].into_iter(), BLOCKS);
    // Establish this connection as one that runs at queue depth 1.
    (0..100).for_each(|_| light.run(&mut one));
    let batch = flood.batch((0..FLOOD).map(|_| (io::READ, 8)), BLOCKS);
    flood.send(&batch);
    let mut served = 0;
    while served < usize::from(FLOOD) {
        let before = light.received_bytes();
        light.send(&one);
        env.poll_tasks();
        assert!(light.received_bytes() >= before + BYTES, "the other connection is served during the flood");
        let now = flood.received_bytes() / BYTES;
        assert!(now - served <= BEFORE_OTHERS, "{} commands in one time slice", now - served);
        served = now;
    }
}
