# Two simulated Proxmox VE nodes, `a` and `b`, whose storage `san` is a real pool. Waiting takes no time.
package TestCluster;

use v5.36;

use Exporter 'import';
use File::Path qw(make_path);
use IO::Socket::IP;
use JSON::XS qw(decode_json encode_json);
use Scalar::Util qw(tainted);
use Time::HiRes;

use PVE::Storage;
use PVE::Storage::Custom::PlinthPlugin;
use TestNvmeKernel;
use TestPool;

our @EXPORT_OK = qw(warnings_of);

my $PLUGIN = 'PVE::Storage::Custom::PlinthPlugin';

# The methods that take the configuration before the storage's ID.
my %IS_CONFIG_FIRST = map { $_ => 1 } qw(
    clone_image rename_volume volume_export volume_import volume_resize volume_size_info volume_snapshot
    volume_snapshot_delete volume_snapshot_rollback volume_rollback_is_possible
);

my @pools;
END { $_->stop for @pools }

sub warnings_of ($action) {
    my $warnings = q{};
    local $SIG{__WARN__} = sub ($message) { $warnings .= $message };

    $action->();
    return $warnings;
}

sub new ($class) {
    my $pool = TestPool->new;
    push @pools, $pool;

    my $config = { 'plinth-api' => $pool->url, 'plinth-pool' => 'tank', 'plinth-prefix' => 'pve' };
    my $self = bless { pool => $pool, config => $config, commands => [], connected => [], skipped => 0 }, $class;

    for my $node (qw(a b)) {
        $self->{kernels}{$node} =
            TestNvmeKernel->new($node, sub { $self->_luns_of($node) }, sub { $self->_luns_of("$node.nvme") });
    }

    $self->{nvme_listeners} = [map { IO::Socket::IP->new(LocalAddr => $_, Listen => 1024) } qw(127.0.0.1 127.0.0.2)];
    $self->set_serves_nvme(1);

    make_path($self->kernel('a')->root . '/etc/pve');
    symlink $self->kernel('a')->root . '/etc/pve', $self->kernel('b')->root . '/etc/pve';

    $self->{token} = $pool->token(qw(pve --role admin --prefix pve-));
    $self->call(a => on_add_hook => password => $self->{token});
    return $self;
}

sub pool ($self) { return $self->{pool} }
sub config ($self) { return $self->{config} }
sub token ($self) { return $self->{token} }
sub kernel ($self, $node) { return $self->{kernels}{$node} }

# All command lines so far.
sub commands ($self) { return @{ $self->{commands} } }

sub volume ($self, $name) {
    return $self->{pool}->run(qw(volume show), "tank/pve-$name");
}

sub hosts_of ($self, $name) {
    return [sort map { $_->{host} } @{ $self->volume($name)->{mappings} }];
}

sub stale_luns ($self) {
    my $list = sub { [map { @{ $_->{luns} } } $self->_client->api->list('pools/tank/stale-luns')] };
    return $self->on(a => $list);
}

# The simulated nodes have no real sessions, so this adds hosts to the API's `connected` fields.
sub set_connected ($self, @hosts) {
    $self->{connected} = \@hosts;
    return;
}

# The real pool has one node, so its view gets the NVMe portals of two simulated ones.
sub set_serves_nvme ($self, $serves) {
    my @portals = map { $_->sockhost . q{:} . $_->sockport } @{ $self->{nvme_listeners} };
    $self->{nvme} = $serves ? { subsystem => 'nqn.2001-04.com.example:tank', portals => \@portals } : undef;
    return;
}

# The next request that matches takes effect, but its reply is lost. $then runs before the plugin notices that.
sub lose_reply ($self, $pattern, $then = sub { }) {
    $self->{lost_reply} = { pattern => $pattern, then => $then };
    return;
}

sub has_lost_reply ($self) {
    return !$self->{lost_reply};
}

