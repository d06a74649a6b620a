//! Imports and exports disk images.
