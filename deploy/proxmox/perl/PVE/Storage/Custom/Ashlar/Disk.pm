# A disk of a guest: a volume in a group of its own, and its connection to this host.
#
# The only local state is links to devices: NAME while the disk is active, NAME@SNAPSHOT while a snapshot is, and .NAME
# while the host is connected. A snapshot is a further namespace of that connection. See docs/design/proxmox.md.
package PVE::Storage::Custom::Ashlar::Disk;

use v5.36;

use Fcntl qw(LOCK_EX LOCK_NB);
use File::Path qw(make_path);
use List::Util qw(any first);

use PVE::Storage::Custom::Ashlar::Device qw(await_removal await_size user_of);

my $NAME = qr/\A((vm|base)-([1-9][0-9]*)-[A-Za-z0-9._-]+)\z/;
my ($OWNER_LABEL, $OWNER) = ('ashlar.io/owner', 'proxmox');
my $GUEST_LABEL = 'proxmox/vmid';
# The snapshot from which a template is cloned. The snapshots of guests have the prefix `pve.`.
my $TEMPLATE_SNAPSHOT = 'template';

# Returns the untainted name, the ID of the guest, and whether it is a template. Dies if the name is invalid.
sub parse_name($text) {
    my ($name, $kind, $vmid) = $text =~ $NAME
        or die "'$text' is not the name of an Ashlar disk, such as vm-100-disk-0 or base-100-disk-0\n";
    return ($name, $vmid, $kind eq 'base');
}

sub new($class, $storage, $text) {
    my ($name, $vmid, $is_template) = parse_name($text);
    return bless {
        storage => $storage,
        name => $name,
        vmid => $vmid,
        is_template => $is_template,
        # The name of both the group and its volume.
        group => $storage->project . ".$name",
    }, $class;
}

sub name($self) { return $self->{name} }

sub vmid($self) { return $self->{vmid} }

sub is_template($self) { return $self->{is_template} }

# Returns the views of the storage's volumes, by the names of their disks.
sub list($storage) {
    my ($prefix, %volumes) = ($storage->project . '.');
    for my $volume (grep { _is_ours($_) } $storage->run(qw(volume list))->{volumes}->@*) {
        my ($name) = $volume->{name} =~ /\A\Q$prefix\E(.*)\z/s;
        $volumes{$1} = $volume if defined $name && $name =~ $NAME;
    }
    return \%volumes;
}

