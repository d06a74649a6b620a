//! `ashlar context`: names for the address and credentials of clusters.
//!
//! A context is used as a whole or not at all, and always has a CA. Its token thus reaches only a server that its
//! own cluster has certified.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use ashlar_api::TokenSecret;
use ashlar_client::Client;
use ashlar_client::credentials::{CA_FILE, Credentials};
use ashlar_state::Name;
use clap::parser::ValueSource;
use clap::{ArgMatches, Subcommand};
use serde::Serialize;
use serde_json::json;

use crate::cli::error::{CliError, Exit};
use crate::cli::{Global, output};

const API_FILE: &str = "api";
const TOKEN_FILE: &str = "token";
/// The file with the name of the current context. No context can have this name.
const CURRENT_FILE: &str = ".current";
const PEM_HEADER: &str = "-----BEGIN CERTIFICATE-----";
const FILE_BYTES_MAX: u64 = 64 << 10;

#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// Save --api, --token-file and --ca-file under a name
    ///
    /// Copies the token and the CA certificate to ~/.config/ashlar/contexts, readable only by you. Asks the cluster
    /// for the addresses of its other nodes, so that commands can fail over to them.
    Add {
        /// The name of the context
        name: Name,
    },
    /// Choose the context for commands that specify no cluster
    Use {
        /// The context
        #[arg(required_unless_present = "none")]
        name: Option<Name>,
        /// Use no context, and thus the node on this machine
        #[arg(long, conflicts_with = "name")]
        none: bool,
    },
    /// Replace the CA certificates of a context by those that its cluster lists now
    ///
    /// Run it after `ashlar cluster ca prepare`, and again after `ashlar cluster ca retire`.
    UpdateCa {
        /// The context; by default the current one
        name: Option<Name>,
    },
    /// List all contexts
    #[command(visible_alias = "ls")]
    List,
    /// Delete a context and its copy of the token; the token stays valid
    #[command(visible_alias = "rm")]
    Remove {
        /// The context
        name: Name,
    },
}

#[derive(Serialize)]
struct ContextView {
    name: Name,
    api: String,
    current: bool,
}

/// The user's directory of contexts, with one subdirectory for each.
struct Contexts(PathBuf);

impl Contexts {
    fn locate() -> Result<Self, CliError> {
        let path =
            |variable: &str| std::env::var_os(variable).map(PathBuf::from).filter(|it| it.is_absolute());
        let base = path("XDG_CONFIG_HOME").or_else(|| Some(path("HOME")?.join(".config")));
        base.map(|base| Self(base.join("ashlar/contexts"))).ok_or_else(|| {
            CliError::new(Exit::Usage, "there is no directory for contexts", "set HOME or XDG_CONFIG_HOME")
        })
    }

    /// Returns the directory of an existing context.
    fn find(&self, name: &Name) -> Result<PathBuf, CliError> {
        Some(self.0.join(name.as_str())).filter(|path| path.is_dir()).ok_or_else(|| {
            let help = "run `ashlar context list`, and choose one with `ashlar context use NAME` or `--none`";
            CliError::new(Exit::NotFound, format_args!("there is no context {name}"), help)
        })
    }

    fn current(&self) -> Result<Option<Name>, CliError> {
        let path = self.0.join(CURRENT_FILE);
        // After `su`, HOME may be inaccessible. An error below it must not redirect the command to another cluster.
        if !self.0.exists() || !path.try_exists().map_err(failed("read", &path))? {
            return Ok(None);
        }
        let text = read(&path)?;
        let name = (!text.is_empty()).then(|| Name::parse(&text).map_err(io::Error::other));
        name.transpose().map_err(failed("read", &path))
    }

