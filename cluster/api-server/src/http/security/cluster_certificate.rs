//! The API's certificates from the cluster's CA, or from the issuer that it has certified for the API.
//!
//! A node that can read the CA's key issues one for each local address when a client connects to it. A wildcard
//! listener is therefore valid on every address of the machine, including those that are assigned later.
//!
//! While that key is wrapped, every node also stores one certificate. It serves a node that has no master key,
//! by design or by mistake, even if no other node is reachable.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ashlar_api::{Finding, codes};
use ashlar_control::service::{ControlHandle, Lifetime, Subject};
use ashlar_peer::{Certificate, PrivateKey};
use ashlar_state::{PublicKey, State};
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::served::Served;
use crate::http::healing::now_ms;
use crate::http::keyring::{pem, random_bytes, write_atomically};
use ashlar_client::credentials::read;

/// Name of the file with the stored certificate and its key, in a node's data directory.
const FILE: &str = "api.pem";
/// Maximum number of certified addresses. A wildcard listener is reachable on all of 127.0.0.0/8.
const ADDRESSES_MAX: usize = 64;
/// Minimum interval between renewals of the stored certificate. Clients need no token to cause them.
const RENEWAL_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// How long a handshake waits for a stored certificate from a new issuer.
const NEW_ISSUER_TIMEOUT: Duration = Duration::from_secs(2);

type Issued = (Arc<Served>, Vec<u8>);

/// The certificates of one node.
pub struct ClusterCertificate {
    control: ControlHandle,
    names: Arc<[String]>,
    lifetime: Lifetime,
    path: PathBuf,
    /// Each with the certificate of its issuer.
    issued: Mutex<BTreeMap<IpAddr, Issued>>,
    stored: watch::Sender<Option<Arc<Served>>>,
    /// The addresses that the stored certificate should list.
    addresses: Mutex<BTreeSet<IpAddr>>,
    address_added: Notify,
    has_renewal_failed: AtomicBool,
}

