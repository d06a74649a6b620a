//! CHAP secrets on the command line: generated or read locally, sent to the node, and shown once.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;
use std::str::FromStr;

use ashlar_api::HostView;
use ashlar_client::ClientError;
use ashlar_state::{CHAP_SECRET_CHARS_MAX, CHAP_SECRET_CHARS_USUAL_MAX, ChapSecret};
use serde::Serialize;

use super::error::{CliError, Exit};
use super::output::{self, Format};
use super::security::nvme_keys::{NewKeys, warn_about};

/// Alphabet of generated secrets: 64 characters (6 bits each) that need no quoting in a shell or URL.
const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789._";

/// Where a secret is read from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SecretSource {
    /// A file that contains only the secret, with an optional trailing newline.
    File(PathBuf),
    /// Standard input, in the same format as a file.
    Stdin,
}

impl FromStr for SecretSource {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        Ok(if text == "-" { Self::Stdin } else { Self::File(text.into()) })
    }
}

impl SecretSource {
    /// Fails if two secrets would be read from standard input.
    pub fn check_single_stdin<'a>(sources: impl Iterator<Item = &'a Self>) -> Result<(), CliError> {
        if sources.filter(|source| **source == Self::Stdin).count() > 1 {
            let why = "cannot read both secrets from standard input";
            return Err(CliError::new(Exit::Usage, why, "pass one of them in a file"));
        }
        Ok(())
    }

    fn read(&self) -> Result<ChapSecret, CliError> {
        match self {
            Self::Stdin => read_from(&mut io::stdin().lock(), "standard input"),
            Self::File(path) => {
                let name = path.display().to_string();
                let mut file = File::open(path).map_err(|error| read_error(&name, &error))?;
                read_from(&mut file, &name)
            }
        }
    }
}

fn read_error(name: &str, error: &io::Error) -> CliError {
    let exit = if error.kind() == io::ErrorKind::NotFound { Exit::NotFound } else { Exit::Failed };
    CliError::new(exit, format_args!("cannot read a CHAP secret from {name}: {error}"), "")
}

/// Reads a secret, which is the whole input except for a trailing newline. Errors never quote it.
fn read_from(source: &mut impl Read, name: &str) -> Result<ChapSecret, CliError> {
    // Read just enough to detect an overlong secret.
    let bound = CHAP_SECRET_CHARS_MAX as u64 + 16;
    let mut bytes = Vec::new();
    source.take(bound).read_to_end(&mut bytes).map_err(|error| read_error(name, &error))?;
    let text = String::from_utf8(bytes).unwrap_or_else(|_| "\u{fffd}".to_owned());
    let text = text.strip_suffix('\n').unwrap_or(&text);
    let text = text.strip_suffix('\r').unwrap_or(text);
    ChapSecret::parse(text).map_err(|error| {
        CliError::new(Exit::Usage, format_args!("invalid CHAP secret in {name}: {error}"), "")
    })
}

/// Generates a secret of 16 characters (6 bits each) with the operating system's random number generator.
fn generate() -> Result<ChapSecret, CliError> {
    let mut bytes = [0; CHAP_SECRET_CHARS_USUAL_MAX];
    getrandom::fill(&mut bytes).map_err(|error| {
        CliError::new(Exit::Failed, format_args!("cannot generate a CHAP secret: {error}"), "")
    })?;
    let text: String = bytes.iter().map(|byte| char::from(ALPHABET[usize::from(byte & 63)])).collect();
    Ok(ChapSecret::parse(&text).expect("a generated secret is valid"))
}

/// The secret of one direction.
#[derive(Debug)]
pub(crate) enum Secret {
    /// No secret.
    None,
    /// A secret supplied by the user.
    Given(ChapSecret),
    /// A generated secret that has not been shown yet.
    Generated(ChapSecret),
}

impl Secret {
    pub fn value(&self) -> Option<ChapSecret> {
        match self {
            Self::None => None,
            Self::Given(secret) | Self::Generated(secret) => Some(secret.clone()),
        }
    }

    fn resolve(source: Option<Option<&SecretSource>>) -> Result<Self, CliError> {
        Ok(match source {
            None => Self::None,
            Some(None) => Self::Generated(generate()?),
            Some(Some(source)) => Self::Given(source.read()?),
        })
    }

    /// Returns the secret if it was generated and must therefore be shown.
    fn generated(&self) -> Option<&str> {
        match self {
            Self::Generated(secret) => Some(secret.expose()),
            Self::None | Self::Given(_) => None,
        }
    }
}

/// The secrets of both directions.
#[derive(Debug)]
pub(crate) struct SecretPair {
    /// The secret that authenticates the host.
    pub chap: Secret,
    /// The secret that authenticates the target.
    pub mutual: Secret,
}

