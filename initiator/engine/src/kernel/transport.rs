//! The kernel's iSCSI netlink interface, for the software transport `iscsi_tcp`.
//!
//! Each message is a `struct iscsi_uevent`, which a PDU, a parameter or statistics may follow:
//!
//! ```text
//!   0: type   4: errno   8: the transport's handle   16: arguments   40: results   56: payload
//! ```
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use iscsi::pdu::{BHS_LEN, Bhs};
use linux::netlink::{self, Message};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::netlink::{ISCSI, SocketAddrNetlink};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};

use crate::api::Sid;

const ARGUMENTS_OFFSET: usize = 16;
const RESULTS_OFFSET: usize = 40;
const PAYLOAD_OFFSET: usize = 56;
/// Holds a login PDU with its 8 KiB of text.
const BUFFER_BYTES: usize = 16 << 10;
const SEND_ATTEMPTS_MAX: u32 = 50;
const SEND_RETRY_DELAY: Duration = Duration::from_millis(20);
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The multicast group of the transport's events.
const EVENT_GROUP: u32 = 1;
/// A session has one connection.
const CID: u32 = 0;

const RECEIVED_PDU: u32 = 101;
const CONNECTION_ERROR: u32 = 102;
const REQUEST_ERROR: u32 = 103;
const SESSION_DESTROYED: u32 = 104;
const SESSION_UNBOUND: u32 = 105;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Request {
    CreateSession = 11,
    DestroySession = 12,
    CreateConnection = 13,
    DestroyConnection = 14,
    BindConnection = 15,
    SetParameter = 16,
    StartConnection = 17,
    StopConnection = 18,
    SendPdu = 19,
    GetStatistics = 20,
    SetHostParameter = 26,
    UnbindSession = 27,
}

/// The kernel's `enum iscsi_param`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Parameter {
    MaxRecvLength = 0,
    MaxSendLength = 1,
    HeaderDigest = 2,
    DataDigest = 3,
    InitialR2t = 4,
    MaxR2t = 5,
    ImmediateData = 6,
    FirstBurst = 7,
    MaxBurst = 8,
    PduInOrder = 9,
    SequenceInOrder = 10,
    ErrorRecoveryLevel = 11,
    ExpStatSn = 14,
    TargetName = 15,
    PortalGroup = 16,
    PersistentAddress = 17,
    PersistentPort = 18,
    RecoveryTimeout = 19,
    Username = 22,
    UsernameIn = 23,
    Password = 24,
    PasswordIn = 25,
    FastAbort = 26,
    AbortTimeout = 27,
    LunResetTimeout = 28,
    PingTimeout = 30,
    PingInterval = 31,
    IfaceName = 32,
    InitiatorName = 34,
    TargetResetTimeout = 35,
}

/// The kernel's `enum iscsi_host_param`.
#[derive(Clone, Copy, Debug)]
pub enum HostParameter {
    InitiatorName = 1,
    NetworkDevice = 2,
}

/// What happens to a session's commands when its connection stops.
#[derive(Clone, Copy, Debug)]
pub enum StopMode {
    /// They fail.
    Terminate = 1,
    /// They wait for the next connection, until the replacement timeout.
    Recover = 3,
}

/// Something that the kernel reports about a session.
#[derive(Debug, PartialEq, Eq)]
pub enum Event {
    /// A Login Response, a Logout Response or an Asynchronous Message, with its data.
    Pdu(Bhs, Vec<u8>),
    /// The connection has failed, with the kernel's `enum iscsi_err`.
    ConnectionError(u32),
    /// The session's SCSI devices have been removed.
    Unbound,
    Destroyed,
}

/// A request that the kernel has refused.
#[derive(Debug, thiserror::Error)]
#[error("the kernel's iSCSI transport failed a request ({request:?}): {cause}")]
pub struct TransportError {
    request: Request,
    cause: io::Error,
}

fn word(body: &[u8], offset: usize) -> Option<u32> {
    body.get(offset..)?.first_chunk().copied().map(u32::from_ne_bytes)
}

fn open_socket(groups: u32) -> io::Result<OwnedFd> {
    let socket =
        rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, Some(ISCSI))?;

    rustix::net::bind(&socket, &SocketAddrNetlink::new(0, groups))?;
    set_socket_timeout(&socket, Timeout::Recv, Some(REPLY_TIMEOUT))?;
    Ok(socket)
}

/// Returns the body of the next message. The length in the kernel's header is unreliable.
fn receive(socket: &OwnedFd, flags: RecvFlags) -> Result<Vec<u8>, Errno> {
    const HEADER_BYTES: usize = 16;
    let mut buffer = vec![0; BUFFER_BYTES];

    let (length, _) = retry_on_intr(|| rustix::net::recv(socket, &mut buffer[..], flags))?;
    Ok(buffer.get(HEADER_BYTES..length).unwrap_or_default().to_vec())
}

