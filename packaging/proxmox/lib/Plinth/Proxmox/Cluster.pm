# Decides from the state of the Proxmox VE cluster when other nodes lose their access to a disk.
package Plinth::Proxmox::Cluster;

use v5.36;

use List::Util qw(any);
use PVE::Cluster;
use PVE::INotify;

use Plinth::Proxmox::Names qw(parse_disk_name);
use Plinth::Proxmox::Transport;

sub this_node () {
    return PVE::INotify::nodename();
}

sub all_nodes () {
    return (this_node(), @{ PVE::Cluster::get_nodelist() // [] });
}

# Dies if another node may be using a disk.
#
# Proxmox VE leaves disks active that it no longer uses, and so does a crash. Only the guest's own node can be using one.
sub check_unused_elsewhere ($pool, $disk) {
    _refresh();

    my %node_of = _other_nodes($pool, $disk);
    my $guest_node = _guest_node($disk);

    # A node that is online may be about to reconnect after a failover.
    my $is_online = _is_online($guest_node);

    die "disk $disk->{name} is active on node $guest_node, which has its guest; stop the guest, or use that node\n"
        if any { $node_of{$_} eq $guest_node && ($is_online || $disk->{mappings}{$_}{is_connected}) } keys %node_of;
    return;
}

# The other nodes remove their devices during their next maintenance.
sub evict_other_nodes ($pool, $disk) {
    my %node_of = _other_nodes($pool, $disk);
    $pool->unmap_from($disk->{name}, $_) for sort keys %node_of;
    return;
}

# Unmaps a local guest's disk from the nodes that have left the cluster. Otherwise, a node that was only cut off could
# send its queued writes after the guest has restarted here. The source of a live migration is online, and keeps the disk.
sub fence_offline_nodes ($pool, $disk) {
    my %node_of = _other_nodes($pool, $disk);
    return if !%node_of;

    _refresh();
    return if _guest_node($disk) ne this_node() || !PVE::Cluster::check_cfs_quorum(1);

    # Without a list of members, this node is not in a cluster and knows nothing about others.
    return if !%{ PVE::Cluster::get_members() // {} };

    $pool->unmap_from($disk->{name}, $_) for grep { !_is_online($node_of{$_}) } sort keys %node_of;
    return;
}

# A process caches the members and the guests' nodes, and a task can run for hours. Dies if they are unknown.
sub _refresh () {
    PVE::Cluster::cfs_update(1);
    return;
}

# A node that has been removed from the cluster is not online, although it may still run.
sub _is_online ($node) {
    my $member = (PVE::Cluster::get_members() // {})->{$node};
    return $member && $member->{online};
}

# Returns pairs of a host that has the disk and its node. An administrator's mappings to other machines are left out.
sub _other_nodes ($pool, $disk) {
    my $prefix = $pool->settings->prefix;
    my %is_node = map { $_ => 1 } all_nodes();
    my %node_of;

    for my $host (keys %{ $disk->{mappings} }) {
        my $node = $is_node{$host} ? $host : Plinth::Proxmox::Transport::node_of_host($prefix, $host);
        $node_of{$host} = $node if defined $node && $node ne this_node();
    }

    return %node_of;
}

sub _guest_node ($disk) {
    my $guest = parse_disk_name($disk->{name} =~ s/@.*//r)->{guest};
    my $entry = PVE::Cluster::get_vmlist()->{ids}{$guest};

    return $entry ? $entry->{node} : q{};
}

1;
