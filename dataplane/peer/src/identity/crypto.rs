//! The cryptographic provider.

use std::sync::Arc;

use rustls::crypto::{CryptoProvider, ring as provider};

/// The cryptographic primitives for TLS. The default is `ring` with the operating system's randomness.
#[derive(Clone, Debug)]
pub struct Crypto(pub(crate) Arc<CryptoProvider>);

impl Default for Crypto {
    #[allow(deprecated, reason = "the provider lacks post-quantum key exchange; see the design document")]
    fn default() -> Self {
        Self(Arc::new(CryptoProvider {
            cipher_suites: vec![provider::cipher_suite::TLS13_AES_128_GCM_SHA256],
            kx_groups: vec![provider::kx_group::X25519],
            ..provider::default_provider()
        }))
    }
}
