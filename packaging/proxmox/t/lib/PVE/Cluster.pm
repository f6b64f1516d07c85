# The state of a Proxmox VE cluster, which tests set.
package PVE::Cluster;

use v5.36;

our %NODE_OF_GUEST;
our %IS_OFFLINE;
our %IS_REMOVED;
our $IS_QUORATE = 1;

sub get_nodelist () {
    return [grep { !$IS_REMOVED{$_} } qw(a b)];
}

sub get_members () {
    return { map { $_ => { online => !$IS_OFFLINE{$_} } } @{ get_nodelist() } };
}

sub get_vmlist () {
    return { ids => { map { $_ => { node => $NODE_OF_GUEST{$_} } } keys %NODE_OF_GUEST } };
}

sub check_cfs_quorum (@) {
    return $IS_QUORATE;
}

1;
