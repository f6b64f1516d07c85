# This node's host in a pool, and its CHAP secret.
package Plinth::Proxmox::Host;

use v5.36;

use List::Util qw(any first);

use Plinth::Proxmox::Files qw(random_hex read_file system_path with_lock write_file);
use Plinth::Proxmox::Names qw(checked);

my $INITIATOR_FILE = '/etc/iscsi/initiatorname.iscsi';
my $SECRET_LOCK_TIMEOUT = 30;

# Returns the host of the node called $node, and creates it if necessary.
sub register ($class, $pool, $node) {
    my $name = checked('host name', $pool->settings->prefix . $node, qr/[\w.-]+/a, 'letters, digits and ._-');
    my $self = bless { pool => $pool, name => $name, initiator => _initiator(), is_managed => 1 }, $class;

    my @hosts = _hosts($pool);
    my $view = first { _has_initiator($_, $self->{initiator}) } @hosts;

    if (!$view) {
        $view = $self->_claim(first { $_->{name} eq $name } @hosts);
    } elsif ($view->{name} eq $node) {
        @$self{qw(name is_managed)} = (substr($name, length $pool->settings->prefix), 0);
    } elsif ($view->{name} ne $name) {
        die "cannot register node $node: its initiator name $self->{initiator} belongs to host $view->{name}; "
            . "give each node its own name in $INITIATOR_FILE, or delete that host\n";
    }

    $self->{volumes} = $view->{volumes};
    return $self;
}

# Dies if another cluster seems to use the prefix, because both would take each other's disks for their own.
sub check_prefix_is_free ($pool, $node, @all_nodes) {
    my $prefix = $pool->settings->prefix;
    my %is_own = map { ("$prefix$_" => 1, $_ => 1) } @all_nodes;

    for my $host (grep { $_->{name} =~ /\A\Q$prefix\E/ } _hosts($pool)) {
        die "host $host->{name} in the pool is not a node of this cluster; "
            . "choose another plinth-prefix, or delete that host if its node no longer exists\n"
            if !$is_own{ $host->{name} };
        next if $host->{name} ne "$prefix$node" || _has_initiator($host, _initiator());

        my @options = ('--add-initiator', _initiator(), map { ('--remove-initiator', $_) } @{ $host->{initiators} });
        die "host $host->{name} in the pool has another initiator name than this node. "
            . "If it belongs to another cluster, choose another plinth-prefix. "
            . "If this node was reinstalled, run `plinth host update $host->{name} @options`\n";
    }

    return;
}

sub name ($self) { return $self->{name} }
sub initiator ($self) { return $self->{initiator} }

# The cluster's disks that were mapped to the host when it was looked up.
sub mapped_disks ($self) {
    my $pool = $self->{pool};
    my $pool_name = $pool->settings->pool;

    return map { $pool->own_name($_) // () } map { m{\A\Q$pool_name\E/(.+)} ? $1 : () } @{ $self->{volumes} };
}

# Makes the pool accept this node's secret, and returns the CHAP `user` and `secret`.
# Returns undef for a host that an administrator has created, because the administrator has also set up its login.
sub publish_credentials ($self) {
    return undef if !$self->{is_managed};

    $self->_update({});
    return { user => $self->{name}, secret => $self->_secret };
}

# Creates the host, or takes over the host of an earlier installation of this node.
sub _claim ($self, $existing) {
    my $pool = $self->{pool};

    if (!$existing) {
        my %host = (name => $self->{name}, initiators => [$self->{initiator}], secret => $self->_secret);
        return $pool->api->request(POST => 'hosts?pool=' . $pool->settings->pool, body => \%host);
    }

    die "host $self->{name} is logged in from another machine; give each cluster its own plinth-prefix\n"
        if $existing->{connected};

    return $self->_update({ add_initiators => [$self->{initiator}], remove_initiators => $existing->{initiators} });
}

sub _update ($self, $changes) {
    my $pool = $self->{pool};
    my $path = "hosts/$self->{name}?pool=" . $pool->settings->pool;

    return $pool->api->request(PATCH => $path, body => { %$changes, secret => $self->_secret });
}

# The secret never leaves this node, except to the pool. Storages with the same prefix share it.
sub _secret ($self) {
    my $path = system_path("/var/lib/plinth-proxmox/$self->{name}.chap");
    my $create = sub { write_file($path, random_hex(16) . "\n") if !-e $path };
    with_lock('chap_secret', $SECRET_LOCK_TIMEOUT, $create);

    my ($secret) = read_file($path) =~ /\A([[:alnum:]]{12,255})\z/a;
    return $secret // die "invalid CHAP secret in $path: expected 12 to 255 letters and digits\n";
}

sub _hosts ($pool) {
    return $pool->api->list('hosts', pool => $pool->settings->pool);
}

sub _has_initiator ($host, $initiator) {
    return any { $_ eq $initiator } @{ $host->{initiators} };
}

sub _initiator () {
    my $text = read_file(system_path($INITIATOR_FILE)) // q{};
    my @names = $text =~ /^\s*InitiatorName\s*=\s*([\w.:-]+)\s*$/amg;
    die "$INITIATOR_FILE has no InitiatorName; run `systemctl start iscsid` to generate one\n" if !@names;

    return lc $names[-1];
}

1;
