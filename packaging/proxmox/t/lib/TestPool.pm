# A real plinthd with the pool `tank`, on two loopback portals. PLINTH_BINARY is the program's absolute path.
package TestPool;

use v5.36;

use File::Temp qw(tempdir);
use JSON::XS qw(decode_json);

use Plinth::Proxmox::Files qw(read_file);

my $START_POLLS = 1200;

sub new ($class) {
    my ($program) = ($ENV{PLINTH_BINARY} // q{}) =~ m{\A(/.+)\z} or die "set PLINTH_BINARY to the path of plinth\n";
    die "$program does not exist; build it first\n" if !-x $program;

    my $self = bless { program => $program, root => tempdir(CLEANUP => 1), owner => $$ }, $class;
    my @daemon = qw(plinthd --foreground --web 127.0.0.1:0 --iscsi);

    $self->{pid} = fork // die "cannot fork: $!\n";
    if (!$self->{pid}) {
        open STDERR, '>', "$self->{root}/log" or die "cannot create the log: $!\n";
        $self->_exec(@daemon, 'portal=127.0.0.1:0,portal=127.0.0.2:0');
    }

    ($self->{url}) = $self->_wait_for_web->{url} =~ /(.+)/;

    open my $disk, '>', "$self->{root}/disk" or die "cannot create the disk: $!\n";
    truncate $disk, 256 << 20 or die "cannot size the disk: $!\n";
    close $disk;

    $self->run(qw(pool create tank --disk), "$self->{root}/disk");
    return $self;
}

sub url ($self) { return $self->{url} }

# Runs `plinth`, and returns its JSON output.
sub run ($self, @arguments) {
    return $self->_try(@arguments) // die "plinth @arguments failed: " . read_file("$self->{root}/errors") . "\n";
}

sub token ($self, $name, @options) {
    return $self->run(qw(token create), $name, '--pool', 'tank', @options)->{secret};
}

sub _wait_for_web ($self) {
    for (1 .. $START_POLLS) {
        my $web = $self->_try('web');
        return $web if $web && $web->{url};
        select undef, undef, undef, 0.1;    ## no critic (ProhibitSleepViaSelect) Tests replace Time::HiRes::sleep.
    }

    die 'plinthd did not start: ' . read_file("$self->{root}/log") . "\n";
}

sub _try ($self, @arguments) {
    my $pid = open(my $output, q{-|}) // die "cannot fork: $!\n";
    if (!$pid) {
        open STDERR, '>', "$self->{root}/errors" or die "cannot create a file: $!\n";
        $self->_exec(@arguments, '--json');
    }

    my $text = do { local $/ = undef; <$output> };
    return close $output ? decode_json($text) : undef;
}

sub _exec ($self, @arguments) {
    local %ENV = (PATH => '/usr/sbin:/usr/bin:/sbin:/bin', PLINTH_ROOT => $self->{root});
    exec $self->{program}, map { /(.*)/s } @arguments or die "cannot run $self->{program}: $!\n";
}

sub stop ($self) {
    return if $$ != $self->{owner} || !$self->{pid};

    local $? = 0;
    kill 'KILL', $self->{pid};
    waitpid delete $self->{pid}, 0;
    return;
}

1;
