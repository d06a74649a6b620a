//! The tokens that a node accepts, and the files `admin.token` and `ca.pem` in its data directory.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use ashlar_api::{Phase, Role, TokenSecret};
use ashlar_control::service::ControlHandle;
use ashlar_state::{
    Action, ApiError, ApiErrorKind, CaRotation, Name, NewToken, NodeId, ProjectName, SecretHash, State,
};
use base64::prelude::{BASE64_STANDARD, Engine};
use futures_lite::future::block_on;
use subtle::ConstantTimeEq;
use uuid::Uuid;

use super::healing::now_ms;
use ashlar_client::credentials::{CA_FILE, TOKEN_FILE, read};

/// Interval between checks of the files.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Delay after a failed check. Each failure is logged.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Authenticates tokens, and maintains the node's own admin token.
///
/// The control state lists the valid tokens. The only exception is an admin token that this process has
/// generated and not yet registered, so that an administrator can still reach a node whose control state is
/// not writable. A token that is merely found in the file is never trusted: it may have been revoked.
#[derive(Debug)]
pub struct Keyring {
    control: ControlHandle,
    directory: PathBuf,
    unregistered: Mutex<Option<SecretHash>>,
    /// Held while the files and the control state are updated. Authentication does not wait for it.
    updating: Mutex<()>,
    /// Held while the CA's file is updated.
    updating_ca: Mutex<()>,
}

impl Keyring {
    /// Creates the keyring of the node with this data directory. Does no I/O.
    pub fn new(data_directory: &Path, control: &ControlHandle) -> Arc<Self> {
        Arc::new(Self {
            control: control.clone(),
            directory: data_directory.to_owned(),
            unregistered: Mutex::default(),
            updating: Mutex::default(),
            updating_ca: Mutex::default(),
        })
    }

    /// Returns true if `secret` is that of a paired cluster, or of a valid pairing token.
    pub(super) fn is_remote(&self, secret: &ashlar_state::SecretKey) -> bool {
        let state = self.control.state();
        let hash = SecretHash::of(secret.expose());
        state.mirrors().remote_with_secret(secret).or(state.mirrors().pairing_token(hash, now_ms())).is_some()
    }

    /// Returns the role, the name and the project of a valid token. An unregistered one is named after its file.
    pub(super) fn identify(&self, token: &TokenSecret) -> Option<(Role, Name, Option<ProjectName>)> {
        let hash = token.hash();
        let matches = |other: &SecretHash| bool::from(other.0.ct_eq(&hash.0));
        // Read this before the state, or a concurrent registration could hide the token from both.
        let is_unregistered = self.unregistered().as_ref().is_some_and(matches);
        let state = self.control.state();
        // A scan, because a lookup in the index would not compare in constant time.
        let listed = state
            .tokens()
            .all()
            .values()
            .filter(|known| matches(&known.hash) && !known.has_expired(now_ms()))
            .map(|known| (known.role, known.name.clone(), known.project.clone()));
        let unregistered = || (Role::Admin, Name::parse(TOKEN_FILE).expect("the name is valid"), None);
        listed.max().or(is_unregistered.then(unregistered))
    }

    /// Returns true if the token is listed, but has expired.
    pub(super) fn has_expired(&self, token: &TokenSecret) -> bool {
        self.control.state().tokens().by_hash(&token.hash()).is_some_and(|known| known.has_expired(now_ms()))
    }

    /// Counts and logs a refused request.
    pub(super) fn record_refusal(&self, reason: &'static str, details: &str) {
        self.control.metrics().credentials().refuse("api", reason, &details, now_ms());
    }

    /// Replaces the admin token if it is missing or revoked, and writes both files. Changes to the control
    /// state are deferred while the node is starting.
    ///
    /// Blocks until the control task has answered. Logs errors, and returns false if there were any. The
    /// server repeats this periodically.
    pub fn update(&self) -> bool {
        let _updating = self.updating.lock().expect("no panic while held");
        let errors = [self.update_token(), self.update_ca()].into_iter().filter_map(Result::err);
        errors.inspect(|error| tracing::warn!("cannot {error}; retrying")).count() == 0
    }

    /// Runs [`Self::update`] periodically on a new thread, until the returned sender is dropped. The thread is
    /// not joined, because it may be waiting for a disk or for the control task.
    pub(super) fn maintain(self: Arc<Self>) -> io::Result<Sender<()>> {
        let (running, stopped) = channel();
        let interval = move || if self.update() { CHECK_INTERVAL } else { RETRY_INTERVAL };
        let run = move || while stopped.recv_timeout(interval()) == Err(RecvTimeoutError::Timeout) {};
        std::thread::Builder::new().name("keyring".into()).spawn(run)?;
        Ok(running)
    }