fn parse_event(body: &[u8]) -> Option<(Sid, Event)> {
    let result = |index: usize| word(body, RESULTS_OFFSET + 4 * index);

    match word(body, 0)? {
        RECEIVED_PDU => {
            let (header, data) = body.get(PAYLOAD_OFFSET..)?.split_first_chunk::<BHS_LEN>()?;
            let length = u32::from_be_bytes([0, header[5], header[6], header[7]]) as usize;

            Some((result(0)?, Event::Pdu(*header, data.get(..length)?.to_vec())))
        }
        CONNECTION_ERROR => Some((result(0)?, Event::ConnectionError(result(2)?))),
        SESSION_UNBOUND => Some((result(0)?, Event::Unbound)),
        SESSION_DESTROYED => Some((result(1)?, Event::Destroyed)),
        _ => None,
    }
}

/// A subscription to the events of all sessions.
pub struct Events(OwnedFd);

impl Events {
    pub fn open() -> io::Result<Events> {
        open_socket(EVENT_GROUP).map(Events)
    }

    /// The session's next queued event. Events are lost if the queue overflows, so the caller also needs a timeout.
    pub fn next(&self, sid: Sid) -> Option<Event> {
        loop {
            match receive(&self.0, RecvFlags::DONTWAIT).map(|body| parse_event(&body)) {
                Ok(Some((session, event))) if session == sid => return Some(event),
                Ok(_) | Err(Errno::NOBUFS) => {}
                Err(_) => return None,
            }
        }
    }
}

impl AsFd for Events {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// A socket for requests, one at a time.
pub struct Transport {
    socket: OwnedFd,
    handle: u64,
}

impl Transport {
    pub fn open(handle: u64) -> io::Result<Transport> {
        Ok(Transport { socket: open_socket(0)?, handle })
    }

    fn exchange(&self, request: Request, arguments: &[u8], payload: &[u8]) -> io::Result<Vec<u8>> {
        let mut body = vec![0; PAYLOAD_OFFSET];
        body[..4].copy_from_slice(&(request as u32).to_ne_bytes());
        body[8..ARGUMENTS_OFFSET].copy_from_slice(&self.handle.to_ne_bytes());
        body[ARGUMENTS_OFFSET..][..arguments.len()].copy_from_slice(arguments);
        body.extend(payload);
        body.resize(body.len().next_multiple_of(4), 0);

        let message = Message { kind: request as u16, flags: netlink::flag::REQUEST, sequence: 0, body };
        rustix::net::send(&self.socket, &message.to_bytes(), SendFlags::empty())?;

        // A socket that is subscribed also gets events, and the statistics of other sessions.
        loop {
            let reply = receive(&self.socket, RecvFlags::empty())?;
            let is_ours = word(&reply, ARGUMENTS_OFFSET) == word(&message.body, ARGUMENTS_OFFSET);

            match word(&reply, 0).zip(word(&reply, 4)) {
                Some((REQUEST_ERROR, errno)) => {
                    return Err(io::Error::from_raw_os_error((errno as i32).wrapping_neg()));
                }
                Some((kind, _)) if kind == request as u32 && is_ours && reply.len() >= PAYLOAD_OFFSET => {
                    return Ok(reply);
                }
                _ => {}
            }
        }
    }

    /// Returns the first two results.
    fn call(&self, request: Request, arguments: &[u32], payload: &[u8]) -> Result<[u32; 2], TransportError> {
        let arguments = Vec::from_iter(arguments.iter().flat_map(|word| word.to_ne_bytes()));
        let reply =
            self.exchange(request, &arguments, payload).map_err(|cause| TransportError { request, cause })?;

        Ok([0, 4].map(|offset| word(&reply, RESULTS_OFFSET + offset).unwrap_or_default()))
    }

    /// For requests whose first result is 0 or a negative errno.
    fn run(&self, request: Request, arguments: &[u32], payload: &[u8]) -> Result<(), TransportError> {
        match self.call(request, arguments, payload)? {
            [0, _] => Ok(()),
            [code, _] => Err(TransportError {
                request,
                cause: io::Error::from_raw_os_error((code as i32).wrapping_neg()),
            }),
        }
    }

    /// Returns the session's ID, and the number of its SCSI host.
    pub fn create_session(&self, commands_max: u16, queue_depth: u16) -> Result<(Sid, u32), TransportError> {
        let [a, b] = commands_max.to_ne_bytes();
        let [c, d] = queue_depth.to_ne_bytes();
        let [sid, host] = self.call(Request::CreateSession, &[1, u32::from_ne_bytes([a, b, c, d])], &[])?;

        match self.call(Request::CreateConnection, &[sid, CID], &[]) {
            Ok(_) => Ok((sid, host)),
            Err(error) => self.run(Request::DestroySession, &[sid], &[]).and(Err(error)),
        }
    }

