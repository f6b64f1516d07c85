//! Connects a kernel session to its target, and logs it in and out.
//!
//! Only the kernel knows the session's next CmdSN, so it gets the socket before the login, and relays the login's PDUs.
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::Root;
use initiator_core::session::{Login, LoginFailure, LoginResult, LoginStep, REDIRECTS_MAX, SessionConfig};
use iscsi::address::{Host, TargetAddress};
use iscsi::isid::Isid;
use iscsi::params::DigestKind;
use iscsi::pdu::{BHS_LEN, LogoutReason, LogoutRequest, RequestPdu, ResponsePdu, Tag};
use iscsi::serial::Serial;
use reactor::SystemEntropy;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use rustix::net::sockopt;

use super::other_error;
use super::recovery_protocol::LoginSettings;
use super::sysfs::{self, SysfsSession};
use super::transport::{Event, Events, HostParameter, Parameter, StopMode, Transport, TransportError};
use crate::api::{ConnectParams, InitiatorError};
use crate::config;
use crate::event_loop::sessions::host_text;
use crate::resolve::{LookupError, resolve_with_timeout};

/// How long a lookup may take if an earlier one has succeeded. The resolver may be waiting for the session's own disk.
const REPEATED_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a session is not logged in.
#[derive(Debug, thiserror::Error)]
pub enum AttemptError {
    #[error(transparent)]
    Login(#[from] LoginFailure),
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error("the login was canceled")]
    Canceled,
}

/// Why a wait has ended without an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interruption {
    TimedOut,
    Canceled,
}

impl From<Interruption> for AttemptError {
    fn from(interruption: Interruption) -> AttemptError {
        match interruption {
            Interruption::TimedOut => LoginFailure::TimedOut.into(),
            Interruption::Canceled => AttemptError::Canceled,
        }
    }
}

/// Lets another thread interrupt a session's waits.
pub struct Canceler(OwnedFd);

impl Canceler {
    pub fn new() -> io::Result<Canceler> {
        let flags = rustix::event::EventfdFlags::CLOEXEC | rustix::event::EventfdFlags::NONBLOCK;

        Ok(Canceler(rustix::event::eventfd(0, flags)?))
    }

    pub fn cancel(&self) {
        let written = rustix::io::write(&self.0, &1u64.to_ne_bytes());
        debug_assert!(written.is_ok(), "the counter cannot overflow");
    }

    pub fn wait_for(
        &self,
        fd: BorrowedFd<'_>,
        flags: PollFlags,
        deadline: Instant,
    ) -> Result<(), Interruption> {
        loop {
            let timeout =
                Timespec::try_from(deadline.saturating_duration_since(Instant::now())).unwrap_or_default();
            let mut fds = [PollFd::new(&fd, flags), PollFd::new(&self.0, PollFlags::IN)];
            let polled = rustix::event::poll(&mut fds, Some(&timeout));

            if rustix::io::read(&self.0, &mut [0; 8]).is_ok() {
                return Err(Interruption::Canceled);
            }
            match polled {
                Err(Errno::INTR) => {}
                Ok(0) | Err(_) => return Err(Interruption::TimedOut),
                Ok(_) => return Ok(()),
            }
        }
    }
}

/// The control side of a session's connection.
pub struct Connection {
    pub session: SysfsSession,
    pub transport: Transport,
    pub events: Events,
    pub canceler: Arc<Canceler>,
    pub connect: ConnectParams,
    pub config: SessionConfig,
    /// The last name that was resolved, with its addresses.
    last_lookup: Option<(TargetAddress, Vec<SocketAddr>)>,
}

/// Fails if the settings are invalid.
pub fn session_config(settings: &LoginSettings) -> Result<SessionConfig, InitiatorError> {
    let incarnation = settings.incarnation.as_deref().map(str::parse).transpose().map_err(other_error)?;
    let mut config = SessionConfig {
        incarnation,
        connections: 1,
        ..config::session_config(&settings.connect, Isid(settings.isid))?
    };

    config.settings.session.max_connections = 1;
    Ok(config)
}

