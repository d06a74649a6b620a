//! The records and rules of data protection: snapshot schedules, backup and asynchronous replication.
