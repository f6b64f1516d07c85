# Disks over NVMe/TCP, and changes of a storage's transport.
use v5.36;

use Test::More;

use Plinth::Proxmox::Files qw(entries read_file remove_file write_file);
use TestCluster qw(warnings_of);

my $MIB = 1 << 20;
my $cluster = TestCluster->new;
my $kernel = $cluster->kernel('a');
my $secret_file = $kernel->root . '/var/lib/plinth-proxmox/pve-a.nvme.dhchap';

# Returns the name and the WWN of a new disk that is active on node `a`.
sub active_disk ($guest) {
    my $name = $cluster->call(a => alloc_image => $guest, 'raw', undef, 1024);
    $cluster->call(a => activate_volume => $name);

    return ($name, $cluster->volume($name)->{wwn} =~ /(.+)/);
}

sub set_transport ($transport) {
    $cluster->call(a => on_update_hook_full => { 'plinth-transport' => $transport }, [], {});
    $cluster->config->{'plinth-transport'} = $transport;
    return;
}

sub error_of_set ($transport) {
    return eval { set_transport($transport); q{} } // $@;
}

subtest 'a transport that the node cannot use is refused with the cause' => sub {
    like error_of_set('rdma'), qr/expected iscsi or nvme/;

    $kernel->set_has_authentication(0);
    like error_of_set('nvme'), qr/kernel of this node has no DH-HMAC-CHAP/;
    $kernel->set_has_authentication(1);

    write_file($kernel->root . '/sys/module/nvme_core/parameters/multipath', "N\n");
    like error_of_set('nvme'), qr/nvme_core.multipath=Y/;
    $kernel->reboot;

    $cluster->set_serves_nvme(0);
    like error_of_set('nvme'), qr/does not serve NVMe/;
    $cluster->set_serves_nvme(1);
};

subtest 'a running guest keeps iSCSI, even through a migration, until it is stopped' => sub {
    my ($name, $wwn) = active_disk(100);
    $kernel->set_open($wwn, 1);
    $kernel->take_events;

    like warnings_of(sub { set_transport('nvme') }), qr/old transport .*: $name[.] .* shut down its guest/;
    $cluster->maintain('a');
    $cluster->call(a => volume_snapshot => $name, 'first');
    $cluster->call(a => volume_resize => $name, 2 * $MIB, 1);
    is_deeply $kernel->take_events, ['flush'];
    is $kernel->map_size($wwn), 2 * $MIB;
    like $cluster->error_of(a => free_image => $name), qr/in use/;

    like warnings_of(sub { $cluster->call(b => activate_volume => $name) }), qr/uses iSCSI, because .* pve-a[.]/;
    $kernel->set_open($wwn, 0);
    $cluster->call(a => deactivate_volume => $name);
    is_deeply $cluster->hosts_of($name), ['pve-b'];

    $cluster->call(b => deactivate_volume => $name);
    $kernel->refuse_connections(3);
    is warnings_of(sub { $cluster->call(a => activate_volume => $name) }), q{}, 'a busy pool is tried again';
    is_deeply $cluster->hosts_of($name), ['pve-a.nvme'];
    like readlink $cluster->path(a => $name), qr{/dev/disk/by-id/nvme-eui[.]$wwn\z};

    $cluster->call(a => free_image => $name);
};

subtest 'a node connects to every portal, and its secret reaches no command line' => sub {
    my $secret = read_file($secret_file);
    my @expected = (-1, '00000000-0000-4000-8000-00000000000a', $secret);

    is_deeply [map { [@$_{qw(traddr ctrl_loss_tmo hostid dhchap_secret)}] } $kernel->controllers],
        [map { [$_, @expected] } qw(127.0.0.1 127.0.0.2)];
    ok $cluster->pool->run(qw(host show pve-a.nvme))->{chap};
    is_deeply [grep { index($_, $secret) >= 0 } $cluster->commands], [];
    is $cluster->error_of(a => on_add_hook => password => $cluster->token), q{}, 'both hosts belong to the cluster';
};

subtest 'a disk is resized, snapshotted and migrated, and leaves nothing on the source' => sub {
    $kernel->take_events;
    my ($name, $wwn) = active_disk(101);
    local $PVE::Cluster::NODE_OF_GUEST{101} = 'a';

    $cluster->call(a => volume_resize => $name, 4 * $MIB, 1);
    is $kernel->namespace_size($wwn), 4 * $MIB;
    $cluster->call(a => volume_snapshot => $name, 'first');
    $cluster->call(a => activate_volume => $name, 'first');
    ok -e $cluster->path(a => $name, 'first');
    $cluster->call(a => volume_snapshot_delete => $name, 'first');

    $cluster->call(b => activate_volume => $name);
    like $cluster->error_of(b => free_image => $name), qr/active on node a/;
    $cluster->call(a => deactivate_volume => $name) for 1 .. 2;

    is_deeply $kernel->take_events, [('add namespace', 'flush') x 2];
    is_deeply $cluster->hosts_of($name), ['pve-b.nvme'];
    is_deeply $cluster->stale_luns, [];
    is_deeply [map { entries($kernel->root . $_) } qw(/dev/plinth-pve/san /run/plinth-proxmox/devices)], [];
};

