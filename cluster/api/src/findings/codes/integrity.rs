//! Findings about corrupt data and pass-through disks.

definitions! {}
