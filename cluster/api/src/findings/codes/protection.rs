//! Findings about snapshot schedules, mirrors and disaster recovery.

definitions! {}
