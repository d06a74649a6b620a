//! Keys and certificates.
//!
//! All keys are Ed25519, whose signatures are deterministic and of constant size. A node's certificate binds
//! its key to a DNS name made of the node id and the cluster id, so the standard name check of TLS verifies
//! both. Peers ignore a certificate's expiry, because [`Membership`](crate::Membership) pins and revokes keys.

pub(crate) mod crypto;

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ashlar_env::Rng;
use ashlar_env::net::CA_NAME_PREFIX;
use crypto::Crypto;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyUsagePurpose,
    PublicKeyData, SerialNumber, SignatureAlgorithm,
};
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, DnsName, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{Error, RootCertStore};
use x509_cert::der::Decode;

/// The DER encoding of a PKCS #8 Ed25519 key up to its seed (RFC 8410, section 7).
const PKCS8_PREFIX: [u8; 16] = [0x30, 0x2E, 2, 1, 0, 0x30, 5, 6, 3, 0x2B, 0x65, 0x70, 4, 0x22, 4, 0x20];

/// The suffix of node names. The top-level domain `invalid` is never assigned (RFC 6761, section 6.4).
const NODE_DOMAIN: &str = ".ashlar.invalid";

/// The latest expiry of a certificate: 9999-12-31, in milliseconds since 1970.
pub const NO_EXPIRY_MS: u64 = 253_402_214_400_000;

/// Identifies a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterId(pub u128);

/// Identifies a node in its cluster. Must never be reused, because its certificate stays valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u64);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Keys and certificates that are malformed or do not belong together.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the key and the certificates do not form a valid identity: {0}")]
pub struct IdentityError(String);

/// An X.509 certificate in DER encoding. Not validated until it is used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate(pub Vec<u8>);

impl Certificate {
    /// Returns the end of the validity in milliseconds since 1970, or `None` if the certificate is malformed.
    #[must_use]
    pub fn expires_at_ms(&self) -> Option<u64> {
        let parsed = x509_cert::Certificate::from_der(&self.0).ok()?;
        Some(parsed.tbs_certificate().validity().not_after.to_unix_duration().as_secs() * 1000)
    }

    pub(crate) fn der(&self) -> CertificateDer<'static> {
        self.0.clone().into()
    }
}

/// An Ed25519 public key (RFC 8032).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublicKey(pub [u8; 32]);

impl PublicKey {
    /// Returns true if the holder of this key has made `signature` with [`Identity::endorse`].
    #[must_use]
    pub fn has_endorsed(&self, cluster: ClusterId, node: NodeId, key: &Self, signature: &[u8; 64]) -> bool {
        self.has_signed(&endorsement_statement(cluster, node, key), signature)
    }

    pub(crate) fn has_signed(&self, message: &[u8], signature: &[u8; 64]) -> bool {
        UnparsedPublicKey::new(&ED25519, &self.0).verify(message, signature).is_ok()
    }
}

/// An Ed25519 private key. `Debug` does not print it.
#[derive(Clone)]
pub struct PrivateKey([u8; 32]);

impl PrivateKey {
    /// Generates a key. `rng` must be unpredictable, as a reactor's is.
    pub fn generate(rng: &impl Rng) -> Self {
        Self(random_bytes(rng))
    }

    /// Restores a key from the result of [`Self::secret_bytes`].
    #[must_use]
    pub fn from_secret_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns the secret, for storage.
    #[must_use]
    pub fn secret_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Returns the public key.
    #[must_use]
    pub fn public_key(&self) -> PublicKey {
        PublicKey(self.pair().public_key().as_ref().try_into().expect("a public key has 32 bytes"))
    }

    pub(crate) fn sign(&self, message: &[u8]) -> [u8; 64] {
        self.pair().sign(message).as_ref().try_into().expect("a signature has 64 bytes")
    }

