//! Links that are broken, or that work only partly.
