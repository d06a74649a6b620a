# The block devices of one host. scripts/guest/package-suite also runs this with a real kernel and udev.
use v5.36;

use Harness;
use Test::More;

my $host = Harness->new('a', Harness::project('devices'));
my $disk = $host->allocate(100);
my $path = $host->path($disk);

sub size($path) {
    open my $file, '<', $path or die "cannot open $path: $!";
    return sysseek $file, 0, 2;
}

sub run(@command) { system(@command) == 0 or die "@command failed" }

subtest 'a device has its size when an activation or a resize returns' => sub {
    $host->activate($disk) for 1, 2;
    ok -b $path;
    is size($path), 8 * MiB;
    write_file($path, 'first');
    $host->volume_snapshot($disk, 'one');
    $host->volume_resize($disk, 16 * MiB, 1);
    is size($path), 16 * MiB;
    fails_with { $host->volume_resize($disk, 8 * MiB, 0) } qr/shrink/;
    write_file($path, 'later');
};

subtest 'the refresh finds the target and the paths of a device' => sub {
    my $connection = $host->connections->{ readlink $path };
    is $connection->{target}, ($host->targets($disk))[0]{name};
    like join(' ', $connection->{paths}->%*), qr/\A\S+:\d+ 1\b/;
    ok $host->refresh_paths;
};

subtest 'a device that is open or mounted stays' => sub {
    open my $file, '<', $path or die $!;
    fails_with { $host->free_image($disk) } qr/in use by process $$ /;
    close $file;

    my $directory = "$host->{root}/run/mount-test";
    mkdir $directory;
    $host->volume_snapshot($disk, 'two');
    run(qw(mkfs.ext4 -q -F -E nodiscard), $path);
    run('mount', $path, $directory);
    fails_with { $host->deactivate_volume($disk) } qr/in use by a mount/;
    run('umount', $directory);
};

subtest 'udev does not probe the contents' => sub {
    plan skip_all => 'the kernel is a fake' if $host->{root};
    run(qw(udevadm trigger --settle --action=change), $path);
    open my $pipe, '-|', qw(udevadm info), $path or die $!;
    my $properties = join '', <$pipe>;
    like $properties, qr{DEVLINKS=.*/dev/ashlar/};
    unlike $properties, qr/ID_FS_TYPE/;
};

subtest 'a snapshot is a read-only device, and keeps the connection while it is open' => sub {
    my $snapshot = $host->activate($disk, 'one');
    is $host->activate($disk, 'one'), $snapshot;
    is read_file($snapshot, 5), 'first';
    is size($snapshot), 8 * MiB;
    fails_with { write_file($snapshot, 'wrong') } qr/cannot (open|write)/;

    open my $file, '<', $snapshot or die $!;
    $host->deactivate_volume($disk);
    ok !-l $path;
    is scalar readline($file) =~ /^first/, 1;
    close $file;
    $host->deactivate_volume($disk, 'one');
    ok !-l $snapshot;
    is $host->users($disk), '';
    fails_with { $host->activate($disk, 'none') } qr/no snapshot/;
    is $host->users($disk), '';
};

subtest 'any snapshot can be restored, with its size' => sub {
    fails_with { $host->volume_rollback_is_possible($disk, 'none') } qr/no snapshot/;
    for (['one', 'first', 8], ['two', 'later', 16]) {
        my ($snapshot, $text, $mib) = @$_;
        $host->volume_snapshot_rollback($disk, $snapshot);
        is read_file($host->activate($disk), 5), $text;
        is size($path), $mib * MiB;
    }
};

subtest 'an active snapshot can be deleted while the disk is in use' => sub {
    my $snapshot = $host->activate($disk, 'one');
    open my $file, '<', $path or die $!;
    $host->volume_snapshot_delete($disk, 'one') for 1, 2;
    ok !-l $snapshot;
    is $host->volume($disk)->{snapshots}, 1;
    is scalar readline($file) =~ /^later/, 1;
};

subtest 'a template is read-only, and its deletion leaves nothing' => sub {
    $host->activate($disk, 'two');
    my $template = $host->create_base($disk);
    is read_file($host->activate($template), 5), 'later';
    fails_with { write_file($host->path($template), 'wrong') } qr/cannot (open|write)/;
    $host->free_image($template);
    is_deeply [glob "$host->{root}/dev/ashlar{,-proxmox/store}/{*,.??*}"], [];
    is_deeply [admin(qw(project show devices))->@{qw(volumes snapshots targets)}], [0, 0, 0];
};

done_testing;
