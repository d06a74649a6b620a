//! `ashlar config`: configuration file commands that do not start a node.

use std::io;
use std::path::{Path, PathBuf};

use ashlar_config::{Config, ConfigError, DEFAULTS, Device, LoadError};
use clap::Subcommand;
use serde::Serialize;

use super::Global;
use super::error::{CliError, Exit};
use super::output::{self, Format};

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Validate a configuration file without starting a node
    Check {
        /// The configuration file
        file: PathBuf,
    },
    /// Print a configuration template with the default and description of every key
    Defaults,
    /// Print udev rules that give the group ashlar the disks of a configuration file
    UdevRules {
        /// The configuration file
        file: PathBuf,
    },
}

/// Output of `config check --output json`.
#[derive(Serialize)]
struct Report {
    file: String,
    valid: bool,
    errors: Vec<Diagnostic>,
    warnings: Vec<String>,
}

#[derive(Serialize)]
struct Diagnostic {
    line: usize,
    column: usize,
    message: String,
    help: Option<String>,
}

pub(crate) fn run(command: ConfigCommand, global: &Global) -> Result<(), CliError> {
    match command {
        ConfigCommand::Check { file } => check(&file, global),
        ConfigCommand::Defaults => output::print(DEFAULTS),
        ConfigCommand::UdevRules { file } => output::print(&udev_rules(&load(&file, "nothing was changed")?)),
    }
}

/// Returns rules that match each configured disk by its name in `/dev`, which may be the kernel's or a link.
///
/// Links outside `/dev` are not followed. The node's user may own one, and could point it at the system disk.
fn udev_rules(config: &Config) -> String {
    let mut rules = "# The disks of the Ashlar node, from `ashlar config udev-rules`.\n".to_owned();
    for device in &config.devices {
        let Device::Path { path, .. } = device else { continue };
        let Ok(name) = path.strip_prefix("/dev") else { continue };
        // udev would take other characters for a pattern, or for the end of the value. Its own links escape them as \xNN.
        let is_literal = |name: &&str| {
            !name.is_empty()
                && name.replace("\\x", "").chars().all(|c| c.is_alphanumeric() || "#+-./:=@_".contains(c))
        };
        let Some(name) = name.to_str().filter(is_literal) else {
            output::print_stderr(&format!(
                "warning: no rule can match {path:?}; use a link in /dev/disk/by-id"
            ));
            continue;
        };
        for condition in [format!("ENV{{DEVNAME}}==\"/dev/{name}\""), format!("SYMLINK==\"{name}\"")] {
            rules += &format!("SUBSYSTEM==\"block\", {condition}, GROUP=\"ashlar\", MODE=\"0660\"\n");
        }
    }
    rules
}

fn check(file: &Path, global: &Global) -> Result<(), CliError> {
    if global.output == Format::Json
        && let Err(LoadError::Invalid(error)) = Config::load(file)
    {
        output::show(Format::Json, &report(file, &error), |_| String::new())?;
        return Err(invalid_config(&error, "nothing was changed"));
    }
    let config = load(file, "nothing was changed")?;
    crate::serve::target_prefix(&config).map_err(ashlar_client::ClientError::from)?;
    let warnings = config.warnings();
    let report = Report { file: file.display().to_string(), valid: true, errors: Vec::new(), warnings };
    output::show(global.output, &report, |report| {
        let warnings = report.warnings.iter().map(|warning| format!("warning: {warning}\n"));
        format!("{}{}: valid\n", warnings.collect::<String>(), report.file)
    })
}

fn report(file: &Path, error: &ConfigError) -> Report {
    let errors = error.diagnostics.iter().map(|found| Diagnostic {
        line: found.line,
        column: found.column,
        message: found.message.clone(),
        help: found.help.clone(),
    });
    Report { file: file.display().to_string(), valid: false, errors: errors.collect(), warnings: Vec::new() }
}

/// Loads a configuration. On failure, the message lists all errors, followed by `impact`, which states what
/// was not done as a result.
pub(crate) fn load(file: &Path, impact: &str) -> Result<Config, CliError> {
    Config::load(file).map_err(|error| match error {
        LoadError::Invalid(error) => invalid_config(&error, impact),
        LoadError::Unreadable(_, ref cause) => {
            let exit = match cause.kind() {
                io::ErrorKind::NotFound => Exit::NotFound,
                _ => Exit::Failed,
            };
            let help = "`ashlar config defaults` prints a template";
            CliError::preformatted(exit, format_args!("{error}\n  {impact}\n  help: {help}"))
        }
    })
}

fn invalid_config(error: &ConfigError, impact: &str) -> CliError {
    let errors = output::count(error.diagnostics.len() as u64, "error");
    CliError::preformatted(Exit::Usage, format_args!("{error}\n\n{}: {errors}; {impact}", error.file))
}
