# The syntax of Proxmox VE's names. Each function returns untainted text.
package Plinth::Proxmox::Names;

use v5.36;

use Exporter 'import';

our @EXPORT_OK = qw(checked disk_name is_disk_name parse_disk_name);

my $DISK = qr/(vm|base)-([0-9]+)-[A-Za-z0-9._-]+/;

# Returns $value if all of it matches $pattern.
sub checked ($what, $value, $pattern, $expected) {
    my ($untainted) = ($value // q{}) =~ /\A($pattern)\z/;
    return $untainted // die "invalid $what \"${\ ($value // q{})}\": expected $expected\n";
}

sub is_disk_name ($name) {
    return scalar $name =~ /\A$DISK\z/;
}

# Returns the `name`, the `guest` that owns the disk, and whether it `is_template`.
sub parse_disk_name ($name) {
    my $untainted = checked('disk name', $name, $DISK, 'a name such as vm-100-disk-0');
    my ($kind, $guest) = $untainted =~ $DISK;

    return { name => $untainted, guest => $guest, is_template => $kind eq 'base' };
}

# Returns `DISK` or `DISK@SNAPSHOT`, which is how the other modules refer to something that a node can activate.
sub disk_name ($name, $snapshot = undef) {
    my $disk = parse_disk_name($name)->{name};
    return $disk if !length $snapshot;

    my $pattern = qr/[A-Za-z0-9][A-Za-z0-9._-]*/;
    return "$disk\@" . checked('snapshot name', $snapshot, $pattern, 'letters, digits and ._-');
}

1;