    fn pair(&self) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&self.0).expect("any 32 bytes are a seed")
    }

    /// Returns the key in PKCS #8 encoding, for rustls.
    #[must_use]
    pub fn der(&self) -> PrivateKeyDer<'static> {
        PrivatePkcs8KeyDer::from([&PKCS8_PREFIX[..], &self.0].concat()).into()
    }

    fn signer(&self) -> rcgen::KeyPair {
        rcgen::KeyPair::try_from(&self.der()).expect("the encoding is valid")
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PrivateKey(..)")
    }
}

/// Keeps the traits of `rcgen` out of the public interface.
struct Subject<'a>(&'a PublicKey);

impl PublicKeyData for Subject<'_> {
    fn der_bytes(&self) -> &[u8] {
        &self.0.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &rcgen::PKCS_ED25519
    }
}

/// A cluster's certificate authority.
#[derive(Clone, Debug)]
pub struct ClusterCa {
    cluster: ClusterId,
    key: PrivateKey,
    certificate: Certificate,
}

impl ClusterCa {
    /// Creates the authority of a new cluster.
    #[must_use]
    pub fn create(cluster: ClusterId, key: PrivateKey) -> Self {
        let certificate = ca_params(cluster).self_signed(&key.signer()).expect("the parameters are valid");
        Self { cluster, key, certificate: Certificate(certificate.der().to_vec()) }
    }

    /// Creates an authority that replaces another of the same cluster. Its serial number depends on `key`, because
    /// some verifiers refuse two certificates with the same issuer and number.
    #[must_use]
    pub fn create_successor(cluster: ClusterId, key: PrivateKey) -> Self {
        let mut params = ca_params(cluster);
        params.serial_number = Some(serial_number(&key.public_key().0));
        let certificate = params.self_signed(&key.signer()).expect("the parameters are valid");
        Self { cluster, key, certificate: Certificate(certificate.der().to_vec()) }
    }

    /// Restores an authority from storage.
    ///
    /// # Errors
    /// [`IdentityError`] if the parts cannot issue a valid certificate.
    pub fn restore(
        cluster: ClusterId,
        key: PrivateKey,
        certificate: Certificate,
    ) -> Result<Self, IdentityError> {
        let ca = Self { cluster, key, certificate };
        Identity::new(ca.issue(NodeId(0), &ca.key.public_key()), ca.key.clone())?;
        Ok(ca)
    }

    /// Returns the cluster's id.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the authority's key, for storage. Its holder can impersonate every node.
    #[must_use]
    pub fn key(&self) -> &PrivateKey {
        &self.key
    }

    /// Returns the authority's self-signed certificate.
    #[must_use]
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Certifies that `key` belongs to `node`, without an expiry.
    #[must_use]
    pub fn issue(&self, node: NodeId, key: &PublicKey) -> Credentials {
        self.issue_until(node, key, NO_EXPIRY_MS)
    }

    /// Certifies that `key` belongs to `node` until `expires_at_ms`. Equal arguments give equal results.
    #[must_use]
    pub fn issue_until(&self, node: NodeId, key: &PublicKey, expires_at_ms: u64) -> Credentials {
        let name = dns_name(self.cluster, node);
        let mut params = leaf_params(
            format!("Ashlar node {:016x}", node.0),
            &[name.as_bytes(), &key.0].concat(),
            expires_at_ms,
        );
        params.subject_alt_names = vec![rcgen::SanType::DnsName(name.try_into().expect("the name is ASCII"))];
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let certificate = params.signed_by(&Subject(key), &self.issuer()).expect("the parameters are valid");
        Credentials {
            cluster: self.cluster,
            node,
            certificate: Certificate(certificate.der().to_vec()),
            ca_certificate: self.certificate.clone(),
        }
    }

