# Proxmox VE's storage interface for Plinth's pools. Each disk is a volume.
#
# Proxmox VE fixes the order of each method's arguments, and adds arguments in new versions.
package PVE::Storage::Custom::PlinthPlugin;

use v5.36;

use parent 'PVE::Storage::Plugin';

use List::Util qw(any min);

use Plinth::Proxmox::Cluster;
use Plinth::Proxmox::Links;
use Plinth::Proxmox::Maintenance;
use Plinth::Proxmox::Names qw(disk_name parse_disk_name);
use Plinth::Proxmox::Settings;
use Plinth::Proxmox::Storage;
use Plinth::Proxmox::Stream;
use Plinth::Proxmox::Transport;

my $API_VERSION_MAX = 15;
my $STATUS_TIMEOUT = 5;

# The configuration's cluster lock expires after 60 s.
my $SETUP_REQUEST_TIMEOUT = 10;
my $STREAM_FORMAT = 'raw+size';

# The features of a guest's disk, of a template's disk, and of a snapshot.
my %FEATURES = (
    disk => [qw(copy rename snapshot sparseinit template)],
    template => [qw(clone copy sparseinit)],
    snapshot => [qw(clone copy)],
);

# Proxmox VE then treats the storage as shared even if storage.cfg does not say so.
push @PVE::Storage::Plugin::SHARED_STORAGE, type();

sub _settings ($id, $config) {
    return Plinth::Proxmox::Settings->new($id, $config);
}

sub _storage ($id, $config, %options) {
    return Plinth::Proxmox::Storage->new(_settings($id, $config), %options);
}

# Configuration

sub api (@) {
    my $host_version = PVE::Storage->can('APIVER');
    return min($API_VERSION_MAX, $host_version ? $host_version->() : ());
}

sub type (@) {
    return 'plinth';
}

sub plugindata (@) {
    return {
        content => [{ images => 1, rootdir => 1 }, { images => 1 }],
        format => [{ raw => 1 }, 'raw'],
        'sensitive-properties' => { password => 1 },
    };
}

sub properties (@) {
    my %descriptions = (
        'plinth-api' => "URLs of Plinth's API, separated by commas, such as https://10.0.0.5:8443.",
        'plinth-ca-file' => "File with the certificate authority of Plinth's API. Every node must have it.",
        'plinth-pool' => 'Pool that stores the disks.',
        'plinth-portals' =>
            "iSCSI portals to use, as ADDRESS:PORT and separated by commas. The default is all of the pool's.",
        'plinth-prefix' => "Start of the names of this cluster's volumes and hosts. Each cluster needs its own.",
    );
    my %properties = map { $_ => { type => 'string', description => $descriptions{$_} } } keys %descriptions;

    # All plugins share one set of names, and the GlusterFS plugin has `transport`.
    $properties{'plinth-transport'} = {
        type => 'string',
        enum => [Plinth::Proxmox::Transport::names()],
        default => 'iscsi',
        description => 'Protocol for the disks: iSCSI or NVMe/TCP. A disk that is active keeps its protocol.',
    };
    return \%properties;
}

# The token is the `password`, because pvesm prompts for that option, and all versions keep it out of storage.cfg.
sub options (@) {
    my @optional =
        qw(plinth-ca-file plinth-portals plinth-transport password bwlimit content disable format nodes shared);

    return {
        'plinth-api' => {},
        'plinth-pool' => { fixed => 1 },
        'plinth-prefix' => { fixed => 1 },
        map { $_ => { optional => 1 } } @optional,
    };
}

sub on_add_hook ($class, $id, $config, %sensitive) {
    _check_shared($config);
    $config->{shared} = 1;

    my $settings = _settings($id, $config);
    $settings->use_token($sensitive{password});

    _check_no_alias($settings);
    Plinth::Proxmox::Storage->new($settings, timeout => $SETUP_REQUEST_TIMEOUT)->check_setup(1);
    $settings->store_token;
    return;
}

# Proxmox VE 8 passes only the changes.
sub on_update_hook ($class, $id, $changes, %sensitive) {
    my $config = PVE::Storage::config()->{ids}{$id};
    return $class->on_update_hook_full($id, $config, $changes, [], \%sensitive);
}

