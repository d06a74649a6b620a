//! The workload and the faults of [`crate::replication::replicas`], with encoding and conversions. Every audit
//! recomputes the parity of all stripes.

use ashlar_engine::stripe::Code;
use ashlar_sim::{Failure, Marks};

use crate::harness::world::{World, on_reactor};
use crate::replication::replicas::run_with;
use crate::seeds::seeds;

/// Runs one seed with `codes`, which have the same number of parity shards.
fn run(
    seed: u64,
    devices: usize,
    codes: &[(u8, u8)],
    is_buggy: bool,
    marks: &mut Marks,
) -> Result<(), Failure> {
    let configure = |world: &mut World| {
        world.codes = codes.iter().map(|(data, parity)| Code::new(*data, *parity).unwrap()).collect();
        world.code.set(Some(world.codes[0]));
        world.replicas = world.codes[0].parity() + 1;
        world.config.planted.free_before_parity = is_buggy;
    };
    on_reactor(u16::from(seed % 4 == 3), || run_with(seed, devices, marks, configure))
}

fn all(devices: usize, codes: &[(u8, u8)]) {
    let (seeds, mut marks) = (seeds(2..4), Marks::default());
    for seed in seeds.clone() {
        run(seed, devices, codes, false, &mut marks).unwrap_or_else(|failure| panic!("{failure}"));
    }
    if seeds.end - seeds.start >= 20 {
        assert_eq!(marks.missing(&["stripes were outdated", "stripes were degraded"]), [""; 0]);
    }
}

#[test]
fn single_parity_on_four_devices() {
    all(4, &[(2, 1), (3, 1)]);
}

#[test]
fn double_parity_on_six_devices() {
    all(6, &[(4, 2), (2, 2)]);
}

#[test]
fn replicas_deleted_before_parity_is_durable_are_detected() {
    assert!((0..4).any(|seed| run(seed, 3, &[(2, 1)], true, &mut Marks::default()).is_err()));
}
