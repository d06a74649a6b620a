//! The authorities that a client trusts, and its connections.
//!
//! A removed node may have the key of the CA. After a removal, the cluster therefore creates an issuer for the API's
//! certificates, and announces it in every response. A client that hears of an issuer adopts it: from then on it trusts
//! that issuer in place of the CA. `docs/design/credentials.md` has the design.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use ashlar_api::ISSUER_HEADER;
use ashlar_state::SecretHash;
use serde::{Deserialize, Serialize};
use ureq::http::{Request, Response};

use crate::credentials::{Credentials, read};
use crate::tls::{client_config, cluster_id};

/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Appended to the name of a CA file, names the file with the adopted issuers.
const ISSUERS_EXTENSION: &str = "issuers";
/// Maximum size of an announcement.
const HEADER_BYTES_MAX: usize = 4096;

/// Certificates in DER encoding.
type Roots = Vec<Vec<u8>>;
/// The adopted issuers, by the hash of the CA certificate that the client trusted before. An issuer counts only while
/// the CA file has that certificate, so replacing the CA also removes an issuer that an intruder has announced.
type Issuers = BTreeMap<SecretHash, Issuer>;
/// The issuers that a process knows. A driver may be unable to write next to its CA file.
pub(crate) type Memory = Arc<Mutex<Issuers>>;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Issuer {
    generation: u64,
    #[serde(with = "hex")]
    certificate: Vec<u8>,
}

impl Issuer {
    fn parse(header: &[u8]) -> Option<Self> {
        let text = str::from_utf8(header).ok().filter(|text| text.len() <= HEADER_BYTES_MAX)?;
        let (generation, certificate) = text.split_once(' ')?;
        let certificate = hex::decode(certificate).ok()?;
        rustls::RootCertStore::empty().add(certificate.as_slice().into()).ok()?;
        Some(Self { generation: generation.parse().ok()?, certificate })
    }
}

#[derive(Debug)]
pub(crate) struct Trust {
    /// The certificates in the CA file.
    authorities: Roots,
    /// The path of the CA file, if the client adopts issuers.
    ca_file: Option<PathBuf>,
    memory: Memory,
    /// The agent, and the roots that have verified its connections.
    agent: Mutex<Option<(Roots, ureq::Agent)>>,
}

impl Trust {
    /// Reads the stored issuers, if the client `may_adopt` any.
    pub fn new(credentials: &Credentials, memory: Memory, may_adopt: bool) -> Self {
        let loaded = credentials.ca.as_ref().and_then(|ca| ca.as_ref().ok());
        let authorities: Roots = loaded.iter().flat_map(|(_, all)| all).map(|der| der.to_vec()).collect();
        // A client that trusts another kind of CA may get an operator's certificate, which no issuer has signed.
        let adopts = may_adopt && authorities.iter().all(|der| cluster_id(der).is_some());
        let ca_file = loaded.filter(|_| adopts).map(|(path, _)| path.clone());
        let this = Self { authorities, ca_file, memory, agent: Mutex::default() };
        this.load(&mut this.issuers());
        this
    }

    pub fn memory(&self) -> Memory {
        Arc::clone(&self.memory)
    }

    /// Returns the path of the file with the issuers, if one of them has replaced a CA.
    pub fn issuers_file_in_use(&self) -> Option<PathBuf> {
        self.ca_file.as_deref().filter(|_| self.roots(&self.issuers()) != self.authorities).map(issuers_file)
    }

    /// Sends a request, and adopts the issuer that the response announces.
    pub fn run(
        &self,
        request: Request<Vec<u8>>,
        timeout: Duration,
    ) -> Result<Response<ureq::Body>, ureq::Error> {
        let roots = self.roots(&self.issuers());
        let agent = self.agent_for(&roots);
        let is_verified = request.uri().scheme_str() == Some("https");
        let response = agent.run(agent.configure_request(request).timeout_global(Some(timeout)).build())?;
        let header = response.headers().get(ISSUER_HEADER).filter(|_| is_verified);
        if let Some(issuer) = header.and_then(|header| Issuer::parse(header.as_bytes())) {
            self.adopt(issuer, &roots);
        }
        Ok(response)
    }

    /// Other roots get a new agent, because an idle connection of the previous one may lead to a removed node.
    fn agent_for(&self, roots: &Roots) -> ureq::Agent {
        let mut cached = self.agent.lock().expect("no panic while held");
        cached.take_if(|(verified_with, _)| verified_with != roots);
        cached.get_or_insert_with(|| (roots.clone(), new_agent(roots))).1.clone()
    }

