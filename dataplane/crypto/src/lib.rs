//! Ciphers, key wrapping, Diffie-Hellman and the key formats of NVMe.
