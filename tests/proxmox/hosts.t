# Two hosts: migration and fencing.
use v5.36;

use Harness;
use Test::More;

my @storage = Harness::project('hosts');
my ($one, $two) = map { Harness->new($_, @storage) } qw(one two);
my $disk = $one->allocate(100);

# Beyond what udev may have read into the cache of a loop device.
my $OFFSET = 6 * MiB;

sub move_guest($from, $to) {
    $from->set_guest(100, 0);
    $to->set_guest(100, 1);
}

# Returns the open disk, as the guest's QEMU has it.
sub start_guest($host) {
    open my $file, '+<:raw', $host->activate($disk) or die $!;
    return $file;
}

subtest 'both hosts are attached during a live migration, and one afterwards' => sub {
    $one->set_guest(100, 1);
    my $source = start_guest($one);
    my $target = start_guest($two);
    $one->activate($disk);
    is $one->users($disk), 'one two';

    sysseek $_, $OFFSET, 0 for $source, $target;
    syswrite $source, 'moved' and $source->sync or die $!;
    move_guest($one, $two);
    sysread $target, my $text, 5;
    is $text, 'moved';
    close $source;
    $one->deactivate_volume($disk);
    is $one->users($disk), 'two';
};

subtest 'a host without the guest changes no disk that is active elsewhere' => sub {
    $two->volume_snapshot($disk, 'one');
    my $error = qr/active on host hosts\.two-.*'ashlar target delete --force hosts\.shared-/;
    fails_with { $one->free_image($disk) } $error;
    fails_with { $one->volume_snapshot_rollback($disk, 'one') } $error;
    fails_with { $one->rename_volume($disk, 101) } $error;
    is $one->users($disk), 'two';
};

subtest 'a host without a quorum fences no other host' => sub {
    move_guest($two, $one);
    no warnings 'once';
    local $PVE::Cluster::HAS_QUORUM = 0;
    $one->activate($disk);
    is $one->users($disk), 'one two';
};

subtest 'a guest that starts after a recovery fences its former host, and gets a new publication' => sub {
    my %is_old = map { $_->{name} => 1 } $one->targets($disk);
    is substr(read_file($one->activate($disk)), $OFFSET, 5), 'moved';
    is $one->users($disk), 'one';
    ok !$is_old{ ($one->targets($disk))[0]{name} };
    like "@Harness::WARNINGS", qr/fencing the other hosts off hosts.guest-100\/vm-disk-0/;

    $two->deactivate_volume($disk);
    ok !-l $two->path($disk);
    is $one->users($disk), 'one';
};

subtest 'a snapshot that another host has left active can be deleted' => sub {
    $two->activate($disk, 'one');
    $one->volume_snapshot_delete($disk, 'one');
    is $one->volume($disk)->{snapshots}, 0;
    $two->deactivate_volume($disk);
};

subtest 'the host of a container deletes its disk, and another host then finds the new one' => sub {
    $one->set_guest(100, 0);
    $one->set_guest(100, 1, 'lxc');
    $two->activate($disk);
    $one->free_image($disk);
    is $one->allocate(100), $disk;
    is substr(read_file($two->activate($disk)), $OFFSET, 5), "\0" x 5;
    is scalar(my @devices = glob "$two->{root}/dev/ashlar/*"), 1;
};

subtest 'the former name of a disk neither leads to it nor disconnects it' => sub {
    is $one->rename_volume($disk, 100, 'vm-100-renamed'), 'store:vm-100-renamed';
    my $path = $two->activate('vm-100-renamed');
    ok !-l $two->path($disk);
    $one->allocate(100);
    $two->deactivate_volume($disk);
    ok -b $path;
    $two->free_image('vm-100-renamed');
    $two->activate($disk);
};

subtest 'a host drops the device of a renamed or moved disk when a new disk has taken the name' => sub {
    for my $name (qw(vm-100-renamed vm-101-moved)) {
        $one->rename_volume($disk, undef, $name);
        is $one->allocate(100), $disk;
        $two->activate($disk);
        is scalar(my @devices = glob "$two->{root}/dev/ashlar/*"), 1;
        $one->free_image($name);
    }
};

subtest 'a dead host does not hold a disk' => sub {
    $one->set_guest(100, 0, 'lxc');
    $two->power_off;
    my $deadline = time + 60;
    select undef, undef, undef, 0.1 while ($one->targets($disk))[0]{sessions}->@* && time < $deadline;
    is $one->create_base($disk), 'base-100-disk-0';
};

subtest 'all hosts read a template' => sub {
    $one->set_guest(100, 1);
    $_->activate('base-100-disk-0') for $two, $one;
    is $one->users('base-100-disk-0'), 'one two';
    $one->free_image('base-100-disk-0');
    is_deeply $one->names, [];
};

subtest "an operator's target is never removed" => sub {
    $one->allocate(100);
    admin(qw(target create hosts.rescue));
    admin(qw(target attach hosts.rescue hosts.guest-100/vm-disk-0));
    fails_with { $one->$_($disk) } qr/hosts\.rescue/ for qw(activate free_image);
    fails_with { $one->rename_volume($disk, 101) } qr/hosts\.rescue/;
    is_deeply [map { $_->{name} } $one->targets($disk)], ['hosts.rescue'];
};

done_testing;
