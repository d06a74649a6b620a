# Stands in for the base class of storage plugins, with only the methods that the plugin calls.
package PVE::Storage::Plugin;

use v5.36;

sub check_config($class, $id, $config, @) { return { %$config, type => $class->type } }

sub find_free_diskname($class, $id, $config, $vmid, @) {
    my %is_taken = map { $_->{volid} =~ /-disk-(\d+)$/ ? ($1 => 1) : () } $class->list_images($id, $config, $vmid)->@*;
    my $number = 0;
    $number++ while $is_taken{$number};
    return "vm-$vmid-disk-$number";
}

1;
