//! Connects to an export with fixed newstyle negotiation (proto.md, "Handshake").

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use block::{Features, Geometry};
use rustix::net::sockopt::{self, Timeout};

use crate::nbd::{ClientError, ExportAddress, ServerAddress};

/// The timeout for connecting to each of a host's addresses, and for the negotiation.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(4);
/// The maximum size of a reply to an option.
const REPLY_BYTES_MAX: u32 = 8192;
/// The maximum number of replies to an option.
const REPLIES_MAX: usize = 64;
/// The maximum size of a read or write command. Larger commands would delay other requests.
const PAYLOAD_BYTES_MAX: u32 = 1 << 20;

const FIXED_NEWSTYLE: u16 = 1 << 0;
const NO_ZEROES: u16 = 1 << 1;
const OPT_EXPORT_NAME: u32 = 1;
const OPT_GO: u32 = 7;
const REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;
const REP_ACK: u32 = 1;
const REP_INFO: u32 = 3;
const REP_ERROR: u32 = 1 << 31;
const INFO_EXPORT: u16 = 0;
const INFO_BLOCK_SIZE: u16 = 3;

/// The properties that a server reports for an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Export {
    /// The size in bytes.
    pub bytes: u64,
    /// The transmission flags.
    pub flags: u16,
    /// The required alignment of requests, from 512 to 4096 bytes.
    pub block: u32,
    /// The preferred block size.
    pub preferred: u32,
    /// The maximum size of a read or write, a multiple of `block`.
    pub payload: u32,
}

impl Export {
    /// The export is read-only.
    pub const READ_ONLY: u16 = 1 << 1;
    /// The export has a cache and supports flushes.
    pub const FLUSH: u16 = 1 << 2;
    /// The export supports FUA writes.
    pub const FUA: u16 = 1 << 3;
    /// Seeks are expensive.
    pub const ROTATIONAL: u16 = 1 << 4;
    /// The export supports trims.
    pub const TRIM: u16 = 1 << 5;
    /// The export can write zeroes without receiving them as data.
    pub const WRITE_ZEROES: u16 = 1 << 6;

    /// Creates an export without size constraints.
    pub fn new(bytes: u64, flags: u16) -> Export {
        Export { bytes, flags, block: 512, preferred: 4096, payload: PAYLOAD_BYTES_MAX }
    }

    pub(crate) fn has(&self, flag: u16) -> bool {
        self.flags & flag != 0
    }

    pub(crate) fn geometry(&self) -> Geometry {
        let physical = self.preferred.clamp(self.block, 4096);
        Geometry {
            size_bytes: self.bytes - self.bytes % u64::from(self.block),
            logical_block_bytes: self.block,
            physical_block_bytes: physical,
            optimal_io_bytes: 0,
            discard_granularity_bytes: if self.has(Export::TRIM) { physical } else { 0 },
        }
    }

    pub(crate) fn features(&self) -> Features {
        Features {
            read_only: self.has(Export::READ_ONLY),
            discard: self.has(Export::TRIM) && !self.has(Export::READ_ONLY),
            volatile_cache: self.has(Export::FLUSH),
            rotational: self.has(Export::ROTATIONAL),
            ..Features::default()
        }
    }

    /// Returns the reason why `new` is incompatible with this export, or `None` if `new` can replace it.
    pub(crate) fn incompatibility(&self, new: &Export) -> Option<ClientError> {
        let used = self.flags & (Export::FUA | Export::TRIM | Export::WRITE_ZEROES);
        if new.bytes != self.bytes {
            Some(ClientError::SizeChanged { old: self.bytes, new: new.bytes })
        } else if (new.flags ^ self.flags) & (Export::READ_ONLY | Export::FLUSH) != 0
            || new.flags & used != used
        {
            Some(ClientError::FlagsChanged { old: self.flags, new: new.flags })
        } else if new.block > self.block || new.payload < self.payload {
            Some(ClientError::BlockSizesChanged)
        } else {
            None
        }
    }