    /// Fails the session's commands, and removes it with its SCSI devices.
    pub fn destroy_session(&self, sid: Sid) -> Result<(), TransportError> {
        // An interrupted attempt may have removed the connection already.
        if self.stop(sid, StopMode::Terminate).is_ok() {
            self.run(Request::DestroyConnection, &[sid, CID], &[])?;
        }

        self.run(Request::DestroySession, &[sid], &[])
    }

    /// Starts to flush and remove the session's SCSI devices. [`Event::Unbound`] follows.
    pub fn unbind_session(&self, sid: Sid) -> Result<(), TransportError> {
        self.run(Request::UnbindSession, &[sid], &[])
    }

    /// Gives a connected socket to the kernel, which keeps its own reference.
    pub fn bind(&self, sid: Sid, socket: BorrowedFd<'_>) -> Result<(), TransportError> {
        let [a, b, c, d, e, f, g, h] = (socket.as_raw_fd() as u64).to_ne_bytes();
        let endpoint = [[a, b, c, d], [e, f, g, h]].map(u32::from_ne_bytes);

        self.run(Request::BindConnection, &[sid, CID, endpoint[0], endpoint[1], 1], &[])
    }

    /// Enters the full feature phase.
    pub fn start(&self, sid: Sid) -> Result<(), TransportError> {
        self.run(Request::StartConnection, &[sid, CID], &[])
    }

    pub fn stop(&self, sid: Sid, mode: StopMode) -> Result<(), TransportError> {
        self.run(Request::StopConnection, &[sid, CID, 0, 0, mode as u32], &[])
    }

    /// The kernel fills in the task tag and CmdSN.
    pub fn send_pdu(&self, sid: Sid, header: &Bhs, data: &[u8]) -> Result<(), TransportError> {
        let send = || {
            self.run(
                Request::SendPdu,
                &[sid, CID, BHS_LEN as u32, data.len() as u32],
                &[header, data].concat(),
            )
        };

        // The kernel has one task for login PDUs. It can deliver a response before its sender has released that task.
        for _ in 1..SEND_ATTEMPTS_MAX {
            match send() {
                Err(error) if error.cause.raw_os_error() == Some(Errno::PERM.raw_os_error()) => {
                    std::thread::sleep(SEND_RETRY_DELAY);
                }
                result => return result,
            }
        }

        send()
    }

    pub fn set(&self, sid: Sid, parameter: Parameter, value: &str) -> Result<(), TransportError> {
        let text = [value.as_bytes(), &[0]].concat();

        self.run(Request::SetParameter, &[sid, CID, parameter as u32, text.len() as u32], &text)
    }

    pub fn set_for_host(
        &self,
        host: u32,
        parameter: HostParameter,
        value: &str,
    ) -> Result<(), TransportError> {
        let text = [value.as_bytes(), &[0]].concat();

        self.run(Request::SetHostParameter, &[host, parameter as u32, text.len() as u32], &text)
    }
}

/// A session's counters, in the order of `iscsiadm --stats`.
pub fn statistics(handle: u64, sid: Sid) -> io::Result<Vec<u64>> {
    const WORD_COUNTERS: usize = 19;

    // The kernel sends this reply to the group.
    let transport = Transport { socket: open_socket(EVENT_GROUP)?, handle };
    let reply = transport.exchange(Request::GetStatistics, &sid.to_ne_bytes(), &[])?;
    let (octets, counters) =
        reply[PAYLOAD_OFFSET..].split_at_checked(16).ok_or(io::ErrorKind::UnexpectedEof)?;

    let octets = octets.as_chunks().0.iter().copied().map(u64::from_ne_bytes);
    let counters =
        counters.as_chunks().0.iter().take(WORD_COUNTERS).map(|bytes| u32::from_ne_bytes(*bytes).into());
    Ok(octets.chain(counters).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_parsed_and_truncated_ones_are_dropped() {
        let event = |kind: u32, results: [u32; 4], payload: &[u8]| {
            let results = results.map(u32::to_ne_bytes).concat();
            [&kind.to_ne_bytes()[..], &[0; 36], &results, payload].concat()
        };
        let mut header = [0; BHS_LEN];
        header[7] = 3;
        let pdu = event(RECEIVED_PDU, [7, 0, 0, 0], &[&header[..], b"a=b\0"].concat());

        assert_eq!(parse_event(&pdu), Some((7, Event::Pdu(header, b"a=b".to_vec()))));
        assert!((0..pdu.len() - 1).all(|length| parse_event(&pdu[..length]).is_none()));
        assert_eq!(
            parse_event(&event(CONNECTION_ERROR, [7, 0, 1020, 0], &[])),
            Some((7, Event::ConnectionError(1020)))
        );
        assert_eq!(parse_event(&event(SESSION_DESTROYED, [2, 7, 0, 0], &[])), Some((7, Event::Destroyed)));
    }
}
