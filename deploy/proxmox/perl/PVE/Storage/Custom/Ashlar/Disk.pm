# A disk of a guest: a volume in the group of that guest, and its connection to this host. The disk vm-100-disk-0 of the
# project pve is the volume pve.guest-100/vm-disk-0.
#
# The only local state is links to devices: NAME while the disk is active, NAME@SNAPSHOT while a snapshot is, and .NAME
# while the host is connected. A snapshot is a further namespace of that connection. See docs/design/host-integrations.md.
package PVE::Storage::Custom::Ashlar::Disk;

use v5.36;

use Fcntl qw(LOCK_EX LOCK_NB);
use File::Path qw(make_path);
use List::Util qw(any first max);

use PVE::Storage::Custom::Ashlar::Device qw(await_removal await_size user_of);

my $NAME = qr/\A((vm|base)-([1-9][0-9]*)-([A-Za-z0-9._-]+))\z/;
my ($OWNER_LABEL, $OWNER) = ('ashlar.io/owner', 'proxmox');
my $KIND_LABEL = 'proxmox/kind';
my $VOLUME_BYTES_MIN_PER_LANE = 2 << 20;
# The snapshot from which a template is cloned. The snapshots of guests have the prefix `pve.`.
my $TEMPLATE_SNAPSHOT = 'template';

# The snapshots that this process has taken, by name. Each has its ID, and the volumes that have been given it.
my %OWN_SNAPSHOTS;

# Returns the untainted name, the ID of the guest, and whether it is a template. Dies if the name is invalid.
sub parse_name($text) {
    my ($name, $kind, $vmid) = $text =~ $NAME
        or die "'$text' is not the name of an Ashlar disk, such as vm-100-disk-0 or base-100-disk-0\n";
    return ($name, $vmid, $kind eq 'base');
}

sub new($class, $storage, $text) {
    my ($name, $vmid, $is_template) = parse_name($text);
    my $suffix = ($name =~ $NAME)[3];
    # The memory of a suspended guest and the scratch disk of a backup must stay out of the guest's snapshots.
    my $kind = $suffix =~ /\A(state|fleece)-/ ? $1 : 'guest';
    my $group = $storage->project . ".guest-$vmid" . ($kind eq 'guest' ? '' : "-$suffix");
    # Without the ID of the guest, so that a backup can be restored as another guest.
    my $member = ($is_template ? 'base' : 'vm') . "-$suffix";
    return bless {
        storage => $storage,
        name => $name,
        vmid => $vmid,
        is_template => $is_template,
        kind => $kind,
        group => $group,
        member => $member,
        volume => "$group/$member",
    }, $class;
}

sub name($self) { return $self->{name} }

sub vmid($self) { return $self->{vmid} }

sub is_template($self) { return $self->{is_template} }

# Returns the views of the storage's volumes, by the names of their disks.
sub list($storage) {
    my %volumes;
    for my $volume (grep { _is_ours($_) } $storage->run(qw(volume list))->{volumes}->@*) {
        $volumes{ $_->name } = $volume for _of_volume($storage, $volume->{name});
    }
    return \%volumes;
}

# Returns the disk whose volume has this name, or an empty list if there can be no such disk.
sub _of_volume($storage, $volume_name) {
    my ($vmid, $prefix, $suffix) = $volume_name =~ m{\.guest-([0-9]+)[^/]*/(vm|base)-(.+)\z} or return;
    return if "$prefix-$vmid-$suffix" !~ $NAME;
    my $disk = __PACKAGE__->new($storage, "$prefix-$vmid-$suffix");
    return $disk->{volume} eq $volume_name ? $disk : ();
}

