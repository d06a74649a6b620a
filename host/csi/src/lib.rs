//! The Container Storage Interface driver.
