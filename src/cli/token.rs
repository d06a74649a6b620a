//! `ashlar token`: API tokens.

use ashlar_control::api::{CreateTokenRequest, Role, TokenList};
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
        /// A viewer only reads. An operator also manages volumes, snapshots, targets and hosts. An admin also
        /// manages devices, images, nodes and tokens
        #[arg(long, value_parser = role_parser())]
        role: Role,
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
        TokenCommand::Create { name, role } => {
            let created = client.create_token(&CreateTokenRequest { name, role })?;
            // Standard output has only the token, so that it can be redirected to a token file.
            output::show(global.output, &created, |created| created.token.expose())?;
            if global.output == output::Format::Table {
                let message = format!("created token {} with the role {}", created.name, role.as_str());
                output::print_stderr(&output::printable(message));
            }
            Ok(())
        }
        TokenCommand::List => output::show(global.output, &client.tokens()?, list_table),
        TokenCommand::Revoke { name } => {
            output::confirm(global.yes, &format!("Clients that use token {name} will lose their access."))?;
            let revoked = client.revoke_token(&name)?;
            output::show(global.output, &revoked, |token| format!("revoked token {}", token.name))
        }
    }
}

fn list_table(list: &TokenList) -> String {
    let rows = list.tokens.iter().map(|token| {
        let node = output::or_dash(token.node.clone().unwrap_or_default());
        [token.name.clone(), token.role.as_str().to_owned(), node, output::time_ago(token.created_ms)]
    });
    output::table(["NAME", "ROLE", "NODE", "CREATED"], &[], rows.collect())
}
