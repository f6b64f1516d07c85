# A disk's life, without faults.
use v5.36;

use File::Temp qw(tempfile);
use Scalar::Util qw(tainted);
use Test::More;

use Plinth::Proxmox::Files qw(read_file);
use TestCluster;

my $MIB = 1 << 20;
my $cluster = TestCluster->new;
my $kernel = $cluster->kernel('a');

sub allocate ($guest, $name = undef) {
    return $cluster->call(a => alloc_image => $guest, 'raw', $name, 8 * 1024);
}

sub volids (@filter) {
    return [map { $_->{volid} } @{ $cluster->call(a => list_images => @filter) }];
}

sub stream (@parts) {
    my $file = tempfile();
    syswrite $file, join q{}, @parts;
    sysseek $file, 0, 0;
    return $file;
}

subtest 'allocation picks free names, and refuses existing and foreign ones' => sub {
    is allocate(100), 'vm-100-disk-0';
    is allocate(100), 'vm-100-disk-1';
    is allocate(101, 'vm-101-cloudinit'), 'vm-101-cloudinit';
    is $cluster->volume('vm-100-disk-0')->{size_bytes}, 8 * $MIB;

    like $cluster->error_of(a => alloc_image => 100, 'raw', 'vm-100-disk-0', 8 * 1024), qr/already exists/;
    like $cluster->error_of(a => alloc_image => 100, 'raw', 'vm-101-disk-0', 1024), qr/expected vm-100-/;
    like $cluster->error_of(a => alloc_image => 100, 'raw', 'vm-100-../x', 1024), qr/invalid disk name/;
    like $cluster->error_of(a => alloc_image => 100, 'qcow2', undef, 1024), qr/only raw/;
};

subtest "lists contain only this cluster's disks" => sub {
    $cluster->pool->run(qw(volume create --size 1M), $_) for qw(tank/other-vm-100-disk-2 tank/pve-notes);

    is_deeply volids(), [qw(san:vm-100-disk-0 san:vm-100-disk-1 san:vm-101-cloudinit)];
    is_deeply volids(101), ['san:vm-101-cloudinit'];
    is_deeply volids(undef, ['san:vm-100-disk-1']), ['san:vm-100-disk-1'];
};

subtest 'a path needs no volume, and is untainted' => sub {
    my $path = $cluster->path(a => 'vm-999-cloudinit' . substr $^X, 0, 0);
    like $path, qr{/dev/plinth-pve/san/vm-999-cloudinit\z};
    ok !tainted($path);
};

subtest 'activation can be repeated, and links the name to the WWN' => sub {
    $cluster->call(a => activate_volume => 'vm-100-disk-0') for 1 .. 2;

    is_deeply $kernel->take_events, ['add path', 'add path'];
    like readlink $cluster->path(a => 'vm-100-disk-0'), qr/mpath-3${\ $cluster->volume('vm-100-disk-0')->{wwn}}\z/;
    is_deeply $cluster->hosts_of('vm-100-disk-0'), ['pve-a'];
};

subtest 'secrets reach the node records, but no command line' => sub {
    my $secret = read_file($kernel->root . '/var/lib/plinth-proxmox/pve-a.chap');
    my @records = glob $kernel->root . '/var/lib/iscsi/nodes/*/*/default';

    is scalar(grep { read_file($_) =~ /^node.session.auth.password = $secret$/m } @records), 2;
    ok $cluster->pool->run(qw(host show pve-a))->{chap};
    is_deeply [grep { index($_, $secret) >= 0 || index($_, $cluster->token) >= 0 } $cluster->commands], [];
};

subtest 'the device has grown when a resize returns' => sub {
    $cluster->call(a => volume_snapshot => 'vm-100-disk-0', 'small');
    $cluster->call(a => volume_resize => 'vm-100-disk-0', 16 * $MIB, 1);

    is $kernel->map_size($cluster->volume('vm-100-disk-0')->{wwn}), 16 * $MIB;
    is scalar $cluster->call(a => volume_size_info => 'vm-100-disk-0'), 16 * $MIB;
};

