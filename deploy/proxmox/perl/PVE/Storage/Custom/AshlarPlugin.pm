# The storage type `ashlar` of Proxmox VE. This file adapts the calls of its storage API to Ashlar::Disk.
#
# The methods have no signatures, because later versions of that API append arguments.
package PVE::Storage::Custom::AshlarPlugin;

use v5.36;

use parent 'PVE::Storage::Plugin';

use List::Util qw(any first min);

use PVE::Cluster ();
use PVE::INotify ();

use PVE::Storage::Custom::Ashlar::Device qw(export_stream import_stream read_stream_size);
use PVE::Storage::Custom::Ashlar::Disk ();
use PVE::Storage::Custom::Ashlar::Storage ();

my ($API_VERSION_MIN, $API_VERSION_MAX) = (13, 15);
my $STREAM_FORMAT = 'raw+size';

# The features that a disk, a template and a snapshot have.
my %FEATURES = (
    disk => [qw(copy rename snapshot sparseinit template)],
    template => [qw(clone copy sparseinit)],
    snapshot => [qw(clone copy snapshot)],
);

my sub storage($id, $config, $timeout_seconds = undef) {
    return PVE::Storage::Custom::Ashlar::Storage->new($id, $config, $timeout_seconds);
}

my sub disk($id, $config, $name, $timeout_seconds = undef) {
    return PVE::Storage::Custom::Ashlar::Disk->new(storage($id, $config, $timeout_seconds), $name);
}

# Returns true if Proxmox VE assigns the disk's guest to this host, so that no other host may be running it. The
# target of a live migration gets the guest only when that is complete. Without a quorum, the files may be outdated.
my sub is_guest_here($disk) {
    my ($directory, $vmid) = ("$PVE::Storage::Custom::Ashlar::Storage::ROOT/etc/pve/local", $disk->vmid);
    return !!(PVE::Cluster::check_cfs_quorum(1) && any { -e "$directory/$_/$vmid.conf" } qw(qemu-server lxc));
}

# --- the storage ----------------------------------------------------------------------------------------------------

# Proxmox VE refuses a plugin with a later version than its own, and warns about one with an earlier version.
sub api {
    my $host = PVE::Storage->can('APIVER') // return $API_VERSION_MAX;
    return $host->() < $API_VERSION_MIN ? $API_VERSION_MIN : min($host->(), $API_VERSION_MAX);
}

sub type { return 'ashlar' }

sub plugindata {
    return {
        content => [{ images => 1, rootdir => 1 }, { images => 1 }],
        format => [{ raw => 1 }, 'raw'],
        'sensitive-properties' => { password => 1, 'ashlar-ca' => 1 },
    };
}

# All plugins share one namespace of properties, hence the prefix.
sub properties {
    my $string = sub ($description, %rules) { return { type => 'string', description => $description, %rules } };
    return {
        'ashlar-api' => $string->(
            'API addresses of Ashlar nodes, separated by commas.', pattern => '[^\s,]+(,[^\s,]+)*'),
        'ashlar-project' => $string->(
            'The Ashlar project to which the token is confined.', pattern => '[a-z0-9][a-z0-9-]*'),
        'ashlar-ca' => $string->("The contents of the Ashlar cluster's ca.pem."),
        'ashlar-transport' => $string->('NVMe over TCP (nvme) or over RDMA.', enum => [qw(nvme rdma)]),
        'ashlar-replicas' =>
            { type => 'integer', description => 'Number of replicas of new guests.', minimum => 1, maximum => 4 },
        'ashlar-ec' => $string->('Erasure code of new guests, such as 4+2.', pattern => '[1-9][0-9]?\+[1-3]'),
        'ashlar-failure-domain' => $string->(
            'Failure domain of new guests: device, node, or a node label.', pattern => '\S+'),
        'ashlar-class' => $string->(
            'Device class of new guests, such as nvme, flash or hdd.', pattern => '[a-z][a-z0-9_-]{0,23}'),
        'ashlar-node-selector' => $string->(
            'Labels of the Ashlar nodes that store new guests, such as zone=a.', pattern => '\S{1,200}'),
        'ashlar-compress' => $string->('Compression of new guests.', enum => [qw(none lz4 zstd)]),
        'ashlar-dedup' => $string->(
            "Dedup domain of new guests, without the project's prefix.", pattern => '[A-Za-z0-9._-]+'),
        'ashlar-encrypt' => { type => 'boolean', description => 'Encrypt new guests at rest.' },
    };
}

sub options {
    my ($class) = @_;
    my @optional = (keys $class->properties->%*, qw(bwlimit content disable format nodes password shared));
    return { (map { $_ => { optional => 1 } } @optional), 'ashlar-api' => {}, 'ashlar-project' => { fixed => 1 } };
}

# Every stanza is shared. Otherwise Proxmox VE would lock only locally, and try to copy the disks in a migration.
sub check_config {
    my ($class, @arguments) = @_;
    return { $class->SUPER::check_config(@arguments)->%*, shared => 1 };
}