impl ClusterCertificate {
    /// Does no I/O. The certificates list `names`, `localhost` and the address of the listener.
    pub fn new(
        control: ControlHandle,
        names: Arc<[String]>,
        listen: IpAddr,
        lifetime: Lifetime,
        data_directory: &Path,
    ) -> Self {
        let peer = control.state().node().and_then(|node| node.profile.peer_address).map(|it| it.ip());
        let addresses = match listen.is_unspecified() {
            true => peer
                .into_iter()
                .chain([IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)])
                .collect(),
            false => BTreeSet::from([listen.to_canonical()]),
        };
        Self {
            control,
            names,
            lifetime,
            path: data_directory.join(FILE),
            issued: Mutex::default(),
            stored: watch::Sender::new(None),
            addresses: Mutex::new(addresses),
            address_added: Notify::new(),
            has_renewal_failed: AtomicBool::new(false),
        }
    }

    /// Returns a certificate for a client that has connected to `address`, and will verify `name`. Waits without
    /// a time limit if another node must issue it.
    pub async fn get(&self, address: IpAddr, name: &str) -> io::Result<Arc<Served>> {
        if let Some(served) = self.issue(address) {
            return Ok(served);
        }
        self.add_address(address);
        let mut stored = self.stored.subscribe();
        let address = address.to_string();
        // The client may have heard of a new issuer already, and would refuse a certificate from the previous one.
        if !self.has_renewal_failed.load(Ordering::Relaxed) {
            let renewed = stored.wait_for(|it| it.as_ref().is_some_and(|it| !self.has_outdated_issuer(it)));
            let _ = timeout(NEW_ISSUER_TIMEOUT, renewed).await;
        }
        let suitable =
            stored.wait_for(|it| it.as_ref().is_some_and(|it| it.lists(name) || it.lists(&address))).await;
        suitable.ok().and_then(|it| it.clone()).ok_or_else(|| io::Error::other("the server is stopping"))
    }

    fn has_outdated_issuer(&self, served: &Served) -> bool {
        let state = self.control.state();
        let issuer = state.membership().cluster().and_then(|cluster| cluster.rotations.api.current.as_ref());
        issuer.is_some_and(|issuer| served.chain.get(1).is_none_or(|der| der[..] != issuer.certificate[..]))
    }

    fn issue(&self, address: IpAddr) -> Option<Arc<Served>> {
        let mut issued = self.issued.lock().expect("no panic while held");
        let state = self.control.state();
        if let Some((served, issuer)) = issued.get(&address)
            && !self.lifetime.is_due(served.expires_at_ms, now_ms())
            && issuer_of(&state) == issuer
        {
            return Some(Arc::clone(served));
        }
        let key = PrivateKey::from_secret_bytes(random_bytes());
        let names = self.names_with(&[address].into());
        let expires_at_ms = self.lifetime.expiry_ms(now_ms());
        let chain = self.control.issue_api_chain(&state, &names, &key.public_key(), expires_at_ms).ok()?;
        let served = serve(chain, &key).ok()?;
        if issued.len() >= ADDRESSES_MAX {
            issued.clear();
        }
        issued.insert(address, (Arc::clone(&served), issuer_of(&state).to_vec()));
        Some(served)
    }

    fn add_address(&self, address: IpAddr) {
        let mut addresses = self.addresses.lock().expect("no panic while held");
        // A local user must not crowd out the addresses of the network.
        let count_max = if address.is_loopback() { ADDRESSES_MAX / 2 } else { ADDRESSES_MAX };
        if addresses.len() < count_max && addresses.insert(address) {
            self.address_added.notify_one();
        }
    }

    fn names_with(&self, addresses: &BTreeSet<IpAddr>) -> Vec<String> {
        self.names
            .iter()
            .cloned()
            .chain(["localhost".to_owned()])
            .chain(addresses.iter().map(IpAddr::to_string))
            .collect()
    }

    /// Reports the expiry and, once the CA's key is wrapped, loads and renews the stored certificate. Never returns.
    pub async fn maintain(&self) {
        loop {
            let wrapped = self
                .control
                .wait_for_state(|state| state.membership().cluster()?.ca_key.plain().is_none().then_some(()));
            let expires_at_ms = self.issue(Ipv4Addr::LOCALHOST.into()).map(|it| it.expires_at_ms);
            self.control.metrics().credentials().set_certificate("api", expires_at_ms, None);
            if timeout(self.lifetime.check_interval(), wrapped).await.is_ok() {
                break;
            }
        }
        let lifetime = self.lifetime.of_stored_api_certificate();
        let path = self.path.clone();
        let text = spawn_blocking(move || read(&path).ok()).await.ok().flatten();
        self.stored.send_replace(text.and_then(|text| Served::parse(&text, &text).ok()));
        let expires_at_ms = || self.stored.borrow().as_ref().map(|it| it.expires_at_ms);
        // Empty at first, because the names and the CA may have changed since the file was written.
        let mut certified = Vec::new();
        let mut issuer = Vec::new();
        loop {
            let names = self.names_with(&self.addresses.lock().expect("no panic while held"));
            let mut failure = None;
            let ca = issuer_of(&self.control.state()).to_vec();
            if names != certified || ca != issuer || lifetime.is_due(expires_at_ms().unwrap_or(0), now_ms()) {
                match self.renew(names.clone(), lifetime).await {
                    Ok(()) => (certified, issuer) = (names, ca),
                    Err(cause) => failure = Some(cause),
                }
            }
            self.has_renewal_failed.store(failure.is_some(), Ordering::Relaxed);
            let node = local_node_name(&self.control);
            let finding = match expires_at_ms() {
                Some(time_ms) => lifetime.finding(&node, "API", time_ms, now_ms(), failure.as_deref()),
                None => failure.as_ref().map(|failure| {
                    let cause = format!("The API of node {node} has no certificate.");
                    Finding::new(&codes::security::CERTIFICATE_NOT_RENEWED, &node, cause).detail(failure)
                }),
            };
            self.control.metrics().credentials().set_certificate("api", expires_at_ms(), finding);
            sleep(RENEWAL_INTERVAL_MIN).await;
            if failure.is_none() {
                let switched =
                    self.control.wait_for_state(|state| (issuer_of(state) != issuer).then_some(()));
                let changed = futures_lite::future::or(self.address_added.notified(), switched);
                let _ = timeout(lifetime.check_interval(), changed).await;
            }
        }
    }

    async fn renew(&self, names: Vec<String>, lifetime: Lifetime) -> Result<(), String> {
        let key = PrivateKey::from_secret_bytes(random_bytes());
        let subject = Subject::Api { names, key: PublicKey(key.public_key().0) };
        let chain = self.control.certify(subject, lifetime).await.map_err(|reason| reason.cause)?;
        let certificates: String = chain.iter().map(|it| pem("CERTIFICATE", &it.0)).collect();
        let text = certificates + &pem("PRIVATE KEY", key.der().secret_der());
        let served = serve(chain, &key).map_err(|error| error.to_string())?;
        self.stored.send_replace(Some(served));
        let path = self.path.clone();
        if let Ok(Err(cause)) =
            spawn_blocking(move || write_atomically(&path, 0o600, &text).map_err(|it| it.cause)).await
        {
            tracing::warn!(file = %self.path.display(), cause, "cannot store the API's certificate");
        }
        Ok(())
    }
}

/// Returns the name of this node, which is the subject of the findings about its certificates.
pub(super) fn local_node_name(control: &ControlHandle) -> String {
    let state = control.state();
    state.membership().node_name(state.local_node())
}

fn serve(chain: Vec<Certificate>, key: &PrivateKey) -> io::Result<Arc<Served>> {
    Served::new(chain.into_iter().map(|certificate| certificate.0.into()).collect(), key.der())
}

/// Returns the certificate of the authority that must issue the API's certificates.
fn issuer_of(state: &State) -> &[u8] {
    state.membership().cluster().map_or(&[], |cluster| cluster.api_issuer_certificate())
}
