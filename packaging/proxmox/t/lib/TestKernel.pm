# Simulates a node's open-iscsi, SCSI layer and multipathd, with a sysfs tree in a temporary directory.
package TestKernel;

use v5.36;

use File::Path qw(make_path remove_tree);
use File::Temp qw(tempdir);
use List::Util qw(min pairs);

use Plinth::Proxmox::Files qw(read_file write_file);

# $luns returns what the target shows to this node: a `wwn` and a `size` for each LUN.
sub new ($class, $name, $luns) {
    my $self = bless { root => tempdir(CLEANUP => 1), luns => $luns }, $class;
    write_file("$self->{root}/etc/iscsi/initiatorname.iscsi", "InitiatorName=iqn.1993-08.org.debian:01:$name\n");

    $self->reboot;
    return $self;
}

sub root ($self) { return $self->{root} }

sub reboot ($self) {
    remove_tree(map { "$self->{root}/$_" } qw(dev run sys));
    @$self{qw(sessions paths maps wwids open events)} = ({}, {}, {}, {}, {}, []);
    return;
}

# The changes to devices since the last call, in order.
sub take_events ($self) {
    return [splice @{ $self->{events} }];
}

sub path_count ($self) { return scalar keys %{ $self->{paths} } }
sub map_count ($self) { return scalar keys %{ $self->{maps} } }

sub set_open ($self, $wwn, $is_open) {
    $self->{open}{"3$wwn"} = $is_open;
    return;
}

sub set_flush_fails ($self, $fails) {
    $self->{flush_fails} = $fails;
    return;
}

sub set_udev_is_stalled ($self, $is_stalled) {
    $self->{udev_is_stalled} = $is_stalled;
    return;
}

sub set_session_up ($self, $number, $is_up) {
    write_file("$self->{root}/sys/class/iscsi_session/session$number/state", $is_up ? 'LOGGED_IN' : 'FAILED');
    return;
}

sub map_size ($self, $wwn) {
    return 512 * read_file("$self->{root}/sys/block/$self->{maps}{\"3$wwn\"}/size");
}

