//! `ashlar token`: API tokens.

use std::time::Duration;

use ashlar_api::{CreateTokenRequest, Role, TokenList};
use clap::Subcommand;
use clap::builder::{PossibleValuesParser, TypedValueParser};

use super::error::CliError;
use super::{Global, output};

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token and print it; it cannot be shown again
    Create {
        /// The token's name; by default its role and a random suffix
        name: Option<String>,
        /// A monitor reads the status and the metrics, and a viewer all objects. An operator also manages volumes,
        /// snapshots, targets and hosts. An admin also manages devices, images, nodes, tokens, mirrors and backup schedules, and deletes backups
        #[arg(long, value_parser = role_parser())]
        role: Role,
        /// Confine a viewer or operator to the objects of this project
        #[arg(long)]
        project: Option<String>,
        /// Lifetime of the token, such as 12h or 30d; by default it does not expire
        #[arg(long, value_name = "DURATION", value_parser = ashlar_config::duration::parse)]
        expires: Option<Duration>,
    },
    /// List all tokens, without their secrets
    #[command(visible_alias = "ls")]
    List,
    /// Revoke a token; a node replaces its own admin.token with a new one
    Revoke {
        /// The token's name
        name: String,
    },
}

fn role_parser() -> impl TypedValueParser<Value = Role> {
    PossibleValuesParser::new(Role::ALL.map(Role::as_str)).map(|word| {
        Role::ALL.into_iter().find(|role| role.as_str() == word).expect("clap accepts only the listed values")
    })
}

pub(crate) fn run(command: TokenCommand, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    match command {
        TokenCommand::Create { name, role, project, expires } => {
            let valid_for_ms = expires.map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
            let created = client.create_token(&CreateTokenRequest { name, role, project, valid_for_ms })?;
            // Standard output has only the token, so that it can be redirected to a token file.
            output::show(global.output, &created, |created| created.token.expose())?;
            if global.output == output::Format::Table {
                let until = created
                    .expires_at_ms
                    .map(|ms| format!(", valid until {}", ashlar_state::format_utc(ms)))
                    .unwrap_or_default();
                let project =
                    created.project.as_ref().map(|it| format!(" in project {it}")).unwrap_or_default();
                let message =
                    format!("created token {} with the role {}{project}{until}", created.name, role.as_str());
                output::print_stderr(&output::printable(message));
            }
            Ok(())
        }
        TokenCommand::List => output::show(global.output, &client.tokens()?, list_table),
        TokenCommand::Revoke { name } => {
            output::confirm(global.yes, &format!("Clients that use token {name} will lose their access."))?;
            let revoked = client.revoke_token(&name)?;
            if !revoked.unconfirmed_nodes.is_empty() {
                output::print_stderr(&output::printable(format!(
                    "warning: these nodes have not confirmed the revocation: {}. Until they reach the cluster, \
                     the token can read their status, events, load and metrics, but can change nothing",
                    revoked.unconfirmed_nodes.join(", ")
                )));
            }
            output::show(global.output, &revoked, |token| format!("revoked token {}", token.name))
        }
    }
}

fn list_table(list: &TokenList) -> String {
    let rows = list.tokens.iter().map(|token| {
        let node = output::or_dash(token.node.clone().unwrap_or_default());
        let expiry = match token.expires_at_ms {
            None => "never".to_owned(),
            Some(_) if token.expired => "expired".to_owned(),
            Some(time_ms) => format!("in {}", output::time_until(time_ms)),
        };
        let project = output::or_dash(token.project.clone().unwrap_or_default());
        [
            token.name.clone(),
            token.role.as_str().to_owned(),
            project,
            node,
            expiry,
            output::time_ago(token.created_ms),
        ]
    });
    output::table(["NAME", "ROLE", "PROJECT", "NODE", "EXPIRES", "CREATED"], &[], rows.collect())
}
