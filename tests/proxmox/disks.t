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
    my $group = admin(qw(group show disks.vm-100-disk-0));
    is $group->{compression}, 'zstd';
    is_deeply [$group->@{qw(class node_selector)}], [qw(ssd !edge)];
    is_deeply $group->{labels}, { 'ashlar.io/owner' => 'proxmox', 'proxmox/vmid' => 100 };

    is_deeply $host->names(100), [qw(vm-100-disk-0 vm-100-disk-1)];
    is_deeply $host->names(100, ['store:vm-1000-cloudinit']), ['vm-1000-cloudinit'];
    is_deeply [map { $_->{size} } $host->list_images->@*], [8 * MiB, 528 << 10, 512];
    is scalar $host->volume_size_info('vm-100-disk-1'), 528 << 10;
    is_deeply [($host->volume_size_info('vm-100-disk-1'))[0 .. 2]], [528 << 10, 'raw', 0];

    fails_with { $host->allocate(100, 'vm-100-disk-0') } qr/already exists/;
    fails_with { $host->allocate(100, $_) } qr/must start with 'vm-100-'/ for qw(vm-101-disk-0 base-100-disk-0);
    fails_with { $host->alloc_image(100, 'qcow2', undef, 1024) } qr/only the format raw/;
    fails_with { $host->volume_size_info('vm-100-disk-9') } qr/there is no volume disks.vm-100-disk-9/;
    admin(qw(group protect disks.vm-100-disk-1));
    fails_with { $host->free_image('vm-100-disk-1') } qr/is protected, and is unchanged/;
    admin(qw(group unprotect disks.vm-100-disk-1));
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
    is admin(qw(group show), 'disks.' . $host->allocate(101))->{dedup}, 'disks.images';
    $host->free_image('vm-101-disk-0');
};

subtest 'a volume without an owner is adopted, and that of another driver is not touched' => sub {
    admin(qw(volume create --size=1MiB), @$_)
        for ['disks.vm-102-plain'], ['disks.other'], [qw(disks.vm-102-docker --label=ashlar.io/owner=docker)];
    is_deeply $host->names, [qw(vm-100-disk-0 vm-102-plain)];
    fails_with { $host->$_('vm-102-docker') } qr/belongs to docker/ for qw(free_image activate create_base);
    ok $host->volume('vm-102-docker');
    $host->free_image('vm-102-plain');
};

subtest 'a disk moves to another guest with its snapshots' => sub {
    write_file($host->activate('vm-100-disk-0'), 'golden');
    $host->volume_snapshot('vm-100-disk-0', 'template');
    is $host->rename_volume('vm-100-disk-0', 103), 'store:vm-103-disk-0';
    ok !-l $host->path('vm-100-disk-0');
    is $host->volume('vm-103-disk-0')->{labels}{'proxmox/vmid'}, 103;
    ok $host->volume_rollback_is_possible('vm-103-disk-0', 'template');
    is $host->rename_volume('vm-103-disk-0', undef, 'vm-104-disk-0'), 'store:vm-104-disk-0';
};

subtest 'linked clones have the contents of their source, and outlive it' => sub {
    fails_with { $host->clone_image('vm-104-disk-0', 105) } qr/not a template/;
    # An earlier life as a template has left this.
    admin(qw(snapshot create disks.vm-104-disk-0@template));
    write_file($host->activate('vm-104-disk-0'), 'silver');
    is $host->clone_image('vm-104-disk-0', 105, 'template'), 'vm-105-disk-0';

    is $host->create_base('vm-104-disk-0'), 'base-104-disk-0';
    fails_with { $host->create_base('base-104-disk-0') } qr/already a template/;
    is $host->clone_image('base-104-disk-0', 105), 'vm-105-disk-1';
    $host->volume_resize('base-104-disk-0', 9 * MiB, 0);
    is $host->clone_image('base-104-disk-0', 105), 'vm-105-disk-2';
    is_deeply [map { $_->{size} / MiB } $host->list_images(105)->@*], [8, 8, 9];
    is $host->volume('vm-105-disk-1')->{labels}{'proxmox/vmid'}, 105;

    $host->free_image('base-104-disk-0');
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
