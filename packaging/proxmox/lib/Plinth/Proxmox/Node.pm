# Activates and deactivates a pool's disks on this node.
#
# A kernel addresses a disk only by its LUN. A disk is therefore mapped before its device is created, and its LUN is
# released only after the device is gone. An object of this class uses one transport, and exists only while the node's lock
# for the pool is held.
package Plinth::Proxmox::Node;

use v5.36;

use List::Util qw(any uniq);

use Plinth::Proxmox::Clock qw(pause wait_for);
use Plinth::Proxmox::Files qw(with_lock);
use Plinth::Proxmox::Host;
use Plinth::Proxmox::Links;

my $LOCK_TIMEOUT = 180;
my $LOGIN_TIMEOUT = 45;
my $LOGIN_RETRY_DELAY = 1;

# Calls $action with the node called $name.
sub locked ($class, $pool, $name, $transport, $action) {
    my $settings = $pool->settings;

    my $with_node = sub {
        my $host = Plinth::Proxmox::Host->register($pool, $name, $transport);
        my $target = $transport->target_class->of_pool($pool);
        my $links = Plinth::Proxmox::Links->new($settings);

        return $action->(bless { pool => $pool, host => $host, target => $target, links => $links }, $class);
    };

    return with_lock($settings->pool, $LOCK_TIMEOUT, $with_node);
}

sub activate ($self, $name, $is_read_only) {
    my $disk = $self->{pool}->get($name);
    my $device = $self->_device($disk->{wwn});

    $self->{target}->check_node($self->{host});
    $self->_log_in;

    if (!$self->_mapping($disk) || !$self->_has_only_lun($device, $self->_mapping($disk)->{lun})) {

        # Another node may have changed the disk since this node lost it, so an old user must not get it back.
        $self->_discard($disk->{wwn})
            or die "cannot activate $name: a process on this node still has it open from an earlier activation\n";
        $self->_release_stale_luns;

        # With NVMe, the device appears as soon as the disk is mapped.
        $device->mark;
        $disk = $self->{pool}->map_to($name, $self->{host}->name, $is_read_only);
    }

    my $lun = $self->_mapping($disk)->{lun};
    $self->_clear_lun($disk, $lun);
    $device->attach($lun, $disk->{size});
    $self->{links}->create($name, $device->stable_path);
    return;
}

# Does nothing if the disk is not active. Dies if it is in use, or if its writes cannot be flushed.
#
# With `is_obsolete`, it does not flush. Otherwise, writes that failed in a full pool would keep you from freeing space.
sub deactivate ($self, $name, %options) {
    my $disk = $self->{pool}->find($name);

    if ($disk && $self->_mapping($disk)) {
        my $device = $self->_device($disk->{wwn});
        $device->is_idle or die "cannot deactivate $name: it is in use on this node\n";
        $device->flush if !$options{is_obsolete} && !$self->_mapping($disk)->{is_read_only};

        $device->remove;
        $self->{links}->remove_all_to($device->stable_path);
        $self->{pool}->unmap_from($name, $self->{host}->name);
    } elsif ($disk) {
        $self->_discard($disk->{wwn}) or die "cannot deactivate $name: it is in use on this node\n";
    }

    $self->_release_stale_luns;

    # With NVMe, the device has existed until now.
    $self->_device($disk->{wwn})->remove if $disk;
    return;
}

# Makes an active disk's device as large as the volume.
sub grow ($self, $disk) {
    my $device = $self->_device($disk->{wwn});
    $device->grow($disk->{size}) if $self->_mapping($disk) && $device->paths;
    return;
}

sub flush ($self, $disk) {
    $self->_device($disk->{wwn})->flush if $self->_mapping($disk);
    return;
}

# Repairs what crashes, network failures and other nodes have left behind.
sub reconcile ($self) {
    $self->_release_stale_luns;

    my %linked = $self->{links}->all($self->{target});
    my %is_mapped = map { $_ => 1 } $self->{host}->mapped_disks;

    # A reboot or an interrupted activation leaves a mapping without a link.
    for my $name (grep { !$linked{$_} } sort keys %is_mapped) {
        my $disk = $self->{pool}->find($name) // next;
        $self->deactivate($name) if $self->_device($disk->{wwn})->is_idle(0);
    }

    # The device of a lost disk can have no stale LUN, because it has no path or someone has released the LUN.
    # A device with paths can also be that of a volume that an administrator has renamed.
    for my $wwn (@linked{ grep { !$is_mapped{$_} } sort keys %linked }) {
        my $device = $self->_device($wwn);
        $self->_discard($wwn, 0) if !$device->paths || $device->is_idle(0);
    }

    return $self->_restore_paths(grep { $is_mapped{$_} } sort keys %linked);
}

