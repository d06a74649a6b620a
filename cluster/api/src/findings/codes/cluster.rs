//! Findings about the quorum, the membership and nodes that are down.

definitions! {
    NO_QUORUM = "no_quorum", Unavailable, Cluster,
    "The node that you asked cannot reach a majority of the voting nodes. The node accepts no changes, and its status \
     may be out of date. If the other nodes reach each other, they continue without this node. If a majority is lost \
     for good, see the manual's chapter on recovery.",
    remedy "Start the nodes that are stopped, and repair the network between the nodes." [];

    QUORUM_STALLED = "quorum_stalled", Unavailable, Cluster,
    "Too few voting nodes can write their control state. No command and no failover can complete. The nodes still \
     renew their leases, so I/O continues until it needs a change of the control state.",
    remedy "Repair the disks that hold the data directories of these nodes." [];

    NODE_DOWN = "node_down", Degraded, Node,
    "A node has no lease, and its groups continue on other nodes. A node that returns receives only the data that it \
     has missed. After the grace period, the cluster rebuilds the node's replicas elsewhere, if healing is enabled \
     and another failure domain has space.",
    remedy "Start the node, or repair its network." [],
    remedy "Only if the node and its disks are lost for good, abandon its replicas." ["ashlar node remove {node} --force"];

    NEEDED_NODE_DOWN = "needed_node_down", Degraded, Node,
    "A node has no lease, and the cluster may not be able to do without its data. A group of the node is unavailable, \
     or a second node is down. A forced removal could destroy the last copy of some data. `ashlar why GROUP` shows \
     whether a group can continue with fewer replicas.",
    remedy "Start the node, or repair its network. Do not remove the node or erase its disks." [];

    NODE_UNRESPONSIVE = "node_unresponsive", Degraded, Node,
    "A node has a lease, but did not report its state. The node has stopped within the last seconds, is starting, is \
     overloaded, cannot write its control state, or has no working link to the node that you asked. The groups that the \
     node serves count as unavailable, because their state is unknown. `ashlar node show NODE` has the last connection \
     error.",
    remedy "If the node is unreachable, repair the network; the nodes reconnect by themselves. Otherwise the node's own \
            status has the finding to follow." [];

    MANY_NODES_DOWN = "many_nodes_down", Degraded, Cluster,
    "More than 2 nodes are down or unreachable. Such nodes usually share a cause, such as a switch or a power feed. \
     `ashlar node list` shows all of them.",
    remedy "Restore the power and the network of these nodes, and start those that are stopped." [];

    NODE_WITHOUT_DEVICES = "node_without_devices", Degraded, Node,
    "A node is assigned replicas, but has no device to store them on. Its last device was removed, or was moved to \
     another node.",
    remedy "Connect an empty disk to the node, and add the disk." ["ashlar device add NEW_DISK --node {node}"];

    NODE_NOT_REPLACED = "node_not_replaced", Degraded, Node,
    "A node was removed by force, and some of its replicas have no new node. A replica needs a storage node with free \
     space, in a failure domain that its group does not use yet.",
    remedy "Join a storage node in a free failure domain, and give that node a disk."
        ["ashlar device add NEW_DISK --node NEW_NODE"];

    NODE_REPLACED = "node_replaced", Warning, Node,
    "A node has been down for longer than the grace period, and has neither data nor a vote any more. If the node \
     returns, it deletes its obsolete data and takes replicas again.",
    remedy "If the node will not return, remove it." ["ashlar node remove {node}"];

    NODE_IN_MAINTENANCE = "node_in_maintenance", Warning, Node,
    "A node is in maintenance. The node hands over its groups, and is not replaced while it is down. Its groups have \
     one replica less during that time.",
    remedy "When the work is done, start the node and end its maintenance." ["ashlar node maintenance {node} --end"];

    NODE_DRAINED = "node_drained", Warning, Node,
    "The drain of a node is complete. The node stores no replicas, and takes no new ones.",
    remedy "Remove the node, once its hosts have paths through other nodes." ["ashlar node remove {node}"],
    remedy "Let the node take replicas again." ["ashlar node drain {node} --cancel"];

    DRAIN_BLOCKED = "drain_blocked", Warning, Node,
    "The drain of a node cannot complete, because some of its data has no other place. The data stays on the node. \
     `ashlar plan drain NODE` lists the groups.",
    remedy "Cancel the drain. Repeat it after you have added a node or devices." ["ashlar node drain {node} --cancel"];

    NO_SPARE_CAPACITY = "no_spare_capacity", Warning, Node,
    "The cluster could not heal the loss of the node with the most data. The nodes that could take its replicas lack \
     the space, so its groups would stay degraded. `ashlar plan lose NODE` lists the groups.",
    remedy "Add an empty disk to a node that does not store these groups yet."
        ["ashlar device add NEW_DISK --node OTHER_NODE"];

    NODE_NOT_UPGRADED = "node_not_upgraded", Warning, Node,
    "A node holds the cluster at an earlier version, as is normal during a rolling upgrade. The features of \
     the next version are refused until every node supports it.",
    remedy "Install the new release on the node, or raise its `cluster.max_version`. Restart the node while \
            the health is ok. After the last node, no node can be downgraded." [];

    CLUSTER_NEEDS_ADMINISTRATOR = "cluster_needs_administrator", Degraded, Cluster,
    "The cluster has findings that a project's token may not see. This finding stands for all of them, and \
     has their highest severity.",
    remedy "Ask an administrator to follow the remedies in the full status. This command shows the health of \
            your own groups."
        ["ashlar group list"];
}
