# The protocols through which a node can reach a pool.
#
# A host has only one transport, so a node has a host for each transport that it uses.
package Plinth::Proxmox::Transport;

use v5.36;

use Plinth::Proxmox::Iscsi::Target;
use Plinth::Proxmox::Nvme::Target;

# A node's name cannot contain a dot, so a suffix never makes it the name of another node.
my %TRANSPORTS = (
    iscsi => { label => 'iSCSI', host_suffix => q{}, target_class => 'Plinth::Proxmox::Iscsi::Target' },
    nvme => { label => 'NVMe/TCP', host_suffix => '.nvme', target_class => 'Plinth::Proxmox::Nvme::Target' },
);

sub names () {
    my @names = sort keys %TRANSPORTS;
    return @names;
}

sub named ($class, $name) {
    my $transport = $TRANSPORTS{$name} // die "unknown transport \"$name\": expected ${\ join ' or ', names()}\n";
    return bless { %$transport, name => $name }, $class;
}

sub all ($class) {
    return map { $class->named($_) } names();
}

# Takes a host from the API. Older pools have only iSCSI, and do not name it.
sub of_host ($class, $view) {
    return $class->named($view->{transport} // 'iscsi');
}

sub name ($self) { return $self->{name} }
sub label ($self) { return $self->{label} }
sub target_class ($self) { return $self->{target_class} }

sub host_name ($self, $prefix, $node) {
    return "$prefix$node$self->{host_suffix}";
}

# Returns the node that one of the plugin's hosts belongs to, or undef if the host has another prefix.
sub node_of_host ($prefix, $host) {
    my ($node) = $host =~ /\A\Q$prefix\E(.+?)(?:\Q$TRANSPORTS{nvme}{host_suffix}\E)?\z/;
    return $node;
}

1;