    fn create_directory(&self) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.0)
    }

    fn set_current(&self, name: Option<&Name>) -> io::Result<()> {
        self.create_directory()?;
        write(&self.0, CURRENT_FILE, name.map_or("", Name::as_str))
    }

    /// Creates a context with all its `files` at once.
    fn add(&self, name: &Name, files: [(&str, String); 3]) -> io::Result<()> {
        self.create_directory()?;
        let staging =
            tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir_in(&self.0)?;
        files.iter().try_for_each(|(file, text)| write(staging.path(), file, text))?;
        fs::rename(staging.path(), self.0.join(name.as_str()))
    }

    fn list(&self) -> Result<Vec<ContextView>, CliError> {
        let entries = match fs::read_dir(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(failed("read", &self.0))?,
        };
        let current = self.current()?;
        let mut views = Vec::new();
        for entry in entries {
            let entry = entry.map_err(failed("read", &self.0))?;
            if let Ok(name) = Name::parse(&entry.file_name().to_string_lossy()) {
                let api = read(&entry.path().join(API_FILE))?;
                views.push(ContextView { current: current.as_ref() == Some(&name), name, api });
            }
        }
        views.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(views)
    }
}

fn read(path: &Path) -> Result<String, CliError> {
    let text = File::open(path).and_then(|file| io::read_to_string(file.take(FILE_BYTES_MAX)));
    Ok(text.map_err(failed("read", path))?.trim().to_owned())
}

/// Atomically replaces a file by one with the mode 0600.
fn write(directory: &Path, name: &str, text: &str) -> io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(directory)?;
    writeln!(file, "{text}")?;
    file.as_file().sync_all()?;
    file.persist(directory.join(name))?;
    Ok(())
}

fn failed(verb: &str, path: &Path) -> impl FnOnce(io::Error) -> CliError {
    move |error| CliError::new(Exit::Failed, format_args!("cannot {verb} {}: {error}", path.display()), "")
}

/// Returns where the user has specified an option. The command line ranks above the environment.
fn source(matches: &ArgMatches, option: &str) -> Option<ValueSource> {
    matches.value_source(option).filter(|source| *source != ValueSource::DefaultValue)
}

/// Replaces the address and credentials in `global` by those of the selected context, if there is one. The current
/// context counts only if `uses_current` is set.
pub(crate) fn apply(global: &mut Global, matches: &ArgMatches, uses_current: bool) -> Result<(), CliError> {
    let [context, api, token, ca] = ["context", "api", "token_file", "ca_file"].map(|it| source(matches, it));
    if api > context {
        return Ok(());
    }
    let selected = match (&global.context, Contexts::locate()) {
        (None, Ok(contexts)) if uses_current => contexts.current()?,
        (named, _) => named.clone(),
    };
    let Some(name) = selected else { return Ok(()) };
    if [api, token, ca].iter().any(|other| other.is_some() && *other >= context) {
        return Err(CliError::new(
            Exit::Usage,
            format_args!(
                "context {name} cannot be combined with another address, token or CA; nothing was sent"
            ),
            "specify either --context, or --api with its credentials; check the ASHLAR_* environment variables too",
        ));
    }
    select(global, &Contexts::locate()?.find(&name)?)
}

/// Makes `global` use the context in `directory`.
fn select(global: &mut Global, directory: &Path) -> Result<(), CliError> {
    global.api = read(&directory.join(API_FILE))?;
    check_addresses(&global.api)?;
    (global.token_file, global.ca_file) = (Some(directory.join(TOKEN_FILE)), Some(directory.join(CA_FILE)));
    Ok(())
}

/// Refuses addresses at which the server would not be verified.
fn check_addresses(list: &str) -> Result<(), CliError> {
    let mut hosts = list.split(',').map(|address| address.trim().trim_start_matches("https://"));
    if hosts.any(|host| host.is_empty() || host.contains("://")) {
        let summary = format!("a context needs HTTPS addresses, not {list:?}");
        return Err(CliError::new(Exit::Usage, summary, "specify --api HOST:PORT"));
    }
    Ok(())
}

