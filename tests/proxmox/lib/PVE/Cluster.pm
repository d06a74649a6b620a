# Stands in for the cluster file system of Proxmox VE.
package PVE::Cluster;

use v5.36;

our $HAS_QUORUM = 1;

sub check_cfs_quorum($is_quiet) { return $HAS_QUORUM }

1;
