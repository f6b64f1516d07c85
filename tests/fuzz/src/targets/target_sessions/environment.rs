//! The state machine's environment: connections as byte queues, a directory with one target, and an engine's tasks.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use base::Mono;
use base::random::SeededRandom;
use block::{Buf, Bufs, FastRead, Pool};
use iscsi::chap::Account;
use iscsi::digest;
use iscsi::params::NegotiationSettings;
use iscsi::pdu::{BHS_LEN, Bhs, Opcode, ResponsePdu, SegmentLengths, Tag, set_data_len};
use target_core::scsi::{DataIn, ScsiReply, Status};
use target_core::session::{
    AsyncEvent, AuthPolicy, CloseMode, ConnId, FastPathUnits, FenceScope, LoginDirectory, LoginInitiator,
    LoginRefusal, MachineConfig, MachineContext, PeerInfo, PortalAddress, RegisterOutcome, SessionId,
    SessionKey, SessionLocation, SessionMachine, TargetAction, TargetListing, TargetLogin, TaskId, TmfId,
    TmfResponse,
};

const TARGET: &str = "iqn.2001-04.com.example:disk";
const CONNECTIONS_MAX: usize = 8;

struct SingleTargetDirectory {
    auth: AuthPolicy,
    nop_interval: u32,
    sessions: BTreeMap<SessionKey, SessionLocation>,
    next_tsih: u16,
}

impl LoginDirectory for SingleTargetDirectory {
    fn discovery_auth(&self) -> AuthPolicy {
        self.auth.clone()
    }

    fn visible_targets(&self, _: &LoginInitiator) -> Vec<TargetListing> {
        let at = |port| (PortalAddress::Socket(SocketAddr::from((Ipv4Addr::LOCALHOST, port))), 1);
        vec![TargetListing { name: TARGET.into(), portals: vec![at(3260), at(3261)] }; 3]
    }

    fn login(&self, initiator: &LoginInitiator, target: &str) -> Result<TargetLogin, LoginRefusal> {
        match (target, initiator.initiator.as_str().ends_with("stranger")) {
            (TARGET, true) => return Err(LoginRefusal::NotAuthorized),
            (TARGET, false) => {}
            ("moved", _) => {
                return Err(LoginRefusal::Redirect {
                    to: PortalAddress::Host("elsewhere".into(), 860),
                    permanent: true,
                });
            }
            _ => return Err(LoginRefusal::NotFound),
        }

        let mut params = NegotiationSettings::default();
        params.session.error_recovery_level = 2;
        Ok(TargetLogin {
            tid: 1,
            portal_group: None,
            name: TARGET.into(),
            alias: "a disk".into(),
            auth: self.auth.clone(),
            params,
            nop_interval: self.nop_interval,
            nop_count: 2,
            max_queue_cmd: 8,
        })
    }

    fn admit(&self, initiator: &LoginInitiator) -> Result<(), FenceScope> {
        match &initiator.incarnation {
            Some(incarnation) if incarnation.node.0 == 3 => Err(FenceScope::Incarnation),
            _ => Ok(()),
        }
    }

    fn register_session(&mut self, key: &SessionKey, thread: u32) -> RegisterOutcome {
        if let Some(location) = self.sessions.get(key) {
            return RegisterOutcome::OnThread(location.thread);
        }
        if self.sessions.len() == 4 {
            return RegisterOutcome::Full;
        }

        let tsih = self.next_tsih;
        self.next_tsih += 1;
        self.sessions.insert(key.clone(), SessionLocation { thread, tsih });

        RegisterOutcome::Registered { tsih }
    }

    fn find_session(&self, key: &SessionKey) -> Option<SessionLocation> {
        self.sessions.get(key).copied()
    }

    fn unregister_session(&mut self, key: &SessionKey, tsih: u16) {
        assert_eq!(
            self.sessions.remove(key).map(|location| location.tsih),
            Some(tsih),
            "a session was unregistered twice"
        );
    }
}

