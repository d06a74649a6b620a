//! Loads the configuration file.

use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use crate::read::TEXT_LEN_MAX;
use crate::{Config, ConfigError};

/// Error from loading a configuration file.
#[derive(Debug)]
pub enum LoadError {
    /// The file could not be read.
    Unreadable(PathBuf, io::Error),
    /// The file was read but is invalid.
    Invalid(ConfigError),
}

impl fmt::Display for LoadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreadable(path, error) => {
                write!(f, "error: cannot read the configuration {}: {error}", path.display())
            }
            Self::Invalid(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for LoadError {}

impl Config {
    /// Reads the configuration from a file.
    ///
    /// # Errors
    ///
    /// [`LoadError`], whose text is ready to be shown.
    pub fn load(path: &Path) -> Result<Self, LoadError> {
        let bytes = read_bounded(path).map_err(|error| LoadError::Unreadable(path.to_owned(), error))?;
        let file = path.display().to_string();
        match std::str::from_utf8(&bytes) {
            Ok(text) => Self::parse(&file, text).map_err(LoadError::Invalid),
            Err(error) => Err(LoadError::Invalid(not_utf8(file, &bytes, error.valid_up_to()))),
        }
    }
}

/// Reads at most 1 byte more than the size limit, so that a device or disk image given by mistake is rejected
/// without being read in full.
fn read_bounded(path: &Path) -> io::Result<Vec<u8>> {
    use io::Read;
    let mut bytes = Vec::new();
    fs::File::open(path)?.take(TEXT_LEN_MAX as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn not_utf8(file: String, bytes: &[u8], valid_up_to: usize) -> ConfigError {
    let text = String::from_utf8_lossy(bytes);
    // Up to here the lossy text is the text itself, so the offset points at the first replaced byte.
    let span = valid_up_to..valid_up_to + char::REPLACEMENT_CHARACTER.len_utf8();
    let message = "the file is not UTF-8 text".to_owned();
    let help = "is it the right file? If so, save it as UTF-8".to_owned();
    ConfigError { file, diagnostics: vec![crate::Diagnostic::new(&text, span, message, Some(help))] }
}
