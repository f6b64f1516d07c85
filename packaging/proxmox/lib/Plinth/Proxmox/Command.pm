# Runs programs with a deadline that holds even if a program is stuck in the kernel.
package Plinth::Proxmox::Command;

use v5.36;

use IO::Select;
use POSIX qw(WNOHANG _exit setsid);

use Plinth::Proxmox::Clock qw(now pause);

my $DEFAULT_TIMEOUT = 30;
my $EXIT_NOT_STARTED = 127;
my $EXIT_TIMED_OUT = 124;

# Killed processes that have not exited yet.
my @abandoned;

# Returns the exit `code`, `output` and `errors`. Secrets belong in `input`, because every user can read a command line.
sub run ($command, %options) {
    my $timeout = $options{timeout} // $DEFAULT_TIMEOUT;
    @abandoned = grep { waitpid($_, WNOHANG) == 0 } @abandoned;

    pipe my $stdout_reader, my $stdout or die "cannot create a pipe: $!\n";
    pipe my $stderr_reader, my $stderr or die "cannot create a pipe: $!\n";
    my $stdin = _filled_pipe($options{input} // q{});

    my $pid = fork // die "cannot start $command->[0]: $!\n";
    _exec($command, $stdin, $stdout, $stderr) if $pid == 0;
    close $_ for $stdin, $stdout, $stderr;

    # Proxmox VE cancels a task by dying in a signal handler. The program must not outlive the task's locks.
    my $result = eval { _collect($pid, now() + $timeout, $stdout_reader, $stderr_reader) };
    my $interruption = $@;
    return $result if $result;

    kill 'KILL', $pid;
    push @abandoned, $pid;
    die $interruption if $interruption;
    return { code => $EXIT_TIMED_OUT, output => q{}, errors => "no result after $timeout s" };
}

# Returns the output. Dies unless the exit code is 0 or one of `tolerate`.
sub check ($command, %options) {
    my $result = run($command, %options);
    return $result->{output} if grep { $_ == $result->{code} } 0, @{ $options{tolerate} // [] };

    my $details = join q{ }, split q{ }, "$result->{errors} $result->{output}";
    die "`@$command` failed with exit code $result->{code}: $details\n";
}

# Starts a program that is independent of this process.
sub start_detached ($command) {
    open my $null, '+<', '/dev/null' or die "cannot open /dev/null: $!\n";

    my $pid = fork // die "cannot start $command->[0]: $!\n";
    if ($pid == 0) {
        setsid();
        _exit(0) if fork // _exit($EXIT_NOT_STARTED);
        _exec($command, $null, $null, $null);
    }

    close $null;
    waitpid $pid, 0;
    return;
}

# The input is small enough for the pipe's buffer.
sub _filled_pipe ($input) {
    pipe my $reader, my $writer or die "cannot create a pipe: $!\n";
    $writer->blocking(0);

    my $count = syswrite $writer, $input;
    die "cannot pass ${\ length $input} bytes to a program\n" if ($count // -1) != length $input;

    close $writer;
    return $reader;
}

# Runs in the child, and never returns to the caller's code.
sub _exec ($command, @streams) {
    local %ENV = (PATH => '/usr/sbin:/usr/bin:/sbin:/bin', LC_ALL => 'C');
    local $SIG{__DIE__} = undef;
    local $SIG{__WARN__} = sub { };

    # A daemon may have closed its standard streams, so a pipe can have one of their numbers.
    my @descriptors = map { fcntl $_, POSIX::F_DUPFD(), 3 } @streams;
    for my $number (keys @descriptors) {
        POSIX::dup2($descriptors[$number], $number);
        POSIX::close($descriptors[$number]);
    }

    my $reason = eval { exec { $command->[0] } @$command or "$!" } // $@;
    my $message = "cannot start $command->[0]: $reason";
    POSIX::write(2, $message, length $message);
    return _exit($EXIT_NOT_STARTED);
}

# Returns nothing if the deadline passes.
sub _collect ($pid, $deadline, $stdout, $stderr) {
    my %text = ($stdout => q{}, $stderr => q{});
    my $open = IO::Select->new($stdout, $stderr);

    while ($open->count) {
        return if now() >= $deadline;

        for my $pipe ($open->can_read($deadline - now())) {
            my $count = sysread $pipe, $text{$pipe}, 1 << 16, length $text{$pipe};
            $open->remove($pipe) if !$count && (defined $count || !$!{EINTR});
        }
    }

    while (waitpid($pid, WNOHANG) == 0) {
        return if now() >= $deadline;
        pause(0.005);
    }

    my $signal = $? & 127;
    return { code => $signal ? 128 + $signal : $? >> 8, output => $text{$stdout}, errors => $text{$stderr} };
}

1;