struct FuzzConnection {
    id: ConnId,
    to_target: Vec<u8>,
    from_target: Vec<u8>,
    header_digest: bool,
    data_digest: bool,
    tags: Vec<Tag>,
    exp_stat_sn: u32,
    exp_cmd_sn: u32,
    closed: bool,
}

/// LUNs 2 and 3 complete all I/O on the fast path.
struct FastPathLuns;

impl FastPathUnits for FastPathLuns {
    fn read(&mut self, _: SessionId, lun: u64, _: &[u8; 16], len: u32, _: bool) -> Option<FastRead> {
        match lun >> 48 {
            _ if !(1..=target_core::scsi::FAST_PATH_BYTES_MAX).contains(&len) => None,
            2 => Some(FastRead::Zeroes),
            3 => Some(FastRead::Bytes(block::Buf::zeroed(len as usize))),
            _ => None,
        }
    }

    fn write(&mut self, _: SessionId, lun: u64, _: &[u8; 16], _: &[u8]) -> bool {
        matches!(lun >> 48, 2 | 3)
    }
}

struct RunningTask {
    id: TaskId,
    expected_in: u32,
    aborting: bool,
}

pub(super) struct TargetEnv {
    state_machine: SessionMachine,
    pool: Pool,
    random: SeededRandom,
    directory: SingleTargetDirectory,
    now: Mono,
    connections: Vec<FuzzConnection>,
    tasks: Vec<RunningTask>,
    tmfs: Vec<TmfId>,
    active_sessions: Vec<SessionId>,
    aborts: u64,
    rx_chunk: usize,
    tx_chunk: usize,
}

macro_rules! cx {
    ($env:expr) => {
        &mut MachineContext {
            now: $env.now,
            pool: &$env.pool,
            entropy: &mut $env.random,
            directory: &mut $env.directory,
        }
    };
}

impl TargetEnv {
    /// Creates a state machine with one connection, according to the bits of `choice`: 1 logged in, 2 digests, 4 error recovery
    /// level 2, 8 unsolicited data, 16 small lengths, 32 CHAP (and therefore not logged in), 64 discovery session, 128 NOPs.
    pub(super) fn new(choice: u8) -> TargetEnv {
        let account = |user: &str, secret: &str| Account { user: user.into(), secret: secret.into() };
        let auth = match choice & 32 != 0 {
            false => AuthPolicy::default(),
            true => AuthPolicy {
                incoming: vec![account("alice", "open sesame 1234")],
                outgoing: Some(account("target", "another secret!!")),
                algorithms: Vec::new(),
            },
        };

        let nop_interval = if choice & 128 != 0 { 5 } else { 0 };
        let mut env = TargetEnv {
            state_machine: SessionMachine::new(MachineConfig::default()),
            pool: Pool::default(),
            random: SeededRandom::new(choice.into()),
            directory: SingleTargetDirectory { auth, nop_interval, sessions: BTreeMap::new(), next_tsih: 1 },
            now: Mono::from_nanos(1),
            connections: Vec::new(),
            tasks: Vec::new(),
            tmfs: Vec::new(),
            active_sessions: Vec::new(),
            aborts: 0,
            rx_chunk: 4096,
            tx_chunk: 65536,
        };

        env.connect();
        if choice & 1 != 0 {
            env.login(choice);
        }
        env
    }

    fn login(&mut self, choice: u8) {
        let mut text = String::from(
            "InitiatorName=iqn.2001-04.com.example:host\0MaxConnections=4\0MaxOutstandingR2T=4\0",
        );

        let kind = if choice & 64 != 0 {
            "SessionType=Discovery"
        } else {
            "TargetName=iqn.2001-04.com.example:disk"
        };

        for (bits, keys) in [
            (0, kind),
            (2, "HeaderDigest=CRC32C\0DataDigest=CRC32C"),
            (4, "ErrorRecoveryLevel=2\0X-dev.plinth.life=mycluster/4/12/17"),
            (8, "InitialR2T=No\0ImmediateData=Yes"),
            (16, "MaxRecvDataSegmentLength=512\0MaxBurstLength=1024\0FirstBurstLength=512"),
        ] {
            if choice & bits == bits {
                text.push_str(keys);
                text.push('\0');
            }
        }

        let t_and_stages = 0x87;
        self.send_pdu(0, Opcode::LoginRequest, true, [t_and_stages, 0, 1, 0], text.as_bytes());
        self.run_until_idle();

        let in_session = match choice & 96 {
            0 => self.active_sessions.len() == 1,
            64 => !self.connections[0].closed,
            _ => true,
        };

        assert!(
            in_session,
            "the login did not succeed: {choice:#x} {:02x?}",
            self.connections[0].from_target
        );
    }