sub _restore_paths ($self, @names) {
    return if !@names;
    warn "$_\n" for $self->{target}->log_in($self->{host});

    my %linked = $self->{links}->all($self->{target});
    my $session_count = grep { $_->{is_up} } $self->{target}->sessions;
    my %path_count;
    $path_count{ $_->{wwn} }++ for grep { $_->{is_up} } $self->{target}->devices;

    for my $name (grep { $linked{$_} && ($path_count{ $linked{$_} } // 0) < $session_count } @names) {
        my $disk = $self->{pool}->get($name);
        my $mapping = $self->_mapping($disk) // next;
        $self->{target}->scan($mapping->{lun});
    }

    return;
}

# Waits for one working session, because the pool may be failing over.
sub _log_in ($self) {
    my @errors;
    my $has_session = sub {
        @errors = $self->{target}->log_in($self->{host});
        return 1 if any { $_->{is_up} } $self->{target}->sessions;

        pause($LOGIN_RETRY_DELAY);
        return 0;
    };

    if (!wait_for($LOGIN_TIMEOUT, $has_session)) {
        my $reason = join('; ', @errors) || "no session is up; see `${\ $self->{target}->status_command}`";
        die "cannot log in to pool ${\ $self->{pool}->settings->pool}: $reason\n";
    }

    warn "$_; continuing with the other paths\n" for @errors;
    return;
}

# Removes the devices of other volumes under a LUN. They exist only if someone has released that LUN too early.
sub _clear_lun ($self, $disk, $lun) {
    for my $other (grep { $_->{lun} == $lun && $_->{wwn} ne $disk->{wwn} } $self->{target}->devices) {
        if (!$other->{wwn}) {
            $self->{target}->remove_device($other);
        } elsif (!$self->_discard($other->{wwn}, 0)) {
            $self->{pool}->unmap_from($disk->{name}, $self->{host}->name);
            die "cannot activate $disk->{name}: /dev/$other->{name} of another volume still uses LUN $lun; try again\n";
        }
    }

    return;
}

# Removes the idle devices under stale LUNs, and lets the pool reuse the LUNs that have no device.
sub _release_stale_luns ($self) {
    my $initiator = $self->{host}->initiator;
    my $stale = $self->{pool}->stale_luns($initiator);
    my %is_stale = map { $_ => 1 } @{ $stale->{luns} };
    return if !%is_stale;

    $self->{target}->drop_luns(keys %is_stale);

    my @devices = $self->{target}->devices;
    my @leftovers = grep { $is_stale{ $_->{lun} } } @devices;
    my %is_current = map { $_->{wwn} => 1 } grep { !$is_stale{ $_->{lun} } } @devices;

    $self->{target}->remove_device($_) for grep { !$_->{wwn} } @leftovers;
    for my $wwn (uniq grep { $_ && !$is_current{$_} } map { $_->{wwn} } @leftovers) {
        $self->_discard($wwn, 0)
            or warn "the volume with the WWN $wwn is no longer mapped, but is still open on this node\n";
    }

    delete @is_stale{ map { $_->{lun} } $self->{target}->devices };
    return $self->{pool}->release_luns($initiator, $stale->{sequence}, keys %is_stale);
}

# Removes the device of a disk that this node has lost. Returns false if it is in use.
sub _discard ($self, $wwn, @timeout) {
    my $device = $self->_device($wwn);
    $device->fail_requests;
    return 0 if !$device->is_idle(@timeout);

    $device->remove;
    $self->{links}->remove_all_to($device->stable_path);
    return 1;
}

sub _has_only_lun ($self, $device, $lun) {
    return !any { $_->{lun} != $lun } $device->paths;
}

sub _mapping ($self, $disk) {
    return $disk->{mappings}{ $self->{host}->name };
}

sub _device ($self, $wwn) {
    return $self->{target}->device($wwn);
}

1;
