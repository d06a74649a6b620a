//! The persistent list of the volumes that this machine may hold, and of their users.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;

use ashlar_attach::{Error, Result, Uuid};
use serde::{Deserialize, Serialize};

/// Exists from before a volume is published until after it is unpublished, so that a crash leaks nothing.
#[derive(Debug, Deserialize, Serialize)]
pub struct Record {
    pub volume_id: Uuid,
    /// True if the volume is mounted as a share.
    pub is_share: bool,
    /// Docker's mount IDs. Without any, the volume is due to be released.
    pub users: BTreeSet<String>,
}

/// A directory with one file per record. Only one process can have it open.
#[derive(Debug)]
pub struct Records {
    path: PathBuf,
    directory: File,
}

impl Records {
    pub fn open(path: PathBuf) -> Result<Self> {
        let directory = fs::create_dir_all(&path).and_then(|()| File::open(&path));
        let directory = directory.map_err(|error| Error::io("open", &path, error))?;
        directory
            .try_lock()
            .map_err(|error| Error::io("lock", &path, error).hint("stop the other plugin"))?;
        Ok(Self { path, directory })
    }

    pub fn names(&self) -> Result<Vec<String>> {
        let entries = fs::read_dir(&self.path).map_err(|error| Error::io("list", &self.path, error))?;
        Ok(entries
            .filter_map(|it| Some(it.ok()?.file_name().to_str()?.strip_suffix(".json")?.to_owned()))
            .collect())
    }

    pub fn get(&self, name: &str) -> Result<Option<Record>> {
        let path = self.file(name);
        match fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(|error| Error::io("read", &path, error)),
        }
    }

    /// Replaces a record atomically and durably.
    pub fn put(&self, name: &str, record: &Record) -> Result<()> {
        let path = self.file(name);
        let write = || {
            let temporary = path.with_extension("new");
            let mut file = File::create(&temporary)?;
            file.write_all(&serde_json::to_vec(record)?)?;
            file.sync_all()?;
            fs::rename(temporary, &path)?;
            self.directory.sync_all()
        };
        write().map_err(|error| Error::io("write", &path, error))
    }

    pub fn remove(&self, name: &str) -> Result<()> {
        let path = self.file(name);
        fs::remove_file(&path).map_err(|error| Error::io("remove", &path, error))
    }

    fn file(&self, name: &str) -> PathBuf {
        self.path.join(format!("{name}.json"))
    }
}