/// Opens the sockets to the transport with this handle.
pub fn open_transport(handle: u64) -> Result<(Transport, Events), InitiatorError> {
    let sockets = Events::open().and_then(|events| Ok((Transport::open(handle)?, events)));

    sockets.map_err(|cause| other_error(format!("cannot reach the kernel's iSCSI transport: {cause}")))
}

impl Connection {
    pub fn open(
        root: &Root,
        session: SysfsSession,
        settings: &LoginSettings,
    ) -> Result<Connection, InitiatorError> {
        let handle = sysfs::transport_handle(root)
            .ok_or_else(|| other_error("cannot read the handle of iscsi_tcp"))?;
        let (transport, events) = open_transport(handle)?;

        Ok(Connection {
            session,
            transport,
            events,
            canceler: Arc::new(Canceler::new().map_err(other_error)?),
            connect: settings.connect.clone(),
            config: session_config(settings)?,
            last_lookup: None,
        })
    }

    /// Changes the settings of later logins. A permanent redirection stays.
    pub fn configure(&mut self, settings: &LoginSettings) -> Result<(), InitiatorError> {
        self.config = SessionConfig { portal: self.config.portal.clone(), ..session_config(settings)? };
        self.connect = settings.connect.clone();
        Ok(())
    }

    /// Returns `None` if the wait was canceled.
    pub fn pause(&self, duration: Duration) -> Option<()> {
        let deadline = Instant::now() + duration;

        loop {
            if let Err(interruption) = self.next_event(deadline) {
                return (interruption == Interruption::TimedOut).then_some(());
            }
        }
    }

    pub fn discard_events(&self) {
        while self.events.next(self.session.sid).is_some() {}
    }

    /// Looks up the portal's addresses ahead of the next login, which reports any failure.
    pub fn resolve_portal(&mut self) {
        drop(self.addresses(&self.config.portal.clone()));
    }

    /// Falls back to the portal's previous addresses if the resolver fails.
    fn addresses(&mut self, portal: &TargetAddress) -> Result<Vec<SocketAddr>, LookupError> {
        if let Host::Ip(ip) = portal.host {
            return Ok(vec![SocketAddr::new(ip, portal.port)]);
        }

        let known =
            self.last_lookup.clone().filter(|(name, _)| name == portal).map(|(_, addresses)| addresses);
        let timeout = if known.is_some() { REPEATED_LOOKUP_TIMEOUT } else { self.config.timeouts.login };
        let addresses = resolve_with_timeout(&host_text(&portal.host), portal.port, timeout)
            .or_else(|error| known.ok_or(error))?;

        self.last_lookup = Some((portal.clone(), addresses.clone()));
        Ok(addresses)
    }

    pub fn next_event(&self, deadline: Instant) -> Result<Event, Interruption> {
        loop {
            if let Some(event) = self.events.next(self.session.sid) {
                return Ok(event);
            }
            self.canceler.wait_for(self.events.as_fd(), PollFlags::IN, deadline)?;
        }
    }

    fn open_socket(
        &self,
        address: SocketAddr,
        deadline: Instant,
    ) -> io::Result<Result<OwnedFd, Interruption>> {
        let socket = crate::event_loop::sockets::client_socket(
            address,
            self.connect.source,
            self.connect.device.as_deref(),
        )?;
        sockopt::set_tcp_nodelay(&socket, true)?;
        rustix::io::ioctl_fionbio(&socket, true)?;

        match rustix::net::connect(&socket, &address) {
            Ok(()) | Err(Errno::INPROGRESS) => {}
            Err(error) => return Err(error.into()),
        }
        if let Err(interruption) = self.canceler.wait_for(socket.as_fd(), PollFlags::OUT, deadline) {
            return Ok(Err(interruption));
        }

        sockopt::socket_error(&socket)??;
        Ok(Ok(socket))
    }

