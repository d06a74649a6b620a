# The periodic refresh of the paths.
use v5.36;

use Fcntl qw(LOCK_EX);
use Harness;
use JSON::PP qw(encode_json);
use Test::More;

my @storage = Harness::project('paths');
my ($host, $other) = map { Harness->new($_, @storage) } qw(a b);
my ($disk, $root) = ($host->allocate(100), $host->{root});
my ($gateway) = admin(qw(node list))->{nodes}[0]{nvme_addresses}->@*;

sub replace_file($path, $text) {
    unlink $path;
    write_file($path, $text);
}

sub paths() { return [map { sort keys $_->{paths}->%* } values $host->connections->%*] }

# Replaces the paths of the connected disk by those to 192.0.2.N, for each N with its state.
sub set_paths(%states) {
    my @controllers = map { Harness::untaint($_) } glob "$root/sys/class/nvme/*";
    my $nqn = read_file("$controllers[0]/subsysnqn");
    File::Path::remove_tree(@controllers);
    for my $number (keys %states) {
        mkdir(my $controller = Harness::untaint($controllers[0] =~ s/\@.*/\@$number/r));
        my %files = (subsysnqn => $nqn, state => $states{$number}, address => "traddr=192.0.2.$number,trsvcid=4420");
        write_file("$controller/$_", $files{$_}) for keys %files;
    }
}

# Refreshes the paths, and returns the commands that it ran. Each runs the shell code `$prefix` first.
sub refresh($prefix = '', $is_complete = 1) {
    replace_file("$root/commands", '');
    $host->install_command(qq{echo "\$1 \$2" >>'$root/commands'; $prefix});
    is !!$host->refresh_paths, !!$is_complete, 'the result';
    $host->install_command;
    return join ', ', split /\n/, read_file("$root/commands");
}

subtest 'disks that have their paths cost one command' => sub {
    is refresh(), '';
    $host->activate($disk);
    is refresh(), 'node list';
};

subtest 'a disk whose gateways have all left gets a path to the same target' => sub {
    my ($target) = $host->targets($disk);
    set_paths(map { $_ => 'connecting' } 1 .. 3);
    refresh();
    is_deeply paths(), [$gateway, map { "192.0.2.$_:4420" } 1 .. 3];
    is_deeply [map { $_->{name} } $host->targets($disk)], [$target->{name}];
    is refresh(), 'node list';
};

subtest 'a disk is connected again only if that adds a gateway' => sub {
    my $node = sub ($number, $state) {
        my @addresses = map { "192.0.2.$_:4420" } $number, $number + 10;
        return { state => $state, roles => ['gateway'], nvme_addresses => \@addresses };
    };
    for (
        [0, [qw(up up up up)], 1 => 'live', 2 => 'live', 3 => 'live'],
        [0, [qw(up up unreachable up)], 1 => 'live', 2 => 'live', 3 => 'connecting'],
        [0, [qw(up up removed unreachable)], 1 => 'live', 2 => 'live', 3 => 'connecting'],
        [1, [qw(up up removed up)], 1 => 'live', 2 => 'live', 3 => 'connecting'],
        [1, [qw(up up up up)], 1 => 'live', 11 => 'live', 2 => 'connecting', 3 => 'connecting'],
        [1, [qw(up up)], 1 => 'live'],
    ) {
        my ($is_due, $states, %paths) = @$_;
        set_paths(%paths);
        replace_file("$root/nodes", encode_json({ nodes => [map { $node->($_, $states->[$_ - 1]) } 1 .. @$states] }));
        is refresh(qq{[ \$1 != node ] || exec cat '$root/nodes'}) =~ /connect/ ? 1 : 0, $is_due, "@$states";
    }
};

subtest 'a failure is reported, and removes nothing' => sub {
    set_paths(1 => 'live');
    refresh("[ \$2 != $_ ] || exit 1", 0) for qw(list show connect);
    like "@Harness::WARNINGS", qr/cannot check the paths of storage 'store'.*cannot add paths to $disk/s;
    is_deeply paths(), ['192.0.2.1:4420'];
    is $host->users($disk), 'a';
};

subtest 'a disk that another process is changing, or has just released, is left alone' => sub {
    open my $lock, '>>', "$root/run/ashlar-proxmox/store/$disk.lock" or die $!;
    flock $lock, LOCK_EX or die $!;
    is refresh(), 'node list';
    close $lock;

    my $link = "$root/dev/ashlar-proxmox/store/.$disk";
    is refresh("rm '$link'"), 'node list';
    $host->activate($disk);
};

subtest 'a host that is fenced off during the refresh keeps no access' => sub {
    set_paths(1 => 'connecting');
    my ($target) = $host->targets($disk);
    my $fence = "'$ENV{ASHLAR}' target delete --force $target->{name} --yes"
        . " --api=$ENV{ASHLAR_API} --token-file='$ENV{ASHLAR_TOKEN_FILE}' >/dev/null";
    refresh(Harness::untaint("[ \$2 != connect ] || $fence"));
    is $host->users($disk), '';
    ok !-l $host->path($disk);
};

subtest 'a host that has been fenced off is not admitted again' => sub {
    $host->activate($disk);
    set_paths(1 => 'connecting');
    $other->set_guest(100, 1);
    $other->activate($disk);
    is refresh(), 'node list, volume show';
    is $host->users($disk), 'b';
};

done_testing;
