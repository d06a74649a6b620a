# The snapshots of a guest with several disks.
use v5.36;

use Harness;
use Test::More;

my $host = Harness->new('a', Harness::project('snapshots'));
my @disks = map { $host->allocate(100) } 0, 1;

sub write_disks($text) { write_file($host->activate($_), $text) for @disks }

sub read_disks($snapshot = undef) { return join ' ', map { read_file($host->activate($_, $snapshot), 3) } @disks }

sub snapshots() { return admin(qw(snapshot list snapshots.guest-100))->{snapshots}->@* }

subtest 'all disks are captured when Proxmox VE asks for the first' => sub {
    $host->allocate(100, $_) for qw(vm-100-state-one vm-100-fleece-0);
    write_disks('old');
    $host->volume_snapshot($disks[0], 'one');
    write_disks('new');
    $host->volume_snapshot($disks[1], 'one');
    is read_disks('one'), 'old old';
    is_deeply [map { $_->{volume} } map { $_->{volumes}->@* } snapshots],
        [map { "snapshots.guest-100/vm-disk-$_" } 0, 1];
    is_deeply $host->names(100), [@disks, qw(vm-100-fleece-0 vm-100-state-one)];
};

subtest 'an earlier snapshot of the same name is never passed off as a new one' => sub {
    fails_with { $host->volume_snapshot($disks[1], 'one') } qr/already exists/;
    admin(qw(snapshot create snapshots.guest-100@pve.two));
    fails_with { $host->volume_snapshot($disks[0], 'two') } qr/already exists/;

    $host->volume_snapshot($disks[0], 'three');
    admin('snapshot', $_, 'snapshots.guest-100@pve.three') for qw(delete create);
    fails_with { $host->volume_snapshot($disks[1], 'three') } qr/already exists/;
    $host->volume_snapshot_delete($disks[0], $_) for qw(two three);
};

subtest 'a later disk neither joins nor deletes a snapshot' => sub {
    my $later = $host->allocate(100);
    fails_with { $host->volume_snapshot($later, 'one') } qr/already exists/;
    fails_with { $host->volume_rollback_is_possible($later, 'one') } qr/does not contain/;
    $host->volume_snapshot_delete($later, 'one');
    is scalar(snapshots), 1;
};

subtest 'a rollback changes one disk' => sub {
    $host->volume_snapshot_rollback($disks[0], 'one');
    is read_disks(), 'old new';
};

subtest 'the first deletion deactivates the snapshot of every disk' => sub {
    my @paths = map { $host->activate($_, 'one') } @disks;
    for my $disk (@disks) {
        $host->volume_snapshot_delete($disk, 'one');
        is_deeply [snapshots, grep { -l } @paths], [];
    }
};

subtest 'a backup is restored as another guest' => sub {
    my $repository = "$host->{root}/backups";
    mkdir $repository, 0700;
    admin(qw(backup repository add offsite --create), "file://$repository");
    admin(qw(backup create snapshots.guest-100));
    admin(qw(backup restore snapshots.guest-100@latest --to snapshots.guest-200));
    is_deeply $host->names(200), [map { "vm-200-disk-$_" } 0 .. 2];
    is read_file($host->activate('vm-200-disk-1'), 3), 'new';
};

done_testing;