    fn dial(&mut self, portal: &TargetAddress, timeout: Duration) -> Result<OwnedFd, AttemptError> {
        let failure = |error: String| LoginFailure::Connect { portal: portal.to_string(), error };
        let addresses = self.addresses(portal).map_err(|error| failure(error.to_string()))?;
        let share = timeout / addresses.len() as u32;

        let mut reason = String::new();
        for address in addresses {
            reason = match self.open_socket(address, Instant::now() + share) {
                Ok(Ok(socket)) => return Ok(socket),
                Ok(Err(Interruption::Canceled)) => return Err(AttemptError::Canceled),
                Ok(Err(Interruption::TimedOut)) => "connection timed out".to_owned(),
                Err(error) => error.to_string(),
            };
        }

        Err(failure(reason).into())
    }

    /// Runs one login. Returns how it has ended, and the next StatSN.
    fn exchange(&self, login: &mut Login) -> Result<(LoginStep, Serial), AttemptError> {
        let deadline = Instant::now() + self.config.timeouts.login;

        loop {
            let (header, text) = login.request();
            self.transport.send_pdu(self.session.sid, &header, &text)?;

            let Event::Pdu(header, text) = self.next_event(deadline)? else {
                return Err(LoginFailure::ConnectionLost.into());
            };
            match login.response(&mut SystemEntropy, &header, &text)? {
                LoginStep::Send => {}
                step => return Ok((step, login.exp_stat_sn())),
            }
        }
    }

    /// Makes one attempt to log in, following redirections. After a failure, the session's commands keep waiting.
    pub fn log_in(&mut self, connect_timeout: Duration) -> Result<(), AttemptError> {
        let sid = self.session.sid;
        let mut portal = self.config.portal.clone();

        for _ in 0..=REDIRECTS_MAX {
            self.transport.stop(sid, StopMode::Recover)?;
            let socket = self.dial(&portal, connect_timeout)?;

            // These are about the previous socket.
            self.discard_events();
            self.transport.bind(sid, socket.as_fd())?;

            let mut login = Login::new(self.config.clone())?;
            match self.exchange(&mut login) {
                Ok((LoginStep::Redirect(address, is_permanent), _)) => {
                    if is_permanent {
                        self.config.portal = address.clone();
                    }
                    portal = address;
                }
                Ok((_, exp_stat_sn)) => return Ok(self.start(&login.result(), exp_stat_sn)?),
                Err(AttemptError::Login(failure))
                    if login.may_blame_sha256(&failure) && self.config.credentials.disable_sha256() => {}
                Err(error) => {
                    self.transport.stop(sid, StopMode::Recover)?;
                    return Err(error);
                }
            }
        }

        Err(LoginFailure::Protocol(format!(
            "more than {REDIRECTS_MAX} consecutive redirections, the last one to {portal}"
        ))
        .into())
    }

