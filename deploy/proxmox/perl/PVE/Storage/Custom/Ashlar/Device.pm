# The block devices of this host: waiting for them, finding their users, and copying their contents.
package PVE::Storage::Custom::Ashlar::Device;

use v5.36;

use Cwd qw(realpath);
use Exporter qw(import);
use Fcntl qw(O_EXCL O_RDONLY O_WRONLY SEEK_CUR SEEK_END);
use IO::Handle ();
use List::Util qw(min);

our @EXPORT_OK = qw(await_removal await_size export_stream import_stream read_stream_size user_of);

# How long the kernel and udev may take to create, resize or remove a device.
my $DEVICE_TIMEOUT_SECONDS = 45;
# How long a device may stay open after its user has finished, such as during a lazy unmount.
my $RELEASE_TIMEOUT_SECONDS = 2;
# The unit of a copy, and the smallest range of zeros that an import skips.
my $CHUNK_BYTES = 1 << 16;

# Returns true as soon as `$condition` does, or false after the timeout.
sub _await($timeout_seconds, $condition) {
    my $deadline = time + $timeout_seconds;
    until ($condition->()) {
        return 0 if time > $deadline;
        select undef, undef, undef, 0.05;
    }
    return 1;
}

sub _size($path) {
    sysopen my $device, $path, O_RDONLY or return 0;
    return sysseek($device, 0, SEEK_END) // 0;
}

# Waits until the device exists, and has at least this size.
sub await_size($path, $bytes) {
    return if _await($DEVICE_TIMEOUT_SECONDS, sub { _size($path) >= $bytes });
    die -e $path
        ? "$path has not grown to $bytes bytes; check 'ashlar status' and the kernel log\n"
        : "$path has not appeared; check the kernel log, and that udev is running\n";
}

# Waits until udev has removed its link to a device. That could otherwise pass for the link to the next one.
sub await_removal($link) {
    _await($DEVICE_TIMEOUT_SECONDS, sub { !-l $link }) or die "$link is still there; check that udev is running\n";
}

sub _current_user($path) {
    return undef if !-e $path;
    my $node = realpath($path) // return undef;
    # QEMU opens its disks without O_EXCL. A stat of the descriptors could hang on a dead file server.
    for my $descriptor (glob '/proc/[0-9]*/fd/*') {
        return 'process ' . (split m{/}, $descriptor)[2] if (readlink($descriptor) // '') eq $node;
    }
    return !sysopen(my $device, $path, O_RDONLY | O_EXCL) && $!{EBUSY} ? 'a mount or another device' : undef;
}

# Returns a description of a lasting user of the device, or undef if it has none or does not exist.
sub user_of($path) {
    my $user;
    _await($RELEASE_TIMEOUT_SECONDS, sub { !defined($user = _current_user($path)) });
    return $user;
}

sub _read($handle, $bytes) {
    my $data = '';
    while (length $data < $bytes) {
        my $count = sysread $handle, $data, $bytes - length $data, length $data;
        die "cannot read: $!\n" if !defined $count && !$!{EINTR};
        die "the data ends before its announced size\n" if defined $count && $count == 0;
    }
    return $data;
}

sub _write($handle, $data) {
    while (length $data) {
        my $count = syswrite $handle, $data;
        die "cannot write: $!\n" if !defined $count && !$!{EINTR};
        substr $data, 0, $count // 0, '';
    }
}

# Writes the device as a stream in the format raw+size: the size as a 64-bit little-endian number, and the contents.
sub export_stream($path, $bytes, $stream) {
    sysopen my $device, $path, O_RDONLY or die "cannot open $path: $!\n";
    _write($stream, pack 'Q<', $bytes);
    for (my $left = $bytes; $left > 0; $left -= $CHUNK_BYTES) {
        _write($stream, _read($device, min($left, $CHUNK_BYTES)));
    }
}

# Consumes the header of a stream, and returns the size of its contents.
sub read_stream_size($stream) { return unpack 'Q<', _read($stream, 8) }

# Copies the contents of a stream to a device that reads as zeros, and flushes it.
sub import_stream($path, $bytes, $stream) {
    sysopen my $device, $path, O_WRONLY or die "cannot open $path: $!\n";
    my $zeros = "\0" x $CHUNK_BYTES;
    for (my $left = $bytes; $left > 0; $left -= $CHUNK_BYTES) {
        my $chunk = _read($stream, min($left, $CHUNK_BYTES));
        if ($chunk eq $zeros) {
            sysseek $device, $CHUNK_BYTES, SEEK_CUR or die "cannot seek in $path: $!\n";
        } else {
            _write($device, $chunk);
        }
    }
    $device->sync and close $device or die "cannot flush $path: $!\n";
}

1;
