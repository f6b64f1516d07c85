# Reconciles a node's devices with the pool in a background process, so that a status call never waits for that.
package Plinth::Proxmox::Maintenance;

use v5.36;

use Sys::Syslog qw(openlog syslog);

use Plinth::Proxmox::Clock qw(now);
use Plinth::Proxmox::Command;
use Plinth::Proxmox::Files qw(read_file system_path with_lock write_file);
use Plinth::Proxmox::Host;
use Plinth::Proxmox::Node;
use Plinth::Proxmox::Pool;
use Plinth::Proxmox::Settings;

my $INTERVAL = 30;
my $REQUEST_TIMEOUT = 10;

sub start_if_due ($settings, $config, $node) {
    my $stamp = system_path('/run/plinth-proxmox/' . $settings->storage . '.maintained');
    my $last_start = read_file($stamp);
    return if defined $last_start && now() < $last_start + $INTERVAL;
    write_file($stamp, now());

    # The process validates its arguments again.
    my @options = %$config{ grep { defined $config->{$_} } Plinth::Proxmox::Settings::option_names() };
    my @arguments = map { /\A(.*)\z/s } $settings->storage, $node, @options;
    return Plinth::Proxmox::Command::start_detached(
        ['perl', '-T', '-M' . __PACKAGE__, '-e', __PACKAGE__ . '::main(@ARGV)', @arguments]);
}

sub main ($storage, $node, %config) {
    openlog('plinth-proxmox', 'pid', 'daemon');
    local $SIG{__WARN__} = sub ($message) { syslog('warning', 'storage %s: %s', $storage, $message) };

    eval { run(Plinth::Proxmox::Settings->new($storage, \%config), $node); 1 } or warn "maintenance failed: $@";
    return;
}

sub run ($settings, $node) {

    # Retries would keep the node's lock from tasks that a user is waiting for.
    my $pool = Plinth::Proxmox::Pool->new($settings, once => 1, timeout => $REQUEST_TIMEOUT);
    return with_lock('maintenance_' . $settings->storage, 0, sub { _reconcile($pool, $node) });
}

# Disks that were active when the storage's transport changed still use the old one.
sub _reconcile ($pool, $node) {
    my @transports = Plinth::Proxmox::Host::transports_of_node($pool, $node);
    my $reconcile = sub ($locked) { $locked->reconcile };
    my @errors;

    for my $transport (@transports ? @transports : $pool->settings->transport) {
        eval { Plinth::Proxmox::Node->locked($pool, $node, $transport, $reconcile); 1 } or push @errors, $@;
    }

    die join q{}, @errors if @errors;
    return;
}

1;
