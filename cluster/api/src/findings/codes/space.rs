//! Findings about free space and quotas.

definitions! {}
