# Names, lists, policies, templates and streams.
use v5.36;

use Harness;
use Test::More;

my $host = Harness->new('a', Harness::project('disks'));

subtest 'names are parsed without the cluster' => sub {
    is_deeply [$PLUGIN->parse_volname('vm-100-state-Snap_1')],
        ['images', 'vm-100-state-Snap_1', 100, (undef) x 3, 'raw'];
    is(($PLUGIN->parse_volname('base-7-disk-0'))[5], 1);
    fails_with { $PLUGIN->parse_volname($_) } qr/is not the name of an Ashlar disk/
        for 'disk', 'vm-100-', 'vm-0100-a', 'vm-100-a/b', 'vm-100-a@b', "vm-100-a\n", '../vm-100-a';
    fails_with { $host->path('vm-100-a', '../b') } qr/not a valid snapshot name/;
    is_deeply [$host->call(path => $host->{config}, 'vm-100-a', 'store', 'b')],
        ["$host->{root}/dev/ashlar-proxmox/store/vm-100-a\@b", 100, 'images'];

    my $has = sub ($feature, @disk) { $host->call(volume_has_feature => $host->{config}, $feature, 'store', @disk) };
    ok $has->(clone => 'base-1-a') && $has->(clone => 'vm-1-a', 'b') && !$has->(clone => 'vm-1-a');
    ok $has->(template => 'vm-1-a') && !$has->(template => 'base-1-a') && !$has->(replicate => 'vm-1-a');
};

subtest 'disks are allocated with the policy of the stanza, and listed' => sub {
    local $host->{config}->@{qw(ashlar-compress ashlar-replicas ashlar-failure-domain)} = qw(zstd 1 device);
    local $host->{config}->@{qw(ashlar-class ashlar-node-selector)} = qw(ssd !edge);
    is $host->allocate(100), 'vm-100-disk-0';
    is $host->alloc_image(100, 'raw', undef, 528), 'vm-100-disk-1';
    is $host->alloc_image(1000, 'raw', 'vm-1000-cloudinit', 0.5), 'vm-1000-cloudinit';
    my $group = admin(qw(group show disks.guest-100));
    is $group->{compression}, 'zstd';
    is_deeply [$group->@{qw(class node_selector)}], [qw(ssd !edge)];
    is_deeply $group->{labels}, { 'ashlar.io/owner' => 'proxmox', 'proxmox/kind' => 'guest' };

    is_deeply $host->names(100), [qw(vm-100-disk-0 vm-100-disk-1)];
    is_deeply $host->names(100, ['store:vm-1000-cloudinit']), ['vm-1000-cloudinit'];
    is_deeply [map { $_->{size} } $host->list_images->@*], [8 * MiB, 528 << 10, 512];
    is scalar $host->volume_size_info('vm-100-disk-1'), 528 << 10;
    is_deeply [($host->volume_size_info('vm-100-disk-1'))[0 .. 2]], [528 << 10, 'raw', 0];

    fails_with { $host->allocate(100, 'vm-100-disk-0') } qr/already exists/;
    fails_with { $host->allocate(100, $_) } qr/must start with 'vm-100-'/ for qw(vm-101-disk-0 base-100-disk-0);
    fails_with { $host->alloc_image(100, 'qcow2', undef, 1024) } qr/only the format raw/;
    fails_with { $host->volume_size_info('vm-100-disk-9') } qr/there is no volume disks.guest-100\/vm-disk-9/;
    admin(qw(group protect disks.guest-100));
    fails_with { $host->free_image('vm-100-disk-1') } qr/is protected, and is unchanged/;
    fails_with { $host->rename_volume('vm-100-disk-1', 101) } qr/is protected, and is unchanged/;
    admin(qw(group unprotect disks.guest-100));
    $host->free_image($_) for qw(vm-100-disk-1 vm-100-disk-1 vm-1000-cloudinit);
    is_deeply $host->names, ['vm-100-disk-0'];
};

subtest 'the other policies reach the cluster' => sub {
    for (['ashlar-encrypt', 1, qr/master key/], ['ashlar-ec', '4+2', qr/4\+2|6 /]) {
        my ($property, $value, $error) = @$_;
        local $host->{config}{$property} = $value;
        fails_with { $host->allocate(101) } $error;
    }
    local $host->{config}{'ashlar-dedup'} = 'images';
    $host->allocate(101);
    is admin(qw(group show disks.guest-101))->{dedup}, 'disks.images';
    $host->free_image('vm-101-disk-0');
};

subtest 'a further disk joins the group of its guest, whatever the stanza says by now' => sub {
    admin(qw(volume create disks.guest-101/vm-disk-0 --size=8MiB --lanes=2));
    local $host->{config}->@{qw(ashlar-replicas ashlar-compress)} = (4, 'lz4');
    is scalar $host->volume_size_info($host->alloc_image(101, 'raw', undef, 528)), 4 * MiB;
    is admin(qw(group show disks.guest-101))->{compression}, 'none';
    local $host->{config}{'ashlar-encrypt'} = 1;
    fails_with { $host->allocate(101) } qr/encrypt/;
    $host->free_image("vm-101-disk-$_") for 0, 1;
};

