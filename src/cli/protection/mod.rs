//! The commands of data protection: snapshot schedules, backup and asynchronous replication.
