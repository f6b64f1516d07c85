# Adding and changing a storage, registering nodes, and the status call.
use v5.36;

use IO::Socket::IP;
use Test::More;

use Plinth::Proxmox::Files qw(read_file write_file);
use TestCluster;

my $cluster = TestCluster->new;
my $config = $cluster->config;
my $token_file = $cluster->kernel('a')->root . '/etc/pve/priv/storage/san.pw';

sub error_of_add (%changes) {
    local @$config{ keys %changes } = values %changes;
    return $cluster->error_of(a => on_add_hook => password => $cluster->token);
}

sub error_of_update ($changes, %sensitive) {
    return $cluster->error_of(a => on_update_hook_full => $changes, [], \%sensitive);
}

sub set_initiator ($node, $name) {
    my $file = $cluster->kernel($node)->root . '/etc/iscsi/initiatorname.iscsi';
    return write_file($file, "InitiatorName=iqn.1993-08.org.debian:01:$name\n");
}

subtest 'a new storage is shared, and only root can read its token' => sub {
    ok $config->{shared};
    is_deeply \@PVE::Storage::Plugin::SHARED_STORAGE, ['plinth'];
    like error_of_update({ shared => 0 }), qr/always shared/;

    is read_file($token_file), $cluster->token;
    is sprintf('%o', (stat $token_file)[2]), '100600';
};

subtest 'invalid settings are refused' => sub {
    like error_of_add('plinth-api' => 'http://192.0.2.1:8443'), qr/invalid plinth-api/;
    like error_of_add('plinth-prefix' => 'pve-1'), qr/invalid plinth-prefix/;
    like error_of_add('plinth-portals' => '127.0.0.1:1'), qr/has no portal/;
    like error_of_add('plinth-pool' => 'missing'), qr/GET pools\/missing failed/;
    like error_of_add(shared => 0), qr/always shared/;
};

subtest 'a second storage for the same disks is refused, under any URL' => sub {
    my $other_url = $cluster->pool->url =~ s/127.0.0.1/localhost/r;
    local $PVE::Storage::CONFIGS{first} = { %$config, type => 'plinth' };
    write_file($token_file =~ s/san[.]pw/first.pw/r, $cluster->token);

    like error_of_add(), qr/storage first already uses/;
    like error_of_add('plinth-api' => $other_url), qr/storage first already uses/;
    like error_of_update({ 'plinth-api' => $other_url }), qr/storage first already uses/;
};

subtest 'a token that does not work does not replace the old one' => sub {
    like error_of_update({}, password => 'wrong"token'), qr/HTTP 401/;
    like error_of_update({}, password => $cluster->pool->token(qw(weak --role operator))), qr/HTTP 403/;
    like error_of_update({}, password => undef), qr/expected an API token/;
    is read_file($token_file), $cluster->token;
};

subtest "another cluster's prefix is refused" => sub {
    $cluster->pool->run(qw(host create pve-c --initiator iqn.2001-04.com.example:c));
    like error_of_add(), qr/host pve-c .* not a node of this cluster/;
    $cluster->pool->run(qw(host delete pve-c --yes));
};

subtest "a node with the name of another machine is refused, and told what to do if it was reinstalled" => sub {
    for my $name (qw(other a)) {
        set_initiator(a => $name);
        my ($advice) = error_of_add() =~ /another plinth-prefix.* reinstalled, run `plinth (.*)`/;

        $cluster->pool->run(split q{ }, $advice);
        is error_of_add(), q{};
    }
};

subtest "a cloned node cannot act as its original, and a reinstalled node gets its host back" => sub {
    set_initiator(b => 'a');
    like $cluster->error_of(b => deactivate_volume => 'vm-100-disk-0'), qr/belongs to host pve-a/;

    for my $name (qw(old b)) {
        set_initiator(b => $name);
        $cluster->maintain('b');
        is_deeply $cluster->pool->run(qw(host show pve-b))->{initiators}, ["iqn.1993-08.org.debian:01:$name"];
    }
};

subtest "an administrator's host keeps its login settings" => sub {
    $cluster->pool->run(qw(host delete pve-b --yes));
    $cluster->pool->run(qw(host create b --no-chap --initiator iqn.1993-08.org.debian:01:b));
    is error_of_update({}, password => $cluster->pool->token(qw(wide --role admin))), q{};

    my $name = $cluster->call(b => alloc_image => 100, 'raw', undef, 1024);
    $cluster->call(b => activate_volume => $name);

    is_deeply $cluster->hosts_of($name), ['b'];
    ok !$cluster->pool->run(qw(host show b))->{chap};
};

subtest 'status reports the capacity, and starts maintenance once per interval' => sub {
    my $size = $cluster->pool->run(qw(pool show tank))->{usage}{size_bytes};
    is_deeply [$cluster->call(a => 'status')], [$size, $size, 0, 1];

    write_file($cluster->kernel('a')->root . '/run/plinth-proxmox/san.maintained', 1 << 40);
    $cluster->call(a => 'status');
    is scalar(grep { /Maintenance::main/ } $cluster->commands), 1;
};

subtest 'status returns if the API never answers, and the storage can still be disabled' => sub {
    my $silent = IO::Socket::IP->new(LocalAddr => '127.0.0.1', Listen => 8);
    local $config->{'plinth-api'} = 'http://127.0.0.1:' . $silent->sockport;

    like $cluster->error_of(a => 'status'), qr/GET pools\/tank failed/;
    is error_of_update({ disable => 1 }), q{};
};

subtest 'requests use the next URL if one is down' => sub {
    my $closed = IO::Socket::IP->new(LocalAddr => '127.0.0.1', LocalPort => 0, Proto => 'tcp');
    local $config->{'plinth-api'} =
        'http://127.0.0.1:' . $closed->sockport . ',' . $cluster->pool->url =~ s/127.0.0.1/localhost/r;

    is scalar @{ $cluster->call(a => 'list_images') }, 1;
};

subtest 'a program that does not end is abandoned' => sub {
    is Plinth::Proxmox::Command::run([qw(sleep 1000)], timeout => 0.1)->{code}, 124;
    like Plinth::Proxmox::Command::run(['no-such-program'])->{errors}, qr/cannot start no-such-program/;
};

subtest 'removing the storage removes its token' => sub {
    $cluster->call(a => 'on_delete_hook');
    ok !-e $token_file;
};

done_testing;
