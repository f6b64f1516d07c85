//! Tests whether a portal accepts a login. It needs neither a daemon nor io_uring, and leaves no session behind.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use initiator_core::session::{Login, LoginFailure, LoginStep, SessionConfig};
use iscsi::isid::Isid;
use iscsi::pdu::{BHS_LEN, LogoutReason, LogoutRequest, RequestPdu, Tag};
use iscsi::serial::Serial;
use reactor::SystemEntropy;

use crate::api::ConnectParams;
use crate::config;

const SOCKET_TIMEOUT: Duration = Duration::from_secs(10);
/// The default MaxRecvDataSegmentLength, which applies during a login (RFC 7143 13.12).
const LOGIN_TEXT_BYTES_MAX: usize = 8192;
const LOGIN_REQUESTS_MAX: usize = 32;

/// Logs in and out. `connect` must not ask for digests.
pub fn probe_login(connect: &ConnectParams) -> Result<(), LoginFailure> {
    // A login with the ISID of a running session would end that session. This one has the random format.
    let [a, b, c, d] = std::process::id().to_be_bytes();
    let config = config::session_config(connect, Isid([0x80, 0xff, a, b, c, d]))
        .map_err(|error| LoginFailure::Protocol(error.message))?;

    let mut socket = open(connect).map_err(|error| LoginFailure::Connect {
        portal: config.portal.to_string(),
        error: error.to_string(),
    })?;
    let exp_stat_sn = log_in(&mut socket, config)?;

    let logout = LogoutRequest {
        immediate: true,
        reason: LogoutReason::CloseSession,
        itt: Tag(1),
        cid: 0,
        cmd_sn: Serial(0),
        exp_stat_sn,
    };
    let mut header = [0; BHS_LEN];
    RequestPdu::Logout(logout).encode(&mut header);

    exchange(&mut socket, &header, &[]).map(drop)
}

fn open(connect: &ConnectParams) -> io::Result<TcpStream> {
    let address = (connect.host.as_str(), connect.port).to_socket_addrs()?.next();
    let socket = TcpStream::connect_timeout(&address.ok_or(io::ErrorKind::NotFound)?, SOCKET_TIMEOUT)?;

    socket.set_read_timeout(Some(SOCKET_TIMEOUT))?;
    socket.set_write_timeout(Some(SOCKET_TIMEOUT))?;
    Ok(socket)
}

/// Returns the next StatSN.
fn log_in(socket: &mut TcpStream, config: SessionConfig) -> Result<Serial, LoginFailure> {
    let mut login = Login::new(config)?;

    for _ in 0..LOGIN_REQUESTS_MAX {
        let (header, text) = login.request();
        let (header, text) = exchange(socket, &header, &text)?;

        match login.response(&mut SystemEntropy, &header, &text)? {
            LoginStep::Send => {}
            LoginStep::Redirect(portal, _) => {
                return Err(LoginFailure::Protocol(format!("unexpected redirection to {portal}")));
            }
            _ => return Ok(login.exp_stat_sn()),
        }
    }

    Err(LoginFailure::Protocol(format!("the login needs more than {LOGIN_REQUESTS_MAX} requests")))
}

/// Sends a PDU, and returns the next one from the target.
fn exchange(
    socket: &mut TcpStream,
    header: &[u8; BHS_LEN],
    text: &[u8],
) -> Result<([u8; BHS_LEN], Vec<u8>), LoginFailure> {
    let failure = |error: io::Error| match error.kind() {
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => LoginFailure::TimedOut,
        _ => LoginFailure::ConnectionLost,
    };

    let mut request = [header, text].concat();
    request.resize(request.len().next_multiple_of(4), 0);
    socket.write_all(&request).map_err(failure)?;

    let mut header = [0; BHS_LEN];
    socket.read_exact(&mut header).map_err(failure)?;

    // RFC 7143 11.2.1: TotalAHSLength is zero in these responses, and DataSegmentLength follows it.
    let length = u32::from_be_bytes([header[4], header[5], header[6], header[7]]) as usize;
    if length > LOGIN_TEXT_BYTES_MAX {
        return Err(LoginFailure::Protocol(format!("a login response has {length} bytes")));
    }

    let mut text = vec![0; length.next_multiple_of(4)];
    socket.read_exact(&mut text).map_err(failure)?;
    text.truncate(length);

    Ok((header, text))
}
