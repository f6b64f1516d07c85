# The kernel's NVMe over Fabrics driver.
package Plinth::Proxmox::Nvme::Fabrics;

use v5.36;

use List::Util qw(pairmap);

use Plinth::Proxmox::Command;
use Plinth::Proxmox::Files qw(read_file system_path);

# Loads the driver. Dies unless it merges a namespace's paths into one device.
sub load () {
    Plinth::Proxmox::Command::check([qw(modprobe nvme_tcp)]) if !-d system_path('/sys/module/nvme_tcp');

    die 'cannot use NVMe/TCP: native NVMe multipath is off in the kernel of this node; '
        . "boot it with nvme_core.multipath=Y, or set plinth-transport to iscsi\n"
        if (read_file(system_path('/sys/module/nvme_core/parameters/multipath')) // q{}) ne 'Y';
    return;
}

# Linux 6.1 lists and accepts the option for a secret even if it cannot authenticate, so this looks for the code.
sub check_authentication () {
    return if (read_file(system_path('/proc/kallsyms')) // q{}) =~ / nvme_auth_/;

    die 'cannot use NVMe/TCP: the kernel of this node has no DH-HMAC-CHAP (CONFIG_NVME_HOST_AUTH); '
        . "boot a kernel from Proxmox VE, or set plinth-transport to iscsi\n";
}

# Returns the reason if that fails. nvme-cli would need the secret on its command line.
sub create_controller (@options) {
    return _write(system_path('/dev/nvme-fabrics'), join q{,}, pairmap { "$a=$b" } @options);
}

# Does nothing if the kernel has removed the controller.
sub write_attribute ($controller, $name, $value) {
    my $path = "$controller->{directory}/$name";
    my $error = _write($path, $value);

    die "cannot write $path: $error\n" if defined $error && -e $path;
    return;
}

# Another process writes, because the kernel blocks the write while the target does not answer. tee would print a secret.
sub _write ($path, $text) {
    my @command = ('dd', "of=$path", 'bs=4096', 'conv=nocreat,notrunc', 'status=none');
    my $result = Plinth::Proxmox::Command::run(\@command, input => $text);

    return $result->{code} ? $result->{errors} =~ s/\A.*: |\s+\z//gr : undef;
}

1;