    pub(super) fn connect(&mut self) {
        if self.connections.iter().filter(|connection| !connection.closed).count() == CONNECTIONS_MAX {
            return;
        }

        let at = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let peer = PeerInfo { peer: at(40_000), local: at(3260), portal_group: 1 };
        let Ok(id) = self.state_machine.accept(cx!(self), peer) else {
            panic!("a connection was refused although no limit was reached")
        };

        self.connections.push(FuzzConnection {
            id,
            to_target: Vec::new(),
            from_target: Vec::new(),
            header_digest: false,
            data_digest: false,
            tags: vec![Tag::RESERVED],
            exp_stat_sn: 0,
            exp_cmd_sn: 1,
            closed: false,
        });
    }

    fn open_connection_index(&self, which: usize) -> Option<usize> {
        let open: Vec<usize> = (0..self.connections.len()).filter(|&i| !self.connections[i].closed).collect();
        (!open.is_empty()).then(|| open[which % open.len()])
    }

    pub(super) fn send(&mut self, which: usize, bytes: &[u8]) {
        if let Some(i) = self.open_connection_index(which) {
            self.connections[i].to_target.extend_from_slice(bytes);
        }
    }

    /// Sends a PDU with nearly valid sequence numbers and tags.
    pub(super) fn send_pdu(
        &mut self,
        which: usize,
        opcode: Opcode,
        immediate: bool,
        fields: [u8; 4],
        data: &[u8],
    ) {
        let Some(i) = self.open_connection_index(which) else { return };
        let [flags, number, tag, extra] = fields;
        let connection = &mut self.connections[i];
        let mut bhs: Bhs = [0; BHS_LEN];
        let mut put = |at: usize, v: u32| bhs[at..at + 4].copy_from_slice(&v.to_be_bytes());
        let ttt = connection.tags[usize::from(tag >> 4) % connection.tags.len()].0;

        let off = |n: u8| [0u32, 0, 0, 0, 0, 1, 2, u32::MAX][usize::from(n & 7)];
        put(8, u32::from(extra & 3) << 16);
        put(16, if tag & 15 == 15 { u32::MAX } else { u32::from(tag & 15) });

        put(
            20,
            match opcode {
                Opcode::ScsiCommand if extra >= 0xfc => data.len() as u32,
                Opcode::ScsiCommand => u32::from(extra) * 512,
                Opcode::TmfRequest => u32::from(extra & 15),
                Opcode::LoginRequest | Opcode::LogoutRequest => u32::from(extra & 3) << 16,
                _ => ttt,
            },
        );

        put(24, connection.exp_cmd_sn.wrapping_add(off(number)));
        put(28, connection.exp_stat_sn.wrapping_sub(off(number >> 5)));

        match opcode {
            Opcode::ScsiCommand if flags & 0x20 != 0 => put(32, 0x2a00_0000),
            Opcode::ScsiCommand => put(32, 0x2800_0000),
            Opcode::TmfRequest => put(32, connection.exp_cmd_sn.wrapping_sub(u32::from(number >> 3 & 3))),
            Opcode::DataOut => {
                put(36, u32::from(number >> 3 & 3));
                put(40, u32::from(extra) * 64);
            }
            Opcode::Snack => {
                put(40, u32::from(extra >> 4));
                put(44, u32::from(extra & 15));
            }
            Opcode::LoginRequest => {
                put(8, 0x8000_0000 | u32::from(extra >> 4 & 1));
                put(12, u32::from(extra >> 5));
            }
            _ => {}
        }

        bhs[0] = opcode as u8 | if immediate { 0x40 } else { 0 };
        bhs[1] = flags;
        set_data_len(&mut bhs, data.len() as u32);

        let out = &mut connection.to_target;
        out.extend_from_slice(&bhs);

        // Two values of `number` corrupt the digests.
        let digests = opcode != Opcode::LoginRequest;
        if connection.header_digest && digests {
            let corruption = u8::from(number == 0x1e);
            out.extend(digest::header(&bhs, &[]).map(|b| b ^ corruption));
        }

        if !data.is_empty() {
            out.extend_from_slice(data);
            out.resize(out.len() + iscsi::pdu::padding(data.len() as u32), 0);

            if connection.data_digest && digests {
                let corruption = u8::from(number == 0x1d);
                out.extend(digest::data([data]).map(|b| b ^ corruption));
            }
        }
    }

