# Gives the connected disks of this host paths to new gateways. ashlar-proxmox-paths.timer runs this every minute.
package PVE::Storage::Custom::Ashlar::Paths;

use v5.36;

use List::Util qw(any);

use PVE::Storage::Custom::Ashlar::Disk ();
use PVE::Storage::Custom::Ashlar::Storage ();

# The rule of `volume connect`: it keeps paths to 3 gateways, and adds others while fewer than 2 work.
my ($GATEWAYS, $LIVE_GATEWAYS_MIN) = (3, 2);
# An activation may be waiting for the lock of a disk meanwhile.
my $TIMEOUT_SECONDS = 30;

sub _attribute($directory, $name) {
    open my $file, '<', "$directory/$name" or return '';
    return (<$file> // '') =~ s/\n//r;
}

# Returns the kernel's connections by the device of their disk. Each has the name of its target, its transport, and
# for the address of each path whether that works.
sub connections($storage) {
    my %connections;
    for my $controller (glob "$PVE::Storage::Custom::Ashlar::Storage::ROOT/sys/class/nvme/*") {
        my ($target, @uuid) = _attribute($controller, 'subsysnqn')
            =~ /:([^:]+\.(?:shared|readonly)-(\w{8})(\w{4})(\w{4})(\w{4})(\w{12})-[^:]+)/a or next;
        my ($ip, $port) = _attribute($controller, 'address') =~ /\Atraddr=([^,]+),trsvcid=(\d+)/a or next;
        my $connection = $connections{ $storage->device(join '-', @uuid) } //=
            { target => $target, is_rdma => _attribute($controller, 'transport') eq 'rdma' };
        $connection->{paths}{ $ip =~ /:/ ? "[$ip]:$port" : "$ip:$port" } = _attribute($controller, 'state') eq 'live';
    }
    return \%connections;
}

# Returns true if `volume connect` would add one of `@nodes` to the connection.
sub _lacks_gateway($connection, @nodes) {
    my ($paths, $used, $live, $has_spare) = ($connection->{paths}, 0, 0, 0);
    for my $node (@nodes) {
        # Only a node without peers reports a wildcard.
        my @addresses = grep { !/\A(?:0\.0\.0\.0|\[::\]):/ }
            ($node->{ $connection->{is_rdma} ? 'rdma_addresses' : 'nvme_addresses' } // [])->@*;
        if (any { exists $paths->{$_} } @addresses) {
            $used++;
            $live++ if any { $paths->{$_} } @addresses;
        } elsif (@addresses && $node->{state} eq 'up') {
            $has_spare = 1;
        }
    }
    return $has_spare && ($used < $GATEWAYS || $live < $LIVE_GATEWAYS_MIN);
}

# Returns true unless a disk has failed. Runs one command if no disk lacks a gateway.
sub _refresh_storage($storage) {
    my @disks = PVE::Storage::Custom::Ashlar::Disk->connected($storage) or return 1;
    my @gateways = grep { $_->{state} ne 'removed' && any { $_ eq 'gateway' } $_->{roles}->@* }
        $storage->run(qw(node list))->{nodes}->@*;
    my ($connections, $is_complete, @due) = (connections($storage), 1);
    for my $disk (@disks) {
        my $connection = $connections->{ $disk->connected_device // next } // next;
        push @due, [$disk, $connection->{target}, scalar grep { $_ } values $connection->{paths}->%*]
            if _lacks_gateway($connection, @gateways);
    }
    # Those with the fewest working paths come first.
    for (sort { $a->[2] <=> $b->[2] } @due) {
        my ($disk, $target) = @$_;
        next if eval { $disk->add_paths($target); 1 };
        warn 'cannot add paths to ' . $disk->name . ": $@";
        $is_complete = 0;
    }
    return $is_complete;
}

# Refreshes the Ashlar storages among `$stanzas`, by their IDs. Warns of each failure, and returns true if there is
# none. A disabled storage counts, because its guests keep running.
sub refresh($stanzas) {
    my $is_complete = 1;
    for my $id (grep { $stanzas->{$_}{type} eq 'ashlar' } sort keys %$stanzas) {
        next if eval {
            _refresh_storage(PVE::Storage::Custom::Ashlar::Storage->new($id, $stanzas->{$id}, $TIMEOUT_SECONDS));
        };
        warn "cannot check the paths of storage '$id': $@" if $@;
        $is_complete = 0;
    }
    return $is_complete;
}

1;
