# Stands in for the module that knows the name of a Proxmox VE host.
package PVE::INotify;

use v5.36;

sub nodename() { return 'pve1' }

1;