    pub(super) fn set_chunk_sizes(&mut self, rx: usize, tx: usize) {
        self.rx_chunk = rx.max(1);
        self.tx_chunk = tx;
    }

    pub(super) fn wait(&mut self, seconds: u64) {
        self.now = self.now + Duration::from_secs(seconds);
        self.state_machine.tick(cx!(self));
        assert!(self.state_machine.next_deadline() > self.now, "a deadline is still due after the tick");
    }

    /// Ends a connection, through a close by the peer or through an error.
    pub(super) fn close_connection(&mut self, which: usize, by_peer: bool) {
        let Some(i) = self.open_connection_index(which) else { return };
        let id = self.connections[i].id;
        match self.state_machine.take_rx(cx!(self), id) {
            Some(batch) if by_peer => self.state_machine.rx_done(cx!(self), id, batch, 0),
            _ => self.state_machine.conn_failed(cx!(self), id),
        }
    }

    fn session(&self, which: usize) -> Option<SessionId> {
        (!self.active_sessions.is_empty()).then(|| self.active_sessions[which % self.active_sessions.len()])
    }

    pub(super) fn close_session(&mut self, which: usize, mode: CloseMode) {
        if let Some(session) = self.session(which) {
            self.state_machine.close_session(cx!(self), session, mode);
        }
    }

    pub(super) fn drop_connection(&mut self, which: usize) {
        if let Some(i) = self.open_connection_index(which) {
            self.state_machine.drop_connection(cx!(self), self.connections[i].id);
        }
    }

    pub(super) fn send_async(&mut self, which: usize, event: AsyncEvent) {
        if let Some(session) = self.session(which) {
            self.state_machine.send_async(cx!(self), session, event);
        }
    }

    pub(super) fn abort_tasks(&mut self, which: usize, lun: Option<u64>) {
        if let Some(session) = self.session(which) {
            self.aborts += 1;
            self.state_machine.abort_tasks(cx!(self), session, lun, None, self.aborts);
        }
    }

    pub(super) fn finish_task(&mut self, which: usize, mode: u8, len: u32) {
        if self.tasks.is_empty() {
            return;
        }

        let running = self.tasks.swap_remove(which % self.tasks.len());
        if running.aborting && mode & 1 != 0 {
            self.state_machine.task_aborted(cx!(self), running.id);
            return;
        }

        let len = len.min(running.expected_in);
        let data_in = match mode & 6 {
            0 => DataIn::None,
            2 => DataIn::Bytes(vec![mode; len as usize]),
            _ => {
                let mut bufs = Bufs::new();
                let mut left = len as usize;
                while left > 0 {
                    let piece = left.min(700);
                    bufs.push(self.pool.get_zeroed(piece));
                    left -= piece;
                }

                DataIn::Bufs(bufs)
            }
        };

        let (status, sense) = match mode & 8 {
            0 => (Status::Good, None),
            _ => (
                Status::CheckCondition,
                Some(vec![0x70, 0, 5, 0, 0, 0, 0, 10, 0, 0, 0, 0, 0x24, 0, 0, 0, 0, 0]),
            ),
        };

        let transfer_len = u64::from(len) + u64::from(mode >> 4) * 512;
        self.state_machine.task_done(
            cx!(self),
            running.id,
            ScsiReply { status, sense, data_in, transfer_len },
        );
    }