subtest 'a volume without an owner is adopted, and that of another driver is not touched' => sub {
    admin(qw(volume create --size=1MiB), @$_)
        for ['disks.guest-102/vm-plain'], ['disks.other'], ['disks.guest-102-other/vm-plain'],
        [qw(disks.guest-107/vm-docker --label=ashlar.io/owner=docker)];
    is_deeply $host->names, [qw(vm-100-disk-0 vm-102-plain)];
    fails_with { $host->$_('vm-107-docker') } qr/belongs to docker/ for qw(free_image activate create_base);
    fails_with { $host->allocate(107) } qr/belongs to docker/;
    ok $host->volume('vm-107-docker');
    $host->free_image('vm-102-plain');
};

subtest 'a disk moves into the group of another guest with its contents' => sub {
    write_file($host->activate('vm-100-disk-0'), 'golden');
    $host->allocate(103);
    is $host->rename_volume('vm-100-disk-0', 103), 'store:vm-103-disk-1';
    ok !-l $host->path('vm-100-disk-0');
    is $host->rename_volume('vm-103-disk-1', undef, 'vm-104-disk-0'), 'store:vm-104-disk-0';
    is_deeply $host->names, [qw(vm-103-disk-0 vm-104-disk-0)];
    $host->volume_snapshot('vm-104-disk-0', 'template');
};

subtest 'a move whose deletion fails keeps both copies, and names the new one' => sub {
    $host->install_command('[ "$1 $2" != "volume delete" ] || exit 1');
    is $host->rename_volume('vm-103-disk-0', 108), 'store:vm-108-disk-0';
    $host->install_command;
    like "@Harness::WARNINGS", qr/vm-103-disk-0 has become vm-108-disk-0, but a copy may remain/;
    is_deeply $host->names, [qw(vm-103-disk-0 vm-104-disk-0 vm-108-disk-0)];
};

subtest 'linked clones have the contents of their source, and outlive it' => sub {
    fails_with { $host->clone_image('vm-104-disk-0', 105) } qr/not a template/;
    # An earlier life as a template has left this.
    admin(qw(snapshot create disks.guest-104@template));
    write_file($host->activate('vm-104-disk-0'), 'silver');
    is $host->clone_image('vm-104-disk-0', 105, 'template'), 'vm-105-disk-0';

    is $host->create_base('vm-104-disk-0'), 'base-104-disk-0';
    fails_with { $host->create_base('base-104-disk-0') } qr/already a template/;
    is $host->clone_image('base-104-disk-0', 105), 'vm-105-disk-1';
    $host->volume_resize('base-104-disk-0', 9 * MiB, 0);
    is $host->clone_image('base-104-disk-0', 105), 'vm-105-disk-2';
    is_deeply [map { $_->{size} / MiB } $host->list_images(105)->@*], [8, 8, 9];
    admin(qw(volume create disks.guest-104/base-imported --size=1MiB));
    is $host->clone_image('base-104-imported', 105), 'vm-105-disk-3';

    $host->free_image($_) for qw(base-104-disk-0 base-104-imported);
    is_deeply [map { read_file($host->activate("vm-105-disk-$_"), 6) } 0, 1], [qw(golden silver)];
};

subtest 'streams round-trip, and an import is sparse' => sub {
    my $data = 'head' . "\0" x (2 * MiB) . 't' x 1020;
    my $import = sub ($name, $stream, $may_rename = 0) {
        open my $file, '+>:raw', undef or die $!;
        syswrite $file, $stream;
        sysseek $file, 0, 0;
        return $host->volume_import($file, $name, 'raw+size', undef, undef, 0, $may_rename);
    };
    my $stream = pack('Q<', length $data) . $data;
    is $import->('base-106-disk-0', $stream), 'store:base-106-disk-0';
    cmp_ok $host->list_images(106)->[0]{used}, '<', MiB;
    fails_with { $import->('base-106-disk-0', $stream) } qr/base-106-disk-0 already exists/;
    fails_with { $import->('vm-106-disk-1', substr $stream, 0, -1) } qr/ends before its announced size/;
    is $import->('base-106-disk-0', pack('Q<', 512) . 'x' x 512, 1), 'store:base-106-disk-1';
    is_deeply $host->names(106), [qw(base-106-disk-0 base-106-disk-1)];

    open my $file, '+>:raw', undef or die $!;
    $host->volume_export($file, 'base-106-disk-0', 'raw+size', undef, undef, 0);
    seek $file, 0, 0;
    ok do { local $/; <$file> } eq $stream, 'the export equals the import';
    is $host->users('base-106-disk-0'), '';
    is_deeply [$host->volume_export_formats('base-106-disk-0', undef, undef, 1)], [];
    fails_with { $host->volume_export($file, 'base-106-disk-0', 'zfs') } qr/only the format raw\+size/;
};

done_testing;
