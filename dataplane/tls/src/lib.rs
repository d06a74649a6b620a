//! Sans-IO TLS 1.3 with pre-shared keys.
