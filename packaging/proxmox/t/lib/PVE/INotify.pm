# The name of the simulated node that runs the current call.
package PVE::INotify;

use v5.36;

our $NODE;

sub nodename () {
    return $NODE;
}

1;