# Returns the exit code, the output and the errors of a command.
sub run ($self, $input, $program, @arguments) {
    my $handler = $self->can("run_$program") or die "unexpected command: $program @arguments\n";
    my ($code, $output, $errors) = $self->$handler($input, @arguments);

    $self->_update_maps;
    return { code => $code, output => $output // q{}, errors => $errors // q{} };
}

sub run_iscsiadm ($self, $, @arguments) {
    my (undef, undef, undef, $target, undef, $portal, @rest) = @arguments;
    my $record = "$self->{root}/var/lib/iscsi/nodes/$target/" . $portal =~ s/:/,/r . ',1/default';

    return -e $record ? 0 : 21 if !@rest;
    return $self->_log_in($target, $portal) if $rest[0] eq '--login';

    my @settings = pairs grep { !/\A--/ } @rest[2 .. $#rest];
    write_file($record, join q{}, map { "$_->[0] = $_->[1]\n" } @settings);
    return 0;
}

sub _log_in ($self, $target, $portal) {
    my $number = 1 + keys %{ $self->{sessions} };
    my $device = "$self->{root}/sys/devices/platform/host$number/session$number";
    my $session = "$self->{root}/sys/class/iscsi_session/session$number";
    my $connection = "$self->{root}/sys/class/iscsi_connection/connection$number:0";
    my ($address, $port) = split /:/, $portal;

    make_path($device);
    write_file("$session/targetname", $target);
    write_file("$connection/persistent_address", $address);
    write_file("$connection/persistent_port", $port);
    symlink $device, "$session/device";

    $self->{sessions}{$number} = $device;
    $self->set_session_up($number, 1);
    return 0;
}

sub run_tee ($self, $input, $path) {
    if (my ($host) = $path =~ m{host([0-9]+)/scan\z}) {
        return $self->_scan($host, (split q{ }, $input)[2]);
    }

    my ($directory, $attribute) = $path =~ m{(.*)/(\w+)\z};
    my ($name) = grep { $self->{paths}{$_}{directory} eq $directory =~ s{.*/target}{target}r } keys %{ $self->{paths} };
    return $self->_read_size($name) if $attribute eq 'rescan';

    remove_tree(delete($self->{paths}{$name})->{sysfs});
    push @{ $self->{events} }, 'remove path';
    return 0;
}

sub _scan ($self, $host, $lun) {
    my $unit = $self->{luns}->()->{$lun} // return 0;
    my $directory = "target$host:0:0/$host:0:0:$lun";
    my $sysfs = "$self->{sessions}{$host}/$directory";
    my $name = 'sd' . ++$self->{last_path} =~ tr/0-9/a-j/r;

    $self->{paths}{$name} = { directory => $directory, sysfs => $sysfs, lun => $lun, wwid => "3$unit->{wwn}" };
    write_file("$sysfs/wwid", "naa.$unit->{wwn}\n");
    push @{ $self->{events} }, 'add path';
    return $self->_read_size($name);
}

sub _read_size ($self, $name) {
    my $path = $self->{paths}{$name};
    $path->{sectors} = $self->{luns}->()->{ $path->{lun} }{size} / 512;
    write_file("$path->{sysfs}/block/$name/size", $path->{sectors});
    return 0;
}

sub run_multipath ($self, $, $option, $wwid = undef) {
    $self->{wwids}{$wwid} = 1 if $option eq '-a';
    delete $self->{wwids}{$wwid} if $option eq '-w';
    return 0 if $option ne '-f';
    return 1 if $self->{open}{$wwid};

    my $node = delete $self->{maps}{$wwid};
    remove_tree("$self->{root}/sys/block/$node",
        "$self->{root}/dev/$node", "$self->{root}/dev/disk/by-id/dm-uuid-mpath-$wwid");
    push @{ $self->{events} }, 'remove map';
    return 0;
}

sub run_multipathd ($self, $, $verb, $noun, $wwid = undef) {
    push @{ $self->{events} }, 'fail requests' if $verb eq 'disablequeueing';
    $self->_set_map_size($wwid) if $verb eq 'resize';
    return 0;
}

sub run_dmsetup ($self, $, @arguments) {
    return (0, $self->{open}{ $arguments[-1] =~ s/mpath-//r } ? "1\n" : "0\n");
}

sub run_sync ($self, @) {
    push @{ $self->{events} }, 'flush';
    return $self->{flush_fails} ? 1 : 0;
}

sub _set_map_size ($self, $wwid) {
    my $sectors = min map { $_->{sectors} } grep { $_->{wwid} eq $wwid } values %{ $self->{paths} };
    return write_file("$self->{root}/sys/block/$self->{maps}{$wwid}/size", $sectors);
}

sub _update_maps ($self) {
    for my $name (keys %{ $self->{paths} }) {
        my $wwid = $self->{paths}{$name}{wwid};
        $self->_create_map($wwid) if $self->{wwids}{$wwid} && !$self->{maps}{$wwid};
        make_path("$self->{root}/sys/block/$self->{maps}{$wwid}/slaves/$name") if $self->{maps}{$wwid};
    }

    return;
}

sub _create_map ($self, $wwid) {
    my $node = 'dm-' . ++$self->{last_map};
    $self->{maps}{$wwid} = $node;

    write_file("$self->{root}/sys/block/$node/dm/uuid", "mpath-$wwid\n");
    write_file("$self->{root}/sys/block/$node/dm/name", "$wwid\n");
    write_file("$self->{root}/dev/$node", q{});
    make_path("$self->{root}/dev/disk/by-id");
    symlink "../../$node", "$self->{root}/dev/disk/by-id/dm-uuid-mpath-$wwid" if !$self->{udev_is_stalled};

    return $self->_set_map_size($wwid);
}

1;
