# A cluster's disks in a pool. Methods take and return names without the cluster's prefix.
#
# A failover can lose the reply to a request that took effect, so each change recognizes its own earlier attempt.
package Plinth::Proxmox::Pool;

use v5.36;

use JSON::XS;
use List::Util qw(any first);

use Plinth::Proxmox::Api;
use Plinth::Proxmox::Files qw(random_hex);
use Plinth::Proxmox::Names qw(checked disk_name is_disk_name);
use Plinth::Proxmox::Settings;

my $REQUEST_LABEL = 'proxmox/request';

# The options are those of Plinth::Proxmox::Api.
sub new ($class, $settings, %options) {
    my $api = Plinth::Proxmox::Api->new($settings, %options);
    return bless { settings => $settings, api => $api, path => 'pools/' . $settings->pool }, $class;
}

sub settings ($self) { return $self->{settings} }
sub api ($self) { return $self->{api} }

# Returns the pool's `format`, `target`, `portals`, its `nvme` subsystem if it has one, and its `total`, `free` and `used` bytes.
sub describe ($self) {
    my $pool = $self->{api}->request(GET => $self->{path});
    my $usage = $pool->{usage} // die "pool $pool->{name} is offline: ${\ join '; ', @{ $pool->{problems} }}\n";
    my $free = $usage->{size_bytes} - $usage->{used_bytes} - ($usage->{reserved_bytes} // 0);

    return {
        format => $pool->{format} // 1,
        total => _number($usage->{size_bytes}),
        used => _number($usage->{used_bytes}),
        free => _number($free > 0 ? $free : 0),
        nvme => $pool->{nvme} && _subsystem($pool->{nvme}),
        _target_and_portals($pool),
    };
}

# Returns a volume or a snapshot, or undef if it does not exist.
sub find ($self, $name) {
    my $view = $self->{api}->request(GET => $self->_path($name), tolerate => 'not_found');
    return $view && _disk($name, $view);
}

sub get ($self, $name) {
    return _disk($name, $self->{api}->request(GET => $self->_path($name)));
}

sub volumes ($self) {
    my @volumes;

    for my $view ($self->{api}->list("$self->{path}/volumes", search => $self->{settings}->prefix)) {
        my $name = $self->own_name($view->{name}) // next;
        push @volumes, _disk($name, $view);
    }

    return @volumes;
}

sub snapshots ($self, $name) {
    my @views = $self->{api}->list("$self->{path}/snapshots", volume => $self->_full_name($name));
    return map { _disk(disk_name($name, $_->{name}), $_) } @views;
}

# Removes the prefix from `VOLUME` or `VOLUME@SNAPSHOT`. Returns undef unless it is one of this cluster's disks.
sub own_name ($self, $full_name) {
    my $prefix = $self->{settings}->prefix;
    my ($name, $snapshot) = $full_name =~ /\A\Q$prefix\E([^@]+)(?:@(.+))?\z/;

    return defined $name && is_disk_name($name) ? disk_name($name, $snapshot) : undef;
}

sub create ($self, $name, $bytes) {
    return $self->_create_exclusively($name, size_bytes => int $bytes);
}

sub clone ($self, $source, $name) {
    return $self->_create_exclusively($name, source => $self->_full_name($source));
}

sub _create_exclusively ($self, $name, %contents) {
    my $request = random_hex(16);
    my %volume = (%contents, name => $self->_full_name($name), labels => { $REQUEST_LABEL => $request });
    my %body = (%volume, fail_if_exists => JSON::XS::true);
    return if $self->{api}->request(POST => "$self->{path}/volumes", body => \%body, tolerate => 'exists');

    my $existing = $self->{api}->request(GET => $self->_path($name));
    return if ($existing->{labels}{$REQUEST_LABEL} // q{}) eq $request;
    die "disk $name already exists on storage ${\ $self->{settings}->storage}\n";
}

# The WWN keeps a delayed request from deleting a later volume with the same name.
sub delete_volume ($self, $volume) {
    $self->{api}->request(DELETE => $self->_path($volume->{name}) . "?snapshots=true&wwn=$volume->{wwn}");
    return;
}

sub rename_volume ($self, $volume, $name) {
    my %body = (name => $self->_full_name($name), wwn => $volume->{wwn});
    $self->{api}->request(POST => $self->_path($volume->{name}) . '/rename', body => \%body);
    return;
}

sub resize ($self, $name, $bytes) {
    return _disk($name, $self->{api}->request(PATCH => $self->_path($name), body => { size_bytes => int $bytes }));
}

sub create_snapshot ($self, $name, $snapshot) {
    my $full_name = disk_name($name, $snapshot);

    # The pool would take the request for a repetition, and keep the older contents.
    die "snapshot $full_name already exists\n" if $self->find($full_name);

    my %body = (name => "$snapshot", volumes => [$self->_full_name($name)]);
    $self->{api}->request(POST => "$self->{path}/snapshots", body => \%body);
    return;
}

sub delete_snapshot ($self, $name) {
    $self->{api}->request(DELETE => $self->_path($name));
    return;
}

sub roll_back ($self, $name, $snapshot) {
    my %body = (snapshot => "$snapshot", restore_size => JSON::XS::true);
    $self->{api}->request(POST => $self->_path($name) . '/rollback', body => \%body);
    return;
}

# Returns the disk with its new mapping. A snapshot's mappings are always read-only.
sub map_to ($self, $name, $host, $is_read_only) {
    my $body = $name =~ /@/ ? {} : { read_only => $is_read_only ? JSON::XS::true : JSON::XS::false };
    return _disk($name, $self->{api}->request(PUT => $self->_path($name) . "/mappings/$host", body => $body));
}

sub unmap_from ($self, $name, $host) {
    $self->{api}->request(DELETE => $self->_path($name) . "/mappings/$host", tolerate => 'not_found');
    return;
}

# Returns the `luns` that an initiator has lost, and the `sequence` that releases them.
sub stale_luns ($self, $initiator) {
    my @lists = $self->{api}->list("$self->{path}/stale-luns", search => $initiator);
    return (first { $_->{initiator} eq $initiator } @lists) // { luns => [] };
}

sub release_luns ($self, $initiator, $sequence, @luns) {

    # The API limits the size of a request.
    while (my @batch = splice @luns, 0, 500) {
        my %body = (initiator => $initiator, sequence => int $sequence, luns => [map { int } @batch]);
        $self->{api}->request(POST => "$self->{path}/stale-luns/release", body => \%body);
    }

    return;
}

sub _full_name ($self, $name) {
    return $self->{settings}->prefix . $name;
}

sub _path ($self, $name) {
    return "$self->{path}/volumes/" . $self->_full_name($name) =~ s{@}{/snapshots/}r;
}

# Validates a volume or snapshot from the API, because its fields end up in paths and command lines.
sub _disk ($name, $view) {
    my %mappings;

    for my $mapping (@{ $view->{mappings} }) {
        my $host = checked('host name', $mapping->{host}, qr/[\w.-]+/a, 'letters, digits and ._-');
        $mappings{$host} = {
            lun => _number($mapping->{lun}),
            is_read_only => !!$mapping->{read_only},
            is_connected => any { $_ eq $host } @{ $view->{connected} // [] },
        };
    }

    return {
        name => $name,
        wwn => checked('WWN', $view->{wwn}, qr/[0-9a-f]{32}/, '32 hexadecimal digits'),
        size => _number($view->{size_bytes}),
        used => _number($view->{used_bytes}),
        created => _number($view->{created}),
        mappings => \%mappings,
    };
}

sub _target_and_portals ($view) {
    return (
        target => checked('target name', $view->{target}, qr/[a-z][\w.:-]+/ai, 'an iSCSI name'),
        portals => [map { Plinth::Proxmox::Settings::checked_portal($_) } @{ $view->{portals} }],
    );
}

sub _subsystem ($view) {
    return {
        subsystem => checked('subsystem name', $view->{subsystem}, qr/nqn[.][\w.:-]+/a, 'an NQN'),
        portals => [map { Plinth::Proxmox::Settings::checked_portal($_) } @{ $view->{portals} }],
    };
}

sub _number ($value) {
    return int checked('number from the API', $value, qr/[0-9]+/, 'digits');
}

1;