    /// Tells the kernel what was negotiated, and lets it send commands.
    fn start(&self, negotiated: &LoginResult, exp_stat_sn: Serial) -> Result<(), TransportError> {
        let sid = self.session.sid;
        let LoginResult { session, connection, .. } = negotiated;
        let ConnectParams { limits, account, target_account, .. } = &self.connect;

        let numbers: [(Parameter, i64); 22] = [
            (Parameter::MaxRecvLength, connection.max_recv_len.into()),
            (Parameter::MaxSendLength, connection.max_send_len.into()),
            (Parameter::HeaderDigest, (connection.header_digest != DigestKind::None).into()),
            (Parameter::DataDigest, (connection.data_digest != DigestKind::None).into()),
            (Parameter::InitialR2t, session.initial_r2t.into()),
            (Parameter::MaxR2t, u32::from(session.max_outstanding_r2t).next_power_of_two().into()),
            (Parameter::ImmediateData, session.immediate_data.into()),
            (Parameter::FirstBurst, session.first_burst_len.min(session.max_burst_len).into()),
            (Parameter::MaxBurst, session.max_burst_len.into()),
            (Parameter::PduInOrder, session.data_pdu_in_order.into()),
            (Parameter::SequenceInOrder, session.data_sequence_in_order.into()),
            (Parameter::ErrorRecoveryLevel, 0),
            (Parameter::ExpStatSn, exp_stat_sn.0.into()),
            (Parameter::PortalGroup, negotiated.portal_group.map_or(self.connect.group.into(), i64::from)),
            (Parameter::PersistentPort, self.connect.port.into()),
            (Parameter::RecoveryTimeout, limits.replacement_timeout.into()),
            (Parameter::FastAbort, (!limits.has_slow_abort).into()),
            (Parameter::AbortTimeout, limits.abort_timeout.into()),
            (Parameter::LunResetTimeout, limits.lu_reset_timeout.into()),
            (Parameter::TargetResetTimeout, limits.tgt_reset_timeout.into()),
            (Parameter::PingInterval, limits.noop_out_interval.into()),
            (
                Parameter::PingTimeout,
                if limits.noop_out_interval == 0 { 0 } else { limits.noop_out_timeout.into() },
            ),
        ];
        for (parameter, value) in numbers {
            self.transport.set(sid, parameter, &value.to_string())?;
        }

        // udev and other programs read these. The target's name comes last, because it marks the session as complete.
        let texts = [
            (Parameter::PersistentAddress, Some(&self.connect.host)),
            (Parameter::IfaceName, Some(&self.connect.iface)),
            (Parameter::InitiatorName, Some(&self.connect.initiator)),
            (Parameter::Username, account.as_ref().map(|account| &account.user)),
            (Parameter::Password, account.as_ref().map(|account| &account.secret)),
            (Parameter::UsernameIn, target_account.as_ref().map(|account| &account.user)),
            (Parameter::PasswordIn, target_account.as_ref().map(|account| &account.secret)),
            (Parameter::TargetName, self.connect.target.as_ref()),
        ];
        for (parameter, text) in texts {
            text.map_or(Ok(()), |text| self.transport.set(sid, parameter, text))?;
        }

        self.transport.set_for_host(
            self.session.host,
            HostParameter::InitiatorName,
            &self.connect.initiator,
        )?;
        if let Some(device) = &self.connect.device {
            self.transport.set_for_host(self.session.host, HostParameter::NetworkDevice, device)?;
        }

        self.transport.start(sid)
    }

    /// Waits for an event that `select` accepts, unless the connection fails first.
    fn await_event<T>(&self, timeout: Duration, select: impl Fn(Event) -> Option<T>) -> Option<T> {
        let deadline = Instant::now() + timeout;

        loop {
            match self.next_event(deadline).ok()? {
                Event::ConnectionError(_) | Event::Destroyed => return None,
                event => {
                    if let Some(selected) = select(event) {
                        return Some(selected);
                    }
                }
            }
        }
    }

    /// Flushes and removes the session's disks. Returns whether that has finished in time.
    pub fn remove_disks(&self) -> bool {
        self.transport.unbind_session(self.session.sid).is_ok()
            && self
                .await_event(self.config.timeouts.logout, |event| (event == Event::Unbound).then_some(()))
                .is_some()
    }

    /// Returns how long the target wants the next login to wait, or `None` if it has not answered.
    pub fn log_out(&self) -> Option<Duration> {
        let request = LogoutRequest {
            immediate: true,
            reason: LogoutReason::CloseSession,
            itt: Tag(0),
            cid: 0,
            cmd_sn: Serial(0),
            exp_stat_sn: Serial(0),
        };
        let mut header = [0; BHS_LEN];
        RequestPdu::Logout(request).encode(&mut header);
        self.transport.send_pdu(self.session.sid, &header, &[]).ok()?;

        self.await_event(self.config.timeouts.logout, |event| {
            let Event::Pdu(header, _) = event else { return None };
            let Ok(ResponsePdu::Logout(response)) = ResponsePdu::parse(&header) else { return None };

            Some(Duration::from_secs(response.time2wait.into()))
        })
    }
}
