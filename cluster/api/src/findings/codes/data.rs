//! Findings about the availability and the redundancy of groups and volumes.

definitions! {}
