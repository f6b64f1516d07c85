# The operations on a storage that involve both the pool and the nodes.
package Plinth::Proxmox::Storage;

use v5.36;

use Plinth::Proxmox::Cluster;
use Plinth::Proxmox::Host;
use Plinth::Proxmox::Links;
use Plinth::Proxmox::Names qw(parse_disk_name);
use Plinth::Proxmox::Node;
use Plinth::Proxmox::Pool;
use Plinth::Proxmox::Stream;

my $POOL_FORMAT_MIN = 2;
my $SWITCH_ADVICE = 'To switch a disk, shut down its guest and start it again; a live migration is not enough.';

sub new ($class, $settings, %options) {
    return bless { settings => $settings, pool => Plinth::Proxmox::Pool->new($settings, %options) }, $class;
}

sub pool ($self) { return $self->{pool} }

# Dies unless the pool can serve this cluster. Registers this node, which also checks the token's role.
sub check_setup ($self, $is_new) {
    my $pool = $self->{pool};
    my $name = $self->{settings}->pool;
    my $view = $pool->describe;
    die
        "pool $name has format $view->{format}, but the plugin needs format $POOL_FORMAT_MIN; run `plinth pool upgrade $name`\n"
        if $view->{format} < $POOL_FORMAT_MIN;

    for my $portal ($self->{settings}->portals) {
        die "pool $name has no portal $portal; it has @{ $view->{portals} }\n"
            if !grep { $_ eq $portal } @{ $view->{portals} };
    }

    my $node = Plinth::Proxmox::Cluster::this_node();
    Plinth::Proxmox::Host::check_prefix_is_free($pool, $node, Plinth::Proxmox::Cluster::all_nodes()) if $is_new;

    my $transport = $self->{settings}->transport;
    my $host = Plinth::Proxmox::Host->register($pool, $node, $transport);
    $host->publish_credentials;
    return if $transport->name ne 'nvme';

    $transport->target_class->of_pool($pool)->check_node($host);
    warn "plinth-portals applies only to iSCSI; with NVMe/TCP, nodes connect to all of the pool's addresses\n"
        if $self->{settings}->portals;
    return;
}

# Tells the user which disks do not follow a new setting yet.
sub report_other_transport ($self) {
    my $transport = $self->{settings}->transport->name;
    my %transport_of = Plinth::Proxmox::Host::transports_of_disks($self->{pool}, $self->{pool}->volumes);
    my @names = grep { $transport_of{$_}->name ne $transport } sort keys %transport_of;
    return if !@names;

    warn "these disks keep their old transport while they are active: @names. $SWITCH_ADVICE\n";
    return;
}

sub activate ($self, $name) {
    my $is_read_only = $name =~ /@/ || parse_disk_name($name)->{is_template};
    Plinth::Proxmox::Cluster::fence_offline_nodes($self->{pool}, $self->{pool}->get($name)) if !$is_read_only;

    my $disk = $self->{pool}->get($name);
    my $transport = $self->_transport_of($disk);
    my @hosts = sort keys %{ $disk->{mappings} };
    warn "disk $name uses ${\ $transport->label}, because it is still mapped to @hosts. $SWITCH_ADVICE\n"
        if $transport->name ne $self->{settings}->transport->name;

    return $self->_on_this_node($transport, activate => $name, $is_read_only);
}

sub deactivate ($self, $name, %options) {
    my $transport = $self->_transport_of($self->{pool}->find($name));
    return $self->_on_this_node($transport, deactivate => $name, %options);
}

sub resize ($self, $name, $bytes) {
    my $disk = $self->{pool}->resize($name, $bytes);
    $self->_on_this_node($self->_transport_of($disk), grow => $disk);
    return $disk->{size};
}

sub delete_volume ($self, $name) {
    my $volume = $self->{pool}->find($name) // return $self->deactivate($name);
    $self->_deactivate_everywhere($_, is_obsolete => 1) for $volume, $self->_mapped_snapshots($name);

    return $self->{pool}->delete_volume($volume);
}

sub rename_volume ($self, $name, $new_name) {
    my $volume = $self->{pool}->get($name);
    die "disk $new_name already exists on storage ${\ $self->{settings}->storage}\n" if $self->{pool}->find($new_name);

    # The links have the old name, and a template must become read-only.
    $self->_deactivate_everywhere($_) for $volume, $self->_mapped_snapshots($name);
    return $self->{pool}->rename_volume($volume, $new_name);
}

sub create_snapshot ($self, $name, $snapshot) {
    my $volume = $self->{pool}->get($name);
    $self->_on_this_node($self->_transport_of($volume), flush => $volume) if %{ $volume->{mappings} };

    return $self->{pool}->create_snapshot($name, $snapshot);
}

sub delete_snapshot ($self, $name) {
    my $snapshot = $self->{pool}->find($name);
    $self->_deactivate_everywhere($snapshot) if $snapshot && %{ $snapshot->{mappings} };

    return $self->{pool}->delete_snapshot($name);
}

sub roll_back ($self, $name, $snapshot) {
    $self->_deactivate_everywhere($self->{pool}->get($name), is_obsolete => 1);
    return $self->{pool}->roll_back($name, $snapshot);
}

sub export_disk ($self, $name, $stream) {
    $self->activate($name);
    return Plinth::Proxmox::Stream::send_disk($self->_path($name), $self->{pool}->get($name)->{size}, $stream);
}

# Fills a new disk from a stream whose size has been read. Deletes the disk if that fails.
sub import_disk ($self, $name, $size, $stream) {
    my $fill = sub {
        $self->_on_this_node($self->{settings}->transport, activate => $name, 0);
        Plinth::Proxmox::Stream::receive_disk($stream, $size, $self->_path($name));
        $self->deactivate($name);
        return 1;
    };
    return if eval { $fill->() };

    my $error = $@;
    eval { $self->delete_volume($name); 1 } or warn "cannot delete the incomplete disk $name: $@";
    die $error;
}

sub _path ($self, $name) {
    return Plinth::Proxmox::Links->new($self->{settings})->path($name);
}

sub _mapped_snapshots ($self, $name) {
    return grep { %{ $_->{mappings} } } $self->{pool}->snapshots($name);
}

sub _deactivate_everywhere ($self, $disk, %options) {
    Plinth::Proxmox::Cluster::check_unused_elsewhere($self->{pool}, $disk);
    $self->deactivate($disk->{name}, %options);
    return Plinth::Proxmox::Cluster::evict_other_nodes($self->{pool}, $disk);
}

# All hosts of a disk have one transport, so a disk follows the setting only once no node has it.
sub _transport_of ($self, $disk) {
    my (undef, $transport) = Plinth::Proxmox::Host::transports_of_disks($self->{pool}, $disk // ());
    return $transport // $self->{settings}->transport;
}

sub _on_this_node ($self, $transport, $method, @arguments) {
    my $action = sub ($node) { $node->$method(@arguments) };
    Plinth::Proxmox::Node->locked($self->{pool}, Plinth::Proxmox::Cluster::this_node(), $transport, $action);
    return;
}

1;
