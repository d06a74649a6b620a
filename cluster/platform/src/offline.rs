//! Read-only access to the devices of a stopped node.

use std::io;

use ashlar_engine::debug::{self, ControlState, DumpError, DumpTarget, StoreCheck};
use ashlar_runtime::{OpenDevice, ReactorEnv, Runtime, RuntimeConfig, Spin, usable_cores};

use crate::linux::Message;

/// Size of the reading reactor's buffer pool, in bytes.
const BUFFER_BYTES: usize = 16 << 20;

/// Verifies the store on `devices`, each given with a display name.
///
/// # Errors
/// No reactor could be started, or a device could not be attached to it.
pub fn check(devices: Vec<(String, OpenDevice)>, known: ControlState) -> io::Result<StoreCheck> {
    on_reactor(move |env| async move {
        let attached = devices.into_iter().map(|(name, device)| Ok((name, device.attach(&env)?)));
        Ok(ashlar_node::check_offline(&env, attached.collect::<io::Result<_>>()?, known).await)
    })
}

/// Formats an on-disk structure of `device` as text.
///
/// # Errors
/// The outer error is that of [`check`]. The inner one tells why the structure could not be read.
pub fn dump(device: OpenDevice, target: DumpTarget) -> io::Result<Result<String, DumpError>> {
    on_reactor(move |env| async move { Ok(debug::dump(&device.attach(&env)?, target).await) })
}

/// Runs `task` on a reactor of its own.
fn on_reactor<T: Send + 'static, F: Future<Output = io::Result<T>> + 'static>(
    task: impl FnOnce(ReactorEnv) -> F + Send + 'static,
) -> io::Result<T> {
    let config = RuntimeConfig {
        cores: vec![usable_cores().first().copied().unwrap_or(0)],
        spin: Spin::NEVER,
        buffer_bytes: BUFFER_BYTES,
        ..RuntimeConfig::default()
    };
    let runtime = Runtime::<Message>::start(config).map_err(io::Error::other)?;
    runtime.reactors()[0].call(move |env, _| task(env)).wait().map_err(io::Error::other)?
}
