//! `ashlar template`: snapshots that all projects may clone.

use ashlar_api::TemplateList;
use ashlar_config::Bytes;
use clap::Subcommand;

use crate::cli::error::CliError;
use crate::cli::{Global, output};

#[derive(Debug, Subcommand)]
pub(crate) enum TemplateCommand {
    /// Let all projects clone a snapshot, and thus read all its volumes; needs the admin role
    ///
    /// The snapshot must be outside all projects. It cannot be deleted until it is withdrawn.
    Offer {
        /// The snapshot: GROUP@SNAPSHOT
        snapshot: String,
    },
    /// Stop offering a snapshot; the snapshot and its clones stay
    Withdraw {
        /// The snapshot: GROUP@SNAPSHOT
        snapshot: String,
    },
    /// List the volumes of all templates, as sources for `ashlar volume clone`
    #[command(visible_alias = "ls")]
    List,
}

pub(crate) fn run(command: TemplateCommand, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    match command {
        TemplateCommand::Offer { snapshot } => {
            output::show(global.output, &client.set_template(&snapshot, true)?, |_| {
                format!("all projects can clone {snapshot}")
            })
        }
        TemplateCommand::Withdraw { snapshot } => {
            output::show(global.output, &client.set_template(&snapshot, false)?, |_| {
                format!("withdrew {snapshot}; its clones stay")
            })
        }
        TemplateCommand::List => output::show(global.output, &client.templates()?, list_table),
    }
}

fn list_table(list: &TemplateList) -> String {
    let rows = list.templates.iter().flat_map(|template| {
        template.volumes.iter().map(|volume| {
            [
                volume.name.clone(),
                Bytes::new(volume.size_bytes).rounded(),
                output::time_ago(template.created_ms),
                if template.encrypted { "yes" } else { "no" }.to_owned(),
            ]
        })
    });
    output::table(["SOURCE", "SIZE", "CREATED", "ENCRYPTED"], &[1], rows.collect())
}