    pub(super) fn finish_tmf(&mut self, which: usize, response: TmfResponse) {
        if !self.tmfs.is_empty() {
            let tmf = self.tmfs.swap_remove(which % self.tmfs.len());
            self.state_machine.tmf_done(cx!(self), tmf, response);
        }
    }

    /// Transfers bytes in both directions and runs actions until nothing is left to do.
    pub(super) fn run_until_idle(&mut self) {
        for round in 0.. {
            assert!(round < 100_000, "the state machine never becomes idle");
            let mut progressed = false;

            for i in 0..self.connections.len() {
                progressed |= self.feed(i);
            }

            while let Some(action) = self.state_machine.poll_action() {
                progressed = true;
                self.execute_action(action);
            }

            if !progressed {
                return;
            }
        }
    }

    fn feed(&mut self, i: usize) -> bool {
        let id = self.connections[i].id;
        let mut progressed = false;

        while !self.connections[i].to_target.is_empty() && !self.connections[i].closed {
            let Some(mut batch) = self.state_machine.take_rx(cx!(self), id) else { break };
            let mut n = 0;
            let bytes: Vec<u8> = self.connections[i].to_target.iter().copied().take(self.rx_chunk).collect();

            for buffer in batch.direct.iter_mut().chain([&mut batch.staging]) {
                let piece = buffer.len().min(bytes.len() - n);
                buffer[..piece].copy_from_slice(&bytes[n..n + piece]);
                n += piece;
            }

            assert!(n > 0, "the receive batch has no buffer space");
            self.connections[i].to_target.drain(..n);
            self.state_machine.rx_store(cx!(self), id, batch, n);

            if self.state_machine.pump_fast_path(cx!(self), id, &mut FastPathLuns, 16 * 1024) {
                self.state_machine.pump(cx!(self), id);
            }

            self.drain(i);
            progressed = true;
        }

        progressed
    }

    /// Sends the pending output. A `tx_chunk` of 0 simulates a blocked socket.
    fn drain(&mut self, i: usize) {
        let id = self.connections[i].id;
        while self.tx_chunk > 0 {
            let Some(batch) = self.state_machine.take_tx(cx!(self), id, 128, 64 * 1024) else { return };
            let mut bytes = Vec::new();

            for &segment in &batch.segments {
                bytes.extend_from_slice(batch.bytes(segment));
            }

            assert_eq!(bytes.len(), batch.total);
            assert!(!bytes.is_empty(), "the send batch is empty");

            bytes.truncate(self.tx_chunk);
            self.connections[i].from_target.extend_from_slice(&bytes);
            self.state_machine.tx_done(cx!(self), id, batch, bytes.len());
            self.connections[i].read();
        }
    }

    fn execute_action(&mut self, action: TargetAction) {
        match action {
            TargetAction::Transmit(id) => {
                if let Some(i) = self.connections.iter().position(|connection| connection.id == id) {
                    self.drain(i);
                }
            }
            TargetAction::Resume(_) => {}
            TargetAction::Execute { task, command, .. } => {
                let out: usize = command.data_out.iter().map(|buf: &Buf| buf.len()).sum();
                assert!(
                    out <= command.expected_out as usize,
                    "the command has {out} bytes of data, expected at most {}",
                    command.expected_out
                );
                assert!(self.tasks.iter().all(|running| running.id != task), "a task was executed twice");

                self.tasks.push(RunningTask { id: task, expected_in: command.expected_in, aborting: false });
            }
            TargetAction::AbortTask { task } => {
                if let Some(running) = self.tasks.iter_mut().find(|running| running.id == task) {
                    assert!(!std::mem::replace(&mut running.aborting, true), "a task was aborted twice");
                }
            }
            TargetAction::Manage { tmf, .. } => self.tmfs.push(tmf),
            TargetAction::TasksAborted { token } => assert!(token <= self.aborts),
            TargetAction::SessionUp { session } => {
                // The session may already have ended. In that case, `SessionDown` follows.
                assert!(!self.active_sessions.contains(&session), "a session came up twice");
                self.active_sessions.push(session);
            }
            TargetAction::SessionDown { session, .. } => {
                let at = self.active_sessions.iter().position(|&active| active == session);
                assert!(at.is_some(), "a session went down without having been up");
                self.active_sessions.retain(|&active| active != session);
            }
            TargetAction::Handover { .. } => panic!("unexpected handover: there is only one thread"),
            TargetAction::Close(id) => {
                let connection = self.connections.iter_mut().find(|connection| connection.id == id);
                assert!(
                    connection.is_some_and(|connection| !std::mem::replace(&mut connection.closed, true)),
                    "a connection was closed twice"
                );
            }
        }
    }