    fn issuers(&self) -> MutexGuard<'_, Issuers> {
        self.memory.lock().expect("no panic while held")
    }

    /// Returns the hashes of the CAs of the cluster that `certificate` names. A CA file may serve several clusters.
    fn authorities_of(&self, certificate: &[u8]) -> impl Iterator<Item = SecretHash> {
        let is_same_cluster = move |der: &&Vec<u8>| cluster_id(der) == cluster_id(certificate);
        self.authorities
            .iter()
            .filter(|_| self.ca_file.is_some())
            .filter(is_same_cluster)
            .map(|der| SecretHash::of(der))
    }

    /// Returns the latest issuer of the cluster that `certificate` names, with its key in `issuers`.
    fn issuer_of<'a>(
        &self,
        certificate: &[u8],
        issuers: &'a Issuers,
    ) -> Option<(&'a SecretHash, &'a Issuer)> {
        let adopted = self.authorities_of(certificate).filter_map(|hash| issuers.get_key_value(&hash));
        adopted.max_by_key(|(_, issuer)| issuer.generation)
    }

    fn roots(&self, issuers: &Issuers) -> Roots {
        let root =
            |der: &Vec<u8>| self.issuer_of(der, issuers).map_or(der, |(_, it)| &it.certificate).clone();
        self.authorities.iter().map(root).collect()
    }

    /// Adopts an issuer that a server has announced on a connection that `roots` have verified.
    fn adopt(&self, issuer: Issuer, roots: &Roots) {
        let mut issuers = self.issuers();
        let Some(first) = self.authorities_of(&issuer.certificate).next() else { return };
        let known = self.issuer_of(&issuer.certificate, &issuers).map(|(hash, it)| (*hash, it.generation));
        let (hash, generation) = known.unwrap_or((first, 0));
        if issuer.generation <= generation {
            return;
        }
        // A removed node could delay its response until another request or process has adopted the true issuer.
        self.load(&mut issuers);
        if self.roots(&issuers) == *roots {
            issuers.insert(hash, issuer);
            // Without the file, the next process starts with the CA again. That must not fail this request.
            let _ = self.store(&issuers);
        }
    }

    /// Adds the stored issuers that are later than those in `issuers`.
    fn load(&self, issuers: &mut Issuers) {
        for (hash, stored) in self.ca_file.as_deref().and_then(read_issuers).unwrap_or_default() {
            if issuers.get(&hash).is_none_or(|known| known.generation < stored.generation) {
                issuers.insert(hash, stored);
            }
        }
    }

    fn store(&self, issuers: &Issuers) -> io::Result<()> {
        let Some(path) = self.ca_file.as_deref().map(issuers_file) else { return Ok(()) };
        let in_use: BTreeMap<_, _> =
            self.authorities.iter().filter_map(|der| self.issuer_of(der, issuers)).collect();
        let temporary = path.with_added_extension(std::process::id().to_string());
        // A crash of an earlier process with the same id may have left the file.
        let _ = fs::remove_file(&temporary);
        let mut file = File::create_new(&temporary)?;
        let written = file.write_all(&serde_json::to_vec(&in_use)?).and_then(|()| file.sync_all());
        written.and_then(|()| fs::rename(&temporary, &path)).inspect_err(|_| _ = fs::remove_file(&temporary))
    }
}

fn issuers_file(ca_file: &Path) -> PathBuf {
    ca_file.with_added_extension(ISSUERS_EXTENSION)
}

fn read_issuers(ca_file: &Path) -> Option<Issuers> {
    let path = issuers_file(ca_file);
    let metadata = fs::symlink_metadata(&path).ok()?;
    // In a shared directory such as /tmp, another user could otherwise choose whom the client trusts.
    if !metadata.is_file() || ![0, fs::metadata(ca_file).ok()?.uid()].contains(&metadata.uid()) {
        return None;
    }
    serde_json::from_slice(&read(&path).ok()?).ok()
}

