//! The configuration of libssl, and the functions that the `openssl` crate does not wrap. Its own PSK callbacks
//! support only SHA-256.

use std::ffi::c_int;
use std::ptr;
use std::sync::OnceLock;

use foreign_types::{ForeignType, ForeignTypeRef};
use openssl::error::ErrorStack;
use openssl::ex_data::Index;
use openssl::ssl::{
    Ssl, SslContext, SslMethod, SslOptions, SslRef, SslSession, SslSessionCacheMode, SslVersion,
};
use openssl_sys::{EVP_MD, SSL, SSL_CIPHER, SSL_CTX, SSL_SESSION, TLS1_3_VERSION};

use crate::psk::{Psk, Suite};

/// The key exchange groups. The others would occupy a reactor for milliseconds. RFC 8446 requires P-256 of
/// every peer.
const GROUPS: &str = "X25519:P-256";
/// `SSL_OP_ALLOW_NO_DHE_KEX`, which the system's configuration may have set.
const ALLOW_NO_KEY_EXCHANGE: SslOptions = SslOptions::from_bits_retain(1 << 10);
/// Maximum number of a client's identities that are considered.
const IDENTITIES_MAX: usize = 8;

type FindSession = unsafe extern "C" fn(*mut SSL, *const u8, usize, *mut *mut SSL_SESSION) -> c_int;
type UseSession =
    unsafe extern "C" fn(*mut SSL, *const EVP_MD, *mut *const u8, *mut usize, *mut *mut SSL_SESSION) -> c_int;

unsafe extern "C" {
    fn SSL_CTX_set_psk_find_session_callback(context: *mut SSL_CTX, callback: FindSession);
    fn SSL_CTX_set_psk_use_session_callback(context: *mut SSL_CTX, callback: UseSession);
    fn SSL_CIPHER_find(ssl: *mut SSL, id: *const u8) -> *const SSL_CIPHER;
    fn SSL_SESSION_new() -> *mut SSL_SESSION;
    fn SSL_SESSION_set1_master_key(session: *mut SSL_SESSION, key: *const u8, len: usize) -> c_int;
    fn SSL_SESSION_set_cipher(session: *mut SSL_SESSION, cipher: *const SSL_CIPHER) -> c_int;
    fn SSL_SESSION_set_protocol_version(session: *mut SSL_SESSION, version: c_int) -> c_int;
    fn SSL_key_update(ssl: *mut SSL, is_update_requested: c_int) -> c_int;
}

/// The state that a connection shares with the callbacks.
struct Keys {
    psk: Option<Psk>,
    /// The client's identities, recorded by a server without a PSK.
    offered: Vec<Vec<u8>>,
}

struct Library {
    context: SslContext,
    keys: Index<Ssl, Keys>,
}

fn library() -> Result<&'static Library, ErrorStack> {
    static LIBRARY: OnceLock<Result<Library, ErrorStack>> = OnceLock::new();
    LIBRARY.get_or_init(configure).as_ref().map_err(Clone::clone)
}

fn configure() -> Result<Library, ErrorStack> {
    let mut context = SslContext::builder(SslMethod::tls())?;
    context.set_min_proto_version(Some(SslVersion::TLS1_3))?;
    context.set_max_proto_version(Some(SslVersion::TLS1_3))?;
    context.set_groups_list(GROUPS)?;
    context.clear_options(ALLOW_NO_KEY_EXCHANGE);
    context.set_options(SslOptions::NO_TICKET);
    context.set_num_tickets(0)?;
    context.set_session_cache_mode(SslSessionCacheMode::OFF);
    // SAFETY: the context is live, and the callbacks have the signatures of `ssl.h`.
    unsafe {
        SSL_CTX_set_psk_find_session_callback(context.as_ptr(), find_session);
        SSL_CTX_set_psk_use_session_callback(context.as_ptr(), use_session);
    }
    Ok(Library { context: context.build(), keys: Ssl::new_ex_index()? })
}

/// Returns the name and the code of the only cipher suite that `psk` may be used with.
fn suite(psk: &Psk) -> (&'static str, [u8; 2]) {
    match psk.suite {
        Suite::Aes128 => ("TLS_AES_128_GCM_SHA256", [0x13, 0x01]),
        Suite::Aes256 => ("TLS_AES_256_GCM_SHA384", [0x13, 0x02]),
        Suite::ChaCha20 => ("TLS_CHACHA20_POLY1305_SHA256", [0x13, 0x03]),
    }
}

