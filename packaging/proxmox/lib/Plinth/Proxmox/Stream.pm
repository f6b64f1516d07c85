# The `raw+size` stream, in which Proxmox VE moves a disk between storages: a 64-bit little-endian size, and the contents.
package Plinth::Proxmox::Stream;

use v5.36;

use Fcntl qw(O_RDONLY O_WRONLY SEEK_CUR);
use IO::Handle;
use List::Util qw(min);

my $HEADER_BYTES = 8;
my $BLOCK_BYTES = 1 << 20;

sub send_disk ($path, $size, $stream) {
    sysopen my $device, $path, O_RDONLY or die "cannot open $path: $!\n";
    _write($stream, pack('Q<', $size), 'the stream');

    for (my $offset = 0; $offset < $size; $offset += $BLOCK_BYTES) {
        _write($stream, _read($device, min($BLOCK_BYTES, $size - $offset), $path), 'the stream');
    }

    close $device;
    return;
}

sub receive_size ($stream) {
    my ($size) = unpack('Q<', _read($stream, $HEADER_BYTES, 'the stream')) =~ /\A([0-9]+)\z/;
    return $size;
}

# Fills a new disk. Blocks of zeroes are skipped, so that they take no space.
sub receive_disk ($stream, $size, $path) {
    sysopen my $device, $path, O_WRONLY or die "cannot open $path: $!\n";

    for (my $offset = 0; $offset < $size; $offset += $BLOCK_BYTES) {
        my $block = _read($stream, min($BLOCK_BYTES, $size - $offset), 'the stream');

        if ($block eq "\0" x length $block) {
            sysseek $device, length $block, SEEK_CUR or die "cannot seek in $path: $!\n";
        } else {
            _write($device, $block, $path);
        }
    }

    $device->sync or die "cannot flush $path: $!\n";
    close $device or die "cannot close $path: $!\n";
    return;
}

sub _read ($handle, $bytes, $source) {
    my $data = q{};

    while (length $data < $bytes) {
        my $count = sysread $handle, $data, $bytes - length $data, length $data;
        die "cannot read $source: $!\n" if !defined $count && !$!{EINTR};
        die "$source ended before the end of the disk\n" if defined $count && $count == 0;
    }

    return $data;
}

sub _write ($handle, $data, $destination) {
    my $offset = 0;

    while ($offset < length $data) {
        my $count = syswrite $handle, $data, length($data) - $offset, $offset;
        die "cannot write to $destination: $!\n" if !defined $count && !$!{EINTR};
        $offset += $count // 0;
    }

    return;
}

1;
