# The NVMe namespace of one volume or snapshot on this node, whose paths the kernel merges into one device.
#
# The kernel adds the device when the disk is mapped, and removes it when the disk is unmapped, even if it is open.
package Plinth::Proxmox::Nvme::Device;

use v5.36;

use parent 'Plinth::Proxmox::Device';

use List::Util qw(any first);

use Plinth::Proxmox::Clock qw(wait_for);
use Plinth::Proxmox::Command;
use Plinth::Proxmox::Files qw(entries read_file system_path);

my $RESIZE_TIMEOUT = 60;
my $CLAIM_TIMEOUT = 5;

# An exclusive open fails if a device or one of its partitions is mounted in any namespace, or is part of another device.
my $CLAIM_SCRIPT = 'exit !(sysopen(my $device, $ARGV[0], O_RDONLY | O_EXCL) || $!{ENOENT} || $!{ENXIO})';

sub udev_id ($self) {
    return "eui.$self->{wwn}";
}

# A path that cannot lead to another volume.
sub stable_path ($self) {
    return system_path('/dev/disk/by-id/nvme-' . $self->udev_id);
}

# The device appears with its first accessible path.
sub kernel_name ($self) {
    my $block = system_path('/sys/block');
    return first { (read_file("$block/$_/wwid") // q{}) eq $self->udev_id } entries($block, qr/nvme[0-9]+n[0-9]+/);
}

sub has_path ($self) {
    return any { $_->{is_accessible} } $self->paths;
}

sub start_attach ($self, $lun) {
    return;
}

sub retry_attach ($self, $lun) {
    return $self->{target}->scan($lun);
}

sub missing_step ($self) {
    return undef if $self->has_path;
    return 'the kernel has no path to the node that serves the pool; see `nvme list-subsys` and `journalctl -k`';
}

sub grow ($self, $size) {
    my $has_grown = sub {
        my $node = $self->kernel_name // die "the device of the WWN $self->{wwn} has disappeared\n";
        return 512 * (read_file(system_path("/sys/block/$node/size")) // 0) >= $size;
    };
    return if $has_grown->();

    $self->{target}->scan;
    wait_for($RESIZE_TIMEOUT, $has_grown)
        or die "the device of the WWN $self->{wwn} has not grown to $size bytes; see `nvme list-subsys`\n";
    return;
}

# The kernel does not show how often a namespace is open, and QEMU does not open it exclusively.
sub is_open ($self) {
    my $node = $self->kernel_name // return 0;
    return 1 if _has_descriptor($node);

    # Another process opens the device, because closing it can wait for the pool.
    my @command = ('perl', '-MFcntl', '-e', $CLAIM_SCRIPT, system_path("/dev/$node"));
    return Plinth::Proxmox::Command::run(\@command, timeout => $CLAIM_TIMEOUT)->{code} != 0;
}

# Compares names, because `stat` would wait for a descriptor on an unreachable network file system.
sub _has_descriptor ($node) {
    my $proc = system_path('/proc');

    for my $directory (map { "$proc/$_/fd" } entries($proc, qr/[0-9]+/)) {

        # A process can exit at any time.
        opendir my $descriptors, $directory or next;
        return 1 if any { (readlink("$directory/$_") // q{}) =~ m{/dev/\Q$node\E(?:p[0-9]+)?\z} } readdir $descriptors;
    }

    return 0;
}

# The kernel fails the requests of a namespace when it removes it.
sub fail_requests ($self) {
    return;
}

# Only the mark is left to remove, once the kernel has removed the device.
sub remove ($self) {
    $self->unmark if !$self->paths;
    return;
}

1;
