# The stanza, the credentials and the capacity.
use v5.36;

use Harness;
use Test::More;

my ($config, $sensitive) = Harness::project('storage');
my $host = Harness->new('a', $config);
my $credentials = "$host->{root}/etc/pve/priv/storage/store.ashlar";

sub add(%changes) { $host->call(on_add_hook => 'store', $config, %$sensitive, %changes) }

sub update($updated, %secrets) { $host->call(on_update_hook_full => 'store', $config, $updated, undef, \%secrets) }

subtest 'the API version is that of the host, if it is supported' => sub {
    for ([12, 13], [13, 13], [15, 15], [16, 15]) {
        my ($offered, $expected) = @$_;
        no warnings 'once';
        local *PVE::Storage::APIVER = sub { $offered };
        is $PLUGIN->api, $expected;
    }
};

subtest 'a stanza is always shared, and has no secrets' => sub {
    is $PLUGIN->check_config('store', { %$config, shared => 0 }, 1, 1)->{shared}, 1;
    is_deeply [sort keys $PLUGIN->plugindata->{'sensitive-properties'}->%*], [sort keys %$sensitive];
    is_deeply [grep { !$PLUGIN->options->{$_}{optional} } sort keys $PLUGIN->options->%*], [sort keys %$config];
    fails_with { update({ 'ashlar-replicas' => 2, 'ashlar-ec' => '2+1' }) } qr/exclude each other/;
};

subtest 'only a token of the project is accepted' => sub {
    fails_with { $host->activate_storage } qr/has no token; set it with 'pvesm set store --password'/;
    fails_with { add(password => undef) } qr/needs the token of project storage/;
    fails_with { add(password => read_file($ENV{ASHLAR_TOKEN_FILE})) } qr/is not confined to a project$/;
    fails_with { add((Harness::project('other'))[1]->%*) } qr/confined to project other/;
    fails_with { add('ashlar-ca' => 'garbage') } qr/no certificate/;
    ok !-e $credentials, 'nothing was stored';

    add();
    ok $host->activate_storage;
    is((stat "$credentials/token")[2] & 0777, 0600);
};

subtest 'a failed update leaves the credentials' => sub {
    fails_with { update({}, password => 'ashlar_' . '0' x 64) } qr/cannot use project storage/;
    fails_with { update({}, password => undef) } qr/needs the token/;
    fails_with { update({ 'ashlar-api' => '127.0.0.1:1' }) } qr/cannot reach the node/;
    is read_file("$credentials/token"), "$sensitive->{password}\n";

    my $token = admin(qw(token create --role=operator --project=storage))->{token};
    update({}, password => $token);
    is read_file("$credentials/token"), "$token\n";
    is read_file("$credentials/ca.pem"), $sensitive->{'ashlar-ca'};
};

subtest 'the capacity is limited by the cluster, the redundancy and the quota' => sub {
    my ($total, $available, $used, $is_active) = $host->status;
    ok $is_active && $used == 0 && $total == $available;
    # The other test programs use the same node meanwhile, so two readings of its free space may differ.
    my $is_whole_node = sub ($bytes) { $bytes > 4096 * MiB && $bytes < 8192 * MiB };
    ok $is_whole_node->($available);
    {
        local $config->{'ashlar-replicas'} = 4;
        cmp_ok(($host->status)[1], '<', 2048 * MiB);
    }
    for (['ashlar-class', qw(ssd hdd)], ['ashlar-node-selector', 'zone!=a,!edge', 'zone=a']) {
        my ($property, $matching, $other) = @$_;
        local $config->{$property} = $matching;
        ok $is_whole_node->(($host->status)[1]);
        $config->{$property} = $other;
        is(($host->status)[1], 0);
    }
    # The disk of 8 MiB is charged 138 MiB, and another guest with 12 MiB would be charged 143 MiB.
    admin(qw(project set storage --quota=281MiB));
    $host->allocate(100);
    is_deeply [$host->status], [20 * MiB, 12 * MiB, 8 * MiB, 1];
    fails_with { $host->alloc_image(101, 'raw', undef, 16 << 10) } qr/\Acannot create volume .*quota.*\n\z/;
    admin(qw(project set storage --quota=4MiB));
    is_deeply [$host->status], [8 * MiB, 0, 8 * MiB, 1];
};

subtest 'an unreachable cluster is an error, never an empty storage' => sub {
    local $config->{'ashlar-api'} = '127.0.0.1:1';
    fails_with { $host->status } qr/cannot reach the node/;
    fails_with { $host->list_images } qr/cannot reach the node/;
    fails_with { $host->free_image('vm-100-disk-0') } qr/cannot reach the node/;
    fails_with { $host->volume_snapshot_delete('vm-100-disk-0', 'one') } qr/cannot reach the node/;
    update({ disable => 1 });
};

subtest 'a command is killed after its timeout, and when the task is aborted' => sub {
    $host->install_command("echo \$\$ >'$host->{root}/pid'; exec sleep 600");
    my $is_running = sub { -e '/proc/' . read_file("$host->{root}/pid") =~ s/\n//r };
    fails_with { $host->volume_size_info('vm-100-disk-0', 1) } qr/'ashlar volume show .*' did not end within 1 s/;
    ok !$is_running->();

    unlink "$host->{root}/pid";
    # The output exceeds a pipe's buffer, so the signal arrives while the plugin is waiting for the command.
    $host->install_command("echo \$\$ >'$host->{root}/pid'; head -c 2M /dev/zero; kill -TERM $$; exec sleep 600");
    local $SIG{TERM} = sub { die "interrupted\n" };
    fails_with { $host->list_images } qr/\Ainterrupted/;
    ok !$is_running->();
    $host->install_command;
};

subtest 'removing the storage deletes its credentials, but no disk' => sub {
    $host->call(on_delete_hook => 'store', $config);
    ok !-e $credentials;
    ok $host->volume('vm-100-disk-0');
};

done_testing;