subtest 'a disk that is open, mounted or unflushed stays mapped' => sub {
    my ($name, $wwn) = active_disk(102);

    for my $use (qw(set_descriptor set_mounted)) {
        $kernel->$use($wwn, 1);
        like $cluster->error_of(a => deactivate_volume => $name), qr/in use/, $use;
        $kernel->$use($wwn, 0);
    }

    $kernel->set_flush_fails(1);
    like $cluster->error_of(a => deactivate_volume => $name), qr/`sync .* failed/;
    $kernel->set_flush_fails(0);

    is_deeply $cluster->hosts_of($name), ['pve-a.nvme'];
};

subtest 'a new secret reaches the existing controllers' => sub {
    my $old = read_file($secret_file);
    remove_file($secret_file);
    $cluster->maintain('a');

    isnt read_file($secret_file), $old;
    is_deeply [map { read_file("$_->{directory}/dhchap_secret") } $kernel->controllers],
        [(read_file($secret_file)) x 2];
};

subtest 'a controller that is down keeps no device of an unmapped disk, and is replaced' => sub {
    my ($name, $wwn) = active_disk(103);
    $kernel->set_controller_up(($kernel->controllers)[1], 0);
    $cluster->call(a => deactivate_volume => $name);

    is $kernel->namespace_size($wwn), undef;
    is_deeply $cluster->stale_luns, [];

    $cluster->maintain('a');
    is scalar(grep { $_->{is_up} } $kernel->controllers), 2;
};

subtest 'a controller that a mapped disk depends on is kept, and so is its stale LUN' => sub {
    my ($name, $wwn) = active_disk(104);
    my ($serving) = $kernel->controllers;
    $kernel->set_controller_up($serving, 0);
    $kernel->set_descriptor($wwn, 1);

    local $PVE::Cluster::NODE_OF_GUEST{104} = 'b';
    local $PVE::Cluster::IS_OFFLINE{a} = 1;
    $cluster->call(b => activate_volume => $name);
    is_deeply $cluster->hosts_of($name), ['pve-b.nvme'];

    like warnings_of(sub { $cluster->maintain('a') }), qr/still open/;
    like $cluster->error_of(a => activate_volume => $name), qr/earlier activation/;
    is scalar(() = $kernel->controllers), 2;
    is scalar @{ $cluster->stale_luns }, 1;

    $kernel->set_controller_up($serving, 1);
    $cluster->maintain('a');
    is_deeply $cluster->stale_luns, [];
    ok !-l $cluster->path(a => $name);
    $kernel->set_descriptor($wwn, 0);
};

subtest 'after a crash, old disks are hidden from LVM until they are unmapped' => sub {
    $kernel->reboot;
    my ($name) = active_disk(105);
    is_deeply $kernel->take_events, [('add namespace') x 2];

    $cluster->maintain('a');
    is_deeply [map { $cluster->hosts_of($_) } 'vm-102-disk-0', $name], [[], ['pve-a.nvme']];
};

subtest 'a node that cannot connect says why, and does not use iSCSI instead' => sub {
    my $name = $cluster->call(a => alloc_image => 106, 'raw', undef, 1024);
    my $other = $cluster->kernel('b');
    $other->reboot;

    $other->set_has_authentication(0);
    like $cluster->error_of(b => activate_volume => $name), qr/no DH-HMAC-CHAP/;

    $other->set_has_authentication(1);
    $other->refuse_connections(1000);
    like $cluster->error_of(b => activate_volume => $name), qr/127.0.0.1:[0-9]+ failed: Input.output error [(]/;
    is_deeply $cluster->hosts_of($name), [];
};

subtest 'a storage returns to iSCSI, and still maintains its NVMe disks' => sub {
    my $name = 'vm-105-disk-0';
    like warnings_of(sub { set_transport('iscsi') }), qr/old transport .* $name/;

    $kernel->reboot;
    $cluster->maintain('a');
    $cluster->call(a => activate_volume => $name);
    is_deeply $cluster->hosts_of($name), ['pve-a'];
};

done_testing;
