# Requests to Plinth's REST API, which are repeated while a pool fails over.
#
# curl sends them, because its process can be killed at a deadline even during a DNS lookup.
package Plinth::Proxmox::Api;

use v5.36;

use JSON::XS;
use List::Util qw(any max min pairmap);
use POSIX qw(ceil);

use Plinth::Proxmox::Clock qw(now pause);
use Plinth::Proxmox::Command;

# Proxmox VE aborts a task that holds the storage's cluster lock for 60 s.
my $DEFAULT_TIMEOUT = 45;
my $CONNECT_TIMEOUT = 5;
my $RETRY_DELAY = 1;

# curl's exit codes for an invalid certificate and an unreadable CA file, and the code of a missing curl.
my %IS_PERMANENT_EXIT = map { $_ => 1 } 60, 77, 127;
my %IS_TRANSIENT_STATUS = map { $_ => 1 } 408, 429, 502, 503, 504;

my $JSON = JSON::XS->new->utf8->canonical;

# The URL that last answered for each storage.
my %preferred_url;

# `timeout` limits each request with its retries. With `once`, a request is sent at most once to each URL.
sub new ($class, $settings, %options) {
    return bless { timeout => $DEFAULT_TIMEOUT, %options, settings => $settings }, $class;
}

# Returns the reply, or undef for an error of the kind `tolerate`. The request must be safe to repeat.
sub request ($self, $method, $path, %options) {
    my $reply = $self->_send_until_answered($method, $path, $options{body});
    return $reply->{body} if $reply->{status} == 200;

    my $kind = $reply->{body}{kind} // q{};
    return undef if $options{tolerate} && $kind eq $options{tolerate};
    die $self->_failure($method, $path, _describe($reply));
}

# Returns the items of all pages.
sub list ($self, $path, %query) {
    my @items;

    do {
        my $parameters = join q{&},
            pairmap { "$a=" . _escape($b) } %query{ grep { defined $query{$_} } sort keys %query };
        my $page = $self->request(GET => "$path?$parameters");

        push @items, @{ $page->{items} };
        $query{after} = $page->{next};
    } while (defined $query{after});

    return @items;
}

sub _escape ($text) {
    return $text =~ s/([^\w.-])/sprintf '%%%02X', ord $1/ager;
}

sub _send_until_answered ($self, $method, $path, $body) {
    my $storage = $self->{settings}->storage;
    my $preferred = $preferred_url{$storage} // q{};
    my @urls = sort { ($b eq $preferred) <=> ($a eq $preferred) } $self->{settings}->urls;
    my $deadline = now() + $self->{timeout};
    my %errors;

    while (now() < $deadline) {
        for my $url (@urls) {
            my $remaining = $deadline - now();
            last if $remaining <= 0;

            my $reply = $self->_send($method, "$url/api/v1/$path", $body, $remaining);
            if ($reply->{body} && !$IS_TRANSIENT_STATUS{ $reply->{status} }) {
                $preferred_url{$storage} = $url;
                return $reply;
            }

            $errors{$url} = { text => "$url: " . _describe($reply), is_transient => _is_transient($reply) };
        }

        last if $self->{once} || !any { $_->{is_transient} } values %errors;
        pause($RETRY_DELAY);
    }

    die $self->_failure($method, $path, join '; ', map { $_->{text} } grep { defined } @errors{@urls});
}

# Returns curl's exit `code` and `errors`, the HTTP `status`, and the `body` if it is a JSON object.
sub _send ($self, $method, $url, $body, $timeout) {
    my $settings = $self->{settings};
    my @options = (url => $url, request => $method, header => 'Authorization: Bearer ' . $settings->token);
    push @options, cacert => $settings->ca_file if $settings->ca_file;
    push @options, json => $JSON->encode($body) if $body;

    # An address that is down must leave time for the others.
    my $url_count = () = $settings->urls;
    my $connect_timeout = min($CONNECT_TIMEOUT, $self->{timeout} / $url_count);

    # A request that a live server still works on is never repeated, because it could take effect after later ones.
    # Keepalive probes find a server that has died.
    my @command = (
        qw(curl --disable --silent --show-error --globoff --keepalive-time 2 --config -),
        '--write-out' => '\n%{http_code}',
        '--connect-timeout' => sprintf('%.1f', $connect_timeout),
        '--max-time' => sprintf('%.1f', max($timeout, 0.1)),
    );
    my $config = join q{}, pairmap { sprintf qq{%s = "%s"\n}, $a, $b =~ s/(["\\])/\\$1/gr } @options;
    my $result = Plinth::Proxmox::Command::run(\@command, input => $config, timeout => ceil($timeout) + 1);
    return $result if $result->{code};

    my ($text, $status) = $result->{output} =~ /\A(.*)\n([0-9]{3})\z/s;
    return { code => 0, status => $status, body => _decode($text) };
}

sub _decode ($text) {
    return $text =~ /\A\s*[{]/ ? $JSON->decode($text) : undef;
}

sub _is_transient ($reply) {
    return $reply->{code} ? !$IS_PERMANENT_EXIT{ $reply->{code} } : $IS_TRANSIENT_STATUS{ $reply->{status} };
}

sub _describe ($reply) {
    return $reply->{errors} =~ s/\n.*//sr if $reply->{code};

    my $message = $reply->{body} && $reply->{body}{message};
    return ($message // "the reply is not from Plinth's API") . " (HTTP $reply->{status})";
}

sub _failure ($self, $method, $path, $reason) {
    return "storage ${\ $self->{settings}->storage}: $method $path failed: $reason\n";
}

1;
