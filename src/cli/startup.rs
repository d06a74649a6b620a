//! The options of `ashlar serve` that say where the node gets its control state.

use std::convert::Infallible;
use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use ashlar_config::Config;
use ashlar_control::service::Startup;
use clap::Args;

use super::error::{CliError, Exit};
use super::output;

#[derive(Args, Debug)]
#[group(multiple = false)]
pub(crate) struct StartupArgs {
    /// Join a cluster, with a token from `ashlar cluster join-token`; needed only at the first startup
    ///
    /// Prefer the environment variable, because other users can read the command line.
    #[arg(long, value_name = "TOKEN", env = "ASHLAR_JOIN_TOKEN", hide_env_values = true)]
    #[arg(value_parser = |text: &str| Ok::<_, Infallible>(Secret(text.trim().to_owned())))]
    join: Option<Secret>,
    /// Like --join, with the token in a file
    #[arg(long, value_name = "FILE")]
    join_file: Option<PathBuf>,
    /// Make this node the only member of its cluster, after the permanent loss of a quorum
    ///
    /// Stop all other nodes first. They cannot return, and their volumes become unavailable. No data is deleted.
    #[arg(long)]
    rebuild_quorum: bool,
    /// Create a cluster of one node in an empty data directory, from `ashlar cluster backup`
    ///
    /// Stop all nodes of the former cluster first. This node takes over the devices and volumes of the former
    /// node with the same name.
    #[arg(long, value_name = "FILE")]
    restore: Option<PathBuf>,
}

/// The text of a join token. It is parsed later, because clap's errors would quote it.
#[derive(Clone)]
struct Secret(String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

impl StartupArgs {
    /// Validates the options. A rebuild needs confirmation, unless `yes` is set.
    pub(crate) fn resolve(self, config: &Config, yes: bool) -> Result<Startup, CliError> {
        let from_file = self.join_file.map(|file| read(&file, "join token")).transpose()?;
        let from_file = from_file.map(|bytes| Secret(String::from_utf8_lossy(&bytes).trim().to_owned()));
        if let Some(Secret(text)) = self.join.or(from_file) {
            let error = |cause: &dyn fmt::Display, help: &str| {
                CliError::new(Exit::Usage, format_args!("cannot join the cluster: {cause}"), help)
            };
            let token =
                text.parse().map_err(|cause| error(&cause, "`ashlar cluster join-token` prints a token"))?;
            if config.cluster.listen.is_none() {
                let help = "set [cluster] listen in a configuration file, and pass it with --config";
                return Err(error(&"this node does not listen for other nodes", help));
            }
            Ok(Startup::Join(token))
        } else if let Some(file) = self.restore {
            read(&file, "backup").map(Startup::Restore)
        } else if self.rebuild_quorum {
            let effect = "All other nodes will be removed from the cluster for good, and their volumes will be \
                          unavailable. They must be stopped.";
            output::confirm(yes, effect).map(|()| Startup::Rebuild)
        } else {
            Ok(Startup::Normal)
        }
    }
}

fn read(file: &Path, what: &str) -> Result<Vec<u8>, CliError> {
    std::fs::read(file).map_err(|error| {
        let exit = if error.kind() == ErrorKind::NotFound { Exit::NotFound } else { Exit::Failed };
        CliError::new(exit, format_args!("cannot read the {what} {}: {error}", file.display()), "")
    })
}
