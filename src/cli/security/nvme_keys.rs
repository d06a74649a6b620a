//! NVMe keys on the command line: generated or read locally, sent to the node, and shown once or written to files.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use ashlar_api::{HostView, NvmeKeysRequest};
use ashlar_attach::{CONTROLLER_KEY_FILE, HOST_KEY_FILE, TLS_KEY_FILE, read_key};
use ashlar_client::Client;
use ashlar_state::{DhchapGroup, DhchapHash, NvmeKey, contains_nvme_key};
use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use tempfile::NamedTempFile;

use crate::cli::chap::SecretSource;
use crate::cli::error::{CliError, Exit};
use crate::cli::output;

/// Returns a parser for the names of `values`.
pub(crate) fn one_of<T: Copy + Send + Sync + 'static>(
    values: &'static [T],
    name: fn(T) -> &'static str,
) -> impl TypedValueParser<Value = T> {
    PossibleValuesParser::new(values.iter().copied().map(name)).map(move |word| {
        *values.iter().find(|value| name(**value) == word).expect("clap accepts only the listed values")
    })
}

/// Options that select the algorithms of DH-HMAC-CHAP.
#[derive(Args, Debug)]
pub(crate) struct AlgorithmArgs {
    /// The weakest hash function to accept for DH-HMAC-CHAP; initially sha256
    #[arg(long, value_name = "HASH", value_parser = one_of(&DhchapHash::ALL, DhchapHash::as_str))]
    dhchap_hash: Option<DhchapHash>,
    /// The weakest Diffie-Hellman group to accept for DH-HMAC-CHAP; initially ffdhe2048
    #[arg(long, value_name = "GROUP", value_parser = one_of(&DhchapGroup::ALL, DhchapGroup::as_str))]
    dhchap_group: Option<DhchapGroup>,
}

impl AlgorithmArgs {
    /// Returns the request that sets the algorithms, or `None` if none was specified.
    pub fn request(&self) -> Option<NvmeKeysRequest> {
        let Self { dhchap_hash, dhchap_group } = *self;
        (dhchap_hash.is_some() || dhchap_group.is_some()).then(|| NvmeKeysRequest {
            dhchap_hash,
            dhchap_group,
            ..NvmeKeysRequest::default()
        })
    }
}

/// Options that select NVMe keys and their sources.
#[derive(Args, Debug)]
pub(crate) struct KeyArgs {
    /// Require DH-HMAC-CHAP over NVMe/TCP, with a generated key that is shown only once
    #[arg(long)]
    dhchap: bool,
    /// Require DH-HMAC-CHAP with the DHHC-1 key in this file (- for standard input)
    #[arg(long, value_name = "FILE")]
    dhchap_key_file: Option<SecretSource>,
    /// Also authenticate the controller to the host, with a second generated key. Implies --dhchap
    #[arg(long)]
    bidirectional: bool,
    /// Authenticate the controller with the DHHC-1 key in this file (- for standard input)
    #[arg(long, value_name = "FILE")]
    dhchap_ctrl_key_file: Option<SecretSource>,
    #[command(flatten)]
    algorithms: AlgorithmArgs,
    /// Require TLS over NVMe/TCP, with a generated pre-shared key that is shown only once
    #[arg(long)]
    tls: bool,
    /// Require TLS with the NVMeTLSkey-1 key in this file (- for standard input)
    #[arg(long, value_name = "FILE")]
    tls_key_file: Option<SecretSource>,
    /// Write the new NVMe keys to dhchap.key, dhchap-ctrl.key and tls.key in this directory instead of showing them
    #[arg(long, value_name = "DIR")]
    key_dir: Option<PathBuf>,
}

impl KeyArgs {
    /// The identifiers of all these options.
    pub const IDS: [&str; 9] = [
        "dhchap",
        "dhchap_key_file",
        "bidirectional",
        "dhchap_ctrl_key_file",
        "dhchap_hash",
        "dhchap_group",
        "tls",
        "tls_key_file",
        "key_dir",
    ];

