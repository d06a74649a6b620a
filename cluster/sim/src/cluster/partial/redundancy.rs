//! The loss of a node after a pause or a shutdown of another.