    /// Certifies that `key` belongs to an HTTPS server with these host names and IP addresses.
    ///
    /// The certificate is no peer identity: it does not permit client authentication, and omits names in the
    /// domain of node names. Wildcards and other invalid names are omitted too.
    #[must_use]
    pub fn issue_server<'a>(
        &self,
        names: impl IntoIterator<Item = &'a str>,
        key: &PublicKey,
        expires_at_ms: u64,
    ) -> Certificate {
        issue_server(&self.issuer(), names, key, expires_at_ms)
    }

    /// Certifies that `api` may issue the certificates of HTTPS servers.
    #[must_use]
    pub fn certify_api_issuer(&self, api: &ApiIssuer) -> Certificate {
        api.certified_by(&self.issuer())
    }

    fn issuer(&self) -> Issuer<'static, rcgen::KeyPair> {
        Issuer::new(ca_params(self.cluster), self.key.signer())
    }
}

/// An intermediate authority for the API's certificates. A cluster replaces it after each removal of a node.
#[derive(Clone, Debug)]
pub struct ApiIssuer {
    cluster: ClusterId,
    key: PrivateKey,
}

impl ApiIssuer {
    /// Returns the issuer with this key. Its name follows from the key.
    #[must_use]
    pub fn new(cluster: ClusterId, key: PrivateKey) -> Self {
        Self { cluster, key }
    }

    /// Issues a certificate as [`ClusterCa::issue_server`] does.
    #[must_use]
    pub fn issue_server<'a>(
        &self,
        names: impl IntoIterator<Item = &'a str>,
        key: &PublicKey,
        expires_at_ms: u64,
    ) -> Certificate {
        issue_server(&self.issuer(), names, key, expires_at_ms)
    }

    /// Certifies a later issuer, for the clients that trust only this one.
    #[must_use]
    pub fn certify_successor(&self, successor: &Self) -> Certificate {
        successor.certified_by(&self.issuer())
    }

    fn certified_by(&self, signer: &Issuer<'_, rcgen::KeyPair>) -> Certificate {
        let certificate = self.params().signed_by(&Subject(&self.key.public_key()), signer);
        Certificate(certificate.expect("the parameters are valid").der().to_vec())
    }

    fn issuer(&self) -> Issuer<'static, rcgen::KeyPair> {
        Issuer::new(self.params(), self.key.signer())
    }

    fn params(&self) -> CertificateParams {
        let key = self.key.public_key().0;
        let mut params = ca_params(self.cluster);
        // With a name of its own for each issuer, a verifier finds the path without trying signatures.
        let number = u64::from_le_bytes(*key.first_chunk().expect("a key has 32 bytes"));
        params.distinguished_name.push(DnType::OrganizationalUnitName, format!("API issuer {number:016x}"));
        params.serial_number = Some(serial_number(&key));
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        params
    }
}

fn issue_server<'a>(
    issuer: &Issuer<'_, rcgen::KeyPair>,
    names: impl IntoIterator<Item = &'a str>,
    key: &PublicKey,
    expires_at_ms: u64,
) -> Certificate {
    let mut serial_source = key.0.to_vec();
    let alt_name = |name: &str| {
        serial_source.extend(name.bytes().chain([0]));
        if let Ok(address) = name.parse() {
            return Some(rcgen::SanType::IpAddress(address));
        }
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let is_allowed = DnsName::try_from(name.as_str()).is_ok() && !name.ends_with(NODE_DOMAIN);
        name.try_into().ok().filter(|_| is_allowed).map(rcgen::SanType::DnsName)
    };
    let alt_names = names.into_iter().filter_map(alt_name).collect();
    let mut params = leaf_params("Ashlar API".into(), &serial_source, expires_at_ms);
    params.subject_alt_names = alt_names;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    // Strict verifiers, such as Python's, require it (RFC 5280, section 4.2.1.1).
    params.use_authority_key_identifier_extension = true;
    Certificate(params.signed_by(&Subject(key), issuer).expect("the parameters are valid").der().to_vec())
}

