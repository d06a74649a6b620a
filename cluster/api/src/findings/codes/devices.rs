//! Findings about the disks of the pools.

definitions! {}
