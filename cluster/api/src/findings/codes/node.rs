//! Findings about the parts of a running node: its reactors, links, listeners and limits.

definitions! {
    NODE_WITHOUT_LEASE = "node_without_lease", Degraded, Node,
    "A running node has no lease, so it serves no group. Its paths to log-structured volumes and to the \
     volumes of other nodes are inaccessible. The node cannot reach a majority of the voters, or it gave up \
     the lease because it could not serve I/O.",
    remedy "Clear the other findings about the node, and make sure that it reaches a majority of the voters. The \
     node then takes a new lease within a minute." [];

    NODE_CUT_OFF = "node_cut_off", Degraded, Node,
    "A node has no usable network path to most other nodes. Full-size packets are lost, or the paths are so \
     slow that I/O stalls. The node gives up its lease if other nodes can serve its groups.",
    remedy "If the other nodes are running, repair this node's network. Check the cables, the MTU, the rate limits \
     and the error counters of its interfaces and switch ports." [];

    REACTOR_HUNG = "reactor_hung", Degraded, Node,
    "An I/O thread of a node does not respond. Its CPU is taken by other work, or the thread is stuck. The \
     node gives up its lease if other nodes can serve its groups.",
    remedy "If the thread stays stuck for 60 s, the node aborts. Start the node again, unless systemd or a container \
            runtime does so." [];

    LINK_DOWN = "link_down", Degraded, Node,
    "A node cannot connect to another running node. Another node relays the traffic if it offers a better \
     path.",
    remedy "Repair the link: check the cables, routes and firewalls between the nodes." [];

    LINK_DROPS_LARGE_PACKETS = "link_drops_large_packets", Degraded, Node,
    "A link between two nodes carries small packets, but no full-size packets. Another node relays the \
     traffic if it offers a better path.",
    remedy "Give the nodes and all switches between them the same MTU. Check that no firewall drops their data." [];

    LINK_SLOW = "link_slow", Degraded, Node,
    "A link between two nodes carries less than about 1 MB/s. Another node relays the traffic if it offers \
     a better path.",
    remedy "Repair the link: check the interfaces and switches between the nodes for errors and congestion." [];

    LISTEN_ADDRESS_UNAVAILABLE = "listen_address_unavailable", Warning, Node,
    "A node does not listen on a configured address. Usually no network interface has that address. The \
     node serves its other addresses, and keeps retrying this one.",
    remedy "If the address is right, bring up its interface. Otherwise correct the node's configuration file, and \
     restart the node." [];

    RDMA_UNAVAILABLE = "rdma_unavailable", Warning, Node,
    "A node does not listen for NVMe/RDMA on a configured address. It needs rdma-core, and an RDMA device \
     with that address. The other protocols are not affected.",
    remedy "Install rdma-core and bring up the RDMA device, or remove the address from nvmeof.rdma_listen in the \
     node's configuration file. Then restart the node." [];

    TARGET_UNREACHABLE = "target_unreachable", Warning, Target,
    "A target is restricted to addresses on which no node listens. Hosts cannot connect to it over the \
     network.",
    remedy "Give the target an address and port on which a node listens." ["ashlar target listen {target} ADDRESS"];

    CONNECTIONS_NEAR_LIMIT = "connections_near_limit", Warning, Node,
    "A node uses at least 90 % of its connections for NVMe/TCP or iSCSI. It refuses connections beyond the \
     limit. Connected hosts are not affected.",
    remedy "Raise max_connections in the node's configuration file, or the system limit that has reduced it. Then \
     restart the node." [];

    VHOST_PATH_TOO_LONG = "vhost_path_too_long", Warning, Node,
    "A host has no vhost-user-blk sockets on a node, because their paths would be too long for Unix \
     sockets. A path consists of vhost.directory, the host's name and the volume's UUID.",
    remedy "Register the host under a shorter name, allow that host on the targets, and deny the old one." [];

    VHOST_SOCKET_LIMIT = "vhost_socket_limit", Warning, Node,
    "A node has reached its limit of vhost-user-blk sockets, so some are missing. One project can take at \
     most half of the limit. Existing sockets are not affected.",
    remedy "Raise vhost.max_sockets in the node's configuration file, and restart the node." [];

    VHOST_SOCKET_FAILED = "vhost_socket_failed", Warning, Node,
    "A node cannot create some of its vhost-user-blk sockets. Virtual machines cannot open those volumes on \
     that node.",
    remedy "Make vhost.directory writable for the node, and move away any file that blocks the socket's path. The \
     node retries by itself." [];

    STATE_DISK_SLOW = "state_disk_slow", Warning, Node,
    "The disk of a node's data directory is slow. That directory has the control state, so commands and \
     failovers may take longer.",
    remedy "Take other load off that disk, or stop the node and move its data directory to an SSD." [];

    STATE_DISK_HUNG = "state_disk_hung", Degraded, Node,
    "The disk of a node's data directory completes no writes. The node cannot vote meanwhile.",
    remedy "Repair that disk; the node's kernel log may show the fault. The node recovers by itself once the disk \
     responds." [];

    STATE_DISK_FULL = "state_disk_full", Warning, Node,
    "The file system of a node's data directory is full. The node refuses commands. I/O continues until the \
     space that the node has reserved there runs out too.",
    remedy "Free space on that file system, or enlarge it. Delete nothing in the data directory." [];

    STATE_COMMIT_FAILED = "state_commit_failed", Unavailable, Node,
    "Groups reject writes, because their owner could not commit a change of the control state. No \
     acknowledged write is lost.",
    remedy "Make the node's data directory writable, and make sure that the node reaches a majority of the voters. \
     Writes then resume by themselves." [];

    STATE_COPY_TOO_LARGE = "state_copy_too_large", Warning, Device,
    "The control state no longer fits into the area that a device has for a copy of it. Hosts are not \
     affected, but a recovery from that device would miss later changes. The area is fixed when the device \
     is formatted: 1/2048 of its size, between 2 MiB and 256 MiB.",
    remedy "Replace the device by one of at least twice the size, and at least 8 GiB." ["ashlar device replace {device} NEW_DISK"];

    BACKING_SPACE_LOW = "backing_space_low", Warning, Device,
    "The file system or thin pool below a sparse device is full or nearly full. Writes that need new space \
     then fail, although the device itself has free space. No stored data is lost.",
    remedy "Free space on that file system or thin pool, or enlarge it. Do not delete the device's file. Writes \
     resume by themselves." [];
}
