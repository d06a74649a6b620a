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
    /// The node takes the place of a stopped one with its name, and keeps the data on that node's devices.
    /// Prefer --join-file, because other users can read the command line.
    #[arg(long, value_name = "TOKEN", env = "ASHLAR_JOIN_TOKEN", hide_env_values = true)]
    #[arg(value_parser = |text: &str| Ok::<_, Infallible>(Secret(text.trim().to_owned())))]
    join: Option<Secret>,
    /// Like --join, with the token in a file
    #[arg(long, value_name = "FILE")]
    join_file: Option<PathBuf>,
    /// Recover the cluster from the copies of the control state on its devices, into an empty data directory
    ///
    /// Stop all nodes first. Use this on one node, and start the others with --join-file. No data is deleted.
    #[arg(long)]
    recover: bool,
    /// Like --recover, but begin with the control state in this node's data directory
    #[arg(long)]
    rebuild_quorum: bool,
    /// Like --recover, but begin with a file from `ashlar cluster backup`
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
    /// Validates the options. A recovery needs confirmation, unless `yes` is set.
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
        } else {
            let startup = match self.restore {
                Some(file) => Startup::Restore(read(&file, "backup")?),
                None if self.rebuild_quorum => Startup::Rebuild,
                None if self.recover => Startup::Recover,
                None => return Ok(Startup::Normal),
            };
            let secrets = match startup {
                Startup::Recover => "The secrets of hosts, remotes and backup repositories are lost",
                _ => "Secrets that are newer than the control state from which this node starts are lost",
            };
            let effect = format!(
                "This node starts a new quorum, which all other nodes must join. They must be stopped now. No data of \
                 volumes is deleted. {secrets}, unless a master key wraps them."
            );
            output::confirm(yes, &effect).map(|()| startup)
        }
    }
}

fn read(file: &Path, what: &str) -> Result<Vec<u8>, CliError> {
    std::fs::read(file).map_err(|error| {
        let exit = if error.kind() == ErrorKind::NotFound { Exit::NotFound } else { Exit::Failed };
        CliError::new(exit, format_args!("cannot read the {what} {}: {error}", file.display()), "")
    })
}
