//! TLS keys in the kernel's NVMe keyring.
//!
//! The kernel looks a key up by the NQNs of host and subsystem whenever a controller connects. Replacing the key of
//! a subsystem therefore takes effect at the next reconnect, and leaves the current connections alone.

use std::io::{self, Write};

use ashlar_state::TlsSecret;
use ashlar_tls::psk::{Derivation, Version, derive};

use super::system::{command, output_of, run};
use crate::{Error, ErrorKind, Result};

const KEYRING: &str = "%:.nvme";

/// Makes the derivative of `key` the only key for `subsystem_nqn`, which has one host.
pub fn install(key: &TlsSecret, host_nqn: &str, subsystem_nqn: &str) -> Result<()> {
    let failed = |cause: &str| Error::new(ErrorKind::Failed, "install the TLS key", cause);
    let psk = derive(&key.0, host_nqn, subsystem_nqn, Version::V1, Derivation::Standard)
        .ok_or_else(|| failed("the NQNs are too long"))?;
    // An identity contains a digest of its key.
    let (same, others): (Vec<_>, Vec<_>) =
        keys_of(subsystem_nqn)?.into_iter().partition(|it| it.identity == psk.identity);
    if same.is_empty() {
        // The secret fits the pipe's buffer, and stays out of the argument list.
        let piped =
            io::pipe().and_then(|(reader, mut writer)| writer.write_all(&psk.secret).map(|()| reader));
        let secret = piped.map_err(|error| failed(&error.to_string()))?;
        run(command("keyctl").args(["padd", "psk", psk.identity.as_str(), KEYRING]).stdin(secret))?;
    }
    others.iter().try_for_each(Key::unlink)
}

/// Removes the keys for `subsystem_nqn`.
pub fn remove(subsystem_nqn: &str) -> Result<()> {
    keys_of(subsystem_nqn)?.iter().try_for_each(Key::unlink)
}

struct Key {
    serial: String,
    identity: String,
}

impl Key {
    fn unlink(&self) -> Result<()> {
        run(command("keyctl").args(["unlink", self.serial.as_str(), KEYRING]))
    }
}

fn keys_of(subsystem_nqn: &str) -> Result<Vec<Key>> {
    let listing = output_of(command("keyctl").args(["list", KEYRING]))
        .map_err(|error| error.hint("TLS needs keyutils, tlshd, and Linux 6.12 with CONFIG_NVME_TCP_TLS"))?;
    let parse = |line: &str| {
        let ((serial, _), (_, identity)) = (line.split_once(':')?, line.split_once(" psk: ")?);
        (identity.split(' ').nth(2)? == subsystem_nqn)
            .then(|| Key { serial: serial.trim().into(), identity: identity.into() })
    };
    Ok(listing.lines().filter_map(parse).collect())
}
