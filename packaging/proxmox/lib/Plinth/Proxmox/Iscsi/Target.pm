# This node's open-iscsi sessions to a pool's target, and their SCSI devices.
package Plinth::Proxmox::Iscsi::Target;

use v5.36;

use parent 'Plinth::Proxmox::Target';

use Cwd qw(realpath);
use List::Util qw(pairs);

use Plinth::Proxmox::Command;
use Plinth::Proxmox::Files qw(entries random_hex read_file system_path write_file);
use Plinth::Proxmox::Iscsi::Device;

my $INITIATOR_FILE = '/etc/iscsi/initiatorname.iscsi';
my $EXIT_SESSION_EXISTS = 15;
my $EXIT_NO_RECORD = 21;

# The kernel's numbers for LUNs above 255 include this bit (SAM-5 4.7.7).
my $FLAT_SPACE_ADDRESSING = 0x4000;

# Debian 12 and Debian 13 store their node records in different places.
my @RECORD_DIRECTORIES = qw(/etc/iscsi /var/lib/iscsi);

my @RECORD_SETTINGS = (
    'node.startup' => 'manual',

    # An automatic scan would bring back disks that are mapped but not in use here.
    'node.session.scan' => 'manual',
    'node.session.initial_login_retry_max' => 1,
);

sub of_pool ($class, $pool) {
    my $view = $pool->describe;
    my @selected = $pool->settings->portals;

    return $class->new($view->{target}, @selected ? @selected : @{ $view->{portals} });
}

sub initiator_file ($class) { return $INITIATOR_FILE }
sub status_command ($class) { return 'iscsiadm -m session -P 1' }
sub secret_extension ($class) { return 'chap' }

sub initiator ($class) {
    my $text = read_file(system_path($INITIATOR_FILE)) // q{};
    my @names = $text =~ /^\s*InitiatorName\s*=\s*([\w.:-]+)\s*$/amg;
    die "$INITIATOR_FILE has no InitiatorName; run `systemctl start iscsid` to generate one\n" if !@names;

    return lc $names[-1];
}

sub new_secret ($class) {
    return random_hex(16);
}

sub secret_syntax ($class) {
    return (qr/[[:alnum:]]{12,255}/a, '12 to 255 letters and digits');
}

# Dies unless multipathd runs, because nothing else would restore a path after a failover.
sub check_node ($class, $host) {
    my $result = Plinth::Proxmox::Command::run([qw(multipathd show daemon)]);
    die "multipathd does not answer; run `systemctl enable --now multipathd`\n" if $result->{code};
    return;
}

sub device ($self, $wwn) {
    return Plinth::Proxmox::Iscsi::Device->new($self, $wwn);
}