sub on_update_hook_full ($class, $id, $config, $changes, $deleted, $sensitive, @) {
    _check_shared($changes);

    # Other changes, such as disabling the storage, must work while the pool is down.
    my $has_token = exists $sensitive->{password};
    return if !$has_token && !any { /\Aplinth-/ } keys %$changes, @{ $deleted // [] };

    my %updated = (%$config, %$changes);
    delete @updated{ @{ $deleted // [] } };

    my $settings = _settings($id, \%updated);
    $settings->use_token($sensitive->{password}) if $has_token;

    _check_no_alias($settings) if exists $changes->{'plinth-api'};
    my $storage = Plinth::Proxmox::Storage->new($settings, timeout => $SETUP_REQUEST_TIMEOUT);
    $storage->check_setup(0);
    $storage->report_other_transport if any { $_ eq 'plinth-transport' } keys %$changes, @{ $deleted // [] };
    $settings->store_token if $has_token;
    return;
}

sub on_delete_hook ($class, $id, $config, @) {
    _settings($id, $config)->remove_token;
    return;
}

# With two storages for the same disks, Proxmox VE would delete a disk in use as another storage's unreferenced one.
sub _check_no_alias ($settings) {
    my $configs = PVE::Storage::config()->{ids};

    for my $id (grep { $_ ne $settings->storage && $configs->{$_}{type} eq type() } sort keys %$configs) {
        my $other = _settings($id, $configs->{$id});
        next if $other->pool ne $settings->pool || $other->prefix ne $settings->prefix;

        die "storage $id already uses this pool and prefix\n" if _target_name($other) eq _target_name($settings);
    }

    return;
}

# This identifies a pool, which can have many URLs, and the same name as a pool of another SAN.
sub _target_name ($settings) {
    return Plinth::Proxmox::Storage->new($settings, timeout => $SETUP_REQUEST_TIMEOUT)->pool->describe->{target};
}

sub _check_shared ($config) {
    die "a Plinth storage is always shared\n" if !($config->{shared} // 1);
    return;
}

# The storage

# Proxmox VE calls this before every status call. A node logs in when it activates its first disk.
sub activate_storage (@) {
    return 1;
}

sub deactivate_storage (@) {
    return 1;
}

sub status ($class, $id, $config, @) {
    my $pool = _storage($id, $config, once => 1, timeout => $STATUS_TIMEOUT)->pool;
    my $view = $pool->describe;
    Plinth::Proxmox::Maintenance::start_if_due($pool->settings, $config, Plinth::Proxmox::Cluster::this_node());

    return (@$view{qw(total free used)}, 1);
}

sub list_images ($class, $id, $config, $guest = undef, $wanted = undef, @) {
    my @images;

    for my $volume (_storage($id, $config)->pool->volumes) {
        my $owner = parse_disk_name($volume->{name})->{guest};
        my $volid = "$id:$volume->{name}";
        next if $wanted ? !any { $_ eq $volid } @$wanted : defined $guest && $guest ne $owner;

        push @images,
            { volid => $volid, vmid => $owner, format => 'raw', ctime => $volume->{created}, %$volume{qw(size used)} };
    }

    return \@images;
}

# Names and paths

# A linked clone's name does not include its template, because either can be deleted without the other.
sub parse_volname ($class, $name, @) {
    my $disk = parse_disk_name($name);
    return ('images', $disk->{name}, $disk->{guest}, undef, undef, $disk->{is_template}, 'raw');
}

sub path ($class, $config, $name, $id, $snapshot = undef, @) {
    my $path = Plinth::Proxmox::Links->new(_settings($id, $config))->path(disk_name($name, $snapshot));
    return wantarray ? ($path, parse_disk_name($name)->{guest}, 'images') : $path;
}

sub qemu_blockdev_options ($class, $config, $id, $name, $machine_version = undef, $options = undef, @) {
    my $path = $class->path($config, $name, $id, $options && $options->{'snapshot-name'});
    return { driver => 'host_device', filename => $path };
}

sub volume_has_feature ($class, $config, $feature, $id, $name, $snapshot = undef, @) {
    my $kind = parse_disk_name($name)->{is_template} ? 'template' : 'disk';
    return (any { $_ eq $feature } @{ $FEATURES{ length $snapshot ? 'snapshot' : $kind } }) ? 1 : undef;
}

sub _free_name ($class, $id, $config, $guest) {
    return disk_name($class->find_free_diskname($id, $config, $guest, 'raw'));
}

sub _template_name ($name) {
    return $name =~ s/\Avm-/base-/r;
}

# Disks

sub alloc_image ($class, $id, $config, $guest, $format, $name, $kib, @) {
    die "unsupported format \"$format\": a Plinth storage has only raw disks\n" if $format ne 'raw';

    my $disk = parse_disk_name($name || $class->_free_name($id, $config, $guest));
    die "invalid disk name \"$name\": expected vm-$guest-*\n" if $disk->{guest} ne $guest || $disk->{is_template};

    _storage($id, $config)->pool->create($disk->{name}, $kib * 1024);
    return $disk->{name};
}

sub free_image ($class, $id, $config, $name, @) {
    _storage($id, $config)->delete_volume(disk_name($name));
    return undef;
}

sub clone_image ($class, $config, $id, $name, $guest, $snapshot = undef, @) {
    die "cannot make a linked clone of $name: expected a template or a snapshot\n"
        if !$class->volume_has_feature($config, 'clone', $id, $name, $snapshot);

    my $clone = $class->_free_name($id, $config, $guest);
    _storage($id, $config)->pool->clone(disk_name($name, $snapshot), $clone);
    return $clone;
}

sub create_base ($class, $id, $config, $name, @) {
    my $disk = parse_disk_name($name);
    die "disk $name is already a template\n" if $disk->{is_template};

    _storage($id, $config)->rename_volume($disk->{name}, _template_name($disk->{name}));
    return _template_name($disk->{name});
}

sub rename_volume ($class, $config, $id, $name, $guest, $new_name = undef, @) {
    my $target = disk_name($new_name || $class->_free_name($id, $config, $guest));
    _storage($id, $config)->rename_volume(disk_name($name), $target);
    return "$id:$target";
}

sub volume_size_info ($class, $config, $id, $name, $timeout = undef, @) {
    my $volume = _storage($id, $config, $timeout ? (timeout => $timeout) : ())->pool->get(disk_name($name));
    return wantarray ? ($volume->{size}, 'raw', $volume->{used}, undef, $volume->{created}) : $volume->{size};
}

sub volume_resize ($class, $config, $id, $name, $bytes, $is_running = undef, $snapshot = undef, @) {
    die "cannot resize snapshot $snapshot of $name: snapshots are read-only\n" if length $snapshot;
    return _storage($id, $config)->resize(disk_name($name), $bytes);
}

sub activate_volume ($class, $id, $config, $name, $snapshot = undef, @) {
    _storage($id, $config)->activate(disk_name($name, $snapshot));
    return 1;
}

sub deactivate_volume ($class, $id, $config, $name, $snapshot = undef, @) {
    _storage($id, $config)->deactivate(disk_name($name, $snapshot));
    return 1;
}

# Containers and TPMs open the returned path, sometimes without an earlier activation.
sub map_volume ($class, $id, $config, $name, $snapshot = undef, @) {
    $class->activate_volume($id, $config, $name, $snapshot);
    return scalar $class->path($config, $name, $id, $snapshot);
}

# Snapshots

sub volume_snapshot ($class, $config, $id, $name, $snapshot, @) {
    return _storage($id, $config)->create_snapshot(disk_name($name), $snapshot);
}

sub volume_snapshot_delete ($class, $config, $id, $name, $snapshot, @) {
    die "expected the name of a snapshot of $name\n" if !length $snapshot;
    return _storage($id, $config)->delete_snapshot(disk_name($name, $snapshot));
}

# Proxmox VE checks all of a guest's disks before it rolls back the first.
sub volume_rollback_is_possible ($class, $config, $id, $name, $snapshot, @) {
    _storage($id, $config)->pool->get(disk_name($name, $snapshot));
    return 1;
}

sub volume_snapshot_rollback ($class, $config, $id, $name, $snapshot, @) {
    return _storage($id, $config)->roll_back(disk_name($name), $snapshot);
}

# A container's file system is mounted on the node, and the pool does not see its cache.
sub volume_snapshot_needs_fsfreeze (@) {
    return 1;
}

# Moving disks between storages

sub volume_export_formats ($class, $config, $id, $name, $snapshot = undef, $base = undef, $with_snapshots = undef, @) {
    return defined $base || $with_snapshots ? () : $STREAM_FORMAT;
}

sub volume_import_formats ($class, @arguments) {
    return $class->volume_export_formats(@arguments);
}

sub _check_stream ($format, $base, $with_snapshots) {
    die "unsupported stream: a Plinth storage transfers whole disks as $STREAM_FORMAT, without their snapshots\n"
        if $format ne $STREAM_FORMAT || defined $base || $with_snapshots;
    return;
}

sub volume_export ($class, $config, $id, $stream, $name, $format, $snapshot, $base, $with_snapshots, @) {
    _check_stream($format, $base, $with_snapshots);
    return _storage($id, $config)->export_disk(disk_name($name, $snapshot), $stream);
}

sub volume_import ($class, $config, $id, $stream, $name, $format, $snapshot, $base, $with_snapshots, $may_rename = 0, @)
{
    _check_stream($format, $base, $with_snapshots);

    my $storage = _storage($id, $config);
    my $disk = parse_disk_name($name);
    my $size = Plinth::Proxmox::Stream::receive_size($stream);

    my $create = sub {
        if ($may_rename && $storage->pool->find($disk->{name})) {
            my $free = $class->_free_name($id, $config, $disk->{guest});
            $disk->{name} = $disk->{is_template} ? _template_name($free) : $free;
        }
        return $storage->pool->create($disk->{name}, $size);
    };
    $class->cluster_lock_storage($id, 1, undef, $create);

    $storage->import_disk($disk->{name}, $size, $stream);
    return "$id:$disk->{name}";
}

1;
