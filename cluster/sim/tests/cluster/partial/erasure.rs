//! Erasure-coded groups with nodes down.
