//! Incremental backups of volume groups in an object store.
