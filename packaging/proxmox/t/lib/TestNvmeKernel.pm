# Adds the NVMe/TCP driver and its native multipath to a simulated node. The first portal serves the pool.
package TestNvmeKernel;

use v5.36;

use parent 'TestKernel';

use File::Path qw(make_path remove_tree);

use Plinth::Proxmox::Files qw(entries read_file remove_file write_file);

# $namespaces is like $luns, for the node's NVMe host.
sub new ($class, $name, $luns, $namespaces) {
    my $self = $class->SUPER::new($name, $luns);
    $self->{namespaces} = $namespaces;

    write_file("$self->{root}/etc/nvme/hostnqn",
        "nqn.2014-08.org.nvmexpress:uuid:00000000-0000-4000-8000-00000000000$name\n");
    $self->set_has_authentication(1);
    return $self;
}

sub reboot ($self) {
    $self->{controllers} = {};
    return $self->SUPER::reboot;
}

sub set_has_authentication ($self, $has_it) {
    return write_file("$self->{root}/proc/kallsyms", $has_it ? "0 t nvme_auth_negotiate\t[nvme_core]\n" : q{});
}

sub refuse_connections ($self, $count) {
    $self->{refusals} = $count;
    return;
}

# The options of each controller's connection, sorted by address.
sub controllers ($self) {
    my @controllers = sort { $a->{traddr} cmp $b->{traddr} } values %{ $self->{controllers} };
    return @controllers;
}

sub set_controller_up ($self, $controller, $is_up) {
    $controller->{is_up} = $is_up;
    return write_file("$controller->{directory}/state", $is_up ? 'live' : 'connecting');
}

# Returns undef if the namespace has no device.
sub namespace_size ($self, $wwn) {
    my $sectors = read_file("$self->{root}/sys/block/${\ $self->_node($wwn)}/size");
    return $sectors && 512 * $sectors;
}

sub set_descriptor ($self, $wwn, $is_open) {
    make_path("$self->{root}/proc/100/fd");
    return remove_file("$self->{root}/proc/100/fd/3") if !$is_open;
    return symlink '/dev/' . $self->_node($wwn), "$self->{root}/proc/100/fd/3";
}

sub set_mounted ($self, $wwn, $is_mounted) {
    $self->{mounted}{ $self->_node($wwn) } = $is_mounted;
    return;
}

sub run_perl ($self, $, @arguments) {
    return $self->{mounted}{ $arguments[-1] =~ s{.*/}{}r } ? 1 : 0;
}

sub run_modprobe ($self, @) {
    make_path("$self->{root}/sys/module/nvme_tcp");
    write_file("$self->{root}/sys/module/nvme_core/parameters/multipath", "Y\n");
    return 0;
}

sub run_dd ($self, $input, $output, @) {
    my ($directory, $file) = $output =~ m{\Aof=(.*)/(.+)};
    return $self->_connect(map { split /=/, $_, 2 } split /,/, $input) if $file eq 'nvme-fabrics';

    write_file("$directory/$file", $input) if $file eq 'dhchap_secret';
    if ($file eq 'delete_controller') {
        delete $self->{controllers}{ $directory =~ s/.*nvme//r };
        remove_tree($directory);
        $self->_update_devices;
    }

    $self->notify;
    return 0;
}

sub _connect ($self, %options) {
    return (1, q{}, "dd: error writing '/dev/nvme-fabrics': Input/output error\n") if ($self->{refusals}-- // 0) > 0;

    my $number = ++$self->{last_controller};
    my $directory = "$self->{root}/sys/class/nvme/nvme$number";
    $self->{controllers}{$number} = { %options, number => $number, directory => $directory };

    write_file("$directory/subsysnqn", $options{nqn});
    write_file("$directory/address", "traddr=$options{traddr},trsvcid=$options{trsvcid},src_addr=127.0.0.1");
    write_file("$directory/$_", $options{$_} // 'none') for qw(hostnqn dhchap_secret);
    $self->set_controller_up($self->{controllers}{$number}, 1);
    $self->notify;
    return 0;
}

# Sends a namespace-change notice to the controllers that are up.
sub notify ($self) {
    my @controllers = grep { $_->{is_up} } $self->controllers or return;
    my $units = $self->{namespaces}->();

    for my $controller (@controllers) {
        my $directory = $controller->{directory};
        remove_tree("$directory/$_") for entries($directory, qr/nvme.+/);
        $controller->{wwns} = [map { $_->{wwn} } values %$units];

        for my $lun (keys %$units) {
            my $wwn = $units->{$lun}{wwn};
            my $path = "$directory/" . $self->_node($wwn) =~ s/\Anvme0/nvme0c$controller->{number}/r;
            $self->{sizes}{$wwn} = $units->{$lun}{size};

            write_file("$path/nsid", $lun);
            write_file("$path/wwid", "eui.$wwn");
            write_file("$path/ana_state", $controller->{traddr} eq '127.0.0.1' ? 'optimized' : 'inaccessible');
        }
    }

    return $self->_update_devices;
}

# A device exists for as long as any controller has a path to it.
sub _update_devices ($self) {
    my %has_path = map { $_ => 1 } map { @{ $_->{wwns} // [] } } $self->controllers;

    for my $wwn (sort keys %{ $self->{nodes} }) {
        my $node = $self->_node($wwn);
        my ($sysfs, $device, $link) = map { "$self->{root}/$_" } "sys/block/$node", "dev/$node",
            "dev/disk/by-id/nvme-eui.$wwn";

        if (!$has_path{$wwn}) {
            remove_tree($sysfs, $device, $link);
            next;
        }

        write_file("$sysfs/size", $self->{sizes}{$wwn} / 512);
        next if -e $device;

        my $is_marked = -e "$self->{root}/run/plinth-proxmox/devices/eui.$wwn";
        push @{ $self->{events} }, $is_marked ? 'add namespace' : 'add unmarked namespace';
        write_file("$sysfs/wwid", "eui.$wwn");
        write_file($device, q{});
        make_path("$self->{root}/dev/disk/by-id");
        symlink "../../$node", $link;
    }

    return;
}

sub _node ($self, $wwn) {
    return $self->{nodes}{$wwn} //= 'nvme0n' . ++$self->{last_namespace};
}

1;
