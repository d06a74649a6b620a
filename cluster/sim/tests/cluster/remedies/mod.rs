//! Findings that clear when the operator follows their remedies.

mod devices;
