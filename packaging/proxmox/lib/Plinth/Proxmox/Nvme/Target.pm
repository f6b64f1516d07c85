# This node's NVMe/TCP controllers for a pool's subsystem, and their paths to namespaces.
#
# A controller takes the place of an iSCSI session. A LUN is a namespace ID, and a WWN is an NGUID.
package Plinth::Proxmox::Nvme::Target;

use v5.36;

use parent 'Plinth::Proxmox::Target';

use Compress::Raw::Zlib ();
use List::Util qw(all any);
use MIME::Base64 qw(encode_base64);

use Plinth::Proxmox::Clock qw(pause wait_for);
use Plinth::Proxmox::Files qw(entries random_hex read_file system_path);
use Plinth::Proxmox::Nvme::Device;
use Plinth::Proxmox::Nvme::Fabrics;

my $NQN_FILE = '/etc/nvme/hostnqn';
my $ID_FILE = '/etc/nvme/hostid';
my $UUID = qr/[[:xdigit:]]{8}(?:-[[:xdigit:]]{4}){3}-[[:xdigit:]]{12}/a;

my $SUBSYSTEM_TIMEOUT = 10;
my $BUSY_TIMEOUT = 10;
my $CONNECT_RETRY_DELAY = 1;
my $REMOVAL_TIMEOUT = 5;

# Guests wait for a pool instead of getting I/O errors. The default delay of 10 s also precedes the first attempt.
my @CONNECT_OPTIONS = (transport => 'tcp', ctrl_loss_tmo => -1, reconnect_delay => 2);

# A pool starts its subsystem when it gets its first NVMe host.
sub of_pool ($class, $pool) {
    my $nvme = wait_for($SUBSYSTEM_TIMEOUT, sub { $pool->describe->{nvme} })
        // die "pool ${\ $pool->settings->pool} does not serve NVMe/TCP; run `plinth doctor` on its node\n";

    return $class->new($nvme->{subsystem}, @{ $nvme->{portals} });
}

sub initiator_file ($class) { return $NQN_FILE }
sub status_command ($class) { return 'nvme list-subsys' }
sub secret_extension ($class) { return 'dhchap' }

sub initiator ($class) {
    return lc _nqn();
}