    /// Ends all connections and tasks, and checks that nothing is left.
    pub(super) fn finish(mut self) {
        self.set_chunk_sizes(65536, 65536);
        for i in 0..self.connections.len() {
            if !self.connections[i].closed {
                self.state_machine.conn_failed(cx!(self), self.connections[i].id);
            }
        }

        self.run_until_idle();
        for _ in 0..8 {
            while !self.tasks.is_empty() {
                self.finish_task(0, 1, 0);
            }

            while !self.tmfs.is_empty() {
                self.finish_tmf(0, TmfResponse::Complete);
            }

            self.wait(4000);
            self.run_until_idle();
        }

        assert!(self.connections.iter().all(|connection| connection.closed), "a connection was never closed");
        assert!(
            self.active_sessions.is_empty() && self.state_machine.sessions().next().is_none(),
            "a session never ended"
        );
        assert!(self.directory.sessions.is_empty(), "a session is still registered");
        assert_eq!(self.state_machine.next_deadline(), Mono::NEVER, "a timer is still pending");

        drop(self.state_machine);
        assert_eq!(self.pool.used_bytes(), 0, "buffers were not returned to the pool");
    }
}

impl FuzzConnection {
    /// Parses the complete PDUs that have arrived.
    fn read(&mut self) {
        while let Some(&bhs) = self.from_target.first_chunk::<BHS_LEN>() {
            let login = bhs[0] & 0x3f == Opcode::LoginResponse as u8;
            let header_digest = self.header_digest && !login;
            let data_digest = self.data_digest && !login;
            let frame = SegmentLengths::of(&bhs);
            let len = frame.wire_len(header_digest, data_digest);
            if self.from_target.len() < len {
                return;
            }

            let bytes: Vec<u8> = self.from_target.drain(..len).collect();
            if header_digest {
                assert_eq!(bytes[BHS_LEN..BHS_LEN + 4], digest::header(&bhs, &[]), "header digest");
            }

            let parsed = ResponsePdu::parse(&bhs);
            let Ok(pdu) = parsed else { panic!("{parsed:?} {bhs:02x?}") };
            match pdu {
                ResponsePdu::R2t(r2t) => self.tags.push(r2t.ttt),
                ResponsePdu::Text(text) => self.tags.push(text.ttt),
                ResponsePdu::NopIn(nop) => self.tags.push(nop.ttt),
                ResponsePdu::DataIn(data) => self.tags.push(data.ttt),
                ResponsePdu::Login(response) if response.status.is_success() => {
                    let text = String::from_utf8_lossy(&bytes[BHS_LEN..]);
                    self.header_digest |= text.contains("HeaderDigest=CRC32C");
                    self.data_digest |= text.contains("DataDigest=CRC32C");
                }
                _ => {}
            }

            if self.tags.len() > 16 {
                self.tags.remove(1);
            }

            let number = |at: usize| u32::from_be_bytes([bhs[at], bhs[at + 1], bhs[at + 2], bhs[at + 3]]);
            self.exp_stat_sn = number(24).wrapping_add(1);
            self.exp_cmd_sn = number(28);
        }
    }
}
