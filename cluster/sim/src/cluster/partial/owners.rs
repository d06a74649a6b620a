//! Hung reactors, and hung or slow devices.