    /// Applies the server's block sizes (proto.md, "Size constraints").
    fn with_block_sizes(self, [minimum, preferred, maximum]: [u32; 3]) -> io::Result<Export> {
        let block = minimum.max(512);
        let violation = if !minimum.is_power_of_two() || minimum > 4096 {
            Some("the minimum must be a power of two up to 4096")
        } else if !preferred.is_power_of_two() {
            Some("the preferred size must be a power of two")
        } else if maximum < block {
            Some("the maximum must be at least 512 and at least the minimum")
        } else {
            None
        };

        if let Some(violation) = violation {
            return Err(protocol_error(format!(
                "unsupported block sizes: the server reports a minimum of {minimum}, a maximum of {maximum} and a preferred size of \
                 {preferred} bytes; {violation}"
            )));
        }

        Ok(Export { block, preferred, payload: maximum.min(PAYLOAD_BYTES_MAX) / block * block, ..self })
    }
}

fn protocol_error(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.into())
}

fn read_array<const N: usize>(stream: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    stream.read_exact(&mut bytes).map(|()| bytes)
}

fn send_option(stream: &mut impl Write, option: u32, data: &[u8]) -> io::Result<()> {
    stream.write_all(
        &[b"IHAVEOPT", &option.to_be_bytes()[..], &(data.len() as u32).to_be_bytes(), data].concat(),
    )
}

fn read_size_and_flags(stream: &mut impl Read) -> io::Result<Export> {
    let bytes = u64::from_be_bytes(read_array(stream)?);
    let flags = u16::from_be_bytes(read_array(stream)?);
    if i64::try_from(bytes).is_err() {
        return Err(protocol_error(format!("the server reports an invalid export size of {bytes} bytes")));
    }

    Ok(Export::new(bytes, flags))
}

/// Negotiates until the transmission phase of the export called `name` begins.
pub fn handshake(stream: &mut (impl Read + Write), name: &str) -> io::Result<Export> {
    if read_array(stream)? != *b"NBDMAGIC" {
        return Err(protocol_error("the peer is not an NBD server"));
    }

    let is_newstyle = read_array(stream)? == *b"IHAVEOPT";
    let offered = u16::from_be_bytes(read_array(stream)?);
    if !is_newstyle || offered & FIXED_NEWSTYLE == 0 {
        return Err(protocol_error("the server does not support fixed newstyle negotiation"));
    }

    stream.write_all(&u32::from(offered & (FIXED_NEWSTYLE | NO_ZEROES)).to_be_bytes())?;
    if let Some(export) = negotiate_opt_go(stream, name)? {
        return Ok(export);
    }

    send_option(stream, OPT_EXPORT_NAME, name.as_bytes())?;
    let export = read_size_and_flags(stream)?;

    if offered & NO_ZEROES == 0 {
        read_array::<124>(stream)?;
    }
    Ok(export)
}

/// Negotiates with NBD_OPT_GO. Returns `None` if the server does not support that option.
fn negotiate_opt_go(stream: &mut (impl Read + Write), name: &str) -> io::Result<Option<Export>> {
    let length = (name.len() as u32).to_be_bytes();
    send_option(
        stream,
        OPT_GO,
        &[&length, name.as_bytes(), &1u16.to_be_bytes(), &INFO_BLOCK_SIZE.to_be_bytes()].concat(),
    )?;

    let mut export = None;
    let mut sizes = None;

    for _ in 0..REPLIES_MAX {
        let magic = u64::from_be_bytes(read_array(stream)?);
        let [option, kind, len] = read_three_u32s(stream)?;
        if magic != REPLY_MAGIC || option != OPT_GO || len > REPLY_BYTES_MAX {
            return Err(protocol_error("the server sent an invalid reply to NBD_OPT_GO"));
        }

        let mut data = vec![0; len as usize];
        stream.read_exact(&mut data)?;

        match (kind, data.split_first_chunk().map(|(info, rest)| (u16::from_be_bytes(*info), rest))) {
            (REP_ACK, _) => {
                let export: Export =
                    export.ok_or_else(|| protocol_error("the server did not report the export's size"))?;
                return sizes.map_or(Ok(export), |sizes| export.with_block_sizes(sizes)).map(Some);
            }
            (REP_INFO, Some((INFO_EXPORT, mut rest))) => export = Some(read_size_and_flags(&mut rest)?),
            (REP_INFO, Some((INFO_BLOCK_SIZE, mut rest))) => sizes = Some(read_three_u32s(&mut rest)?),
            (REP_INFO, Some(_)) => {}
            (error, _) if error == REP_ERROR | 1 => return Ok(None),
            (error, _) => return Err(option_error(error, name, &data)),
        }
    }

    Err(protocol_error("the server sent too many replies to NBD_OPT_GO"))
}