/// Returns the files of a new context. The environment is ignored, because it may describe another cluster.
fn new_files(global: &Global, matches: &ArgMatches) -> Result<[(&'static str, String); 3], CliError> {
    let is_given = |option: &str| source(matches, option) == Some(ValueSource::CommandLine);
    let invalid = |cause: &str| {
        let help = "specify --api, --token-file and, unless ca.pem is next to the token, --ca-file";
        CliError::new(Exit::Usage, format_args!("cannot add the context: {cause}"), help)
    };
    let token_file = global.token_file.as_ref().filter(|_| is_given("api") && is_given("token_file"));
    let token_file = token_file.ok_or_else(|| invalid("the command line lacks the address or the token"))?;
    check_addresses(&global.api)?;
    let token = read(token_file)?;
    if TokenSecret::parse(token.as_bytes()).is_err() {
        return Err(invalid(&format!("{} contains no token", token_file.display())));
    }
    let ca_file = global.ca_file.clone().filter(|_| is_given("ca_file"));
    let ca_file = ca_file.unwrap_or_else(|| token_file.with_file_name(CA_FILE));
    let ca = if ca_file.exists() { read(&ca_file)? } else { String::new() };
    if !ca.contains(PEM_HEADER) {
        return Err(invalid(&format!("there is no certificate at {}", ca_file.display())));
    }
    let client = Client::new(&global.api, Credentials::load(Some(token_file), Some(&ca_file), &[]));
    let client = client.with_other_nodes().unwrap_or_else(|error| {
        let warning =
            format!("warning: cannot ask the cluster for its other addresses: {}", error.detail.cause);
        output::print_stderr(&output::printable(warning));
        client
    });
    Ok([(API_FILE, client.addresses().replace("https://", "")), (TOKEN_FILE, token), (CA_FILE, ca)])
}

pub(crate) fn run(command: ContextCommand, global: &Global, matches: &ArgMatches) -> Result<(), CliError> {
    let contexts = Contexts::locate()?;
    let (value, text) = match command {
        ContextCommand::Add { name } => {
            if contexts.find(&name).is_ok() {
                let help = format!("choose another name, or run `ashlar context remove {name}` first");
                return Err(CliError::new(Exit::InUse, format_args!("context {name} already exists"), help));
            }
            contexts.add(&name, new_files(global, matches)?).map_err(failed("write to", &contexts.0))?;
            (
                json!({ "added": name }),
                format!("added context {name}; select it with --context or `ashlar context use {name}`"),
            )
        }
        ContextCommand::Use { name, none } => {
            let name = name.filter(|_| !none);
            name.as_ref().map(|name| contexts.find(name)).transpose()?;
            contexts.set_current(name.as_ref()).map_err(failed("write to", &contexts.0))?;
            if [source(matches, "api"), source(matches, "context")].contains(&Some(ValueSource::EnvVariable))
            {
                output::print_stderr(
                    "warning: ASHLAR_API or ASHLAR_CONTEXT is set, and overrides this choice",
                );
            }
            (
                json!({ "current": name }),
                name.map_or("using no context".to_owned(), |it| format!("using context {it}")),
            )
        }
        ContextCommand::UpdateCa { name } => {
            let name = name.or(global.context.clone()).or(contexts.current()?).ok_or_else(|| {
                CliError::new(Exit::Usage, "there is no current context", "specify the name of a context")
            })?;
            let directory = contexts.find(&name)?;
            let mut global = global.clone();
            // The certificates that the context has so far authenticate the answer.
            select(&mut global, &directory)?;
            let pem = global.client().ca_bundle()?.pem;
            let count = pem.matches(PEM_HEADER).count();
            if count == 0 {
                return Err(CliError::new(Exit::Failed, "the cluster lists no CA; nothing was changed", ""));
            }
            write(&directory, CA_FILE, pem.trim_end()).map_err(failed("write to", &directory))?;
            let text = format!("context {name} trusts {}", output::count(count as u64, "CA certificate"));
            (json!({ "updated": name, "certificates": count }), text)
        }
        ContextCommand::List => {
            let views = contexts.list()?;
            let row = |it: &ContextView| {
                [it.name.to_string(), it.api.clone(), if it.current { "yes" } else { "-" }.to_owned()]
            };
            (
                json!({ "contexts": views }),
                output::table(["NAME", "API", "CURRENT"], &[], views.iter().map(row).collect()),
            )
        }
        ContextCommand::Remove { name } => {
            let directory = contexts.find(&name)?;
            output::confirm(
                global.yes,
                &format!("Context {name} and its copy of the token will be deleted."),
            )?;
            // If it is current, it remains so: later commands must fail instead of reaching the local node.
            fs::remove_dir_all(&directory).map_err(failed("delete", &directory))?;
            (json!({ "removed": name }), format!("removed context {name}"))
        }
    };
    output::show(global.output, &value, |_| text)
}
