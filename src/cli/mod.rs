//! The command line. `ashlar serve` runs a node; every other command calls a node's API or works locally.

mod attach;
mod bind;
mod chap;
mod cluster;
mod config;
mod csi;
mod debug;
mod device;
mod error;
mod group;
mod host;
mod node;
mod operation;
mod output;
mod placement;
mod protection;
mod qos;
mod reference;
mod security;
mod selector;
mod share;
mod snapshot;
mod startup;
mod status;
mod target;
mod token;
mod top;
mod volume;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ashlar_client::Client;
use ashlar_client::credentials::Credentials;
use ashlar_config::Config;
use ashlar_state::Name;
use clap::{ArgMatches, Args, CommandFactory, FromArgMatches, Parser, Subcommand};

use error::CliError;
use output::Format;
use reference::{explain, shell};

/// Where `ashlar serve` keeps its state when neither a file nor a directory is given.
const DEFAULT_DATA_DIR: &str = "ashlar-data";

/// Ashlar: a software-defined block store.
///
/// `ashlar serve` runs a node; the other commands manage one. Exit codes: 0 success, 1 failure, 2 usage
/// error, 3 not found, 4 conflict, in use or not permitted, 5 no response from a node, 6 restored with lost data.
#[derive(Debug, Parser)]
#[command(name = "ashlar", version, max_term_width = 100)]
struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

/// Options that all commands accept.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Global options")]
struct Global {
    /// Output format: human-readable tables, or the API's JSON
    #[arg(long, global = true, value_enum, default_value_t, value_name = "FORMAT")]
    output: Format,
    /// Skip confirmation prompts
    #[arg(long, short = 'y', global = true)]
    yes: bool,
    /// API address of a node, or of several, separated by commas, to fail over between
    #[arg(
        long,
        global = true,
        env = "ASHLAR_API",
        hide_env_values = true,
        default_value = "127.0.0.1:7070",
        value_name = "ADDR"
    )]
    api: String,
    /// File with an API token; by default admin.token in ./ashlar-data or /var/lib/ashlar
    #[arg(long, global = true, env = "ASHLAR_TOKEN_FILE", hide_env_values = true, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Certificate of the cluster's CA; by default ca.pem next to the token file
    #[arg(long, global = true, env = "ASHLAR_CA_FILE", hide_env_values = true, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Saved address and credentials of a cluster; see `ashlar context`
    #[arg(long, global = true, env = "ASHLAR_CONTEXT", hide_env_values = true, value_name = "NAME")]
    context: Option<Name>,
    /// True once a request of the command has changed the cluster.
    #[arg(skip)]
    has_changed: Arc<AtomicBool>,
}

impl Global {
    /// Returns a client for the nodes that `--api` names.
    fn client(&self) -> Client {
        Client::new(&self.api, self.credentials()).recording(self.has_changed.clone())
    }

    /// Returns a client for drivers. It reads the credentials for each operation.
    fn cluster(&self) -> ashlar_attach::Cluster {
        let global = self.clone();
        let client = self.client();
        ashlar_attach::Cluster::reloading(move || client.with_credentials(global.credentials()))
    }