    fn wants_controller(&self) -> bool {
        self.bidirectional || self.dhchap_ctrl_key_file.is_some()
    }

    fn wants_dhchap(&self) -> bool {
        self.dhchap
            || self.dhchap_key_file.is_some()
            || self.wants_controller()
            || self.algorithms.request().is_some()
    }

    fn wants_tls(&self) -> bool {
        self.tls || self.tls_key_file.is_some()
    }

    /// Returns true if the options ask for a key.
    pub fn wants_any(&self) -> bool {
        self.wants_dhchap() || self.wants_tls()
    }

    /// Returns true if the options ask for a kind of key that `host` lacks.
    pub fn adds_a_kind_to(&self, host: &HostView) -> bool {
        (self.wants_dhchap() && host.dhchap.is_none()) || (self.wants_tls() && !host.tls)
    }

    /// Asks for a replacement of each key that `host` has.
    pub fn select_all_of(&mut self, host: &HostView) {
        self.dhchap = host.dhchap.is_some();
        self.bidirectional = host.dhchap.is_some_and(|it| it.bidirectional);
        self.tls = host.tls;
    }

    /// Returns the sources that were specified.
    pub fn sources(&self) -> impl Iterator<Item = &SecretSource> {
        [&self.dhchap_key_file, &self.dhchap_ctrl_key_file, &self.tls_key_file].into_iter().flatten()
    }

    /// Generates or reads the requested keys.
    pub fn resolve(&self, compromised: bool) -> Result<NewKeys, CliError> {
        if !self.wants_any() && (compromised || self.key_dir.is_some()) {
            return Err(CliError::new(Exit::Usage, "no NVMe key is selected", "add --dhchap or --tls"));
        }
        let mut keys = NewKeys { directory: self.key_dir.clone(), ..NewKeys::default() };
        let mut request = NvmeKeysRequest { compromised, ..self.algorithms.request().unwrap_or_default() };
        if self.wants_dhchap() {
            request.dhchap_key = Some(keys.obtain(&HOST_KEY, self.dhchap_key_file.as_ref())?);
        }
        if self.wants_controller() {
            request.dhchap_ctrl_key = Some(keys.obtain(&CONTROLLER_KEY, self.dhchap_ctrl_key_file.as_ref())?);
        }
        if self.wants_tls() {
            request.tls_key = Some(keys.obtain(&TLS_KEY, self.tls_key_file.as_ref())?);
        }
        Ok(NewKeys { request, ..keys })
    }
}

/// The names of one kind of key.
struct Kind {
    label: &'static str,
    field: &'static str,
    file: &'static str,
}

const HOST_KEY: Kind = Kind { label: "DH-HMAC-CHAP key", field: "dhchap_key", file: HOST_KEY_FILE };
const CONTROLLER_KEY: Kind =
    Kind { label: "controller key", field: "dhchap_ctrl_key", file: CONTROLLER_KEY_FILE };
const TLS_KEY: Kind = Kind { label: "TLS key", field: "tls_key", file: TLS_KEY_FILE };

/// Keys that are about to be given to a host.
#[derive(Default)]
pub(crate) struct NewKeys {
    request: NvmeKeysRequest,
    directory: Option<PathBuf>,
    /// The generated keys that no file has.
    shown: Vec<(&'static Kind, String)>,
    /// Each file and its final path. A driver may be using that path, so the cluster must accept the key first.
    staged: Vec<(NamedTempFile, PathBuf)>,
}

impl NewKeys {
    fn obtain<K: NvmeKey>(
        &mut self,
        kind: &'static Kind,
        source: Option<&SecretSource>,
    ) -> Result<K, CliError> {
        let key: K = source.map_or_else(generate, read)?;
        match &self.directory {
            Some(directory) => {
                let file = stage(directory, kind.file, &key.expose())
                    .map_err(|error| write_error(directory, &error))?;
                self.staged.push((file, directory.join(kind.file)));
            }
            None if source.is_none() => self.shown.push((kind, key.expose())),
            None => {}
        }
        Ok(key)
    }

