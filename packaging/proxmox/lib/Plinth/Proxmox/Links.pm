# The links under which Proxmox VE opens a storage's active disks.
#
# Proxmox VE asks for the path of a disk that does not exist yet, so the path contains the disk's name. The link's
# destination contains the WWN.
package Plinth::Proxmox::Links;

use v5.36;

use File::Path qw(make_path);

use Plinth::Proxmox::Files qw(entries remove_file system_path);

sub new ($class, $settings) {
    return bless { directory => system_path('/dev/plinth-pve/' . $settings->storage) }, $class;
}

sub path ($self, $name) {
    return "$self->{directory}/$name";
}

# Returns pairs of a disk's name and its WWN, for the links to the devices of $target's transport.
sub all ($self, $target) {
    my %wwn_of;

    for my $name (entries($self->{directory})) {
        my $destination = readlink($self->path($name)) // next;
        my ($wwn) = $destination =~ /([0-9a-f]{32})\z/ or next;
        $wwn_of{$name} = $wwn if $destination eq $target->device($wwn)->stable_path;
    }

    return %wwn_of;
}

sub create ($self, $name, $destination) {
    my $temporary = $self->path(".$name");
    make_path($self->{directory});
    remove_file($temporary);

    symlink $destination, $temporary or die "cannot create $temporary: $!\n";
    rename $temporary, $self->path($name) or die "cannot create ${\ $self->path($name)}: $!\n";
    return;
}

sub remove_all_to ($self, $destination) {
    my @links = map { $self->path($_) } entries($self->{directory});
    remove_file($_) for grep { (readlink($_) // q{}) eq $destination } @links;
    return;
}

1;
