//! Findings about the parts of a running node: its reactors, links, listeners and limits.

definitions! {}
