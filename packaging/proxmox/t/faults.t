# Lost replies, busy and stale devices, and failed nodes.
use v5.36;

use Test::More;

use TestCluster qw(warnings_of);

my $MIB = 1 << 20;
my $cluster = TestCluster->new;
my $kernel = $cluster->kernel('a');

# Returns the name and the WWN of a new disk that has the snapshot `before`, and is active on node `a`.
sub active_disk ($guest) {
    my $name = $cluster->call(a => alloc_image => $guest, 'raw', undef, 1024);
    $cluster->call(a => volume_snapshot => $name, 'before');
    $cluster->call(a => activate_volume => $name);
    $kernel->take_events;

    return ($name, $cluster->volume($name)->{wwn});
}

sub lun_of ($name) {
    return $cluster->volume($name)->{mappings}[0]{lun};
}

subtest 'each change succeeds if its reply is lost' => sub {
    my @steps = (
        [qr{^POST .*/volumes$}, alloc_image => 100, 'raw', undef, 1024],
        [qr{^PUT }, activate_volume => 'vm-100-disk-0'],
        [qr{^POST .*/snapshots$}, volume_snapshot => 'vm-100-disk-0', 'first'],
        [qr{^DELETE .*/mappings/}, deactivate_volume => 'vm-100-disk-0'],
        [qr{/rollback$}, volume_snapshot_rollback => 'vm-100-disk-0', 'first'],
        [qr{^DELETE }, volume_snapshot_delete => 'vm-100-disk-0', 'first'],
        [qr{/rename$}, create_base => 'vm-100-disk-0'],
        [qr{^POST .*/volumes$}, clone_image => 'base-100-disk-0', 101],
    );

    for my $step (@steps) {
        my ($request, @call) = @$step;
        $cluster->lose_reply($request);

        is $cluster->error_of(a => @call), q{}, $call[0];
        ok $cluster->has_lost_reply;
    }
};

subtest "a repeated create does not take someone else's volume" => sub {
    $cluster->lose_reply(qr{^POST .*/volumes$});
    like $cluster->error_of(a => alloc_image => 101, 'raw', 'vm-101-disk-0', 1024), qr/already exists/;
};

subtest 'a repeated delete spares a new volume with the same name' => sub {
    $cluster->lose_reply(qr/^DELETE /, sub { $cluster->pool->run(qw(volume create tank/pve-vm-101-disk-0 --size 2M)) });
    $cluster->call(a => free_image => 'vm-101-disk-0');

    is $cluster->volume('vm-101-disk-0')->{size_bytes}, 2 * $MIB;
};

