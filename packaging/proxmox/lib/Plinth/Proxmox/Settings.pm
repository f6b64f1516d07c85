# A storage's validated configuration, and its API token.
package Plinth::Proxmox::Settings;

use v5.36;

use Plinth::Proxmox::Files qw(read_file remove_file system_path write_file);
use Plinth::Proxmox::Names qw(checked);
use Plinth::Proxmox::Transport;

my $ADDRESS = qr/[A-Za-z0-9][A-Za-z0-9.-]*|\[[0-9A-Fa-f:.]+\]/;
my $LOOPBACK = qr/localhost|127[.]0[.]0[.]1/;

# The token must not cross a network unencrypted.
my $URL = qr{(?:https://$ADDRESS|http://$LOOPBACK)(?::[0-9]+)?};

# The options in storage.cfg that this class reads.
sub option_names () {
    return qw(plinth-api plinth-pool plinth-prefix plinth-ca-file plinth-portals plinth-transport);
}

sub new ($class, $storage, $config) {
    my @urls = map { s{/\z}{}r } split /,/, $config->{'plinth-api'} // q{};
    my @portals = split /,/, $config->{'plinth-portals'} // q{};
    my $ca_file = $config->{'plinth-ca-file'};
    die "plinth-api is empty: expected a URL such as https://10.0.0.5:8443\n" if !@urls;

    # A prefix contains no dash, so that one cluster's names cannot start with another cluster's `PREFIX-`.
    return bless {
        storage => checked('storage ID', $storage, qr/[A-Za-z][\w.-]*/a, 'letters, digits and ._-'),
        urls => [map { checked('plinth-api', $_, $URL, 'a URL such as https://10.0.0.5:8443') } @urls],
        pool => checked('plinth-pool', $config->{'plinth-pool'}, qr/[a-z][a-z0-9-]*/, "a pool's name"),
        prefix => checked(
            'plinth-prefix', $config->{'plinth-prefix'},
            qr/[a-z0-9]{1,8}/, '1 to 8 lowercase letters or digits'
        ),
        ca_file => $ca_file && checked('plinth-ca-file', $ca_file, qr{/[[:print:]]+}a, 'an absolute path'),
        portals => [map { checked_portal($_) } @portals],
        transport => Plinth::Proxmox::Transport->named($config->{'plinth-transport'} // 'iscsi'),
    }, $class;
}

sub checked_portal ($portal) {
    return checked('portal', $portal, qr/(?:$ADDRESS):[0-9]+/, 'an address and a port, such as 10.0.0.5:3260');
}

sub storage ($self) { return $self->{storage} }
sub urls ($self) { return @{ $self->{urls} } }
sub pool ($self) { return $self->{pool} }
sub ca_file ($self) { return $self->{ca_file} }
sub portals ($self) { return @{ $self->{portals} } }

# The transport of the disks that are not active yet.
sub transport ($self) { return $self->{transport} }

# The start of the names of this cluster's volumes and hosts.
sub prefix ($self) { return "$self->{prefix}-" }

sub token ($self) {
    $self->{token} //= read_file($self->_token_file)
        // die "storage $self->{storage} has no API token; set it with `pvesm set $self->{storage} --password`\n";

    return $self->{token};
}

# Uses a token without storing it.
sub use_token ($self, $token) {
    ($self->{token}) = ($token // q{}) =~ /\A\s*([[:graph:]]+)\s*\z/a
        or die "expected an API token from `plinth token create` as the password\n";
    return;
}

sub store_token ($self) {
    return write_file($self->_token_file, $self->token . "\n");
}

sub remove_token ($self) {
    return remove_file($self->_token_file);
}

sub _token_file ($self) {
    return system_path("/etc/pve/priv/storage/$self->{storage}.pw");
}

1;
