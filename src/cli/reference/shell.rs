//! `ashlar completions` and `ashlar man`: shell completion scripts and manual pages.

use std::path::PathBuf;

use clap::{Args, CommandFactory};
use clap_complete::Shell;

use crate::cli::error::{CliError, Exit};
use crate::cli::{Cli, output};

#[derive(Args, Debug)]
pub(crate) struct Completions {
    /// The shell; for bash: `source <(ashlar completions bash)`
    #[arg(value_parser = clap::builder::PossibleValuesParser::new(["bash", "zsh", "fish"]))]
    shell: String,
}

#[derive(Args, Debug)]
pub(crate) struct Man {
    /// The subcommand, such as `volume create`; by default the top-level page
    command: Vec<String>,
    /// Write the pages of all commands into this existing directory
    #[arg(long, value_name = "DIR", conflicts_with = "command")]
    directory: Option<PathBuf>,
}

pub(crate) fn completions(arguments: &Completions) -> Result<(), CliError> {
    let shell = match arguments.shell.as_str() {
        "bash" => Shell::Bash,
        "zsh" => Shell::Zsh,
        _ => Shell::Fish,
    };
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "ashlar", &mut script);
    output::print(&String::from_utf8_lossy(&script))
}

pub(crate) fn man(arguments: &Man) -> Result<(), CliError> {
    let mut root = Cli::command();
    if let Some(directory) = &arguments.directory {
        return clap_mangen::generate_to(root, directory).map_err(|error| {
            let summary = format!("cannot write the manual pages to {}: {error}", directory.display());
            CliError::new(Exit::Failed, summary, "")
        });
    }
    // Gives every subcommand its full name and the options that all commands have.
    root.build();
    let mut command = &root;
    for word in &arguments.command {
        command = command.find_subcommand(word).ok_or_else(|| {
            let summary = format!("unknown command `ashlar {}`", arguments.command.join(" "));
            CliError::new(Exit::Usage, summary, "`ashlar --help` lists the commands")
        })?;
    }
    let mut page = Vec::new();
    clap_mangen::Man::new(command.clone()).render(&mut page).map_err(|error| {
        CliError::new(Exit::Failed, format_args!("cannot render the manual page: {error}"), "")
    })?;
    output::print(&String::from_utf8_lossy(&page))
}
