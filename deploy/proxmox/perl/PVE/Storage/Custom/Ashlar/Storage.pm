# One stanza of storage.cfg: its files on this host, its credentials, and the `ashlar` command that reaches its cluster.
package PVE::Storage::Custom::Ashlar::Storage;

use v5.36;

use Fcntl qw(O_CREAT O_TRUNC O_WRONLY);
use File::Path qw(make_path);
use File::Temp ();
use IO::Select ();
use IPC::Open3 qw(open3);
use List::Util qw(all max min sum0);
use Symbol qw(gensym);

# The prefix of all absolute paths. Tests give each host its own.
our $ROOT = '';

my $EXIT_NOT_FOUND = 3;
my $TIMEOUT_SECONDS_DEFAULT = 300;
# One process polls all storages of a host in turn, so a silent cluster must not delay it for long.
my $STATUS_TIMEOUT_SECONDS = 10;

# The sensitive properties, and their files. The command line finds ca.pem next to the token.
my %CREDENTIAL_FILES = (password => 'token', 'ashlar-ca' => 'ca.pem');
# The command line writes this file after the removal of a node, so that it refuses that node.
my $ISSUERS_FILE = 'ca.pem.issuers';

# Proxmox VE has the fast parser. The other is part of Perl.
my $JSON = eval { require JSON::XS; JSON::XS->new } // do { require JSON::PP; JSON::PP->new };

