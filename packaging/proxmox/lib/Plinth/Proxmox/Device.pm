# The block device of one volume or snapshot on this node. Each transport has a subclass.
package Plinth::Proxmox::Device;

use v5.36;

use Cwd qw(realpath);

use Plinth::Proxmox::Clock qw(now wait_for);
use Plinth::Proxmox::Command;
use Plinth::Proxmox::Files qw(remove_file system_path write_file);

my $ATTACH_TIMEOUT = 60;
my $FLUSH_TIMEOUT = 45;
my $RESCAN_INTERVAL = 3;

# udev opens a device briefly after a writer has closed it.
my $CLOSE_TIMEOUT = 10;

sub new ($class, $target, $wwn) {
    return bless { target => $target, wwn => $wwn }, $class;
}

sub paths ($self) {
    return grep { $_->{wwn} eq $self->{wwn} } $self->{target}->devices;
}

# Returns once the device has at least one path and $size bytes.
sub attach ($self, $lun, $size) {
    $self->mark;
    $self->start_attach($lun);

    my $last_scan = now();
    my $is_ready = sub {
        return 1 if $self->_is_usable;
        return 0 if now() < $last_scan + $RESCAN_INTERVAL;

        $self->retry_attach($lun);
        $last_scan = now();
        return 0;
    };

    wait_for($ATTACH_TIMEOUT, $is_ready)
        or die "LUN $lun with the WWN $self->{wwn} is not ready after $ATTACH_TIMEOUT s: " . $self->_diagnosis . "\n";

    return $self->grow($size);
}

sub _diagnosis ($self) {
    return $self->missing_step
        // 'udev has not finished setting up its device; check the load of this node, and try again';
}

sub _is_usable ($self) {
    my $node = $self->kernel_name // return 0;

    # Until udev has caught up, the link can be missing or lead to the device that last had this number.
    return $self->has_path && (realpath($self->stable_path) // q{}) =~ m{/\Q$node\E\z};
}

# Writes this node's cache and the pool's cache to stable storage.
sub flush ($self) {
    my $node = $self->kernel_name // return;
    Plinth::Proxmox::Command::check(['sync', system_path("/dev/$node")], timeout => $FLUSH_TIMEOUT);
    return;
}

sub is_idle ($self, $timeout = $CLOSE_TIMEOUT) {
    return wait_for($timeout, sub { !$self->is_open });
}

# The package's udev rules keep LVM and mdadm from activating the contents of a marked device.
sub mark ($self) {
    write_file($self->_marker, q{}) if !-e $self->_marker;
    return;
}

sub unmark ($self) {
    return remove_file($self->_marker);
}

sub _marker ($self) {
    return system_path('/run/plinth-proxmox/devices/' . $self->udev_id);
}

1;
