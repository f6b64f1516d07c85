# Access to this node's files that works in taint mode.
package Plinth::Proxmox::Files;

use v5.36;

use Exporter 'import';
use Fcntl qw(LOCK_EX LOCK_NB LOCK_UN O_CREAT O_RDWR O_TRUNC O_WRONLY);
use File::Basename qw(dirname);
use File::Path qw(make_path);
use IO::Handle;

use Plinth::Proxmox::Clock qw(wait_for);

our @EXPORT_OK = qw(entries random_hex read_file remove_file system_path with_lock write_file);

# The directory that contains /dev, /etc, /run, /sys and /var. Tests change it.
our $ROOT = q{};

sub system_path ($path) {
    return "$ROOT$path";
}

# Returns a file's text without the final newline, or undef if the file does not exist.
sub read_file ($path) {
    open my $file, '<', $path or return _undef_if_missing($path);
    my $text = do { local $/ = undef; <$file> };
    close $file or return _undef_if_missing($path);

    return $text =~ s/\n\z//r;
}

# A sysfs attribute can also disappear while it is open.
sub _undef_if_missing ($path) {
    die "cannot read $path: $!\n" if !$!{ENOENT} && !$!{ENODEV};
    return undef;
}

# Replaces a file atomically and durably. Only root can read it.
sub write_file ($path, $text, $temporary = "$path.$$.tmp") {
    make_path(dirname($path));

    sysopen my $file, $temporary, O_WRONLY | O_CREAT | O_TRUNC, oct 600 or die "cannot create $temporary: $!\n";
    my $is_written = print({$file} $text) && $file->flush && $file->sync && close $file;
    return if $is_written && rename $temporary, $path;

    my $error = "$!";
    unlink $temporary;
    die "cannot write $path: $error\n";
}

sub remove_file ($path) {
    unlink $path or $!{ENOENT} or die "cannot remove $path: $!\n";
    return;
}

# Returns the untainted names in a directory that match a pattern. A missing directory is empty.
sub entries ($directory, $pattern = qr/[^.].*/) {
    opendir my $handle, $directory or return _undef_if_missing($directory) // ();
    my @names = sort map { /\A($pattern)\z/ ? $1 : () } readdir $handle;

    return @names;
}

# Runs $action while no other process of this node holds the lock called $name.
sub with_lock ($name, $timeout, $action) {
    my $path = system_path("/run/plinth-proxmox/$name.lock");
    make_path(dirname($path));

    sysopen my $lock, $path, O_RDWR | O_CREAT, oct 600 or die "cannot open $path: $!\n";
    wait_for($timeout, sub { flock $lock, LOCK_EX | LOCK_NB })
        or die "another task has held $path for $timeout s; try again when it has finished\n";

    my $result = $action->();
    flock $lock, LOCK_UN;
    return $result;
}

sub random_hex ($bytes) {
    open my $source, '<:raw', '/dev/urandom' or die "cannot open /dev/urandom: $!\n";
    my $count = sysread($source, my $random, $bytes);
    close $source;
    die "cannot read /dev/urandom: $!\n" if ($count // 0) != $bytes;

    my ($hex) = unpack('H*', $random) =~ /\A(\w+)\z/;
    return $hex;
}

1;