# Returns each session's `portal`, SCSI `host`, sysfs `directory`, and whether it `is_up`.
sub sessions ($self) {
    my $class = system_path('/sys/class/iscsi_session');
    my @sessions;

    for my $session (entries($class, qr/session[0-9]+/)) {
        next if lc(read_file("$class/$session/targetname") // q{}) ne lc $self->{name};

        my ($host) = (realpath("$class/$session/device") // q{}) =~ m{/(host[0-9]+)/} or next;
        my $is_up = (read_file("$class/$session/state") // q{}) eq 'LOGGED_IN';
        push @sessions,
            {
            portal => $self->_portal($session),
            host => $host,
            directory => "$class/$session/device",
            is_up => $is_up
            };
    }

    return @sessions;
}

sub _portal ($self, $session) {
    my $connection = system_path('/sys/class/iscsi_connection/') . $session =~ s/session(.+)/connection$1:0/r;
    my $address = read_file("$connection/persistent_address") // q{};
    my $port = read_file("$connection/persistent_port") // q{};

    return $self->format_portal($address, $port);
}

# Logs in to each reachable portal. Returns an error for each portal that it cannot use.
sub log_in ($self, $host) {
    my %session_of = map { $_->{portal} => $_ } $self->sessions;
    my ($reachable, @errors) = $self->probe_portals;

    # iscsid reconnects existing sessions by itself, but only if the pool still has their secret.
    my $credentials = @$reachable ? $host->publish_credentials : undef;

    for my $portal (grep { !$session_of{$_} } @$reachable) {
        $self->_write_record($portal, $credentials);

        my $result = Plinth::Proxmox::Command::run($self->_iscsiadm($portal, '--login'), timeout => 60);
        next if $result->{code} == 0 || $result->{code} == $EXIT_SESSION_EXISTS;
        push @errors, "the login to $portal failed: " . join q{ }, split q{ }, $result->{errors};
    }

    return @errors;
}

sub _iscsiadm ($self, $portal, @arguments) {
    return ['iscsiadm', '--mode', 'node', '--targetname', $self->{name}, '--portal', $portal, @arguments];
}

# Runs before each login, because any discovery on this node resets the record.
sub _write_record ($self, $portal, $credentials) {
    if (Plinth::Proxmox::Command::run($self->_iscsiadm($portal))->{code} == $EXIT_NO_RECORD) {
        Plinth::Proxmox::Command::check($self->_iscsiadm($portal, '--op', 'new'));
    }
    return if !$credentials;

    # iscsiadm accepts a secret only on its command line, so it gets a placeholder.
    my $placeholder = 'placeholder' . random_hex(8);
    my @settings = (
        @RECORD_SETTINGS,
        'node.session.auth.authmethod' => 'CHAP',
        'node.session.auth.username' => $credentials->{user},
        'node.session.auth.password' => $placeholder,
    );
    my @arguments = map { ('--name', $_->key, '--value', $_->value) } pairs @settings;
    Plinth::Proxmox::Command::check($self->_iscsiadm($portal, '--op', 'update', @arguments));

    $self->_replace_in_records($placeholder, $credentials->{secret})
        or die "cannot store the CHAP secret: found no record for $self->{name} in @RECORD_DIRECTORIES\n";
    return;
}

# Returns the number of changed records. Each portal has a file, or a directory with a file for each interface.
sub _replace_in_records ($self, $old, $new) {
    my $count = 0;

    for my $database (map { system_path($_) } @RECORD_DIRECTORIES) {
        my $directory = "$database/nodes/$self->{name}";
        my $temporary = "$database/plinth-proxmox.$$.tmp";

        for my $portal (map { "$directory/$_" } entries($directory)) {
            for my $record (-d $portal ? map { "$portal/$_" } entries($portal) : $portal) {
                my $text = read_file($record) // next;
                next if $text !~ s/\Q$old\E/$new/;

                write_file($record, "$text\n", $temporary);
                $count++;
            }
        }
    }

    return $count;
}

# Returns each device's `lun`, `wwn`, sysfs `directory`, SCSI `host`, and the `name` and `size` of its block device.
# All but the LUN are as of the last scan. The WWN and the name are empty if that scan did not finish.
sub devices ($self) {
    my @devices;

    for my $session ($self->sessions) {
        for my $target (map { "$session->{directory}/$_" } entries($session->{directory}, qr/target[0-9:]+/)) {
            push @devices, map { _device("$target/$_", $session) } entries($target, qr/[0-9:]+/);
        }
    }

    return grep { $_->{lun} != 0 } @devices;
}

sub _device ($directory, $session) {
    my ($number) = $directory =~ /:([0-9]+)\z/;
    my ($name) = entries("$directory/block", qr/sd[a-z]+/);
    my ($wwn) = $name ? (read_file("$directory/wwid") // q{}) =~ /\Anaa[.]([0-9a-f]{32})\z/ : ();
    my $sectors = $name ? read_file("$directory/block/$name/size") : undef;

    return {
        directory => $directory,
        host => $session->{host},
        is_up => $session->{is_up},
        lun => $number & ~$FLAT_SPACE_ADDRESSING,
        name => $name // q{},
        wwn => $wwn // q{},
        size => 512 * ($sectors // 0),
    };
}

# Looks for one LUN on each working session that does not have it yet.
sub scan ($self, $lun) {
    my %has_lun = map { $_->{host} => 1 } grep { $_->{lun} == $lun } $self->devices;
    my $number = $lun > 255 ? $lun | $FLAT_SPACE_ADDRESSING : $lun;

    for my $session (grep { $_->{is_up} && !$has_lun{ $_->{host} } } $self->sessions) {
        _write_attribute(system_path("/sys/class/scsi_host/$session->{host}/scan"), "0 0 $number");
    }

    return;
}

# The kernel keeps the paths under LUNs that are no longer mapped, until their device is removed.
sub drop_luns ($self, @) {
    return;
}

sub reread_size ($self, $device) {
    return _write_attribute("$device->{directory}/rescan", 1);
}

sub remove_device ($self, $device) {
    my @holders = $device->{name} ? entries("$device->{directory}/block/$device->{name}/holders") : ();
    die "cannot remove /dev/$device->{name}: it is in use by @holders\n" if @holders;

    return _write_attribute("$device->{directory}/delete", 1);
}

# Another process writes, because the kernel blocks the write for as long as the target does not answer.
sub _write_attribute ($path, $value) {
    Plinth::Proxmox::Command::check(['tee', $path], input => "$value\n");
    return;
}

1;