subtest 'a live migration has the disk on both nodes, and leaves nothing on the source' => sub {
    local $PVE::Cluster::NODE_OF_GUEST{100} = 'a';
    $cluster->call(b => activate_volume => 'vm-100-disk-0');
    is_deeply $cluster->hosts_of('vm-100-disk-0'), [qw(pve-a pve-b)];

    $kernel->take_events;
    $cluster->call(a => deactivate_volume => 'vm-100-disk-0') for 1 .. 2;

    is_deeply $kernel->take_events, ['flush', 'remove map', 'remove path', 'remove path'];
    is_deeply $cluster->hosts_of('vm-100-disk-0'), ['pve-b'];
    is_deeply $cluster->stale_luns, [];
    ok !-l $cluster->path(a => 'vm-100-disk-0');
};

subtest 'a rollback restores the size' => sub {
    $cluster->call(b => volume_snapshot_rollback => 'vm-100-disk-0', 'small');
    $cluster->call(b => activate_volume => 'vm-100-disk-0');

    is $cluster->kernel('b')->map_size($cluster->volume('vm-100-disk-0')->{wwn}), 8 * $MIB;
    like $cluster->error_of(a => volume_rollback_is_possible => 'vm-100-disk-0', 'missing'), qr/HTTP 404/;
};

subtest "a snapshot's name cannot be reused" => sub {
    like $cluster->error_of(a => volume_snapshot => 'vm-100-disk-0', 'small'), qr/already exists/;
};

subtest 'a disk is deleted together with its active snapshot' => sub {
    is $cluster->call(a => clone_image => 'vm-100-disk-0', 102, 'small'), 'vm-102-disk-0';
    $cluster->call(b => activate_volume => 'vm-100-disk-0', 'small');
    ok -e $cluster->path(b => 'vm-100-disk-0', 'small');

    $cluster->call(b => free_image => 'vm-100-disk-0') for 1 .. 2;
    is_deeply volids(100), ['san:vm-100-disk-1'];
    is $cluster->kernel('b')->path_count, 0;
};

subtest 'a template is read-only, and can be cloned' => sub {
    $cluster->call(a => activate_volume => 'vm-100-disk-1');
    like $cluster->error_of(a => clone_image => 'vm-100-disk-1', 103), qr/expected a template/;
    is $cluster->call(a => create_base => 'vm-100-disk-1'), 'base-100-disk-1';

    $cluster->call(a => activate_volume => 'base-100-disk-1');
    ok $cluster->volume('base-100-disk-1')->{mappings}[0]{read_only};
    is $cluster->call(a => clone_image => 'base-100-disk-1', 103), 'vm-103-disk-0';
};

subtest 'a reassigned disk keeps its identity, and replaces no other disk' => sub {
    my $wwn = $cluster->volume('vm-103-disk-0')->{wwn};
    like $cluster->error_of(a => rename_volume => 'vm-103-disk-0', 102, 'vm-102-disk-0'), qr/already exists/;

    is $cluster->call(a => rename_volume => 'vm-103-disk-0', 102), 'san:vm-102-disk-1';
    is $cluster->volume('vm-102-disk-1')->{wwn}, $wwn;
};

subtest 'an import takes a free name, and a truncated one leaves no disk' => sub {
    my @options = ('raw+size', undef, undef, 0, 1);
    my $header = pack 'Q<', 2 * $MIB;

    is $cluster->call(a => volume_import => stream($header, 'x' x (2 * $MIB)), 'vm-102-disk-0', @options),
        'san:vm-102-disk-2';
    like $cluster->error_of(a => volume_import => stream($header, 'x' x $MIB), 'vm-104-disk-0', @options),
        qr/ended before/;
    is_deeply volids(104), [];
};

subtest 'a stream reproduces a disk with holes' => sub {
    my $contents = "\0" x $MIB . 'x' x 1000;
    my ($source, $source_path) = tempfile(UNLINK => 1);
    my (undef, $copy_path) = tempfile(UNLINK => 1);
    my $stream = stream();
    syswrite $source, $contents;

    Plinth::Proxmox::Stream::send_disk($source_path, length $contents, $stream);
    sysseek $stream, 0, 0;
    Plinth::Proxmox::Stream::receive_disk($stream, Plinth::Proxmox::Stream::receive_size($stream), $copy_path);

    ok read_file($copy_path) eq $contents;
};

done_testing;