impl SecretPair {
    /// Reads each requested secret from its source, or generates it if there is no source.
    pub fn resolve(
        chap: Option<Option<&SecretSource>>,
        mutual: Option<Option<&SecretSource>>,
    ) -> Result<Self, CliError> {
        let secrets = Self { chap: Secret::resolve(chap)?, mutual: Secret::resolve(mutual)? };
        for secret in [&secrets.chap, &secrets.mutual] {
            let chars = secret.value().map_or(0, |value| value.expose().len());
            if chars > CHAP_SECRET_CHARS_USUAL_MAX {
                output::print_stderr(&format!(
                    "warning: the CHAP secret has {chars} characters; Windows and ESXi accept at most \
                     {CHAP_SECRET_CHARS_USUAL_MAX}"
                ));
            }
        }
        Ok(secrets)
    }

    /// Converts the error of a request that carried the secrets. If the change may have been applied anyway,
    /// the message includes the generated secrets, because they cannot be retrieved later.
    pub fn request_error(&self, error: ClientError) -> CliError {
        let may_have_changed = error.may_have_changed();
        let error = CliError::from(error);
        let chap = self.chap.generated();
        let mutual = self.mutual.generated();
        if !may_have_changed || chap.or(mutual).is_none() {
            return error;
        }
        let chap = chap.map_or_else(String::new, chap_line);
        let mutual = mutual.map_or_else(String::new, mutual_line);
        error.append(&format!(
            "The change may have been applied, so save these credentials now:\n{chap}{mutual}"
        ))
    }
}

fn chap_line(secret: &str) -> String {
    format!("  CHAP secret         {secret}\n")
}

fn mutual_line(secret: &str) -> String {
    format!("  mutual CHAP secret  {secret}\n")
}

/// A host with its newly generated secrets.
#[derive(Serialize)]
struct HostWithSecrets<'a> {
    #[serde(flatten)]
    host: &'a HostView,
    #[serde(skip_serializing_if = "Option::is_none")]
    chap_secret: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    mutual_chap_secret: Option<&'a str>,
    #[serde(flatten)]
    nvme_keys: BTreeMap<&'static str, &'a str>,
}

/// Prints the message `done` for `host`, and the generated secrets. They are never shown again.
pub(crate) fn show_once(
    format: Format,
    host: &HostView,
    done: String,
    secrets: &SecretPair,
    keys: &NewKeys,
) -> Result<(), CliError> {
    let chap = secrets.chap.generated();
    let mutual = secrets.mutual.generated();
    let shown =
        HostWithSecrets { host, chap_secret: chap, mutual_chap_secret: mutual, nvme_keys: keys.fields() };
    warn_about(host);
    output::show(format, &shown, |_| {
        let mut text = done + "\n";
        if chap.is_some() || mutual.is_some() || !shown.nvme_keys.is_empty() {
            text.push_str("Save these credentials now; they cannot be shown again:\n");
        }
        if let Some(secret) = chap {
            let user = host.chap_user.as_deref().or(host.iqn.as_deref()).unwrap_or_default();
            text.push_str(&format!("  CHAP user           {user}\n{}", chap_line(secret)));
        }
        if let Some(secret) = mutual {
            text.push_str("  mutual CHAP user    the target's IQN\n");
            text.push_str(&mutual_line(secret));
        }
        text + &keys.lines()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_secrets_are_distinct_and_16_characters_long() {
        let secrets: Vec<_> = (0..64).map(|_| generate().unwrap()).collect();
        for (at, secret) in secrets.iter().enumerate() {
            assert_eq!(secret.expose().len(), 16);
            assert!(secret.expose().bytes().all(|byte| ALPHABET.contains(&byte)));
            assert!(!secrets[..at].contains(secret));
        }
        // A given character is absent from 1024 random characters with a probability of 1e-7.
        let mut used: Vec<u8> = secrets.iter().flat_map(|secret| secret.expose().bytes()).collect();
        used.sort_unstable();
        used.dedup();
        assert!(used.len() > 60, "{}", used.len());
    }

    #[test]
    fn secret_file_may_end_in_a_newline() {
        for text in ["twelve-chars", "twelve-chars\n", "twelve-chars\r\n"] {
            assert_eq!(read_from(&mut text.as_bytes(), "f").unwrap().expose(), "twelve-chars");
        }
        let long = "y".repeat(300);
        for bad in ["elevenchars", "two lines of\ntext", "", &long, "\u{fffd}twelve-chars"] {
            let message = read_from(&mut bad.as_bytes(), "f").unwrap_err().to_string();
            assert!(message.contains("invalid CHAP secret in f"), "{message}");
            assert!(bad.is_empty() || !message.contains(bad), "{message}");
        }
    }
}
