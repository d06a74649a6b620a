//! Ciphers, key wrapping, Diffie-Hellman and the key formats of NVMe.

pub mod agreement;
pub mod dh;
pub mod dhchap;
pub mod interchange;
pub mod signing;
pub mod wrap;
pub mod xts;