/// Creates a connection that accepts only `psk`. Without one, its handshake fails.
pub(crate) fn connection(psk: Option<Psk>) -> Result<Ssl, ErrorStack> {
    let library = library()?;
    let mut ssl = Ssl::new(&library.context)?;
    if let Some(psk) = &psk {
        ssl.set_ciphersuites(suite(psk).0)?;
    }
    ssl.set_ex_data(library.keys, Keys { psk, offered: Vec::new() });
    Ok(ssl)
}

fn keys(ssl: &SslRef) -> Option<&Keys> {
    ssl.ex_data(library().ok()?.keys)
}

/// Returns the identities that a client has offered to a server without a PSK.
pub(crate) fn offered(ssl: &SslRef) -> &[Vec<u8>] {
    keys(ssl).map_or(&[], |keys| keys.offered.as_slice())
}

/// Schedules a KeyUpdate message that asks the peer for one too. Returns false on failure.
pub(crate) fn request_key_update<S>(stream: &mut openssl::ssl::SslStream<S>) -> bool {
    // SAFETY: the connection is live and borrowed exclusively.
    unsafe { SSL_key_update(stream.ssl().as_ptr(), 1) == 1 }
}

/// Returns a session for `psk`, which the caller owns, or null on failure.
fn new_session(ssl: &SslRef, psk: &Psk) -> *mut SSL_SESSION {
    let (_, code) = suite(psk);
    // SAFETY: the connection is live, and `code` has the two bytes that the function reads.
    let (cipher, session) = unsafe { (SSL_CIPHER_find(ssl.as_ptr(), code.as_ptr()), SSL_SESSION_new()) };
    if session.is_null() {
        return session;
    }
    // SAFETY: the session is new and not shared. libssl checks the secret's length and copies it, and ciphers are
    // static.
    unsafe {
        if !cipher.is_null()
            && SSL_SESSION_set1_master_key(session, psk.secret.as_ptr(), psk.secret.len()) == 1
            && SSL_SESSION_set_cipher(session, cipher) == 1
            && SSL_SESSION_set_protocol_version(session, TLS1_3_VERSION) == 1
        {
            return session;
        }
        drop(SslSession::from_ptr(session));
    }
    ptr::null_mut()
}

/// Called on a server for each identity of a ClientHello.
unsafe extern "C" fn find_session(
    ssl: *mut SSL,
    identity: *const u8,
    identity_len: usize,
    session: *mut *mut SSL_SESSION,
) -> c_int {
    // SAFETY: libssl passes the connection that it is working on, and a range of the received message.
    let (ssl, identity) =
        unsafe { (SslRef::from_ptr_mut(ssl), std::slice::from_raw_parts(identity, identity_len)) };
    if let Some(Keys { psk: None, offered }) = library().ok().and_then(|it| ssl.ex_data_mut(it.keys))
        && offered.len() < IDENTITIES_MAX
    {
        offered.push(identity.to_vec());
    }
    let psk = keys(ssl).and_then(|keys| keys.psk.as_ref()).filter(|psk| psk.identity.as_bytes() == identity);
    // SAFETY: `session` is an output parameter. libssl takes ownership, and skips the identity if it is null.
    unsafe { session.write(psk.map_or(ptr::null_mut(), |psk| new_session(ssl, psk))) };
    1
}

/// Called on a client for each ClientHello. The hash always matches, because only one suite is offered.
unsafe extern "C" fn use_session(
    ssl: *mut SSL,
    _hash: *const EVP_MD,
    identity: *mut *const u8,
    identity_len: *mut usize,
    session: *mut *mut SSL_SESSION,
) -> c_int {
    // SAFETY: libssl passes the connection that it is working on.
    let ssl = unsafe { SslRef::from_ptr(ssl) };
    let Some(psk) = keys(ssl).and_then(|keys| keys.psk.as_ref()) else { return 0 };
    let new = new_session(ssl, psk);
    // SAFETY: these are output parameters. libssl takes ownership of the session, and the identity lives as long
    // as the connection.
    unsafe {
        identity.write(psk.identity.as_ptr());
        identity_len.write(psk.identity.len());
        session.write(new);
    }
    c_int::from(!new.is_null())
}