fn ca_params(cluster: ClusterId) -> CertificateParams {
    let mut params = base_params(format!("{CA_NAME_PREFIX}{:032x}", cluster.0), &cluster.0.to_le_bytes());
    // The only intermediate authority is an `ApiIssuer`.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

/// The validity starts in 1970, so that a verifier whose clock is behind accepts a new certificate.
fn leaf_params(common_name: String, serial_source: &[u8], expires_at_ms: u64) -> CertificateParams {
    let mut params = base_params(common_name, &[serial_source, &expires_at_ms.to_le_bytes()].concat());
    params.not_after = params.not_before + Duration::from_secs(expires_at_ms.min(NO_EXPIRY_MS) / 1000);
    params
}

fn base_params(common_name: String, serial_source: &[u8]) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.not_before = rcgen::date_time_ymd(1970, 1, 1);
    params.not_after = rcgen::date_time_ymd(9999, 12, 31);
    params.serial_number = Some(serial_number(serial_source));
    params
}

/// The leading 1 gives every serial number the same encoded length.
fn serial_number(source: &[u8]) -> SerialNumber {
    SerialNumber::from_slice(&[&[1], &sha256(source)[..16]].concat())
}

/// The public part of a node's identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credentials {
    /// The node's cluster.
    pub cluster: ClusterId,
    /// The node.
    pub node: NodeId,
    /// The node's certificate.
    pub certificate: Certificate,
    /// The certificate of the cluster's authority.
    pub ca_certificate: Certificate,
}

/// A node's key and credentials, verified to belong together, and the authorities that it trusts. May be sent to other
/// reactors. Clones share all changes, which apply to new connections.
#[derive(Clone, Debug)]
pub struct Identity(Arc<Mutex<Arc<Parts>>>);

/// The contents of an [`Identity`] at one time.
#[derive(Clone, Debug)]
pub(crate) struct Parts {
    pub credentials: Credentials,
    pub key: PrivateKey,
    pub authorities: Vec<Certificate>,
}

impl Identity {
    /// Verifies and combines `credentials` and `key`. The identity trusts the authority of its credentials.
    ///
    /// # Errors
    /// [`IdentityError`] unless the authority signed the certificate for this cluster, node and key.
    pub fn new(credentials: Credentials, key: PrivateKey) -> Result<Self, IdentityError> {
        verify_identity(&credentials, &key).map_err(|error| IdentityError(error.to_string()))?;
        let authorities = vec![credentials.ca_certificate.clone()];
        Ok(Self(Arc::new(Mutex::new(Arc::new(Parts { credentials, key, authorities })))))
    }

    /// Replaces the certificate by another for the same key, from the same authority.
    ///
    /// # Errors
    /// As [`Self::new`]. The previous certificate then stays in use.
    pub fn renew(&self, certificate: Certificate) -> Result<(), IdentityError> {
        let parts = self.parts();
        self.replace(&Self::new(
            Credentials { certificate, ..parts.credentials.clone() },
            parts.key.clone(),
        )?);
        Ok(())
    }

    /// Takes the key and the credentials of `other`, which must be those of the same node.
    pub fn replace(&self, other: &Self) {
        let new = other.parts();
        self.change(|parts| (parts.credentials, parts.key) = (new.credentials.clone(), new.key.clone()));
    }

    /// Replaces the authorities whose certificates this node accepts from its peers.
    ///
    /// # Errors
    /// [`IdentityError`] if there are none, or one is malformed. The previous ones then stay in use.
    pub fn trust(&self, authorities: Vec<Certificate>) -> Result<(), IdentityError> {
        let store = roots(authorities.iter().map(Certificate::der));
        if store.map_err(|error| IdentityError(error.to_string()))?.is_empty() {
            return Err(IdentityError("there is no authority".into()));
        }
        self.change(|parts| parts.authorities = authorities);
        Ok(())
    }

    /// Returns the certificate that new connections present.
    #[must_use]
    pub fn certificate(&self) -> Certificate {
        self.parts().credentials.certificate.clone()
    }

