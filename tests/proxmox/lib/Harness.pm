# Hosts that call the plugin as Proxmox VE does. Each test program has a project of its own.
#
# ASHLAR names the binary, and ASHLAR_API and ASHLAR_TOKEN_FILE a node and its admin token. Hosts are directories in
# HOSTS_DIR, with a fake kernel. Without that variable, the only host is this machine.
package Harness;

use v5.36;

use Cwd qw(realpath);
use Exporter qw(import);
use File::Basename qw(dirname);
use File::Path qw(make_path);
use JSON::PP qw(decode_json);
use Test::More ();

use PVE::Storage::Custom::Ashlar::Paths ();
use PVE::Storage::Custom::AshlarPlugin ();

our @EXPORT = qw($PLUGIN MiB admin fails_with read_file write_file);
our $PLUGIN = 'PVE::Storage::Custom::AshlarPlugin';

sub MiB :prototype() { 1 << 20 }

sub untaint($text) { return ($text =~ /\A(.*)\z/s)[0] }

my ($binary, $api, $token_file, $hosts_dir) = map { $_ && untaint($_) }
    @ENV{qw(ASHLAR ASHLAR_API ASHLAR_TOKEN_FILE HOSTS_DIR)};
my $fake_kernel = untaint(realpath(dirname(__FILE__) . '/../fake-kernel'));
$ENV{PATH} = '/usr/sbin:/usr/bin:/sbin:/bin';
delete @ENV{qw(BASH_ENV CDPATH ENV IFS)};
# The plugin must ignore it.
$ENV{ASHLAR_CA_FILE} = '/nonexistent';

# The plugin's warnings end with a newline. Perl's own have a location, and are bugs.
our @WARNINGS;
$SIG{__WARN__} = sub ($text) { $text =~ / line \d+/ ? Test::More::fail($text) : push @WARNINGS, $text };

sub read_file($path, $bytes = undef) {
    open my $file, '<:raw', $path or die "cannot open $path: $!";
    local $/ = $bytes && \$bytes;
    return scalar <$file>;
}

sub write_file($path, $data) {
    open my $file, -e $path ? '+<:raw' : '>:raw', $path or die "cannot open $path: $!";
    (syswrite($file, $data) // -1) == length $data and $file->sync or die "cannot write $path: $!";
}

# Runs a command with the admin token, and returns its decoded output.
sub admin(@arguments) {
    delete local $ENV{ASHLAR_CA_FILE};
    open my $pipe, '-|', $binary, (map { untaint($_) } @arguments), qw(--output=json --yes) or die $!;
    my $output = do { local $/; <$pipe> };
    close $pipe or die "ashlar @arguments failed";
    return decode_json($output);
}

sub fails_with :prototype(&$) ($action, $pattern) {
    local $Test::Builder::Level = $Test::Builder::Level + 1;
    Test::More::like(eval { $action->(); 'success' } // $@, $pattern, "fails with $pattern");
}

# Creates a project, and returns the stanza and the sensitive properties of a storage in it.
sub project($name, @options) {
    admin(qw(project create), $name, @options);
    my $token = admin(qw(token create --role=operator), "--project=$name")->{token};
    my $ca = read_file(dirname($token_file) . '/ca.pem');
    return ({ 'ashlar-api' => $api, 'ashlar-project' => $name }, { password => $token, 'ashlar-ca' => $ca });
}

# Creates a host. With `$sensitive`, it has the storage `store` already.
sub new($class, $name, $config, $sensitive = undef) {
    my $root = $hosts_dir ? "$hosts_dir/$config->{'ashlar-project'}/$name" : '';
    my $self = bless { root => $root, config => $config }, $class;
    $self->install_command if $root;
    make_path(map { "$root/etc/pve/local/$_" } qw(qemu-server lxc));
    $self->call(on_add_hook => 'store', $config, %$sensitive) if $sensitive;
    return $self;
}

# Installs the `ashlar` command of a host with a fake kernel. It runs the shell code `$prefix` first.
sub install_command($self, $prefix = '') {
    my $path = "$self->{root}/usr/bin/ashlar";
    make_path(dirname($path));
    unlink $path;
    write_file($path, <<~"END");
        #!/bin/sh
        $prefix
        case "\$1 \$2" in 'volume connect' | 'volume disconnect' | 'volume resize' | 'target attach' | 'target detach')
          exec '$fake_kernel' '$self->{root}' ashlar '$binary' "\$@" ;;
        esac
        exec '$binary' "\$@"
        END
    chmod 0755, $path;
}

sub call($self, $method, @arguments) {
    local $PVE::Storage::Custom::Ashlar::Storage::ROOT = $self->{root};
    return $PLUGIN->$method(@arguments);
}

# The storage API passes the ID and the stanza in either order.
for my $method (qw(activate_storage status list_images alloc_image free_image create_base activate_volume
    deactivate_volume))
{
    no strict 'refs';
    *$method = sub ($self, @arguments) { return $self->call($method, 'store', $self->{config}, @arguments) };
}
for my $method (qw(clone_image rename_volume volume_size_info volume_resize volume_snapshot volume_snapshot_delete
    volume_snapshot_rollback volume_rollback_is_possible volume_export volume_import volume_export_formats))
{
    no strict 'refs';
    *$method = sub ($self, @arguments) { return $self->call($method, $self->{config}, 'store', @arguments) };
}

sub path($self, $name, $snapshot = undef) {
    return scalar $self->call(path => $self->{config}, $name, 'store', $snapshot);
}

sub allocate($self, $vmid, $name = undef) { return $self->alloc_image($vmid, 'raw', $name, 8 << 10) }

# Activates a disk or a snapshot, and returns its path.
sub activate($self, $name, $snapshot = undef) {
    $self->activate_volume($name, $snapshot, {});
    return $self->path($name, $snapshot);
}

sub names($self, @filter) { return [map { $_->{volid} =~ s/^store://r } $self->list_images(@filter)->@*] }

# Assigns a guest to this host, or takes it away.
sub set_guest($self, $vmid, $is_here, $kind = 'qemu-server') {
    my $path = "$self->{root}/etc/pve/local/$kind/$vmid.conf";
    $is_here ? write_file($path, '') : unlink $path;
}

# Does what the timer does.
sub refresh_paths($self) {
    local $PVE::Storage::Custom::Ashlar::Storage::ROOT = $self->{root};
    my %stanzas = (local => { type => 'dir' }, store => { $self->{config}->%*, type => 'ashlar' });
    return PVE::Storage::Custom::Ashlar::Paths::refresh(\%stanzas);
}

# Returns the connections that the plugin finds in sysfs.
sub connections($self) {
    local $PVE::Storage::Custom::Ashlar::Storage::ROOT = $self->{root};
    my $storage = PVE::Storage::Custom::Ashlar::Storage->new('store', $self->{config});
    return PVE::Storage::Custom::Ashlar::Paths::connections($storage);
}

sub power_off($self) { system($fake_kernel, $self->{root}, 'power-off') == 0 or die 'cannot power off' }

# Returns the view of the volume of a guest's disk.
sub volume($self, $name) {
    return admin(qw(volume show), "$self->{config}{'ashlar-project'}." . $name =~ s{\A(\w+)-(\d+)}{guest-$2/$1}r);
}

# Returns the views of the targets that have a disk.
sub targets($self, $name) { return map { admin(qw(target show), $_->{target}) } $self->volume($name)->{attached}->@* }

# Returns the names of the hosts that have access to a disk, sorted and separated by spaces.
sub users($self, $name) { return join ' ', sort map { $_->{hosts}[0] =~ /\.(\w+)/ } $self->targets($name) }

1;
