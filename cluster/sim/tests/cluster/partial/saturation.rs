//! Saturating load on all paths, with minimal buffers and windows.