    /// Returns the public part.
    #[must_use]
    pub fn credentials(&self) -> Credentials {
        self.parts().credentials.clone()
    }

    /// Returns the key that new connections present.
    #[must_use]
    pub fn public_key(&self) -> PublicKey {
        self.parts().key.public_key()
    }

    /// Signs, with this node's own key, that `node` has joined its cluster with `key`.
    #[must_use]
    pub fn endorse(&self, node: NodeId, key: &PublicKey) -> [u8; 64] {
        let parts = self.parts();
        parts.key.sign(&endorsement_statement(parts.credentials.cluster, node, key))
    }

    /// Returns the current contents. Every change replaces the allocation.
    pub(crate) fn parts(&self) -> Arc<Parts> {
        Arc::clone(&self.0.lock().expect("no panic while held"))
    }

    fn change(&self, edit: impl FnOnce(&mut Parts)) {
        let mut current = self.0.lock().expect("no panic while held");
        let mut parts = Parts::clone(&current);
        edit(&mut parts);
        *current = Arc::new(parts);
    }
}

/// The prefix distinguishes the statement from everything else that a node's key signs.
fn endorsement_statement(cluster: ClusterId, node: NodeId, key: &PublicKey) -> Vec<u8> {
    [&b"ashlar endorsement\0"[..], &cluster.0.to_le_bytes(), &node.0.to_le_bytes(), &key.0].concat()
}

fn dns_name(cluster: ClusterId, node: NodeId) -> String {
    format!("n{:016x}.c{:032x}{NODE_DOMAIN}", node.0, cluster.0)
}

/// Returns the name in the certificate of `node`.
pub(crate) fn node_name(cluster: ClusterId, node: NodeId) -> ServerName<'static> {
    dns_name(cluster, node).try_into().expect("the name is a valid DNS name")
}

