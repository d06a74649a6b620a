//! `ashlar csi`.

use std::path::PathBuf;
use std::sync::Arc;

use ashlar_attach::{KeyKind, KeySeed};
use ashlar_csi::proto::Map;
use ashlar_csi::{Controller, DEFAULT_PREFIX, Machine, Node, NodeSettings};
use clap::{Args, ValueEnum};

use super::Global;
use super::attach::{HostArgs, run_driver, start_log};
use super::error::CliError;
use super::share::ShareArgs;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Mode {
    All,
    Controller,
    Node,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum HostKeys {
    None,
    Dhchap,
    Tls,
}

#[derive(Args, Debug)]
pub(super) struct Csi {
    /// Socket to listen on: a path, or unix://PATH
    #[arg(long, env = "CSI_ENDPOINT", hide_env_values = true, value_name = "SOCKET", value_parser = endpoint)]
    endpoint: PathBuf,
    /// The services to provide; the controller needs an operator token, and the node service root and a viewer token
    #[arg(long, value_enum, default_value = "all")]
    mode: Mode,
    /// Directory with the identity of this machine
    #[arg(long, default_value = "/var/lib/ashlar-csi", value_name = "DIR")]
    state_dir: PathBuf,
    /// Prepend this to the names of new volumes; orchestrators that share a cluster need different prefixes
    #[arg(long, env = "ASHLAR_PREFIX", hide_env_values = true, default_value = DEFAULT_PREFIX)]
    prefix: String,
    /// As the controller, give each machine an NVMe key of its own
    #[arg(long, env = "ASHLAR_HOST_KEYS", hide_env_values = true, value_enum, default_value = "none")]
    #[arg(value_name = "KIND", requires_ifs = [("dhchap", "key_seed_file"), ("tls", "key_seed_file")])]
    host_keys: HostKeys,
    /// File with at least 32 random characters, from which all controllers derive these keys
    #[arg(long, env = "ASHLAR_KEY_SEED_FILE", hide_env_values = true, value_name = "FILE")]
    key_seed_file: Option<PathBuf>,
    /// The node that gets the first replica of volumes created for this machine; ignored if there is none
    #[arg(long)]
    node: Option<String>,
    /// Topology segment of this machine; the controller restricts volumes to machines that have its own
    #[arg(long, value_name = "KEY=VALUE", value_parser = segment)]
    topology: Vec<(String, String)>,
    /// Mount each volume directly at its only target path, as Docker Swarm requires
    #[arg(long)]
    no_staging: bool,
    #[command(flatten)]
    host: HostArgs,
    #[command(flatten)]
    share: ShareArgs,
}

impl Csi {
    pub fn run(self, global: &Global) -> Result<(), CliError> {
        start_log("info");
        let cluster = global.cluster().learning_addresses();
        let segments = Map::from_iter(self.topology);
        let kind = match self.host_keys {
            HostKeys::None => None,
            HostKeys::Dhchap => Some(KeyKind::Dhchap),
            HostKeys::Tls => Some(KeyKind::Tls),
        };
        let mut controller = None;
        let mut node = None;
        if self.mode != Mode::Node {
            let service = Controller::new(cluster.clone(), self.prefix, segments.clone());
            controller = Some(match kind.zip(self.key_seed_file) {
                Some((kind, path)) => service.with_host_keys(kind, KeySeed::read(&path)?),
                None => service,
            });
        }
        if self.mode != Mode::Controller {
            let name = self.host.id(&self.state_dir)?;
            let seed = KeySeed::load(&self.state_dir)?;
            let machine = Machine { id: seed.node_id(&name), seed, keys: self.host.keys(&self.state_dir) };
            let host = Arc::new(self.host.host_as(machine.id.host(), &self.state_dir));
            let settings = NodeSettings {
                transport: self.host.transport,
                storage_node: self.node,
                segments,
                no_staging: self.no_staging,
            };
            let shares =
                self.share.shares(cluster.clone(), host.clone(), self.host.transport, &self.state_dir)?;
            node = Some(Arc::new(Node::new(cluster, host, machine, shares, settings)));
        }
        run_driver(&self.endpoint, |listener, stop| {
            ashlar_csi::serve(controller, node, listener, async move { _ = stop.recv().await })
        })
    }
}

fn endpoint(text: &str) -> Result<PathBuf, &'static str> {
    match text.strip_prefix("unix://").or(text.strip_prefix("unix:")).unwrap_or(text) {
        "" => Err("the path is empty"),
        path if path.contains("://") => {
            Err("only Unix sockets are supported, because CSI has no authentication")
        }
        path => Ok(path.into()),
    }
}

fn segment(text: &str) -> Result<(String, String), &'static str> {
    let pair = text.split_once('=').filter(|(key, value)| !key.is_empty() && !value.is_empty());
    pair.map(|(key, value)| (key.to_owned(), value.to_owned())).ok_or("expected KEY=VALUE")
}
