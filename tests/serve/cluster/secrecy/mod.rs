//! What an observer of the network, the disks, the logs or the API can learn.

mod leaks;
mod marker;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use super::credentials::{add_keys, metric};
use super::failover::run_eventually;
use super::*;
use crate::harness::image::noise;
use crate::protocols::nvme_keys::rotate;

/// Replaces a file that only its owner can read.
fn write_private(path: &Path, text: &str) {
    let draft = path.with_extension("draft");
    fs::write(&draft, text).unwrap();
    fs::set_permissions(&draft, fs::Permissions::from_mode(0o600)).unwrap();
    fs::rename(draft, path).unwrap();
}

/// Configures the same master key for every `dir`, and returns it.
fn set_master_key(dir: &NodeDir) -> [u8; 32] {
    let (key, path) = (noise(32), dir.path("master.key"));
    write_private(&path, &format!("{}\n", hex::encode(&key)));
    let config = fs::read_to_string(dir.config()).unwrap();
    fs::write(dir.config(), format!("{config}[security]\nmaster_key_file = {path:?}\n")).unwrap();
    key.try_into().unwrap()
}