sub _nqn () {
    my ($nqn) = (read_file(system_path($NQN_FILE)) // q{}) =~ /\A\s*(nqn[.][\w.:-]+)\s*\z/a;
    return $nqn // die "$NQN_FILE has no NQN; run `nvme gen-hostnqn > $NQN_FILE` to generate one\n";
}

# The kernel allows only one ID for each NQN, so this follows nvme-cli.
sub _host_id () {
    my ($id) = (read_file(system_path($ID_FILE)) // q{}) =~ /\A\s*($UUID)\s*\z/;
    ($id) = _nqn() =~ /:uuid:($UUID)\z/ if !$id;

    return $id // die "$ID_FILE has no UUID; run `cat /proc/sys/kernel/random/uuid > $ID_FILE` to generate one\n";
}

sub new_secret ($class) {
    my $key = pack 'H*', random_hex(32);
    return 'DHHC-1:00:' . encode_base64($key . pack('V', Compress::Raw::Zlib::crc32($key)), q{}) . q{:};
}

sub secret_syntax ($class) {
    return (qr{DHHC-1:0[0-3]:[[:alnum:]+/=]+:}a, 'the output of `nvme gen-dhchap-key`');
}

sub check_node ($class, $host) {
    Plinth::Proxmox::Nvme::Fabrics::load();
    Plinth::Proxmox::Nvme::Fabrics::check_authentication() if $host->is_managed;
    return;
}

sub device ($self, $wwn) {
    return Plinth::Proxmox::Nvme::Device->new($self, $wwn);
}

# Returns each controller's `portal`, `initiator`, sysfs `directory`, and whether it `is_up`.
sub sessions ($self) {
    my $class = system_path('/sys/class/nvme');
    my @controllers;

    for my $directory (map { "$class/$_" } entries($class, qr/nvme[0-9]+/)) {
        next if (read_file("$directory/subsysnqn") // q{}) ne $self->{name};

        my ($address, $port) = (read_file("$directory/address") // q{}) =~ /\Atraddr=([^,]+),trsvcid=([0-9]+)/ or next;
        my %controller = (
            directory => $directory,
            portal => $self->format_portal($address, $port),
            initiator => lc(read_file("$directory/hostnqn") // q{}),
            is_up => (read_file("$directory/state") // q{}) eq 'live',
        );
        push @controllers, \%controller;
    }

    return @controllers;
}

# Connects to each reachable portal, and gives all controllers the current secret. Returns an error for each portal that it
# cannot use.
sub log_in ($self, $host) {
    my ($reachable, @errors) = $self->probe_portals;
    my @outdated = $self->_controllers_with_old_secret($host);
    return @errors if !@$reachable && !@outdated;

    # The kernel reconnects existing controllers by itself, but only if the pool still has their secret.
    my $credentials = $host->publish_credentials;
    Plinth::Proxmox::Nvme::Fabrics::write_attribute($_, dhchap_secret => $credentials->{secret}) for @outdated;

    # The first controller brings the devices of all disks that were active before a reboot.
    if (!$self->sessions) {
        $self->device($_->{wwn})->mark for $host->find_mapped_disks;
    }

    return @errors, $self->_connect_all($credentials, @$reachable);
}

sub _controllers_with_old_secret ($self, $host) {
    return if !$host->is_managed;

    my $secret = $host->secret;
    my @own = grep { $_->{initiator} eq $host->initiator } $self->sessions;
    return grep { (read_file("$_->{directory}/dhchap_secret") // $secret) ne $secret } @own;
}

# A pool that is starting refuses connections as busy. The kernel reports that like most other refusals.
sub _connect_all ($self, $credentials, @portals) {
    my @errors;
    my $are_connected = sub {
        my %has_controller = map { $_->{portal} => 1 } $self->sessions;
        @errors = map { $self->_connect($_, $credentials) } grep { !$has_controller{$_} } @portals;
        return 1 if !@errors;

        pause($CONNECT_RETRY_DELAY);
        return 0;
    };

    wait_for($BUSY_TIMEOUT, $are_connected);
    return @errors;
}

# Returns an error, or nothing.
sub _connect ($self, $portal, $credentials) {
    my ($address, $port) = $portal =~ /\A\[?(.+?)\]?:([0-9]+)\z/;
    my @options = (@CONNECT_OPTIONS, traddr => $address, trsvcid => $port, nqn => $self->{name});
    push @options, hostnqn => _nqn(), hostid => _host_id();
    push @options, dhchap_secret => $credentials->{secret} if $credentials;

    my $error = Plinth::Proxmox::Nvme::Fabrics::create_controller(@options) // return;
    return "the connection to $portal failed: $error (see `journalctl -k`)";
}

# Returns each path's `lun`, `wwn` and `controller`, the `name` of its namespace's block device, whether the
# controller `is_up`, and whether the path `is_accessible` for I/O. Only the node that serves the pool has such paths.
sub devices ($self) {
    my @paths;

    for my $controller ($self->sessions) {
        push @paths, map { _path($controller, $_) } entries($controller->{directory}, qr/nvme[0-9]+c[0-9]+n[0-9]+/);
    }

    return @paths;
}

# Returns nothing if the kernel is removing the path.
sub _path ($controller, $name) {
    my $directory = "$controller->{directory}/$name";
    my ($lun) = (read_file("$directory/nsid") // q{}) =~ /\A([0-9]+)\z/ or return;
    my ($wwn) = (read_file("$directory/wwid") // q{}) =~ /\Aeui[.]([0-9a-f]{32})\z/ or return;
    my $state = read_file("$directory/ana_state") // 'optimized';

    return {
        controller => $controller->{directory},
        is_up => $controller->{is_up},
        is_accessible => $controller->{is_up} && scalar($state =~ /optimized\z/),
        lun => $lun,
        name => $name =~ s/c[0-9]+//r,
        wwn => $wwn,
    };
}

# The pool announces each change, so this matters only if a notice was lost. The kernel scans all LUNs in the background.
sub scan ($self, @) {
    Plinth::Proxmox::Nvme::Fabrics::write_attribute($_, rescan_controller => 1)
        for grep { $_->{is_up} } $self->sessions;
    return;
}

# Makes the kernel remove its paths under LUNs that are no longer mapped.
#
# A controller that is down cannot learn of that, and whatever reads such a device waits until the controller returns.
# It is therefore deleted, unless a mapped disk depends on it. Maintenance connects to its portal again.
sub drop_luns ($self, @luns) {
    my %is_dropped = map { $_ => 1 } @luns;
    my $has_finished = sub {
        !any { $_->{is_up} && $is_dropped{ $_->{lun} } } $self->devices;
    };

    $self->scan if !$has_finished->();
    wait_for($REMOVAL_TIMEOUT, $has_finished);

    for my $controller (grep { !$_->{is_up} } $self->sessions) {
        my @paths = $self->devices;
        my %is_accessible = map { $_->{lun} => 1 } grep { $_->{is_accessible} } @paths;
        my @own = map { $_->{lun} } grep { $_->{controller} eq $controller->{directory} } @paths;

        next if !any { $is_dropped{$_} } @own;
        next if !all { $is_dropped{$_} || $is_accessible{$_} } @own;
        Plinth::Proxmox::Nvme::Fabrics::write_attribute($controller, delete_controller => 1);
    }

    return;
}

1;
