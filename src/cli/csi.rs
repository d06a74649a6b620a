//! `ashlar csi`.

use std::path::PathBuf;
use std::sync::Arc;

use ashlar_csi::proto::Map;
use ashlar_csi::{Controller, Node, NodeSettings};
use clap::{Args, ValueEnum};

use super::Global;
use super::attach::{HostArgs, run_driver};
use super::error::CliError;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Mode {
    All,
    Controller,
    Node,
}

#[derive(Args, Debug)]
pub(super) struct Csi {
    /// Socket to listen on: a path, or unix://PATH
    #[arg(long, env = "CSI_ENDPOINT", hide_env_values = true, value_name = "SOCKET", value_parser = endpoint)]
    endpoint: PathBuf,
    /// The services to provide; the node service needs root privileges
    #[arg(long, value_enum, default_value = "all")]
    mode: Mode,
    /// Directory with the identity of this machine
    #[arg(long, default_value = "/var/lib/ashlar-csi", value_name = "DIR")]
    state_dir: PathBuf,
    /// Prepend this to the names of new volumes; orchestrators that share a cluster need different prefixes
    #[arg(long, env = "ASHLAR_PREFIX", hide_env_values = true, default_value = "csi-")]
    prefix: String,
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
}

impl Csi {
    pub fn run(self, global: &Global) -> Result<(), CliError> {
        let (cluster, segments) = (global.cluster(), Map::from_iter(self.topology));
        let controller = (self.mode != Mode::Node)
            .then(|| Controller::new(cluster.clone(), self.prefix, segments.clone()));
        let host = (self.mode != Mode::Controller).then(|| self.host.host(&self.state_dir)).transpose()?;
        let settings = NodeSettings {
            transport: self.host.transport,
            storage_node: self.node,
            segments,
            no_staging: self.no_staging,
        };
        let node = host.map(|host| Arc::new(Node::new(cluster, Arc::new(host), settings)));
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
