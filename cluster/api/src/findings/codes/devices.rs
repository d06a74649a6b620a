//! Findings about the disks of the pools.

definitions! {
    DEVICE_MISSING = "device_missing", Degraded, Device,
    "A node cannot find or open the disk of a device. The disk was unplugged, has died, or has lost its capacity. \
     Replicated groups continue on their other replicas. Groups that need the device are unavailable until it returns.",
    remedy "If the disk works, reconnect it. The node usually finds the disk by itself; otherwise name its path. This \
            never formats a disk, and asks before it loses writes to an outdated copy."
        ["ashlar device reopen {device} --path PATH"],
    remedy "If the disk is dead, insert a blank one, in the same bay or another. The command refuses to lose data \
            unless you add --accept-loss."
        ["ashlar device replace {device} NEW_DISK"];

    DEVICE_FAILED = "device_failed", Degraded, Device,
    "A device takes no more writes. A write or a flush has failed, its file was deleted or truncated, or another \
     program has overwritten the disk. The node still reads from the device, but may be unable to open it after a \
     restart.",
    remedy "Replace the disk before the node restarts. If a bay is free, leave the old disk connected, so that its data \
            can be copied."
        ["ashlar device replace {device} NEW_DISK"],
    remedy "If the cause was temporary and has been fixed, return the device to service."
        ["ashlar device reopen {device}"];

    DEVICE_STALLED = "device_stalled", Degraded, Device,
    "A device has completed no I/O for several seconds. Hosts wait for data that has no other replica. The node takes \
     the device offline if the stall outlasts `repair.device_timeout`.",
    remedy "Check the node's kernel log, and reset the disk or its controller." [];

    DEVICE_HUNG = "device_hung", Degraded, Device,
    "A node has taken a device offline, because the disk stopped completing I/O. The contents are intact, and the \
     groups continue as they do without a missing device.",
    remedy "Check the node's kernel log, and reset the disk or its controller. The device returns by itself once the \
            disk responds." [],
    remedy "If the disk stays offline, insert a blank one. The command refuses to lose data unless you add --accept-loss."
        ["ashlar device replace {device} NEW_DISK"];

    DEVICE_UNCONFIRMED = "device_unconfirmed", Degraded, Device,
    "A node has found a device only on a disk that may be a copy. A copy lacks the writes since it was made, so the \
     node does not use the disk until an operator confirms it.",
    remedy "Reconnect the original disk." [],
    remedy "If the original is gone, name the disk to use. Writes that this disk lacks are lost, unless they have \
            another replica."
        ["ashlar device reopen {device} --path PATH"];

    DEVICE_AHEAD = "device_ahead", Degraded, Device,
    "A device has a newer control state than the cluster. The cluster was rolled back, or recovered without the device. \
     The node neither uses nor changes the device, which may hold volumes that the cluster does not list.",
    remedy "To continue from the device's state, stop all nodes. On the device's node, move the data directory away, \
            list the disks in the configuration, and start `ashlar serve` with --recover." [],
    remedy "To discard the device's state, start its node once with --drop-newer. The groups that only that state lists \
            return under names that begin with lost-found." [];

    DEVICE_NOT_DRAINED = "device_not_drained", Warning, Device,
    "The removal or the replacement of a device was interrupted, or its drain has failed. The device is still in use, so \
     its disk must stay connected. If the disk cannot be read, `ashlar device remove --force` says which data would be \
     lost without the disk.",
    remedy "Leave the disk connected. Fix what has stopped the drain, and drain the device again."
        ["ashlar device remove {device}"],
    remedy "To keep the device instead, return it to service." ["ashlar device reopen {device}"];

    DEVICE_ENTRY_OUTDATED = "device_entry_outdated", Warning, Node,
    "The configuration of a node lists a disk that was replaced. The node does not add that disk again.",
    remedy "Put the new disk into the old disk's [[device]] entry, and reload the node's configuration." [];

    DEVICE_NOT_ADDED = "device_not_added", Warning, Node,
    "A node has not added a disk that its configuration lists. The disk is absent, holds data, or may belong to another \
     device or volume. The node has not modified the disk. `ashlar device add` can add a disk that the node does not \
     add by itself.",
    remedy "If the disk is absent, connect it, or mount its file system. The node then adds the disk by itself." [],
    remedy "Correct or delete the disk's [[device]] entry, and reload the node's configuration." [],
    remedy "If the disk holds only data that nobody needs, such as that of an earlier cluster, erase and add it. This \
            destroys all data on the disk, and cannot be undone."
        ["ashlar device add PATH --node {node} --force"];
}
