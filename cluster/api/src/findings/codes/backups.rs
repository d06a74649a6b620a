//! Findings about backups and their repositories.

definitions! {}