    fn credentials(&self) -> Credentials {
        let data_directories = [Path::new(DEFAULT_DATA_DIR), &Config::default().node.data];
        Credentials::load(self.token_file.as_deref(), self.ca_file.as_deref(), &data_directories)
    }
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node
    ///
    /// Without a configuration file, runs a single node with its data in ./ashlar-data, NVMe/TCP on
    /// 127.0.0.1:4420, iSCSI on 127.0.0.1:3260 and the API on 127.0.0.1:7070.
    Serve(Serve),
    /// Show a health summary; succeeds only if a node responds and is ready
    Status {
        /// First wait until the health is ok, all redundancy is restored and no data moves
        #[arg(long)]
        watch: bool,
        /// Exit with 10 if the health is degraded, and with 11 if it is unavailable
        #[arg(long)]
        exit_code: bool,
    },
    /// Show live reactor and volume statistics
    Top(top::Top),
    /// Describe the code of a finding or of an error, with its remedies
    Explain {
        /// The code, as `ashlar status` or an error prints it. Without it, all codes are listed
        code: Option<String>,
    },
    /// Show who changed what, and what failed when
    Events(protection::events::Events),
    /// Create join tokens, and back up the control state
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Manage the nodes of the cluster
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Predict what adding, draining or losing a node would move; changes nothing
    #[command(subcommand)]
    Plan(placement::PlanCommand),
    /// Explain the placement and health of a volume or group
    Why {
        /// The volume or group
        name: String,
    },
    /// Manage volumes (virtual disks)
    #[command(subcommand)]
    Volume(volume::VolumeCommand),
    /// Mount a volume on several machines at once, and manage who may
    #[command(subcommand)]
    Share(share::ShareCommand),
    /// Manage volume groups and their storage policy
    #[command(subcommand)]
    Group(group::GroupCommand),
    /// Manage crash-consistent snapshots of volume groups
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// Take snapshots periodically, and delete them as they expire
    #[command(subcommand)]
    Schedule(protection::schedule::ScheduleCommand),
    /// Back up groups to S3-compatible storage, and restore them
    #[command(subcommand)]
    Backup(protection::backup::BackupCommand),
    /// Pair with other clusters
    #[command(subcommand)]
    Remote(protection::remote::RemoteCommand),
    /// Mirror groups to a paired cluster, and fail over to it
    #[command(subcommand)]
    Mirror(protection::mirror::Command),
    /// Manage the disks that store log-structured volumes
    #[command(subcommand)]
    Device(device::DeviceCommand),
    /// Monitor and cancel long-running operations
    #[command(subcommand)]
    Operation(operation::OperationCommand),
    /// Manage the NVMe/TCP and iSCSI targets that export volumes
    #[command(subcommand)]
    Target(target::TargetCommand),
    /// Manage hosts (initiators) and their credentials
    #[command(subcommand)]
    Host(host::HostCommand),
    /// Manage projects: tenants with their own objects, tokens and quota
    #[command(subcommand)]
    Project(security::project::ProjectCommand),
    /// Offer snapshots to all projects, for cloning
    #[command(subcommand)]
    Template(security::template::TemplateCommand),
    /// Manage API tokens
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Manage the master keys, which wrap data keys and other secrets
    #[command(subcommand)]
    MasterKey(security::master_key::MasterKeyCommand),
    /// Save and select the addresses and credentials of clusters
    #[command(subcommand)]
    Context(protection::context::ContextCommand),
    /// Run the Docker volume plugin
    ///
    /// Needs root privileges and a token with the operator role. Volumes stay mounted while it restarts.
    DockerPlugin(attach::DockerPlugin),
    /// Run the CSI driver for Kubernetes or Docker Swarm
    ///
    /// Needs a token with the operator role. Volumes stay mounted while it restarts.
    Csi(csi::Csi),
    /// Validate a configuration file, or print the defaults
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Verify a store, or print the on-disk structures of a device
    #[command(subcommand)]
    Debug(debug::DebugCommand),
    /// Print a completion script for a shell
    Completions(shell::Completions),
    /// Print a manual page in roff, to be read with `man -l -`
    Man(shell::Man),
}

#[derive(Args, Debug)]
struct Serve {
    /// Configuration file (see `ashlar config defaults`); SIGHUP reloads it
    #[arg(long, short, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Control state directory; overrides the configuration file and the default ./ashlar-data
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Use devices that have a newer control state than the cluster; if there are none, delete unlisted groups
    ///
    /// Without this option, such devices stay offline and such groups are retained, for another recovery.
    #[arg(long)]
    drop_newer: bool,
    #[command(flatten)]
    startup: startup::StartupArgs,
}

/// Runs the command line of this process.
pub(crate) fn main() -> ExitCode {
    // On a usage error, --help or --version, this prints and exits with 2, 0 and 0 respectively.
    let matches = Cli::command().get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let has_changed = cli.global.has_changed.clone();
    match run(cli, &matches) {
        Ok(code) => code,
        Err(error) => {
            let error = if has_changed.load(Ordering::Relaxed) { error.after_changes() } else { error };
            output::print_stderr(&error.to_string());
            error.exit_code()
        }
    }
}

