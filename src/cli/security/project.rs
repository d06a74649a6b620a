//! `ashlar project`: tenants and their quotas.

use ashlar_api::{
    ApiError, ApiErrorKind, CreateProjectRequest, ErrorCode, ProjectList, ProjectView, UpdateProjectRequest,
};
use ashlar_client::Client;
use ashlar_config::Bytes;
use ashlar_state::ProjectName;
use clap::{Args, Subcommand};

use crate::cli::error::CliError;
use crate::cli::{Global, output};

#[derive(Debug, Subcommand)]
pub(crate) enum ProjectCommand {
    /// Create a project, which has the groups, targets, hosts and backups named NAME.*
    ///
    /// Asks first if there are such objects already.
    Create {
        /// The project: up to 32 lower-case letters, digits and '-'
        name: ProjectName,
        #[command(flatten)]
        limits: Limits,
    },
    /// List the projects, with their quotas and usage
    #[command(visible_alias = "ls")]
    List,
    /// Show the quota and the usage of a project
    Show {
        /// The project; by default the one to which the token is confined
        name: Option<String>,
    },
    /// Change the limits of a project; a limit below its usage deletes nothing
    #[command(arg_required_else_help = true)]
    Set {
        /// The project
        name: String,
        #[command(flatten)]
        limits: Limits,
    },
    /// Delete a project that has no tokens; its objects remain
    Delete {
        /// The project
        name: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Limits {
    /// Limit on the pool space that it uses with replicas and snapshots, such as 2TiB; or none
    #[arg(long, value_name = "SIZE", value_parser = parse_quota)]
    quota: Option<u64>,
    /// Limit on the number of its volumes, of its targets, and of its hosts; initially 1000. It may have 10 times as
    /// many snapshots
    #[arg(long, value_name = "N")]
    objects_max: Option<u32>,
}

/// Parses a quota into the form of the API, in which 0 means none.
pub(crate) fn parse_quota(text: &str) -> Result<u64, String> {
    match Bytes::parse_option(text).map(Bytes::get) {
        _ if text == "none" => Ok(0),
        Ok(0) => Err("a quota must be positive; specify none for no limit".to_owned()),
        result => result.map_err(|error| error.to_string()),
    }
}

/// Formats a quota.
pub(crate) fn quota_text(quota_bytes: Option<u64>) -> String {
    quota_bytes.map_or_else(|| "none".to_owned(), |bytes| Bytes::new(bytes).rounded())
}

pub(crate) fn run(command: ProjectCommand, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    let view = match command {
        ProjectCommand::Create { name, limits } => create(&client, &name, &limits, global.yes)?,
        ProjectCommand::List => return output::show(global.output, &client.projects()?, list_table),
        ProjectCommand::Show { name: Some(name) } => client.project(&name)?,
        ProjectCommand::Show { name: None } => {
            let help = "name one; `ashlar project list` shows them";
            let cause = "the token is not confined to a project";
            let unconfined = || {
                ashlar_client::ClientError::from(
                    ApiError::new(ErrorCode::TokenNotConfined, "show the project", cause).hint(help),
                )
            };
            client.project(&client.whoami()?.project.ok_or_else(unconfined)?)?
        }
        ProjectCommand::Set { name, limits: Limits { quota, objects_max } } => {
            client.update_project(&name, &UpdateProjectRequest { quota_bytes: quota, objects_max })?
        }
        ProjectCommand::Delete { name } => {
            let ProjectView { volumes, targets, hosts, .. } = client.project(&name)?;
            let [volumes, targets, hosts] = [(volumes, "volume"), (targets, "target"), (hosts, "host")]
                .map(|(number, noun)| output::count(number, noun));
            let effect =
                format!("Project {name} will lose its limits. Its {volumes}, {targets} and {hosts} remain.");
            output::confirm(global.yes, &effect)?;
            client.delete_project(&name)?;
            let result = serde_json::json!({ "deleted": name });
            return output::show(global.output, &result, |_| format!("deleted project {name}"));
        }
    };
    output::show(global.output, &view, details)
}

/// Creates a project, after a confirmation if it would adopt objects or backups.
fn create(client: &Client, name: &ProjectName, limits: &Limits, yes: bool) -> Result<ProjectView, CliError> {
    let confirm = |effect: String| {
        if yes {
            output::print_stderr(&output::printable(effect.clone()));
        }
        output::confirm(yes, &output::printable(effect))
    };
    let request = CreateProjectRequest {
        name: name.to_string(),
        quota_bytes: limits.quota,
        objects_max: limits.objects_max,
        adopt: false,
    };
    // The state does not know the contents of repositories.
    let exists = client.project(name.as_str()).is_ok();
    for repository in client.backup_repositories()?.repositories.into_iter().filter(|_| !exists) {
        let backups = match client.backups(&repository.name, None) {
            Ok(list) => match list.backups.iter().filter(|backup| name.contains(&backup.name)).count() {
                0 => continue,
                count => output::count(count as u64, "backup"),
            },
            Err(error) => format!("any backups named {name}.* (not listed: {})", error.detail.cause),
        };
        confirm(format!(
            "The tokens of project {name} can restore {backups} in repository {}.",
            repository.name
        ))?;
    }
    match client.create_project(&request) {
        Err(error) if error.detail.kind == ApiErrorKind::Conflict => {
            confirm(format!("If project {name} is created, {}.", error.detail.cause))?;
            Ok(client.create_project(&CreateProjectRequest { adopt: true, ..request })?)
        }
        result => Ok(result?),
    }
}

fn details(project: &ProjectView) -> String {
    let of = |used: u64, limit: u64| format!("{used} of {limit}");
    let objects_max = project.objects_max.into();
    let exceeded = if project.is_over_quota() { ", exceeded" } else { "" };
    output::fields(vec![
        ("Name", format!("{0}, for the objects named {0}.*", project.name)),
        ("Quota", format!("{}{exceeded}", quota_text(project.quota_bytes))),
        ("Charged", Bytes::new(project.charged_bytes).rounded()),
        ("Provisioned", Bytes::new(project.provisioned_bytes).rounded()),
        ("Stored", Bytes::new(project.stored_bytes).rounded()),
        ("Volumes", of(project.volumes, objects_max)),
        ("Snapshots", of(project.snapshots, project.snapshots_max)),
        ("Targets", of(project.targets, objects_max)),
        ("Hosts", of(project.hosts, objects_max)),
        ("Created", output::time_ago(project.created_ms)),
    ])
}

fn list_table(list: &ProjectList) -> String {
    let rows = list.projects.iter().map(|project| {
        [
            project.name.clone(),
            quota_text(project.quota_bytes),
            Bytes::new(project.charged_bytes).rounded(),
            Bytes::new(project.provisioned_bytes).rounded(),
            Bytes::new(project.stored_bytes).rounded(),
            project.volumes.to_string(),
            project.snapshots.to_string(),
        ]
    });
    let header = ["NAME", "QUOTA", "CHARGED", "PROVISIONED", "STORED", "VOLUMES", "SNAPSHOTS"];
    output::table(header, &[1, 2, 3, 4, 5, 6], rows.collect())
}
