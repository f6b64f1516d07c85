# The other storages of the cluster, which tests set.
package PVE::Storage;

use v5.36;

our %CONFIGS;

sub config () {
    return { ids => \%CONFIGS };
}

1;
