# The state of a Proxmox VE cluster, which tests set.
package PVE::Cluster;

use v5.36;

our %NODE_OF_GUEST;
our %IS_OFFLINE;
our %IS_REMOVED;
our $IS_QUORATE = 1;

# What a process last read. The real module also returns old state until `cfs_update` is called.
my %cached_node_of_guest;
my %cached_is_offline;

sub cfs_update (@) {
    %cached_node_of_guest = %NODE_OF_GUEST;
    %cached_is_offline = %IS_OFFLINE;
    return;
}

sub get_nodelist () {
    return [grep { !$IS_REMOVED{$_} } qw(a b)];
}

sub get_members () {
    return { map { $_ => { online => !$cached_is_offline{$_} } } @{ get_nodelist() } };
}

sub get_vmlist () {
    return { ids => { map { $_ => { node => $cached_node_of_guest{$_} } } keys %cached_node_of_guest } };
}

sub check_cfs_quorum (@) {
    return $IS_QUORATE;
}

1;