pub(crate) fn sha256(bytes: &[u8]) -> [u8; 32] {
    ring::digest::digest(&ring::digest::SHA256, bytes).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

pub(crate) fn random_bytes(rng: &impl Rng) -> [u8; 32] {
    let mut bytes = [0; 32];
    for word in bytes.as_chunks_mut().0 {
        *word = rng.random_u64().to_le_bytes();
    }
    bytes
}

pub(crate) fn verify_identity(credentials: &Credentials, key: &PrivateKey) -> Result<(), Error> {
    let crypto = Crypto::default();
    certified_key(&crypto, credentials, key)?.keys_match()?;
    verify_node(
        &credentials.certificate.der(),
        credentials.ca_certificate.der(),
        &node_name(credentials.cluster, credentials.node),
        UnixTime::since_unix_epoch(Duration::ZERO),
        &crypto.0.signature_verification_algorithms,
    )
}

pub(crate) fn verify_node(
    certificate: &CertificateDer<'_>,
    ca: CertificateDer<'_>,
    name: &ServerName<'_>,
    now: UnixTime,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<(), Error> {
    let certificate = ParsedCertificate::try_from(certificate)?;
    verify_server_cert_signed_by_trust_anchor(&certificate, &roots([ca])?, &[], now, algorithms.all)?;
    verify_server_name(&certificate, name)
}

pub(crate) fn roots<'a>(
    authorities: impl IntoIterator<Item = CertificateDer<'a>>,
) -> Result<RootCertStore, Error> {
    let mut roots = RootCertStore::empty();
    authorities.into_iter().try_for_each(|ca| roots.add(ca))?;
    Ok(roots)
}

/// The chain includes the CA certificate, because a joiner has only its hash.
pub(crate) fn certified_key(
    crypto: &Crypto,
    credentials: &Credentials,
    key: &PrivateKey,
) -> Result<CertifiedKey, Error> {
    let chain = vec![credentials.certificate.der(), credentials.ca_certificate.der()];
    Ok(CertifiedKey::new(chain, crypto.0.key_provider.load_private_key(key.der())?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> PrivateKey {
        PrivateKey::from_secret_bytes([byte; 32])
    }

    #[test]
    fn an_identity_requires_matching_parts() {
        let ca = ClusterCa::create(ClusterId(1), key(1));
        let same_id = ClusterCa::create(ClusterId(1), key(2));
        let good = ca.issue(NodeId(7), &key(3).public_key());
        assert!(Identity::new(good.clone(), key(3)).is_ok());
        assert!(Identity::new(good.clone(), key(4)).is_err());
        for bad in [
            Credentials { node: NodeId(8), ..good.clone() },
            Credentials { cluster: ClusterId(2), ..good.clone() },
            Credentials { ca_certificate: same_id.certificate().clone(), ..good.clone() },
            Credentials { ca_certificate: Certificate(vec![0x30, 0]), ..good.clone() },
            Credentials { certificate: Certificate(Vec::new()), ..good.clone() },
        ] {
            assert!(Identity::new(bad, key(3)).is_err());
        }
    }

    #[test]
    fn a_renewal_must_certify_the_same_node_and_key() {
        let ca = ClusterCa::create(ClusterId(1), key(1));
        let identity = Identity::new(ca.issue(NodeId(7), &key(3).public_key()), key(3)).unwrap();
        let clone = identity.clone();
        for (node, byte, expected_ms) in [(8, 3, NO_EXPIRY_MS), (7, 4, NO_EXPIRY_MS), (7, 3, 5000)] {
            let renewed =
                identity.renew(ca.issue_until(NodeId(node), &key(byte).public_key(), 5000).certificate);
            assert_eq!(renewed.is_ok(), expected_ms == 5000);
            assert_eq!(clone.certificate().expires_at_ms(), Some(expected_ms));
        }
    }

    #[test]
    fn an_authority_is_restored_only_from_its_own_parts() {
        let certificate = ClusterCa::create(ClusterId(1), key(1)).certificate().clone();
        assert!(ClusterCa::restore(ClusterId(1), key(1), certificate.clone()).is_ok());
        assert!(ClusterCa::restore(ClusterId(1), key(2), certificate.clone()).is_err());
        assert!(ClusterCa::restore(ClusterId(2), key(1), certificate).is_err());
    }

    #[test]
    fn a_node_cannot_issue_certificates() {
        let ca = ClusterCa::create(ClusterId(1), key(1));
        let subject = || base_params(format!("Ashlar node {:016x}", 7), &[]);
        let leaf = base_params("leaf".into(), &[])
            .signed_by(&Subject(&key(4).public_key()), &Issuer::new(subject(), key(3).signer()))
            .unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(ca.certificate.der()).unwrap();
        let is_trusted_through = |intermediate| {
            verify_server_cert_signed_by_trust_anchor(
                &leaf.der().try_into().unwrap(),
                &roots,
                &[intermediate],
                UnixTime::since_unix_epoch(Duration::ZERO),
                Crypto::default().0.signature_verification_algorithms.all,
            )
            .is_ok()
        };
        assert!(!is_trusted_through(ca.issue(NodeId(7), &key(3).public_key()).certificate.der()));

        // The same name and key with an authority's rights, to show that the chain is otherwise valid.
        let mut params = subject();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer = Issuer::new(ca_params(ca.cluster), ca.key.signer());
        assert!(is_trusted_through(
            params.signed_by(&Subject(&key(3).public_key()), &issuer).unwrap().into()
        ));
    }

    #[test]
    fn certificates_have_a_constant_size() {
        let sizes = (0..=40_u8).map(|n| {
            let ca = ClusterCa::create(ClusterId(1 << (3 * n)), key(n));
            let node = ca.issue(NodeId(1 << n), &key(!n).public_key());
            (node.certificate.0.len(), node.ca_certificate.0.len())
        });
        assert_eq!(sizes.collect::<std::collections::BTreeSet<_>>().len(), 1);
    }
}
