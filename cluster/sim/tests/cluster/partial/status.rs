//! What the cluster reports during faults.
