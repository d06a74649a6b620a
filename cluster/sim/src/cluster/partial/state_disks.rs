//! Slow disks below the control state.