# A volume without an owner counts, so that an imported one is usable.
sub _is_ours($volume) { return ($volume->{labels}{$OWNER_LABEL} // $OWNER) eq $OWNER }

# Returns the view of the volume, or undef if it does not exist.
sub find($self) {
    my $volume = $self->{storage}->run_if_exists(qw(volume show), $self->{volume}) // return undef;
    die "cannot use volume $self->{volume}: it belongs to $volume->{labels}{$OWNER_LABEL}, and is unchanged\n"
        if !_is_ours($volume);
    return $volume;
}

# Returns the view of the volume, which must exist.
sub volume($self) { return $self->find // die "there is no volume $self->{volume}\n" }

# Returns the path of the block device of the disk, or of a snapshot. It exists while that is active.
sub path($self, $snapshot = undef) {
    my $path = $self->{storage}->link_directory . "/$self->{name}";
    return $snapshot ? "$path\@" . _checked_snapshot($snapshot) : $path;
}

sub _checked_snapshot($text) {
    return ($text =~ /\A([A-Za-z0-9_-]+)\z/)[0] // die "'$text' is not a valid snapshot name\n";
}

sub _snapshot($self, $snapshot) { return "$self->{group}\@pve." . _checked_snapshot($snapshot) }

# Returns the name of this volume within a snapshot of its group.
sub _within($self, $full_snapshot) { return "$full_snapshot/$self->{member}" }

# Returns this volume's entry in the view of a snapshot, or undef if the snapshot does not contain the volume.
sub _entry_in($self, $view) { return first { $_->{volume} eq $self->{volume} } $view->{volumes}->@* }

# --- creation and changes -------------------------------------------------------------------------------------------

# Returns the view of the disk's group, or undef if the group does not exist yet.
sub _find_group($self) {
    my $group = $self->{storage}->run_if_exists(qw(group show), $self->{group}) // return undef;
    die "cannot use group $self->{group}: it belongs to $group->{labels}{$OWNER_LABEL}, and is unchanged\n"
        if !_is_ours($group);
    return $group;
}

# A further disk of a guest gets the policy of the existing `$group`, even if the stanza has changed since. Only
# encryption is always demanded, so that the cluster refuses the disk instead of storing it in plain text.
sub _creation_options($self, $group, $preferred_node) {
    my $storage = $self->{storage};
    return (
        $group ? () : ($storage->policy_options, "--prefer-node=$preferred_node"), $storage->encryption_options,
        "--label=$OWNER_LABEL=$OWNER", "--label=$KIND_LABEL=$self->{kind}",
    );
}

# Creates the disk. A tiny disk, such as that for EFI variables, is enlarged if its group has several lanes.
sub create($self, $bytes, $preferred_node) {
    my $group = $self->_find_group;
    $bytes = max($bytes, $group->{lanes} * $VOLUME_BYTES_MIN_PER_LANE) if $group && $group->{lanes} > 1;
    my @options = ("--size=${bytes}B", $self->_creation_options($group, $preferred_node));
    $self->{storage}->run(qw(volume create), $self->{volume}, @options);
}

# Creates `$clone` from a snapshot, or without one from this template.
sub clone_to($self, $clone, $snapshot, $preferred_node) {
    my $storage = $self->{storage};
    die "cannot clone $self->{name}: it is not a template, and no snapshot was named\n"
        if !$snapshot && !$self->{is_template};
    $self->volume;
    my $source = $snapshot ? $self->_snapshot($snapshot) : $self->_template_snapshot;
    my @options = $clone->_creation_options($clone->_find_group, $preferred_node);
    $storage->run(qw(volume clone), $self->_within($source), $clone->{volume}, @options);
}

# Returns the snapshot from which this template is cloned. A template never changes, so its first clone can take the
# snapshot. A disk that has been imported since is missing from the snapshot, and needs a new one.
sub _template_snapshot($self) {
    my $name = "$self->{group}\@$TEMPLATE_SNAPSHOT";
    my $view = $self->{storage}->run_if_exists(qw(snapshot show), $name);
    return $name if $view && $self->_entry_in($view);
    $self->_forget_template_snapshot if $view;
    $self->{storage}->run(qw(snapshot create), $name);
    return $name;
}

# Makes later clones use a new snapshot. Existing ones keep their contents.
sub _forget_template_snapshot($self) {
    $self->{storage}->run_if_exists(qw(snapshot delete), "$self->{group}\@$TEMPLATE_SNAPSHOT");
}

# Grows the disk, and waits for this host's device, which QEMU or resize2fs uses next.
sub grow($self, $bytes) {
    my $lock = $self->_lock;
    $self->volume;
    $self->_forget_template_snapshot if $self->{is_template};
    $self->{storage}->run(qw(volume resize), $self->{volume}, "--size=${bytes}B");
    await_size($self->path, $bytes) if -e $self->path;
}

# Gives the disk the name of `$new`. See `_release` for `$may_fence`.
sub rename_to($self, $new, $may_fence, $preferred_node) {
    my ($lock, $volume) = ($self->_lock, $self->volume);
    return $self->_move_to($new, $volume, $may_fence, $preferred_node) if $new->{group} ne $self->{group};
    $self->_release($may_fence);
    $self->_forget_template_snapshot;
    $self->{storage}->run(qw(volume rename), $self->{volume}, $new->{volume});
}

# A volume cannot change its group, so the disk becomes a clone in the group of `$new`, and the original is deleted.
sub _move_to($self, $new, $volume, $may_fence, $preferred_node) {
    my ($storage, @options) = ($self->{storage}, $new->_creation_options($new->_find_group, $preferred_node));
    $self->_check_unprotected($volume);
    $self->_release($may_fence);
    # The clone would miss the later writes of an operator's host.
    my ($attachment) = $self->volume->{attached}->@*;
    die "cannot move $self->{name}: it is attached to target $attachment->{target}, and is unchanged\n" if $attachment;
    $storage->run(qw(volume clone), $self->{volume}, $new->{volume}, @options);
    # A deletion that has failed may still take effect. So the clone must stay, and the caller must learn its name.
    eval { $storage->run_if_exists(qw(volume delete), $self->{volume}); 1 }
        or warn "$self->{name} has become $new->{name}, but a copy may remain under the former name: $@";
}

# The cluster would refuse the deletion too, but only after the hosts have been fenced off.
sub _check_unprotected($self, $volume) {
    die "$self->{volume} or one of its snapshots is protected, and is unchanged\n" if $volume->{protected};
}

# Deletes the disk if it exists, also from the snapshots of its guest. Its clones stay.
sub destroy($self, $may_fence) {
    my $lock = $self->_lock;
    my $volume = $self->find;
    $self->_check_unprotected($volume) if $volume;
    $self->_release($may_fence);
    $self->{storage}->run_if_exists(qw(volume delete), $self->{volume}) if $volume;
}

# Proxmox VE asks for the snapshot of each disk in turn, from one process. The first request snapshots the whole group,
# and the other disks are given that snapshot. A snapshot of another process is never reused, because it may be old:
# its creation fails, as it does for a second request of one disk.
sub create_snapshot($self, $snapshot) {
    my ($storage, $name) = ($self->{storage}, $self->_snapshot($snapshot));
    $self->volume;
    my $own = $OWN_SNAPSHOTS{$name};
    if ($own && !$own->{given}{ $self->{volume} }++) {
        my $view = $storage->run_if_exists(qw(snapshot show), $name);
        return if $view && $view->{id} == $own->{id} && $self->_entry_in($view);
    }
    my $id = $storage->run(qw(snapshot create), $name)->{id};
    $OWN_SNAPSHOTS{$name} = { id => $id, given => { $self->{volume} => 1 } };
}

# Returns the size that the disk has in a snapshot. Dies if that does not exist.
sub snapshot_size($self, $snapshot) {
    my $view = $self->{storage}->run(qw(snapshot show), $self->_snapshot($snapshot));
    my $entry = $self->_entry_in($view) // die "snapshot $view->{name} does not contain $self->{volume}\n";
    return $entry->{size_bytes};
}

sub roll_back($self, $snapshot, $may_fence) {
    my $lock = $self->_lock;
    $self->volume;
    $self->_release($may_fence);
    $self->_forget_template_snapshot if $self->{is_template};
    $self->{storage}->run(qw(snapshot restore), $self->_within($self->_snapshot($snapshot)));
}

# Deletes a snapshot of the guest, with all its disks, if it exists. Proxmox VE then asks the same for the other disks.
sub delete_snapshot($self, $snapshot) {
    my ($storage, $name) = ($self->{storage}, $self->_snapshot($snapshot));
    $self->_release_snapshot($snapshot);
    my $view = $storage->run_if_exists(qw(snapshot show), $name) // return;
    # A snapshot from before the creation of this disk is not the one that the caller means.
    return if !$self->_entry_in($view);
    my @others = grep { $_ ne $self->{volume} } map { $_->{volume} } $view->{volumes}->@*;
    $_->_release_snapshot($snapshot) for map { _of_volume($storage, $_) } @others;
    $storage->run_if_exists(qw(snapshot delete), $name);
}

# Detaches a snapshot of this disk from all hosts. Proxmox VE often leaves it active.
sub _release_snapshot($self, $snapshot) {
    my ($lock, $name) = ($self->_lock, $self->_within($self->_snapshot($snapshot)));
    $self->_deactivate_snapshot($snapshot);
    $self->_detach_where(sub ($namespace) { $namespace->{volume} eq $name });
}

# --- the connection -------------------------------------------------------------------------------------------------

# Connects the disk or a snapshot, and returns once its path exists.
#
# Other hosts keep their access, as a live migration needs. With `$may_fence`, they lose it unless this host is
# already using the disk, which is the case on the source of a migration.
sub activate($self, $snapshot, $may_fence) {
    my ($lock, $volume) = ($self->_lock, $self->volume);
    my $bytes = $snapshot ? $self->snapshot_size($snapshot) : $volume->{size_bytes};
    my $device = $self->{storage}->device($volume->{id});
    # Another host has deleted or renamed the volume that this one knows under the name.
    $self->_disconnect if (readlink($self->_connection_link) // $device) ne $device;
    $self->_forget_former_names($device);

    my $connect = sub {
        $self->_set_link($self->_connection_link, $device);
        my $host = $self->_connect;
        my $wanted = $snapshot ? $self->_attach_snapshot($snapshot, $host) : $device;
        $self->_set_link($self->path($snapshot), $wanted);
        await_size($wanted, $bytes);
    };
    $connect->();
    # One of the publications is now this host's.
    return if !$may_fence || $self->{is_template} || !_publications($volume) || _publications($self->volume) < 2;
    return if any { user_of($_) } $self->_connection_link, $self->_snapshot_links;
    warn "fencing the other hosts off $self->{volume}\n";
    $self->_release(1);
    # A new publication makes all gateways confirm the fence, and waits for the writes of the earlier ones.
    $connect->();
}

# Removes the path of the disk or a snapshot, and the connection unless it is still needed. Dies if it is in use.
sub deactivate($self, $snapshot) {
    my $lock = $self->_lock;
    return $self->_deactivate_snapshot($snapshot) if $snapshot;
    return $self->_disconnect if !any { user_of($_) } $self->_snapshot_links;
    # The backup of a container is still reading a snapshot.
    $self->_check_unused($self->path);
    unlink $self->path;
}

sub _deactivate_snapshot($self, $snapshot) {
    my $path = $self->path($snapshot);
    my $device = readlink($path) // return;
    return $self->_disconnect if !-l $self->path && $self->_snapshot_links == 1;
    $self->_check_unused($path);
    $self->_detach_where(sub ($namespace) { $self->{storage}->device($namespace->{volume_id}) eq $device });
    _remove_link($path);
}

# Returns the disks of a storage to which this host is connected.
sub connected($class, $storage) {
    return map { /\A\.(.+)/ && $1 =~ $NAME ? $class->new($storage, "$1") : () } _link_names($storage);
}

# Returns the device of the disk, or undef if this host is not connected.
sub connected_device($self) { return readlink $self->_connection_link }

# Adds the missing paths to `$target`. Does nothing if another process has the disk, or if that target is gone.
sub add_paths($self, $target) {
    my $lock = $self->_lock(LOCK_NB) // return;
    my $is_published = sub { return any { $_ eq $target } _publications($self->find // return 0) };
    # Without its target, `volume connect` would create another, and so admit a host that has been fenced off.
    return if !$self->connected_device || !$is_published->();
    my $error = eval { $self->_connect; 1 } ? undef : $@;
    # The fence came in between. The guest's open device never leads to the new target.
    $self->_disconnect if !$is_published->();
    die $error if defined $error;
}

# Returns the name of this host in the cluster. A repetition adds missing paths.
sub _connect($self) {
    my $storage = $self->{storage};
    my @options = ($self->{is_template} ? '--read-only' : '--shared', $storage->connect_options);
    return $storage->run(qw(volume connect), $self->{volume}, $self->_state_option, @options)->{host};
}

sub _disconnect($self) {
    # `volume disconnect` remembers which volume a name had, also across a reboot. That may now be another disk.
    return if !-l $self->_connection_link;
    my @links = ($self->_snapshot_links, $self->_connection_link);
    $self->_check_unused($_) for @links;
    $self->{storage}->run_if_exists(qw(volume disconnect), $self->_connected_name, $self->_state_option);
    unlink $self->path;
    _remove_link($_) for @links;
}

# Returns the name by which `volume disconnect` finds the connected volume. That is its new one, if another host has
# renamed it and reused the old one.
sub _connected_name($self) {
    my ($storage, $device) = ($self->{storage}, readlink $self->_connection_link);
    my $is_connected = sub ($volume) { return $storage->device($volume->{id}) eq $device };
    # The device must be removable while the cluster is down.
    my $named = eval { $storage->run_if_exists(qw(volume show), $self->{volume}) };
    return $self->{volume} if !$named || $is_connected->($named);
    my $renamed = first { $is_connected->($_) } $storage->run(qw(volume list))->{volumes}->@*;
    return $renamed ? $renamed->{name} : $self->{volume};
}

# Removes the links that remain of a volume that another host has renamed, before they lead to a device again.
sub _forget_former_names($self, $device) {
    for my $former (ref($self)->connected($self->{storage})) {
        next if $former->{name} eq $self->{name} || ($former->connected_device // '') ne $device;
        unlink $former->path, $former->_snapshot_links, $former->_connection_link;
    }
}

sub _state_option($self) { return '--state-dir=' . $self->{storage}->state_directory }

# Disconnects this host, and fences all others off. Without `$may_fence`, dies if one of them may be connected.
sub _release($self, $may_fence) {
    my $storage = $self->{storage};
    $self->_disconnect;
    my @names = _publications($self->find // return);
    for my $target ($may_fence ? () : $self->_targets(@names)) {
        next if !any { $_ && @$_ } $target->@{qw(controllers sessions vhost_devices unreported_nodes)};
        die "$self->{name} is active on host @{ $target->{hosts} }, and is unchanged; repeat the command there,"
            . " or fence that host off with 'ashlar target delete --force $target->{name}'\n";
    }
    $storage->run_if_exists(qw(target delete --force), $_) for @names;
}

# Returns the names of the targets that `_connect` has created on any host. Those of an operator are never touched.
sub _publications($volume) {
    my $uuid = $volume->{id} =~ tr/-//dr;
    return grep { /\.(?:shared|readonly)-\Q$uuid\E-/ } map { $_->{target} } $volume->{attached}->@*;
}

sub _targets($self, @names) {
    return grep { defined } map { $self->{storage}->run_if_exists(qw(target show), $_) } @names;
}

# Adds a snapshot to the publication of `$host`, and returns its device.
sub _attach_snapshot($self, $snapshot, $host) {
    my ($storage, $name) = ($self->{storage}, $self->_within($self->_snapshot($snapshot)));
    my $own = first { any { $_ eq $host } $_->{hosts}->@* } $self->_targets(_publications($self->volume));
    die "cannot attach $name: this host has just been fenced off\n" if !$own;
    my $find = sub ($target) { return first { $_->{volume} eq $name } $target->{namespaces}->@* };
    my $namespace = $find->($own) // $find->($storage->run(qw(target attach), $own->{name}, $name));
    return $storage->device($namespace->{volume_id});
}

# Detaches the selected namespaces from the publications of all hosts.
sub _detach_where($self, $is_selected) {
    for my $target ($self->_targets(_publications($self->find // return))) {
        $self->{storage}->run_if_exists(qw(target detach), $target->{name}, $_->{volume})
            for grep { $is_selected->($_) } $target->{namespaces}->@*;
    }
}

sub _link_names($storage) {
    opendir my $directory, $storage->link_directory or return;
    return readdir $directory;
}

sub _connection_link($self) { return $self->{storage}->link_directory . "/.$self->{name}" }

sub _snapshot_links($self) {
    return map { /\A\Q$self->{name}\E@(.+)\z/ ? $self->path("$1") : () } _link_names($self->{storage});
}

sub _set_link($self, $path, $device) {
    return if (readlink($path) // '') eq $device;
    make_path($self->{storage}->link_directory);
    unlink $path;
    symlink $device, $path or die "cannot create $path: $!\n";
}

sub _remove_link($path) {
    my $device = readlink $path;
    unlink $path;
    await_removal($device);
}

sub _check_unused($self, $path) {
    my $user = user_of($path) // return;
    my $name = $path =~ s{.*/\.?}{}r;
    die "$name is in use by $user on this host, and stays connected\n";
}

# Excludes the other processes of this host from the disk, until the result is dropped. With LOCK_NB, returns
# undef instead of waiting.
sub _lock($self, $flags = 0) {
    make_path($self->{storage}->lock_directory);
    my $path = $self->{storage}->lock_directory . "/$self->{name}.lock";
    open my $lock, '>>', $path or die "cannot create $path: $!\n";
    until (flock $lock, LOCK_EX | $flags) {
        return undef if $!{EWOULDBLOCK};
        die "cannot lock $path: $!\n" if !$!{EINTR};
    }
    return $lock;
}

1;