my sub check_policy($config) {
    die "ashlar-replicas and ashlar-ec exclude each other\n" if $config->{'ashlar-replicas'} && $config->{'ashlar-ec'};
}

sub on_add_hook {
    my ($class, $id, $config, %sensitive) = @_;
    check_policy($config);
    storage($id, $config)->set_credentials(%sensitive);
    return;
}

sub on_update_hook_full {
    my ($class, $id, $current, $updated, $deleted, $sensitive) = @_;
    my %config = (%$current, %$updated);
    delete @config{ ($deleted // [])->@* };
    check_policy(\%config);
    # Other changes, such as `disable`, must be possible while the cluster is down.
    storage($id, \%config)->set_credentials(%$sensitive)
        if %$sensitive || $config{'ashlar-api'} ne $current->{'ashlar-api'};
    return;
}

sub on_delete_hook {
    my ($class, $id, $config) = @_;
    storage($id, $config)->delete_credentials;
    return;
}

sub activate_storage {
    my ($class, $id, $config) = @_;
    storage($id, $config)->check_credentials;
    return 1;
}

sub status {
    my ($class, $id, $config) = @_;
    my ($used, $available) = storage($id, $config)->capacity;
    return ($used + $available, $available, $used, 1);
}

# --- disks ----------------------------------------------------------------------------------------------------------

# The name of a linked clone omits its template, because it survives the deletion of that.
sub parse_volname {
    my ($class, $text) = @_;
    my ($name, $vmid, $is_template) = PVE::Storage::Custom::Ashlar::Disk::parse_name($text);
    return ('images', $name, $vmid, undef, undef, $is_template ? 1 : undef, 'raw');
}

sub path {
    my ($class, $config, $name, $id, $snapshot) = @_;
    my $disk = disk($id, $config, $name);
    return wantarray ? ($disk->path($snapshot), $disk->vmid, 'images') : $disk->path($snapshot);
}

sub volume_has_feature {
    my ($class, $config, $feature, $id, $name, $snapshot) = @_;
    my $kind = $snapshot ? 'snapshot' : disk($id, $config, $name)->is_template ? 'template' : 'disk';
    return (any { $_ eq $feature } $FEATURES{$kind}->@*) ? 1 : undef;
}

sub list_images {
    my ($class, $id, $config, $vmid, $wanted_ids) = @_;
    my ($volumes, @images) = (PVE::Storage::Custom::Ashlar::Disk::list(storage($id, $config)));
    for my $name (sort keys %$volumes) {
        my ($volume, $owner) = ($volumes->{$name}, ($class->parse_volname($name))[2]);
        next if $wanted_ids ? !any { $_ eq "$id:$name" } @$wanted_ids : defined $vmid && $owner ne $vmid;
        my %image = (volid => "$id:$name", vmid => $owner, format => 'raw', size => $volume->{size_bytes});
        $image{ctime} = int($volume->{created_ms} / 1000);
        $image{used} = $volume->{space}{logical_bytes} if defined $volume->{space}{logical_bytes};
        push @images, \%image;
    }
    return \@images;
}

sub volume_size_info {
    my ($class, $config, $id, $name, $timeout_seconds) = @_;
    my $volume = disk($id, $config, $name, $timeout_seconds)->volume;
    return $volume->{size_bytes} if !wantarray;
    my $used_bytes = $volume->{space}{logical_bytes} // 0;
    return ($volume->{size_bytes}, 'raw', $used_bytes, undef, int($volume->{created_ms} / 1000));
}

# Returns the disk that is to be created for a guest, with the given name or else the first free one.
sub _new_disk($class, $id, $config, $vmid, $name = undef) {
    my $disk = disk($id, $config, $name || $class->find_free_diskname($id, $config, $vmid, 'raw'));
    die "the name '$name' must start with 'vm-$vmid-'\n" if $disk->is_template || $disk->vmid ne $vmid;
    return $disk;
}

sub alloc_image {
    my ($class, $id, $config, $vmid, $format, $name, $size_kib) = @_;
    die "storage '$id' supports only the format raw, not '$format'\n" if $format ne 'raw';
    my $disk = $class->_new_disk($id, $config, $vmid, $name);
    # The size can have a fraction.
    $disk->create(sprintf('%.0f', $size_kib * 1024), PVE::INotify::nodename());
    return $disk->name;
}

sub free_image {
    my ($class, $id, $config, $name) = @_;
    my $disk = disk($id, $config, $name);
    $disk->destroy(is_guest_here($disk));
    return;
}

sub clone_image {
    my ($class, $config, $id, $name, $vmid, $snapshot) = @_;
    my $clone = $class->_new_disk($id, $config, $vmid);
    disk($id, $config, $name)->clone_to($clone, $snapshot, PVE::INotify::nodename());
    return $clone->name;
}

sub create_base {
    my ($class, $id, $config, $name) = @_;
    my ($disk, $template) = map { disk($id, $config, $_) } $name, $name =~ s/\Avm-/base-/r;
    die "$name is already a template\n" if $disk->is_template;
    $disk->rename_to($template, is_guest_here($disk), PVE::INotify::nodename());
    return $template->name;
}

sub rename_volume {
    my ($class, $config, $id, $name, $vmid, $new_name) = @_;
    my $disk = disk($id, $config, $name);
    die "cannot rename $name: it is a template\n" if $disk->is_template;
    my $new = $class->_new_disk($id, $config, $vmid || ($class->parse_volname($new_name))[2], $new_name);
    $disk->rename_to($new, is_guest_here($disk), PVE::INotify::nodename());
    return "$id:" . $new->name;
}

sub volume_resize {
    my ($class, $config, $id, $name, $bytes, $is_running, $snapshot) = @_;
    die "cannot resize snapshot '$snapshot' of $name: snapshots are read-only\n" if $snapshot;
    disk($id, $config, $name)->grow(sprintf '%.0f', $bytes);
    return;
}

sub activate_volume {
    my ($class, $id, $config, $name, $snapshot) = @_;
    my $disk = disk($id, $config, $name);
    $disk->activate($snapshot, is_guest_here($disk));
    return 1;
}

sub deactivate_volume {
    my ($class, $id, $config, $name, $snapshot) = @_;
    disk($id, $config, $name)->deactivate($snapshot);
    return 1;
}

# --- snapshots ------------------------------------------------------------------------------------------------------

# The writes of a container may still be in this host's page cache.
sub volume_snapshot_needs_fsfreeze { return 1 }

sub volume_snapshot {
    my ($class, $config, $id, $name, $snapshot) = @_;
    disk($id, $config, $name)->create_snapshot($snapshot);
    return;
}

# Any snapshot can be restored. Proxmox VE asks this for all disks before it stops the guest and changes the first.
sub volume_rollback_is_possible {
    my ($class, $config, $id, $name, $snapshot) = @_;
    disk($id, $config, $name)->snapshot_size($snapshot);
    return 1;
}

sub volume_snapshot_rollback {
    my ($class, $config, $id, $name, $snapshot) = @_;
    my $disk = disk($id, $config, $name);
    $disk->roll_back($snapshot, is_guest_here($disk));
    return;
}

sub volume_snapshot_delete {
    my ($class, $config, $id, $name, $snapshot) = @_;
    disk($id, $config, $name)->delete_snapshot($snapshot);
    return;
}

# --- streams, for `pvesm export`, `pvesm import` and migrations to other clusters -----------------------------------

sub volume_export_formats {
    my ($class, $config, $id, $name, $snapshot, $base_snapshot, $with_snapshots) = @_;
    return defined $base_snapshot || $with_snapshots ? () : ($STREAM_FORMAT);
}

sub volume_import_formats {
    my ($class, @arguments) = @_;
    return $class->volume_export_formats(@arguments);
}

my sub check_stream($format, $base_snapshot, $with_snapshots) {
    die "Ashlar storages transfer only the format $STREAM_FORMAT, in full and without snapshots\n"
        if $format ne $STREAM_FORMAT || defined $base_snapshot || $with_snapshots;
}

sub volume_export {
    my ($class, $config, $id, $stream, $name, $format, $snapshot, $base_snapshot, $with_snapshots) = @_;
    check_stream($format, $base_snapshot, $with_snapshots);
    my $disk = disk($id, $config, $name);
    my $was_active = -e $disk->path($snapshot);
    $disk->activate($snapshot, 0);
    my $is_complete = eval {
        my $bytes = $snapshot ? $disk->snapshot_size($snapshot) : $disk->volume->{size_bytes};
        export_stream($disk->path($snapshot), $bytes, $stream);
        1;
    };
    my $error = $@;
    $was_active or eval { $disk->deactivate($snapshot); 1 } or warn $@;
    die $error if !$is_complete;
    return;
}

sub volume_import {
    my ($class, $config, $id, $stream, $name, $format, $snapshot, $base_snapshot, $with_snapshots, $may_rename) = @_;
    check_stream($format, $base_snapshot, $with_snapshots);
    # A template is read-only, so it is written under the name of an ordinary disk.
    my ($wanted, $writable) = map { disk($id, $config, $_) } $name, $name =~ s/\Abase-/vm-/r;
    my $taken = first { $_->find } $wanted, $wanted->is_template ? $writable : ();
    die "cannot import $name: " . $taken->name . " already exists\n" if $taken && !$may_rename;

    my $bytes = read_stream_size($stream);
    my $disk = $class->_new_disk($id, $config, $wanted->vmid, $taken ? undef : $writable->name);
    $disk->create($bytes, PVE::INotify::nodename());
    my $imported = eval {
        $disk->activate(undef, 0);
        import_stream($disk->path, $bytes, $stream);
        $disk->deactivate(undef);
        $wanted->is_template ? $class->create_base($id, $config, $disk->name) : $disk->name;
    };
    return "$id:$imported" if defined $imported;
    my $error = $@;
    eval { $disk->destroy(0); 1 } or warn 'the incomplete disk ' . $disk->name . " remains: $@";
    die "cannot import $name: $error";
}

1;