subtest 'a disk that is open or unflushed keeps its device and its data' => sub {
    my ($name, $wwn) = active_disk(102);

    $kernel->set_open($wwn, 1);
    for my $call (['deactivate_volume'], ['free_image'], ['create_base'], [volume_snapshot_rollback => 'before']) {
        my ($method, @rest) = @$call;
        like $cluster->error_of(a => $method, $name, @rest), qr/in use/, $method;
    }

    $kernel->set_open($wwn, 0);
    $kernel->set_flush_fails(1);
    like $cluster->error_of(a => deactivate_volume => $name), qr/`sync .* failed/;
    is_deeply $kernel->take_events, ['flush'];
    is_deeply $cluster->hosts_of($name), ['pve-a'];

    $kernel->set_flush_fails(0);
    $cluster->call(a => free_image => $name);
};

subtest 'a disk whose writes have failed, as in a full pool, can be rolled back and deleted' => sub {
    my ($name) = active_disk(102);
    $kernel->set_flush_fails(1);

    is $cluster->error_of(a => volume_snapshot_rollback => $name, 'before'), q{};
    $cluster->call(a => activate_volume => $name);
    is $cluster->error_of(a => free_image => $name), q{};

    $kernel->set_flush_fails(0);
};

subtest "only the guest's own node can block a deletion or a rollback" => sub {
    my ($name) = active_disk(103);
    local $PVE::Cluster::NODE_OF_GUEST{103} = 'a';

    $cluster->call(b => activate_volume => $name);

    # Node a is online, so it may be reconnecting after a failover.
    like $cluster->error_of(b => free_image => $name), qr/active on node a/;

    local $PVE::Cluster::IS_OFFLINE{a} = 1;
    $cluster->set_connected('pve-a');
    like $cluster->error_of(b => free_image => $name), qr/active on node a/;
    like $cluster->error_of(b => volume_snapshot_rollback => $name, 'before'), qr/active on node a/;
    is_deeply $cluster->hosts_of($name), [qw(pve-a pve-b)];

    local $PVE::Cluster::NODE_OF_GUEST{103} = 'b';
    $cluster->call(b => free_image => $name);
    $cluster->set_connected;

    $cluster->maintain('a');
    is $kernel->path_count + $kernel->map_count, 0;
    is_deeply $cluster->stale_luns, [];
};

subtest 'a device that is open during a rollback elsewhere reaches no volume again' => sub {
    my ($name, $wwn) = active_disk(104);
    my $old_lun = lun_of($name);
    $kernel->set_open($wwn, 1);
    $cluster->call(b => volume_snapshot_rollback => $name, 'before');

    like warnings_of(sub { $cluster->maintain('a') }), qr/still open/;
    ok scalar grep { $_ eq 'fail requests' } @{ $kernel->take_events };
    like $cluster->error_of(a => activate_volume => $name), qr/earlier activation/;
    is_deeply $cluster->stale_luns, [$old_lun];

    $kernel->set_open($wwn, 0);
    $kernel->take_events;
    $cluster->call(a => activate_volume => $name);
    is_deeply $kernel->take_events, ['fail requests', 'remove map', ('remove path') x 2, ('add path') x 2];

    $cluster->call(a => free_image => $name);
};

subtest 'a LUN that was released too early is not used while its old device is open' => sub {
    my ($old, $wwn) = active_disk(105);
    my ($lun) = lun_of($old) =~ /([0-9]+)/;
    my $new = $cluster->call(a => alloc_image => 105, 'raw', undef, 1024);
    $kernel->set_open($wwn, 1);

    $cluster->pool->run(qw(volume unmap --host pve-a), "tank/pve-$old");
    $cluster->pool->run(qw(host release-luns pve-a --yes));
    $cluster->pool->run(qw(volume map --host pve-a --lun), $lun, "tank/pve-$new");

    like $cluster->error_of(a => activate_volume => $new), qr/still uses LUN $lun/;
    is_deeply $cluster->hosts_of($new), [];

    $kernel->set_open($wwn, 0);
    $cluster->maintain('a');
    is $kernel->path_count, 0;
};

subtest 'a guest that restarts elsewhere fences its offline node, but only with quorum' => sub {
    my ($name) = active_disk(106);
    local $PVE::Cluster::NODE_OF_GUEST{106} = 'b';

    $cluster->call(b => activate_volume => $name);
    is_deeply $cluster->hosts_of($name), [qw(pve-a pve-b)];

    local $PVE::Cluster::IS_OFFLINE{a} = 1;
    local $PVE::Cluster::IS_QUORATE = 0;
    $cluster->call(b => activate_volume => $name);
    is_deeply $cluster->hosts_of($name), [qw(pve-a pve-b)];

    local $PVE::Cluster::IS_QUORATE = 1;
    $cluster->call(b => activate_volume => $name);
    is_deeply $cluster->hosts_of($name), ['pve-b'];
};

subtest 'a long task does not take a disk from a node that has rejoined and runs its guest' => sub {
    my ($name) = active_disk(121);

    for my $call (['activate_volume'], [volume_snapshot_rollback => 'before']) {
        my ($method, @rest) = @$call;
        local $PVE::Cluster::NODE_OF_GUEST{121} = 'b';
        local $PVE::Cluster::IS_OFFLINE{a} = 1;
        PVE::Cluster::cfs_update();

        local $PVE::Cluster::NODE_OF_GUEST{121} = 'a';
        local $PVE::Cluster::IS_OFFLINE{a} = 0;
        $cluster->error_of(b => $method, $name, @rest);
        is_deeply $cluster->hosts_of($name), [qw(pve-a pve-b)], $method;
    }
};

subtest 'a node that was removed from the cluster loses the disk of a restarted guest' => sub {
    my ($name) = active_disk(120);
    local $PVE::Cluster::NODE_OF_GUEST{120} = 'b';
    local $PVE::Cluster::IS_REMOVED{a} = 1;

    $cluster->call(b => activate_volume => $name);
    is_deeply $cluster->hosts_of($name), ['pve-b'];
};

subtest 'a node that has crashed removes its old mappings, and keeps the new ones' => sub {
    my ($old) = active_disk(107);
    $kernel->reboot;
    my ($new) = active_disk(108);
    $cluster->maintain('a');

    is_deeply [map { $cluster->hosts_of($_) } $old, $new], [[], ['pve-a']];
    is_deeply $cluster->stale_luns, [];
    is $kernel->path_count, 2;
};

subtest 'an activation that times out names the slow step, and maintenance undoes it' => sub {
    my $name = $cluster->call(a => alloc_image => 122, 'raw', undef, 1024);
    my $path_count = $kernel->path_count;

    $kernel->set_udev_is_stalled(1);
    like $cluster->error_of(a => activate_volume => $name), qr/udev has not finished/;
    $kernel->set_udev_is_stalled(0);

    $cluster->maintain('a');
    is $kernel->path_count, $path_count;
    is_deeply $cluster->hosts_of($name), [];
};

subtest 'a disk grows while a path is down, and gets that path back' => sub {
    my ($name, $wwn) = active_disk(109);
    $kernel->set_session_up(2, 0);
    $cluster->call(a => volume_resize => $name, 4 * $MIB, 1);
    is $kernel->map_size($wwn), 4 * $MIB;

    $kernel->set_session_up(2, 1);
    $cluster->maintain('a');
    is_deeply $kernel->take_events, ['remove path', 'add path'];
};

subtest 'maintenance leaves an open disk alone that an administrator has renamed' => sub {
    my ($name, $wwn) = active_disk(110);
    $kernel->set_open($wwn, 1);
    $cluster->pool->run(qw(volume rename), "tank/pve-$name", 'pve-vm-110-disk-7');
    $cluster->maintain('a');
    $cluster->pool->run(qw(volume rename tank/pve-vm-110-disk-7 pve-rescued));
    $cluster->maintain('a');

    is_deeply $kernel->take_events, [];
};

done_testing;
