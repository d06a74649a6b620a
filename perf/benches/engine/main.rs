//! Benchmarks of the storage engine on in-process reactors, without networking.
//!
//! `cargo bench --profile dist -p ashlar-perf --bench engine -- [MEASUREMENT] [option]...`, where MEASUREMENT names one of
//! the modules and defaults to `accesses`. `--test` runs all of them as smoke tests.

mod accesses;
mod device;
mod lanes;
mod overwrite;
mod plot;
mod reactors;
mod recovery;

use std::str::FromStr;

use ashlar_runtime::{Runtime, RuntimeConfig, usable_cores};

/// The remaining command-line arguments.
type Arguments = std::vec::IntoIter<String>;

type Measurement = fn(Arguments);

/// The benchmarks by name. The first is the default.
const MEASUREMENTS: [(&str, Measurement); 5] = [
    ("accesses", accesses::main),
    ("lanes", lanes::main),
    ("overwrite", overwrite::main),
    ("reactors", reactors::main),
    ("recovery", recovery::main),
];

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let is_test = arguments.iter().any(|argument| argument == "--test");
    let asked =
        MEASUREMENTS.iter().position(|(name, _)| arguments.first().is_some_and(|first| first == name));
    for (at, (_, main)) in MEASUREMENTS.iter().enumerate() {
        if is_test || at == asked.unwrap_or_default() {
            main(arguments.clone().into_iter());
        }
    }
}

/// Parses the next argument as an option's value.
fn value<T: FromStr>(arguments: &mut Arguments) -> T {
    arguments.next().and_then(|value| value.parse().ok()).expect("the option needs a value")
}

/// Starts one reactor on the last core, with `buffer_bytes` of buffers.
fn one_reactor(buffer_bytes: usize) -> Runtime<()> {
    let core = *usable_cores().last().expect("there is a core");
    let config = RuntimeConfig { cores: vec![core], buffer_bytes, ..RuntimeConfig::default() };
    Runtime::start(config).expect("a reactor starts")
}

/// Starts two reactors. Prints a note and returns `None` if there are fewer than two cores.
fn two_reactors<M: Send + 'static>() -> Option<Runtime<M>> {
    let mut cores = usable_cores();
    cores.truncate(2);
    if cores.len() < 2 {
        println!("skipped: needs two cores");
        return None;
    }
    let config = RuntimeConfig { cores, buffer_bytes: 128 << 20, ..RuntimeConfig::default() };
    Some(Runtime::start(config).expect("reactors start"))
}