    /// Writes the CA's file as soon as a rotation changes it, so that local clients have a CA before it is used.
    pub(super) async fn follow_ca(self: Arc<Self>) {
        let authorities = |state: &State| {
            state.membership().cluster().map(|it| it.rotations.ca.as_ref().map(CaRotation::step))
        };
        let mut seen = authorities(&self.control.state());
        loop {
            seen = self
                .control
                .wait_for_state(|state| Some(authorities(state)).filter(|now| *now != seen))
                .await;
            let this = Arc::clone(&self);
            // The periodic check repeats a write that fails, and logs the error.
            let _ = tokio::task::spawn_blocking(move || this.update_ca().is_ok()).await;
        }
    }

    /// Returns the node's data directory.
    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    fn update_token(&self) -> Result<(), ApiError> {
        let path = self.directory.join(TOKEN_FILE);
        let stored = read_if_present(&path)?.and_then(|text| TokenSecret::parse(text.trim_ascii()).ok());
        let stored = stored.map(|token| token.hash());
        let state = self.control.state();
        let node = state.local_node();
        let hash = match stored {
            Some(hash) if state.tokens().of_node(node).is_some_and(|token| token.hash == hash) => {
                *self.unregistered() = None;
                return Ok(());
            }
            Some(hash) if *self.unregistered() == Some(hash) => hash,
            _ => {
                let token = TokenSecret::from_random_bytes(random_bytes());
                // Accept the token before a client can read it.
                *self.unregistered() = Some(token.hash());
                write_atomically(&path, 0o600, &format!("{}\n", token.expose()))?;
                tracing::info!(file = %path.display(), "generated an admin token");
                token.hash()
            }
        };
        if !matches!(self.control.phase(), Phase::Starting | Phase::Recovering) {
            block_on(self.control.submit(create_token(None, Role::Admin, None, hash, Some(node), None).1))?;
            *self.unregistered() = None;
        }
        Ok(())
    }

    fn update_ca(&self) -> Result<(), ApiError> {
        let _updating = self.updating_ca.lock().expect("no panic while held");
        let pem = ca_bundle(&self.control.state());
        if pem.is_empty() {
            return Ok(());
        }
        let path = self.directory.join(CA_FILE);
        if read_if_present(&path)?.as_deref() != Some(pem.as_bytes()) {
            write_atomically(&path, 0o644, &pem)?;
        }
        Ok(())
    }

    fn unregistered(&self) -> MutexGuard<'_, Option<SecretHash>> {
        self.unregistered.lock().expect("no panic while held")
    }
}

/// Returns the action that registers a token, and the token's name, which is generated if `name` is `None`.
pub(super) fn create_token(
    name: Option<Name>,
    role: Role,
    project: Option<ProjectName>,
    hash: SecretHash,
    node: Option<NodeId>,
    expires_at_ms: Option<u64>,
) -> (Name, Action) {
    let id = Uuid::new_v4();
    let generated = || format!("{}-{:08x}", role.as_str(), id.as_fields().0);
    let name = name.unwrap_or_else(|| generated().parse().expect("the name is valid"));
    (name.clone(), Action::CreateToken(NewToken { id, name, role, project, hash, node, expires_at_ms }))
}

pub(super) fn random_bytes() -> [u8; 32] {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).expect("the kernel provides random numbers");
    bytes
}

/// Returns the certificates of the trusted authorities in PEM format.
pub(super) fn ca_bundle(state: &State) -> String {
    let certificates = state.membership().cluster().into_iter().flat_map(|cluster| cluster.ca_certificates());
    certificates.map(|der| pem("CERTIFICATE", der)).collect()
}

/// Encodes a certificate or key as text (RFC 7468). A line of 64 characters holds 48 bytes.
pub(super) fn pem(label: &str, der: &[u8]) -> String {
    let lines: String = der.chunks(48).map(|chunk| BASE64_STANDARD.encode(chunk) + "\n").collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}

/// Only a file that is known to be absent gives `None`: a transient error must not replace the token.
fn read_if_present(path: &Path) -> Result<Option<Vec<u8>>, ApiError> {
    match read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(file_error("read", path, &error)),
    }
}

pub(super) fn write_atomically(path: &Path, mode: u32, text: &str) -> Result<(), ApiError> {
    let temporary = path.with_added_extension("new");
    let write = || {
        // A leftover file could have another owner or mode.
        let _ = fs::remove_file(&temporary);
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, path)?;
        File::open(path.with_file_name("."))?.sync_all()
    };
    write().map_err(|error| file_error("write", path, &error))
}

fn file_error(verb: &str, path: &Path, error: &io::Error) -> ApiError {
    ApiError::new(ApiErrorKind::Failed, format!("{verb} {}", path.display()), error.to_string())
}
