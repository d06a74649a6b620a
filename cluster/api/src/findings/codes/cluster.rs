//! Findings about the quorum, the membership and nodes that are down.

definitions! {}