# A volume without an owner counts, so that an imported one is usable.
sub _is_ours($volume) { return ($volume->{labels}{$OWNER_LABEL} // $OWNER) eq $OWNER }

# Returns the view of the volume, or undef if it does not exist.
sub find($self) {
    my $volume = $self->{storage}->run_if_exists(qw(volume show), $self->{group}) // return undef;
    die "cannot use volume $self->{group}: it belongs to $volume->{labels}{$OWNER_LABEL}, and is unchanged\n"
        if !_is_ours($volume);
    return $volume;
}

# Returns the view of the volume, which must exist.
sub volume($self) { return $self->find // die "there is no volume $self->{group}\n" }

# Returns the path of the block device of the disk, or of a snapshot. It exists while that is active.
sub path($self, $snapshot = undef) {
    my $path = $self->{storage}->link_directory . "/$self->{name}";
    return $snapshot ? "$path\@" . _checked_snapshot($snapshot) : $path;
}

sub _checked_snapshot($text) {
    return ($text =~ /\A([A-Za-z0-9_-]+)\z/)[0] // die "'$text' is not a valid snapshot name\n";
}

sub _snapshot($self, $snapshot) { return "$self->{group}\@pve." . _checked_snapshot($snapshot) }

# Returns the name of this volume within a snapshot. An operator may have added others to the group.
sub _within($self, $full_snapshot) { return "$full_snapshot/$self->{group}" }

# --- creation and changes -------------------------------------------------------------------------------------------

sub _creation_options($self, $preferred_node) {
    return (
        $self->{storage}->policy_options, "--prefer-node=$preferred_node",
        "--label=$OWNER_LABEL=$OWNER", "--label=$GUEST_LABEL=$self->{vmid}",
    );
}

sub create($self, $bytes, $preferred_node) {
    my @options = ("--size=${bytes}B", $self->_creation_options($preferred_node));
    $self->{storage}->run(qw(volume create), $self->{group}, @options);
}

# Creates `$clone` from a snapshot, or without one from this template.
sub clone_to($self, $clone, $snapshot, $preferred_node) {
    my $storage = $self->{storage};
    die "cannot clone $self->{name}: it is not a template, and no snapshot was named\n"
        if !$snapshot && !$self->{is_template};
    $self->volume;
    my $source = $snapshot ? $self->_snapshot($snapshot) : "$self->{group}\@$TEMPLATE_SNAPSHOT";
    # A template never changes, so its first clone can take the snapshot. An imported one has none before.
    $storage->run(qw(snapshot create), $source)
        if !$snapshot && !$storage->run_if_exists(qw(snapshot show), $source);
    my @options = $clone->_creation_options($preferred_node);
    $storage->run(qw(volume clone), $self->_within($source), $clone->{group}, @options);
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
    $self->{storage}->run(qw(volume resize), $self->{group}, "--size=${bytes}B");
    await_size($self->path, $bytes) if -e $self->path;
}

# Gives the disk the name of `$new`. See `_release` for `$may_fence`.
sub rename_to($self, $new, $may_fence) {
    my ($storage, $lock) = ($self->{storage}, $self->_lock);
    $self->volume;
    $self->_release($may_fence);
    $self->_forget_template_snapshot;
    $storage->run(qw(group rename), $self->{group}, $new->{group});
    # The caller must learn the new name in any case, or the guest would lose its disk.
    eval { $storage->run(qw(group label), $new->{group}, "$OWNER_LABEL=$OWNER", "$GUEST_LABEL=$new->{vmid}") }
        or warn "$new->{group} was renamed, but its label $GUEST_LABEL may be outdated: $@";
}

# Deletes the disk with its snapshots, if it exists. Its clones stay.
sub destroy($self, $may_fence) {
    my $lock = $self->_lock;
    my $volume = $self->find;
    # The cluster would refuse too, but only after the hosts have been fenced off.
    die "$self->{group} or one of its snapshots is protected, and is unchanged\n" if $volume && $volume->{protected};
    $self->_release($may_fence);
    $self->{storage}->run_if_exists(qw(volume delete), $self->{group}) if $volume;
}

sub create_snapshot($self, $snapshot) {
    $self->volume;
    $self->{storage}->run(qw(snapshot create), $self->_snapshot($snapshot));
}

# Returns the size that the disk has in a snapshot. Dies if that does not exist.
sub snapshot_size($self, $snapshot) {
    my $view = $self->{storage}->run(qw(snapshot show), $self->_snapshot($snapshot));
    my $member = first { $_->{volume} eq $self->{group} } $view->{volumes}->@*;
    return $member ? $member->{size_bytes} : die "snapshot $view->{name} does not contain $self->{group}\n";
}

sub roll_back($self, $snapshot, $may_fence) {
    my $lock = $self->_lock;
    $self->volume;
    $self->_release($may_fence);
    $self->_forget_template_snapshot if $self->{is_template};
    $self->{storage}->run(qw(snapshot restore), $self->_within($self->_snapshot($snapshot)));
}

# Deletes a snapshot if it exists. Proxmox VE often leaves it active, also on other hosts.
sub delete_snapshot($self, $snapshot) {
    my ($lock, $name) = ($self->_lock, $self->_snapshot($snapshot));
    $self->_deactivate_snapshot($snapshot);
    $self->_detach_where(sub ($namespace) { $namespace->{volume} eq $self->_within($name) });
    $self->{storage}->run_if_exists(qw(snapshot delete), $name);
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
    warn "fencing the other hosts off $self->{group}\n";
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
    return $storage->run(qw(volume connect), $self->{group}, $self->_state_option, @options)->{host};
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
    my $named = eval { $storage->run_if_exists(qw(volume show), $self->{group}) };
    return $self->{group} if !$named || $is_connected->($named);
    my $renamed = first { $is_connected->($_) } $storage->run(qw(volume list))->{volumes}->@*;
    return $renamed ? $renamed->{name} : $self->{group};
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