# Creates the storage `$id` from its stanza. Each command may take `$timeout_seconds`.
sub new($class, $id, $config, $timeout_seconds = undef) {
    # The daemons of Proxmox VE run in taint mode, and these values become parts of paths.
    my ($checked_id) = $id =~ /\A([a-z][a-z0-9._-]*)\z/ai or die "'$id' is not a valid storage ID\n";
    my ($project) = ($config->{'ashlar-project'} // '') =~ /\A([a-z0-9][a-z0-9-]*)\z/a
        or die "storage '$id' has no valid ashlar-project\n";
    return bless {
        id => $checked_id,
        project => $project,
        config => $config,
        timeout_seconds => $timeout_seconds || $TIMEOUT_SECONDS_DEFAULT,
        credentials => "$ROOT/etc/pve/priv/storage/$checked_id.ashlar",
    }, $class;
}

sub project($self) { return $self->{project} }

# Returns the directory with the links to the active disks.
sub link_directory($self) { return "$ROOT/dev/ashlar-proxmox/$self->{id}" }

sub lock_directory($self) { return "$ROOT/run/ashlar-proxmox/$self->{id}" }

# Returns the directory with this host's identity and keys. An identity can belong to only one project.
sub state_directory($self) { return "$ROOT/var/lib/ashlar-proxmox/$self->{id}/$self->{project}" }

# Returns the path that udev gives to the namespace with this UUID.
sub device($self, $uuid) {
    my ($checked) = $uuid =~ /\A([0-9a-f-]{36})\z/a or die "'$uuid' is not a UUID\n";
    return "$ROOT/dev/ashlar/$checked";
}

# Returns the options of `volume connect` that the stanza sets.
sub connect_options($self) {
    my $transport = $self->{config}{'ashlar-transport'};
    return $transport ? "--transport=$transport" : ();
}

# Returns the options of `volume create` and `volume clone` that the stanza sets for a new group.
sub policy_options($self) {
    my $config = $self->{config};
    my @options = map { "--$_=" . $config->{"ashlar-$_"} }
        grep { defined $config->{"ashlar-$_"} } qw(replicas ec failure-domain class node-selector compress);
    push @options, "--dedup=$self->{project}.$config->{'ashlar-dedup'}" if defined $config->{'ashlar-dedup'};
    return @options;
}

# Returns the option that encrypts a new group, and refuses an existing group that is not encrypted.
sub encryption_options($self) { return $self->{config}{'ashlar-encrypt'} ? '--encrypt' : () }

# Runs `ashlar` with these arguments, and returns its decoded output. Dies with its error message.
sub run($self, @arguments) {
    return $self->_result($self->_execute(@arguments));
}

# Runs a command as `run` does, but returns undef if the cluster confirms that its object does not exist.
sub run_if_exists($self, @arguments) {
    my @outcome = $self->_execute(@arguments);
    return $outcome[0] == $EXIT_NOT_FOUND << 8 ? undef : $self->_result(@outcome);
}

sub _result($self, $status, $output, $errors) {
    if ($status != 0) {
        # The task list of Proxmox VE shows one line.
        my $message = join '; ', grep { length } split /\s*\n\s*/, $errors =~ s/^error: //mr;
        die(($message || "ashlar ended with wait status $status") . "\n");
    }
    warn $errors =~ s/\n?\z/\n/r if length $errors;
    return $JSON->decode($output);
}

# Returns the wait status, the standard output and the standard error of a command.
sub _execute($self, @arguments) {
    my @command = (
        "$ROOT/usr/bin/ashlar", @arguments, '--output=json', '--yes',
        "--api=$self->{config}{'ashlar-api'}", "--token-file=$self->{credentials}/token",
    );
    # No shell sees the arguments, so they can be untainted.
    @command = map { /\A(.*)\z/s } @command;
    # An administrator's ASHLAR_* variables must not select another identity or CA.
    local %ENV = (PATH => '/usr/sbin:/usr/bin:/sbin:/bin');
    my $pid = open3(my $input, my $output, my $errors = gensym, @command);
    close $input;

    my %text = ($output => '', $errors => '');
    my ($open, $deadline) = (IO::Select->new($output, $errors), time + $self->{timeout_seconds});
    # Proxmox VE aborts a task, and one that holds a lock for too long, by dying in a signal handler.
    my $has_ended = eval {
        while ($open->count) {
            die "'ashlar @arguments[0 .. min(2, $#arguments)]' did not end within $self->{timeout_seconds} s,"
                . " and a change may still take effect; check 'ashlar status'\n"
                if time > $deadline;
            for my $pipe ($open->can_read(1)) {
                my $count = sysread $pipe, $text{$pipe}, 1 << 16, length $text{$pipe};
                $open->remove($pipe) if !$count && (defined $count || !$!{EINTR});
            }
        }
        1;
    };
    my $error = $@;
    kill KILL => $pid if !$has_ended;
    local $?;
    waitpid $pid, 0;
    die $error if !$has_ended;
    return ($? + 0, @text{ $output, $errors });
}

# Returns the quota and usage of the project. Dies unless the token is confined to it.
sub _project_view($self) {
    my $view = eval {
        my @outcome = $self->_execute(qw(project show));
        # The advice of the command, to name a project, does not apply to a storage.
        die "the token is not confined to a project\n" if $outcome[2] =~ /^  code: token_not_confined$/m;
        $self->_result(@outcome);
    };
    die "cannot use project $self->{project}: $@" if !$view;
    die "cannot use project $self->{project}: the token is confined to project $view->{name}\n"
        if $view->{name} ne $self->{project};
    return $view;
}

# Returns the used and the available bytes. The disks are full when the cluster is, or when the quota is reached.
sub capacity($self) {
    local $self->{timeout_seconds} = min($self->{timeout_seconds}, $STATUS_TIMEOUT_SECONDS);
    my ($project, $status) = ($self->_project_view, $self->run('status'));
    my ($class, $selector) = $self->{config}->@{qw(ashlar-class ashlar-node-selector)};
    my $cluster = $status->{capacity}{classes}{ $class // $status->{capacity}{default_class} }
        // { usable_free_bytes => 0, default_replicas => 1, node_free_bytes => {} };
    my $free = $cluster->{usable_free_bytes} // die "no storage node reports its free space; check 'ashlar status'\n";
    if (defined $selector) {
        my $by_node = $cluster->{node_free_bytes};
        my @selected = grep { _matches($selector, $_->{labels}) } $status->{nodes}->@*;
        $free = int($free * sum0(map { $by_node->{ $_->{name} } // 0 } @selected) / (sum0(values %$by_node) || 1));
    }
    my ($data, $parity) = ($self->{config}{'ashlar-ec'} // '') =~ /\A([1-9]\d*)\+(\d+)\z/a;
    my $copies = $data ? ($data + $parity) / $data : $self->{config}{'ashlar-replicas'};
    $free = int($free * $cluster->{default_replicas} / $copies) if $copies;

    my $quota = $project->{quota_bytes} // return ($project->{stored_bytes}, $free);
    # The first disk of a guest is charged 128 MiB for each replica or shard of its lane, and 5/4 of each copy of its size.
    my $width = $data ? $data + $parity : $copies || $cluster->{default_replicas} || 1;
    my $left = max($quota - $project->{charged_bytes} - $width * (128 << 20), 0);
    return ($project->{provisioned_bytes}, min($free, int($left * 4 / 5 / ($copies || $width))));
}

# Returns true if the labels of a node meet all conditions of a selector.
sub _matches($selector, $labels) {
    return all {
        my ($not, $key, $operator, $value) = /\A(!?)([^!=]*)(?:(!?=)(.*))?\z/s or return 0;
        my $is_found = exists $labels->{$key} && (!$operator || $labels->{$key} eq $value);
        $is_found xor ($not || ($operator // '') eq '!=');
    } split /,/, $selector;
}

# Applies changes of the sensitive properties, in which undef means deletion. Changes nothing unless the cluster
# accepts the resulting credentials.
sub set_credentials($self, %changes) {
    my %contents;
    for my $property (keys %CREDENTIAL_FILES) {
        my $file = $CREDENTIAL_FILES{$property};
        $contents{$file} = exists $changes{$property} ? $changes{$property} : _read("$self->{credentials}/$file");
    }
    die "storage '$self->{id}' needs the token of project $self->{project} as its password\n" if !$contents{token};

    make_path($self->lock_directory);
    my $trial = File::Temp->newdir(DIR => $self->lock_directory);
    _store($trial->dirname, %contents, $ISSUERS_FILE => scalar _read("$self->{credentials}/$ISSUERS_FILE"));
    {
        local $self->{credentials} = $trial->dirname;
        $self->_project_view;
    }
    _store($self->{credentials}, %contents);
}

sub delete_credentials($self) {
    _store($self->{credentials}, map { $_ => undef } $ISSUERS_FILE, values %CREDENTIAL_FILES);
    rmdir $self->{credentials};
}

sub check_credentials($self) {
    die "storage '$self->{id}' has no token; set it with 'pvesm set $self->{id} --password'\n"
        if !-e "$self->{credentials}/token";
}

sub _read($path) {
    open my $file, '<', $path or return $!{ENOENT} ? undef : die "cannot read $path: $!\n";
    local $/;
    return scalar <$file>;
}

# Replaces each file atomically, because other hosts may be reading it. Deletes those whose contents are undef.
sub _store($directory, %contents) {
    make_path($directory, { mode => 0700 });
    for my $name (sort keys %contents) {
        my $path = "$directory/$name";
        my $text = $contents{$name};
        if (!defined $text) {
            unlink $path or $!{ENOENT} or die "cannot delete $path: $!\n";
            next;
        }
        my $new = "$path.new";
        sysopen my $file, $new, O_WRONLY | O_CREAT | O_TRUNC, 0600 or die "cannot create $new: $!\n";
        print {$file} $text =~ s/\n?\z/\n/r and close $file or die "cannot write $new: $!\n";
        rename $new, $path or die "cannot replace $path: $!\n";
    }
}

1;
