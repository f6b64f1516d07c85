# The inherited methods that the plugin calls.
package PVE::Storage::Plugin;

use v5.36;

use List::Util qw(first);

our @SHARED_STORAGE;

sub find_free_diskname ($class, $id, $config, $guest, @) {
    my %is_taken =
        map { $_->{volid} =~ /-disk-([0-9]+)\z/ ? ($1 => 1) : () } @{ $class->list_images($id, $config, $guest) };
    return "vm-$guest-disk-" . first { !$is_taken{$_} } 0 .. keys %is_taken;
}

sub cluster_lock_storage ($class, $id, $is_shared, $timeout, $action) {
    return $action->();
}

1;
