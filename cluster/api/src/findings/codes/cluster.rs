//! Findings about the quorum, the membership and nodes that are down.

definitions! {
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