    /// Gives the keys to `host`, and installs their files. Calls `on_refusal` if the host certainly did not get them.
    pub fn submit(
        &mut self,
        client: &Client,
        host: &str,
        on_refusal: impl FnOnce(),
    ) -> Result<HostView, CliError> {
        let view = match client.set_nvme_keys(host, &self.request) {
            Ok(view) => view,
            Err(error) if error.may_have_changed() => return Err(self.rescue(error.into())),
            Err(error) => {
                on_refusal();
                return Err(error.into());
            }
        };
        while let Some((file, path)) = self.staged.pop() {
            if let Err(failed) = file.persist(&path) {
                let error = write_error(&path, &failed.error);
                self.staged.push((failed.file, path));
                return Err(self.rescue(error));
            }
        }
        if let Some(directory) = &self.directory {
            File::open(directory)
                .and_then(|it| it.sync_all())
                .map_err(|error| write_error(directory, &error))?;
        }
        Ok(view)
    }

    /// Preserves the keys after `error`, because the cluster may have them and cannot return them.
    pub fn rescue(&mut self, mut error: CliError) -> CliError {
        if !self.shown.is_empty() {
            // Standard error often ends in a log.
            let _ = write!(io::stdout(), "{}", self.lines());
            error =
                error.append("The new NVMe keys may be in effect, so save them from standard output now.");
        }
        for (file, path) in self.staged.drain(..) {
            if let Ok((_, staged)) = file.keep() {
                let staged = staged.display();
                let path = path.display();
                error = error
                    .append(&format!("The key in {staged} may be in effect; if so, rename it to {path}."));
            }
        }
        error
    }

    /// Returns the keys to show, one per line.
    pub fn lines(&self) -> String {
        self.shown.iter().map(|(kind, key)| format!("  {:<20}{key}\n", kind.label)).collect()
    }

    /// Returns the keys to show, by their JSON fields.
    pub fn fields(&self) -> BTreeMap<&'static str, &str> {
        self.shown.iter().map(|(kind, key)| (kind.field, key.as_str())).collect()
    }
}

/// Prints the findings about a host's credentials.
pub(crate) fn warn_about(host: &HostView) {
    host.findings.iter().for_each(|finding| output::print_stderr(&finding.to_string()));
}

fn generate<K: NvmeKey>() -> Result<K, CliError> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes)
        .map_err(|error| CliError::new(Exit::Failed, format_args!("cannot generate a key: {error}"), ""))?;
    Ok(K::from_random(&bytes))
}

fn read<K: NvmeKey>(source: &SecretSource) -> Result<K, CliError> {
    Ok(match source {
        SecretSource::Stdin => read_key(Ok(io::stdin()), "standard input")?,
        SecretSource::File(path) if contains_nvme_key(&path.to_string_lossy()) => {
            let help = "other users can see command lines, so put a new key in a file";
            return Err(CliError::new(Exit::Usage, "a key was given in place of a file name", help));
        }
        SecretSource::File(path) => read_key(File::open(path), &path.to_string_lossy())?,
    })
}

/// Writes `key` to a new file with mode 0600.
fn stage(directory: &Path, name: &str, key: &str) -> io::Result<NamedTempFile> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let mut file = NamedTempFile::with_prefix_in(format!("{name}."), directory)?;
    writeln!(file, "{key}")?;
    file.as_file().sync_all()?;
    Ok(file)
}

fn write_error(path: &Path, error: &io::Error) -> CliError {
    CliError::new(Exit::Failed, format_args!("cannot write a key to {}: {error}", path.display()), "")
}
