# Monotonic time, and waiting for conditions.
package Plinth::Proxmox::Clock;

use v5.36;

use Exporter 'import';
use Time::HiRes qw(CLOCK_MONOTONIC clock_gettime);

our @EXPORT_OK = qw(now pause wait_for);

my $POLL_INTERVAL = 0.2;

sub now () {
    return clock_gettime(CLOCK_MONOTONIC);
}

sub pause ($seconds) {
    Time::HiRes::sleep($seconds);
    return;
}

# Returns the first true result of $check, or undef after $timeout seconds.
sub wait_for ($timeout, $check) {
    my $deadline = now() + $timeout;
    my $result = $check->();

    while (!$result && now() < $deadline) {
        pause($POLL_INTERVAL);
        $result = $check->();
    }

    return $result || undef;
}

1;
