# The multipath device of one volume or snapshot on this node.
#
# Even a single path gets a multipath device, because that queues I/O during a failover and can gain paths while it is open.
package Plinth::Proxmox::Iscsi::Device;

use v5.36;

use parent 'Plinth::Proxmox::Device';

use List::Util qw(any first);

use Plinth::Proxmox::Clock qw(wait_for);
use Plinth::Proxmox::Command;
use Plinth::Proxmox::Files qw(entries read_file system_path);

my $RESIZE_TIMEOUT = 60;
my $REMOVAL_TIMEOUT = 10;

sub new ($class, $target, $wwn) {
    my $self = $class->SUPER::new($target, $wwn);
    $self->{wwid} = "3$wwn";
    return $self;
}

sub udev_id ($self) {
    return "mpath-$self->{wwid}";
}

# A path that cannot lead to another volume.
sub stable_path ($self) {
    return system_path('/dev/disk/by-id/dm-uuid-' . $self->udev_id);
}

sub kernel_name ($self) {
    my $map = $self->_map // return undef;
    return $map->{node};
}

sub has_path ($self) {
    my $map = $self->_map // return 0;
    return any { -e "$map->{directory}/slaves/$_->{name}" } $self->paths;
}

sub start_attach ($self, $lun) {
    Plinth::Proxmox::Command::check(['multipath', '-a', $self->{wwid}]) if !$self->_map;
    return $self->{target}->scan($lun);
}

# A session may have been reconnecting, and multipathd ignores a path that it has seen before `multipath -a`.
sub retry_attach ($self, $lun) {
    $self->{target}->scan($lun);
    Plinth::Proxmox::Command::run(['multipath', $self->{wwid}]) if $self->paths && !$self->_map;
    return;
}

# Says which step of an attachment has not finished.
sub missing_step ($self) {
    return 'the kernel has found no path; see `iscsiadm -m session -P 1`' if !$self->paths;
    return 'multipathd has created no device; check the blacklist in multipath.conf' if !$self->_map;
    return undef;
}

sub grow ($self, $size) {
    my $has_grown = sub { ($self->_map // die "the device of $self->{wwid} has disappeared\n")->{size} >= $size };
    return if $has_grown->();

    my $reread = sub {
        $self->{target}->reread_size($_) for grep { $_->{is_up} && $_->{size} < $size } $self->paths;
        return any { $_->{size} >= $size } $self->paths;
    };
    wait_for($RESIZE_TIMEOUT, $reread) or die "no path of $self->{wwid} has grown to $size bytes\n";

    # The kernel refuses a map that is larger than one of its paths. Maintenance restores a path that is down now.
    $self->remove_path($_) for grep { $_->{size} < $size } $self->paths;

    Plinth::Proxmox::Command::check(['multipathd', 'resize', 'map', $self->_map->{name}]);
    wait_for($RESIZE_TIMEOUT, $has_grown) or die "multipathd has not grown $self->{wwid} to $size bytes\n";
    return;
}

sub remove_path ($self, $path) {
    Plinth::Proxmox::Command::run(['multipathd', 'del', 'path', $path->{name}]);
    return $self->{target}->remove_device($path);
}

# Makes requests fail instead of waiting for a LUN that will not return.
sub fail_requests ($self) {
    my $map = $self->_map // return;
    Plinth::Proxmox::Command::check(['multipathd', 'disablequeueing', 'map', $map->{name}]);
    return;
}

sub is_open ($self) {
    return 0 if !$self->_map;

    my @command = (qw(dmsetup info --columns --noheadings -o open --uuid), $self->udev_id);
    return Plinth::Proxmox::Command::run(\@command)->{output} !~ /\A\s*0\s*\z/;
}

# Removes the map and its paths. The kernel refuses that for a map that is open.
sub remove ($self) {
    return $self->unmark if !$self->_map && !$self->paths;

    # Otherwise multipathd could recreate the map from its paths.
    Plinth::Proxmox::Command::check(['multipath', '-w', $self->{wwid}]);

    my $is_flushed = sub {
        my $map = $self->_map // return 1;
        Plinth::Proxmox::Command::run(['multipath', '-f', $map->{name}]);
        return !$self->_map;
    };

    if (!wait_for($REMOVAL_TIMEOUT, $is_flushed)) {
        Plinth::Proxmox::Command::check(['multipath', '-a', $self->{wwid}]);
        die "cannot remove the multipath device $self->{wwid}: it is in use\n";
    }

    $self->{target}->remove_device($_) for $self->paths;
    wait_for($REMOVAL_TIMEOUT, sub { !$self->paths && $is_flushed->() })
        or die "the kernel still has a device for $self->{wwid}; see `lsblk`\n";

    return $self->unmark;
}

# Returns the map's kernel `node`, `name`, `size` and sysfs `directory`, or undef.
sub _map ($self) {
    my $block = system_path('/sys/block');
    my $node = first { (read_file("$block/$_/dm/uuid") // q{}) eq $self->udev_id } entries($block, qr/dm-[0-9]+/);
    return undef if !$node;

    my ($name) = (read_file("$block/$node/dm/name") // q{}) =~ /\A(\w[[:graph:]]*)\z/a or return undef;
    my $sectors = read_file("$block/$node/size") // 0;
    return { node => $node, name => $name, size => 512 * $sectors, directory => "$block/$node" };
}

1;
