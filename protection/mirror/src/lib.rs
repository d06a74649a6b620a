//! Asynchronous replication of volume groups between clusters.