fn read_three_u32s(stream: &mut impl Read) -> io::Result<[u32; 3]> {
    Ok([read_array(stream)?, read_array(stream)?, read_array(stream)?].map(u32::from_be_bytes))
}

fn option_error(kind: u32, name: &str, message: &[u8]) -> io::Error {
    let reason = match kind ^ REP_ERROR {
        2 => "the server denies access to this export".to_owned(),
        5 => "the server requires TLS, which is not supported".to_owned(),
        6 => format!("the server has no export `{name}`"),
        7 => "the server is shutting down".to_owned(),
        _ => format!("the server rejected the export (error {kind:#x})"),
    };

    let server_message: String =
        String::from_utf8_lossy(message).chars().filter(|c| !c.is_control()).take(200).collect();
    protocol_error(if server_message.is_empty() {
        reason
    } else {
        format!("{reason} (server message: {server_message})")
    })
}

/// A socket with an absolute deadline, which a slow trickle of bytes does not extend.
struct DeadlineSocket(OwnedFd, Instant);

impl DeadlineSocket {
    fn with_deadline(
        &self,
        direction: Timeout,
        call: impl FnOnce() -> rustix::io::Result<usize>,
    ) -> io::Result<usize> {
        let remaining = self.1.saturating_duration_since(Instant::now());
        let timed_out = || {
            let reason =
                "the server is not responding; it may accept only one client at a time and already have one";
            io::Error::new(io::ErrorKind::TimedOut, reason)
        };

        if remaining.is_zero() {
            return Err(timed_out());
        }

        sockopt::set_socket_timeout(&self.0, direction, Some(remaining))?;
        call().map_err(|e| if e == rustix::io::Errno::AGAIN { timed_out() } else { e.into() })
    }
}

impl Read for DeadlineSocket {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        match self.with_deadline(Timeout::Recv, || rustix::io::read(&self.0, bytes))? {
            0 => Err(protocol_error("the server closed the connection during the handshake")),
            n => Ok(n),
        }
    }
}

impl Write for DeadlineSocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.with_deadline(Timeout::Send, || {
            rustix::net::send(&self.0, bytes, rustix::net::SendFlags::NOSIGNAL)
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Opens a connection in its transmission phase. This blocks, including for name resolution.
pub(crate) fn connect(address: &ExportAddress) -> io::Result<(OwnedFd, Export)> {
    let socket: OwnedFd = match &address.server {
        ServerAddress::Unix(path) => UnixStream::connect(path)?.into(),
        ServerAddress::Tcp(host, port) => {
            let no_address = Err(io::Error::other("the host name resolves to no address"));
            let try_address = |previous: io::Result<_>, at| {
                previous.or_else(|_| TcpStream::connect_timeout(&at, HANDSHAKE_TIMEOUT))
            };
            let stream = (host.as_str(), *port).to_socket_addrs()?.fold(no_address, try_address)?;

            reactor::net::tune(&stream)?;

            // Without this, the kernel would keep sending a dead process's data, which could overwrite the next process's writes.
            sockopt::set_socket_linger(&stream, Some(Duration::ZERO))?;
            stream.into()
        }
    };

    let mut deadline_socket = DeadlineSocket(socket, Instant::now() + HANDSHAKE_TIMEOUT);
    let export = handshake(&mut deadline_socket, &address.export)?;

    for direction in [Timeout::Recv, Timeout::Send] {
        sockopt::set_socket_timeout(&deadline_socket.0, direction, None)?;
    }

    Ok((deadline_socket.0, export))
}