# Calls one of the plugin's methods on a node, with tainted arguments.
sub call ($self, $node, $method, @arguments) {
    my @storage = $IS_CONFIG_FIRST{$method} ? ($self->{config}, 'san') : ('san', $self->{config});
    my @tainted = map { defined && !ref ? $_ . substr $^X, 0, 0 : $_ } @arguments;

    return $self->on($node, sub { $PLUGIN->$method(@storage, @tainted) });
}

# Like `call`, but returns the error, or an empty string.
sub error_of ($self, @call) {
    return eval { $self->call(@call); q{} } // $@;
}

sub path ($self, $node, $name, $snapshot = undef) {
    return $self->on($node, sub { scalar $PLUGIN->path($self->{config}, $name, 'san', $snapshot) });
}

sub maintain ($self, $node) {
    return $self->on($node, sub { Plinth::Proxmox::Maintenance::run($self->_client->settings, $node) });
}

sub on ($self, $node, $action) {
    state $run = \&Plinth::Proxmox::Command::run;
    state $sleep = \&Time::HiRes::sleep;

    no warnings qw(prototype redefine);    ## no critic (ProhibitNoWarnings)
    local $PVE::INotify::NODE = $node;
    local $Plinth::Proxmox::Files::ROOT = $self->kernel($node)->root;

    local *Time::HiRes::sleep = sub ($seconds) {
        return $seconds < 0.1 ? $sleep->($seconds) : ($self->{skipped} += $seconds);
    };
    local *Plinth::Proxmox::Clock::clock_gettime = sub ($clock) {
        return Time::HiRes::clock_gettime($clock) + $self->{skipped};
    };

    local *Plinth::Proxmox::Command::start_detached = sub ($command) { push @{ $self->{commands} }, "@$command" };
    local *Plinth::Proxmox::Command::run = sub ($command, %options) {
        die "tainted command: @$command\n" if grep { tainted($_) } @$command;
        push @{ $self->{commands} }, "@$command";

        return $self->kernel($node)->run($options{input}, @$command) if $command->[0] ne 'curl';
        return $run->($command, %options) if index($options{input}, $self->{pool}->url) < 0;

        # A loaded machine must not make the real pool time out.
        return $self->_alter_reply($options{input}, $run->([@$command, '--max-time', 120], %options, timeout => 120));
    };

    return $action->();
}

sub _alter_reply ($self, $request, $result) {
    my ($url, $method) = $request =~ /\Aurl = "(.*)"\nrequest = "(.*)"/;

    if ($self->{lost_reply} && "$method $url" =~ $self->{lost_reply}{pattern}) {
        delete($self->{lost_reply})->{then}->();
        return { code => 56, output => q{}, errors => 'curl: (56) Recv failure' };
    }

    if ($method ne 'GET' && $url =~ m{/volumes/}) {
        $_->notify for values %{ $self->{kernels} };
    } elsif ($url =~ m{/pools/tank\z} && $result->{output} =~ /\A(.+)\n200\z/s) {
        $result->{output} = encode_json({ %{ decode_json("$1") }, nvme => $self->{nvme} }) . "\n200";
    }

    my $connected = encode_json($self->{connected});
    $result->{output} =~ s/"connected":\s*\[\]/"connected":$connected/;
    return $result;
}

sub _client ($self) {
    return Plinth::Proxmox::Pool->new(Plinth::Proxmox::Settings->new('san', $self->{config}));
}

sub _luns_of ($self, $host) {
    my $pool = $self->_client;
    my %luns;

    for my $view (map { $pool->api->list("pools/tank/$_") } qw(volumes snapshots)) {
        for my $mapping (grep { $_->{host} =~ /\A(?:pve-)?\Q$host\E\z/ } @{ $view->{mappings} }) {
            my ($wwn) = $view->{wwn} =~ /(.+)/;
            $luns{ $mapping->{lun} } = { wwn => $wwn, size => $view->{size_bytes} };
        }
    }

    return \%luns;
}

1;
