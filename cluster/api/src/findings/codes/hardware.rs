//! Findings about what a disk reports of its own condition.

definitions! {
    DISK_WEARING_OUT = "disk_wearing_out", Warning, Device,
    "A disk has used 90 % or more of its rated endurance. The disk still works, but beyond 100 % its maker no longer \
     promises that it retains data. Disks that were installed together tend to wear out together.",
    remedy "Connect a new disk to the same node, and move the data to it." ["ashlar device replace {device} NEW_DISK"];

    DISK_PREDICTS_FAILURE = "disk_predicts_failure", Warning, Device,
    "A disk reports that it is no longer reliable. Its spare blocks are nearly used up, its power-loss protection has \
     failed, or its own health check fails. A disk without working power-loss protection can lose acknowledged writes \
     in a power cut.",
    remedy "Connect a new disk to the same node today, and move the data to it."
        ["ashlar device replace {device} NEW_DISK"];

    DISK_TEMPERATURE_ALARM = "disk_temperature_alarm", Warning, Device,
    "The temperature of a disk is outside the limits of its maker. A hot disk slows down, and may shut itself off.",
    remedy "Check the fans of the server, the air flow at the disk, and the temperature of the room." [];
}
