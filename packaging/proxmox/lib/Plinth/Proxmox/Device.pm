# The multipath device of one volume or snapshot on this node.
#
# Even a single path gets a multipath device, because that queues I/O during a failover and can gain paths while it is open.
package Plinth::Proxmox::Device;

use v5.36;

use Cwd qw(realpath);
use List::Util qw(any first);

use Plinth::Proxmox::Clock qw(now wait_for);
use Plinth::Proxmox::Command;
use Plinth::Proxmox::Files qw(entries read_file remove_file system_path write_file);

my $ATTACH_TIMEOUT = 60;
my $FLUSH_TIMEOUT = 45;
my $RESCAN_INTERVAL = 3;

# udev opens a device briefly after a writer has closed it.
my $CLOSE_TIMEOUT = 10;

sub new ($class, $target, $wwn) {
    return bless { target => $target, wwn => $wwn, wwid => "3$wwn", uuid => "mpath-3$wwn" }, $class;
}

# Dies unless multipathd runs, because nothing else would restore a path after a failover.
sub check_daemon () {
    my $result = Plinth::Proxmox::Command::run([qw(multipathd show daemon)]);
    die "multipathd does not answer; run `systemctl enable --now multipathd`\n" if $result->{code};
    return;
}

# A path that cannot lead to another volume.
sub stable_path ($self) {
    return system_path("/dev/disk/by-id/dm-uuid-$self->{uuid}");
}

sub paths ($self) {
    return grep { $_->{wwn} eq $self->{wwn} } $self->{target}->devices;
}

# Returns once the device has at least one path and $size bytes.
sub attach ($self, $lun, $size) {
    write_file($self->_marker, q{}) if !-e $self->_marker;
    Plinth::Proxmox::Command::check(['multipath', '-a', $self->{wwid}]) if !$self->_map;
    $self->{target}->scan($lun);

    my $last_scan = now();
    my $is_ready = sub {
        return 1 if $self->_is_usable;
        return 0 if now() < $last_scan + $RESCAN_INTERVAL;

        # A session may have been reconnecting, and multipathd ignores a path that it has seen before `multipath -a`.
        $self->{target}->scan($lun);
        Plinth::Proxmox::Command::run(['multipath', $self->{wwid}]) if $self->paths && !$self->_map;
        $last_scan = now();
        return 0;
    };

    wait_for($ATTACH_TIMEOUT, $is_ready)
        or die "LUN $lun with the WWN $self->{wwn} is not ready after $ATTACH_TIMEOUT s: " . $self->_diagnosis . "\n";

    return $self->grow($size);
}

# Says which step of an attachment has not finished.
sub _diagnosis ($self) {
    return 'the kernel has found no path; see `iscsiadm -m session -P 1`' if !$self->paths;
    return 'multipathd has created no device; check the blacklist in multipath.conf' if !$self->_map;
    return 'udev has not finished setting up its device; check the load of this node, and try again';
}

sub _is_usable ($self) {
    my $map = $self->_map // return 0;
    my $has_path = any { -e "$map->{directory}/slaves/$_->{name}" } $self->paths;

    # Until udev has caught up, the link can be missing or lead to the device that last had this number.
    return $has_path && (realpath($self->stable_path) // q{}) =~ m{/\Q$map->{node}\E\z};
}

sub grow ($self, $size) {
    my $has_grown = sub { ($self->_map // die "the device of $self->{wwid} has disappeared\n")->{size} >= $size };
    return if $has_grown->();

    my $reread = sub {
        $self->{target}->reread_size($_) for grep { $_->{is_up} && $_->{size} < $size } $self->paths;
        return any { $_->{size} >= $size } $self->paths;
    };
    wait_for($ATTACH_TIMEOUT, $reread) or die "no path of $self->{wwid} has grown to $size bytes\n";

    # The kernel refuses a map that is larger than one of its paths. Maintenance restores a path that is down now.
    $self->remove_path($_) for grep { $_->{size} < $size } $self->paths;

    Plinth::Proxmox::Command::check(['multipathd', 'resize', 'map', $self->_map->{name}]);
    wait_for($ATTACH_TIMEOUT, $has_grown) or die "multipathd has not grown $self->{wwid} to $size bytes\n";
    return;
}

sub remove_path ($self, $path) {
    Plinth::Proxmox::Command::run(['multipathd', 'del', 'path', $path->{name}]);
    return $self->{target}->remove_device($path);
}

# Writes this node's cache and the pool's cache to stable storage.
sub flush ($self) {
    my $map = $self->_map // return;
    Plinth::Proxmox::Command::check(['sync', system_path("/dev/$map->{node}")], timeout => $FLUSH_TIMEOUT);
    return;
}

# Makes requests fail instead of waiting for a LUN that will not return.
sub fail_requests ($self) {
    my $map = $self->_map // return;
    Plinth::Proxmox::Command::check(['multipathd', 'disablequeueing', 'map', $map->{name}]);
    return;
}

sub is_idle ($self, $timeout = $CLOSE_TIMEOUT) {
    my $is_closed = sub {
        return 1 if !$self->_map;

        my @command = (qw(dmsetup info --columns --noheadings -o open --uuid), $self->{uuid});
        return Plinth::Proxmox::Command::run(\@command)->{output} =~ /\A\s*0\s*\z/;
    };

    return wait_for($timeout, $is_closed);
}

# Removes the map and its paths. The kernel refuses that for a map that is open.
sub remove ($self) {
    return remove_file($self->_marker) if !$self->_map && !$self->paths;

    # Otherwise multipathd could recreate the map from its paths.
    Plinth::Proxmox::Command::check(['multipath', '-w', $self->{wwid}]);

    my $is_flushed = sub {
        my $map = $self->_map // return 1;
        Plinth::Proxmox::Command::run(['multipath', '-f', $map->{name}]);
        return !$self->_map;
    };

    if (!wait_for($CLOSE_TIMEOUT, $is_flushed)) {
        Plinth::Proxmox::Command::check(['multipath', '-a', $self->{wwid}]);
        die "cannot remove the multipath device $self->{wwid}: it is in use\n";
    }

    $self->{target}->remove_device($_) for $self->paths;
    wait_for($CLOSE_TIMEOUT, sub { !$self->paths && $is_flushed->() })
        or die "the kernel still has a device for $self->{wwid}; see `lsblk`\n";

    return remove_file($self->_marker);
}

# Returns the map's kernel `node`, `name`, `size` and sysfs `directory`, or undef.
sub _map ($self) {
    my $block = system_path('/sys/block');
    my $node = first { (read_file("$block/$_/dm/uuid") // q{}) eq $self->{uuid} } entries($block, qr/dm-[0-9]+/);
    return undef if !$node;

    my ($name) = (read_file("$block/$node/dm/name") // q{}) =~ /\A(\w[[:graph:]]*)\z/a or return undef;
    my $sectors = read_file("$block/$node/size") // 0;
    return { node => $node, name => $name, size => 512 * $sectors, directory => "$block/$node" };
}

# The package's udev rule keeps LVM and mdadm from activating the contents of a device that has this file.
sub _marker ($self) {
    return system_path("/run/plinth-proxmox/devices/$self->{uuid}");
}

1;
