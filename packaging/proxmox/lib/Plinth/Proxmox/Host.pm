# This node's host for one transport in a pool, and its secret.
package Plinth::Proxmox::Host;

use v5.36;

use List::Util qw(any first);

use Plinth::Proxmox::Files qw(read_file system_path with_lock write_file);
use Plinth::Proxmox::Names qw(checked);
use Plinth::Proxmox::Transport;

my $SECRET_LOCK_TIMEOUT = 30;

# Returns the host of the node called $node, and creates it if necessary.
sub register ($class, $pool, $node, $transport) {
    my $prefix = $pool->settings->prefix;
    my $name = checked('host name', $transport->host_name($prefix, $node), qr/[\w.-]+/a, 'letters, digits and ._-');
    my $self = bless { pool => $pool, name => $name, target_class => $transport->target_class, is_managed => 1 },
        $class;
    $self->{initiator} = $self->{target_class}->initiator;

    my @hosts = _hosts($pool);
    my $view = first { _has_initiator($_, $self->{initiator}) } @hosts;

    if (!$view) {
        $view = $self->_claim(first { $_->{name} eq $name } @hosts);
    } elsif ($view->{name} eq $node) {
        @$self{qw(name is_managed)} = (Plinth::Proxmox::Transport::node_of_host($prefix, $name), 0);
    } elsif ($view->{name} ne $name) {
        die "cannot register node $node: its initiator name $self->{initiator} belongs to host $view->{name}; "
            . "give each node its own name in ${\ $self->{target_class}->initiator_file}, or delete that host\n";
    }

    $self->{volumes} = $view->{volumes};
    return $self;
}

# Dies if another cluster seems to use the prefix, because both would take each other's disks for their own.
sub check_prefix_is_free ($pool, $node, @all_nodes) {
    my $prefix = $pool->settings->prefix;
    my %is_node = map { $_ => 1 } @all_nodes;

    for my $host (grep { $_->{name} =~ /\A\Q$prefix\E/ } _hosts($pool)) {
        my $owner = Plinth::Proxmox::Transport::node_of_host($prefix, $host->{name}) // q{};
        die "host $host->{name} in the pool is not a node of this cluster; "
            . "choose another plinth-prefix, or delete that host if its node no longer exists\n"
            if !$is_node{$owner} && !$is_node{ $host->{name} };
        next if $owner ne $node;

        my $initiator = Plinth::Proxmox::Transport->of_host($host)->target_class->initiator;
        next if _has_initiator($host, $initiator);

        my @options = ('--add-initiator', $initiator, map { ('--remove-initiator', $_) } @{ $host->{initiators} });
        die "host $host->{name} in the pool has another initiator name than this node. "
            . "If it belongs to another cluster, choose another plinth-prefix. "
            . "If this node was reinstalled, run `plinth host update $host->{name} @options`\n";
    }

    return;
}

# Returns the transports for which the node called $node has a host.
sub transports_of_node ($pool, $node) {
    my $prefix = $pool->settings->prefix;
    my %is_used;

    for my $host (_hosts($pool)) {
        my $transport = Plinth::Proxmox::Transport->of_host($host);
        $is_used{ $transport->name } = 1 if any { $_ eq $host->{name} } $node, $transport->host_name($prefix, $node);
    }

    return grep { $is_used{ $_->name } } Plinth::Proxmox::Transport->all;
}

# Returns pairs of a mapped disk's name and the transport that all of its hosts have.
sub transports_of_disks ($pool, @disks) {
    my @mapped = grep { %{ $_->{mappings} } } @disks or return;
    my (%of_host_or_group, %of_disk);

    for my $host (_hosts($pool)) {
        $of_host_or_group{$_} = Plinth::Proxmox::Transport->of_host($host) for $host->{name}, @{ $host->{groups} };
    }

    for my $disk (@mapped) {
        $of_disk{ $disk->{name} } = $_ for grep { defined } @of_host_or_group{ keys %{ $disk->{mappings} } };
    }

    return %of_disk;
}

sub name ($self) { return $self->{name} }
sub initiator ($self) { return $self->{initiator} }

# False for a host that an administrator has created.
sub is_managed ($self) { return $self->{is_managed} }

# The cluster's disks that were mapped to the host when it was looked up.
sub mapped_disks ($self) {
    my $pool = $self->{pool};
    my $pool_name = $pool->settings->pool;

    return map { $pool->own_name($_) // () } map { m{\A\Q$pool_name\E/(.+)} ? $1 : () } @{ $self->{volumes} };
}

sub find_mapped_disks ($self) {
    return map { $self->{pool}->find($_) // () } $self->mapped_disks;
}

# Makes the pool accept this node's secret, and returns the CHAP `user` and `secret`.
# Returns undef for a host that an administrator has created, because the administrator has also set up its login.
sub publish_credentials ($self) {
    return undef if !$self->{is_managed};

    $self->_update({});
    return { user => $self->{name}, secret => $self->secret };
}

# Creates the host, or takes over the host of an earlier installation of this node.
sub _claim ($self, $existing) {
    my $pool = $self->{pool};

    if (!$existing) {
        my %host = (name => $self->{name}, initiators => [$self->{initiator}], secret => $self->secret);
        return $pool->api->request(POST => 'hosts?pool=' . $pool->settings->pool, body => \%host);
    }

    die "host $self->{name} is logged in from another machine; give each cluster its own plinth-prefix\n"
        if $existing->{connected};

    return $self->_update({ add_initiators => [$self->{initiator}], remove_initiators => $existing->{initiators} });
}

sub _update ($self, $changes) {
    my $pool = $self->{pool};
    my $path = "hosts/$self->{name}?pool=" . $pool->settings->pool;

    return $pool->api->request(PATCH => $path, body => { %$changes, secret => $self->secret });
}

# The secret never leaves this node, except to the pool. Storages with the same prefix share it.
sub secret ($self) {
    my $class = $self->{target_class};
    my $path = system_path("/var/lib/plinth-proxmox/$self->{name}." . $class->secret_extension);
    my $create = sub { write_file($path, $class->new_secret . "\n") if !-e $path };
    with_lock('chap_secret', $SECRET_LOCK_TIMEOUT, $create);

    my ($pattern, $expected) = $class->secret_syntax;
    my ($secret) = read_file($path) =~ /\A($pattern)\z/;
    return $secret // die "invalid CHAP secret in $path: expected $expected\n";
}

sub _hosts ($pool) {
    return $pool->api->list('hosts', pool => $pool->settings->pool);
}

sub _has_initiator ($host, $initiator) {
    return any { $_ eq $initiator } @{ $host->{initiators} };
}

1;