fn run(cli: Cli, matches: &ArgMatches) -> Result<ExitCode, CliError> {
    let mut global = cli.global;
    if !matches!(cli.command, Command::Serve(_)) {
        install_panic_hook();
    }
    match cli.command {
        Command::Serve(_)
        | Command::Context(_)
        | Command::Config(_)
        | Command::Explain { .. }
        | Command::Completions(_)
        | Command::Man(_) => {}
        // A service must not change its cluster because its user has switched contexts.
        Command::DockerPlugin(_) | Command::Csi(_) | Command::Share(share::ShareCommand::Mount(_)) => {
            protection::context::apply(&mut global, matches, false)?
        }
        _ => protection::context::apply(&mut global, matches, true)?,
    }
    match cli.command {
        Command::Serve(serve) => {
            let config = serve.config()?;
            let startup = serve.startup.resolve(&config, global.yes)?;
            let options = crate::serve::Options {
                config_file: serve.config,
                data: serve.data,
                drop_newer: serve.drop_newer,
            };
            return Ok(crate::serve::run(&config, startup, &options));
        }
        Command::Status { watch, exit_code } => return status::run(watch, exit_code, &global),
        Command::Explain { code } => explain::run(code.as_deref(), &global),
        Command::Top(top) => top::run(&top, &global),
        Command::Events(events) => protection::events::run(&events, &global),
        Command::Schedule(command) => protection::schedule::run(command, &global),
        Command::Context(command) => protection::context::run(command, &global, matches),
        Command::Debug(command) => return debug::run(command, &global),
        Command::Cluster(command) => cluster::run(command, &global),
        Command::Node(command) => node::run(command, &global),
        Command::Plan(command) => placement::plan(command, &global),
        Command::Why { name } => placement::why(&name, &global),
        Command::Volume(command) => volume::run(command, &global),
        Command::Share(command) => share::run(command, &global),
        Command::Group(command) => group::run(command, &global),
        Command::Snapshot(command) => snapshot::run(command, &global),
        Command::Backup(command) => protection::backup::run(command, &global),
        Command::Remote(command) => protection::remote::run(command, &global),
        Command::Mirror(command) => protection::mirror::run(command, &global),
        Command::Device(command) => device::run(command, &global),
        Command::Operation(command) => operation::run(command, &global),
        Command::Target(command) => target::run(command, &global),
        Command::Host(command) => host::run(command, &global),
        Command::MasterKey(command) => security::master_key::run(command, &global),
        Command::Project(command) => security::project::run(command, &global),
        Command::Template(command) => security::template::run(command, &global),
        Command::Token(command) => token::run(command, &global),
        Command::DockerPlugin(plugin) => plugin.run(&global),
        Command::Csi(driver) => driver.run(&global),
        Command::Config(command) => config::run(command, &global),
        Command::Completions(command) => shell::completions(&command),
        Command::Man(command) => shell::man(&command),
    }?;
    Ok(ExitCode::SUCCESS)
}

impl Serve {
    /// Returns the effective configuration.
    fn config(&self) -> Result<Config, CliError> {
        let Some(file) = &self.config else {
            return Ok(Config::embedded(self.data.clone().unwrap_or_else(|| DEFAULT_DATA_DIR.into())));
        };
        let mut config = config::load(file, "the node was not started")?;
        if let Some(data) = &self.data {
            config.node.data.clone_from(data);
        }
        Ok(config)
    }
}

/// Installs a panic hook for short commands that prints a brief message and exits with 1 instead of 101.
fn install_panic_hook() {
    std::panic::set_hook(Box::new(|panic| {
        output::print_stderr(&format!("error: this is a bug in ashlar: {panic}"));
        std::process::exit(1);
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn data_option_overrides_the_configuration_file() {
        let config = |arguments: &[&str]| {
            let words = ["ashlar", "serve"].iter().chain(arguments);
            let Command::Serve(serve) = Cli::try_parse_from(words).unwrap().command else { panic!() };
            serve.config()
        };
        assert_eq!(config(&[]).unwrap(), Config::embedded("ashlar-data"));
        assert_eq!(config(&["--data", "/d"]).unwrap(), Config::embedded("/d"));
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().to_str().unwrap();
        let from_file = config(&["--config", path, "--data", "/d"]).unwrap();
        assert_eq!(from_file.node.data, PathBuf::from("/d"));
        assert_eq!(from_file.nvmeof, Config::default().nvmeof);
    }
}
