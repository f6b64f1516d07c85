# This node's connections to a pool. Each transport has a subclass, whose class methods describe the node's identity.
package Plinth::Proxmox::Target;

use v5.36;

use IO::Socket::IP;
use List::Util qw(any);

my $PROBE_TIMEOUT = 2;

sub new ($class, $name, @portals) {
    return bless { name => $name, portals => \@portals }, $class;
}

# Of the portals without a working session, returns those that accept connections, followed by an error for each other one.
#
# A login to a dead address would take much longer than this check.
sub probe_portals ($self) {
    my @up = grep { $_->{is_up} } $self->sessions;
    my (@reachable, @errors);

    for my $portal (@{ $self->{portals} }) {
        next if any { $_->{portal} eq $portal } @up;

        if (IO::Socket::IP->new(PeerAddr => $portal, Timeout => $PROBE_TIMEOUT)) {
            push @reachable, $portal;
        } else {
            push @errors, "$portal is unreachable";
        }
    }

    return (\@reachable, @errors);
}

sub format_portal ($self, $address, $port) {
    return $address =~ /:/ ? "[$address]:$port" : "$address:$port";
}

1;