fn new_agent(roots: &Roots) -> ureq::Agent {
    let roots: Vec<_> = roots.iter().map(Vec::as_slice).collect();
    let config = ureq::Agent::config_builder()
        .tls_config(client_config(&roots))
        .http_status_as_error(false)
        .timeout_connect(Some(CONNECT_TIMEOUT))
        // Connect directly: API traffic must not pass through a configured web proxy.
        .proxy(None)
        .max_redirects(0)
        .user_agent(concat!("ashlar/", env!("CARGO_PKG_VERSION")));
    config.build().into()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::net::TcpListener;

    use ashlar_peer::{ApiIssuer, ClusterCa, ClusterId, NO_EXPIRY_MS, PrivateKey};
    use rustls::{ServerConfig, ServerConnection, StreamOwned};
    use tempfile::TempDir;

    use super::*;
    use crate::Client;

    fn key(byte: u8) -> PrivateKey {
        PrivateKey::from_secret_bytes([byte; 32])
    }

    fn ca(cluster: u8) -> ClusterCa {
        ClusterCa::create(ClusterId(cluster.into()), key(100 + cluster))
    }

    /// Starts an API that has had the issuers with the `keys`, the latest last. Returns its address.
    fn node(ca: &ClusterCa, keys: &[u8]) -> String {
        let issuers: Vec<_> = keys.iter().map(|byte| ApiIssuer::new(ca.cluster(), key(*byte))).collect();
        let public_key = key(0).public_key();
        let mut chain = vec![ca.issue_server(["127.0.0.1"], &public_key, NO_EXPIRY_MS)];
        let mut header = String::new();
        if let Some((issuer, earlier)) = issuers.split_last() {
            chain = vec![issuer.issue_server(["127.0.0.1"], &public_key, NO_EXPIRY_MS)];
            chain.push(ca.certify_api_issuer(issuer));
            chain.extend(earlier.iter().map(|earlier| earlier.certify_successor(issuer)));
            header = format!("{ISSUER_HEADER}: {} {}\r\n", keys.len(), hex::encode(&chain[1].0));
        }
        let builder = ServerConfig::builder_with_provider(crate::tls::crypto_provider());
        let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let chain = chain.into_iter().map(|certificate| certificate.0.into()).collect();
        let config = Arc::new(builder.with_single_cert(chain, key(0).der()).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            for socket in listener.incoming() {
                let connection = ServerConnection::new(Arc::clone(&config)).unwrap();
                let mut stream = BufReader::new(StreamOwned::new(connection, socket.unwrap()));
                let response = format!("HTTP/1.1 200 OK\r\n{header}content-length: 0\r\n\r\n");
                std::thread::spawn(move || {
                    while (&mut stream).lines().map_while(Result::ok).any(|line| line.is_empty()) {
                        let _ = stream.get_mut().write_all(response.as_bytes());
                    }
                });
            }
        });
        address
    }

    /// Returns credentials as if the file `ca.pem` in `directory` had these `authorities`.
    fn credentials(directory: &TempDir, authorities: &[&ClusterCa]) -> Credentials {
        let path = directory.path().join("ca.pem");
        fs::write(&path, "").unwrap();
        let certificates = authorities.iter().map(|ca| ca.certificate().0.clone().into()).collect();
        Credentials { ca: Some(Ok((path, certificates))), ..Credentials::none() }
    }

    fn is_trusted(client: &Client) -> bool {
        client.delete("/").inspect_err(|error| assert_eq!(error.exit_code, 1, "{error:?}")).is_ok()
    }

    #[test]
    fn a_client_that_has_reached_a_member_refuses_all_keys_of_a_removed_node() {
        let (directory, ca) = (TempDir::new().unwrap(), ca(1));
        // Each call is like a new process.
        let trusts = |address: &String| is_trusted(&Client::new(address, credentials(&directory, &[&ca])));
        let [original, first, forged] = [&[][..], &[1], &[1, 66, 67, 68]].map(|keys| node(&ca, keys));
        assert_eq!([&original, &first, &original].map(trusts), [true, true, false]);
        let latest = node(&ca, &Vec::from_iter(1..=1 + ashlar_state::ApiIssuers::EARLIER_KEYS_MAX as u8));
        assert_eq!([&latest, &first, &forged, &latest].map(trusts), [true, false, false, true]);

        let error = Client::new(&first, credentials(&directory, &[&ca])).delete("/").unwrap_err();
        assert!(error.detail.hint.contains("ca.pem.issuers"), "{error:?}");
        fs::remove_file(directory.path().join("ca.pem.issuers")).unwrap();
        assert!(trusts(&latest), "a copy of the CA alone stays valid");
    }

    #[test]
    fn a_driver_that_cannot_store_the_issuer_remembers_it_and_drops_its_connections() {
        let (directory, ca) = (TempDir::new().unwrap(), ca(1));
        fs::create_dir(directory.path().join("ca.pem.issuers")).unwrap();
        let removed = Client::new(&node(&ca, &[]), credentials(&directory, &[&ca]));
        assert!(is_trusted(&removed) && is_trusted(&removed.at(&node(&ca, &[1]))));
        assert!(!is_trusted(&removed));
        assert!(!is_trusted(&removed.with_credentials(credentials(&directory, &[&ca]))));
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 2, "no temporary file is left");
    }

    #[test]
    fn an_issuer_replaces_the_authorities_of_its_cluster_until_its_ca_is_dropped() {
        let (directory, old, other) = (TempDir::new().unwrap(), ca(1), ca(2));
        let new = ClusterCa::create_successor(old.cluster(), key(200));
        let trusts = |authorities: &[&ClusterCa], address: String| {
            is_trusted(&Client::new(&address, credentials(&directory, authorities)))
        };
        assert!(trusts(&[&other, &old], node(&old, &[1])) && trusts(&[&other, &old], node(&other, &[])));
        assert!(!trusts(&[&old, &new], node(&old, &[])) && !trusts(&[&old, &new], node(&new, &[])));
        assert!(trusts(&[&new, &old], node(&new, &[1, 2])));
        assert!(trusts(&[&new], node(&new, &[3])));
    }

    #[test]
    fn a_delayed_announcement_cannot_replace_a_later_adoption() {
        let (directory, ca) = (TempDir::new().unwrap(), ca(1));
        let waiting = Trust::new(&credentials(&directory, &[&ca]), Memory::default(), true);
        let member = node(&ca, &[1]);
        let trusts_member = || is_trusted(&Client::new(&member, credentials(&directory, &[&ca])));
        assert!(trusts_member());
        let certificate = ca.certify_api_issuer(&ApiIssuer::new(ca.cluster(), key(66))).0;
        waiting.adopt(Issuer { generation: 9, certificate }, &waiting.authorities);
        assert!(trusts_member());
    }
}
