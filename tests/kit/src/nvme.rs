//! A blocking NVMe/TCP host. Unlike a kernel, it can send fused commands and malformed ones, and it never retries.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nvme::{Hash, Key};

const REPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// Larger data waits for an R2T.
const CAPSULE_DATA_BYTES_MAX: usize = 8192;

/// The little-endian number of `len` bytes at `at`.
pub fn number(bytes: &[u8], at: usize, len: usize) -> u64 {
    bytes[at..at + len].iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
}

/// A command with its data.
#[derive(Clone)]
pub struct Command {
    entry: [u8; 64],
    data: Vec<u8>,
}

impl Command {
    /// A command without data.
    pub fn new(opcode: u8, namespace: u32) -> Command {
        let command = Command { entry: [0; 64], data: Vec::new() };

        command.set(0, [opcode, 0x40]).dword(1, namespace).set(39, [0x5a])
    }

    /// A fabrics command of this type.
    pub fn fabrics(kind: u8) -> Command {
        Command::new(0x7f, kind.into())
    }

    /// A command on a range of blocks.
    pub fn on_blocks(opcode: u8, namespace: u32, lba: u64, blocks: usize) -> Command {
        Command::new(opcode, namespace).set(40, lba.to_le_bytes()).dword(12, blocks as u32 - 1)
    }

    /// A Read of blocks of 512 bytes.
    pub fn read(namespace: u32, lba: u64, len: usize) -> Command {
        Command::on_blocks(0x02, namespace, lba, len / 512).reading(len)
    }

    /// A Write of blocks of 512 bytes.
    pub fn write(namespace: u32, lba: u64, data: &[u8]) -> Command {
        Command::on_blocks(0x01, namespace, lba, data.len() / 512).sending(data)
    }

    /// Identify.
    pub fn identify(structure: u32, namespace: u32) -> Command {
        Command::new(0x06, namespace).dword(10, structure).reading(4096)
    }

    /// Get Log Page.
    pub fn log(page: u32, len: usize) -> Command {
        Command::new(0x02, u32::MAX).dword(10, page | (len as u32 / 4 - 1) << 16).reading(len)
    }

    /// A reservation command with its keys.
    pub fn reservation(opcode: u8, namespace: u32, action: u32, keys: &[u64]) -> Command {
        let data = Vec::from_iter(keys.iter().flat_map(|key| key.to_le_bytes()));

        Command::new(opcode, namespace).dword(10, action).sending(&data)
    }

    /// Sets bytes of the entry.
    #[must_use]
    pub fn set(mut self, at: usize, bytes: impl AsRef<[u8]>) -> Command {
        self.entry[at..][..bytes.as_ref().len()].copy_from_slice(bytes.as_ref());
        self
    }

    /// Sets a command dword.
    #[must_use]
    pub fn dword(self, number: usize, value: u32) -> Command {
        self.set(4 * number, value.to_le_bytes())
    }

    /// Expects data from the controller.
    #[must_use]
    pub fn reading(self, len: usize) -> Command {
        self.dword(8, len as u32)
    }

    /// Adds data for the controller.
    #[must_use]
    pub fn sending(self, data: &[u8]) -> Command {
        let kind = if data.len() <= CAPSULE_DATA_BYTES_MAX { 0x01 } else { 0x5a };

        Command { data: data.to_vec(), ..self.dword(8, data.len() as u32).set(39, [kind]) }
    }
}

/// How a command has ended.
#[derive(Debug, Default)]
pub struct Completion {
    /// The type and the code of its status.
    pub status: u16,
    /// Whether Do Not Retry is clear.
    pub may_retry: bool,
    /// Its two result dwords.
    pub result: u64,
    /// The controller's data.
    pub data: Vec<u8>,
}

impl Completion {
    /// Fails unless it has succeeded.
    pub fn ok(self) -> Result<Completion> {
        ensure!(self.status == 0, "NVMe status {:#x}", self.status);
        Ok(self)
    }
}

/// Who connects to what.
#[derive(Clone, Debug)]
pub struct Host {
    /// The controller's address.
    pub address: SocketAddr,
    /// The subsystem's NQN.
    pub subsystem: String,
    /// The host's NQN.
    pub name: String,
    /// Its secret.
    pub secret: Option<String>,
    /// Whether it uses both digests.
    pub has_digests: bool,
    /// Its keep-alive timeout, or 0 for none.
    pub keep_alive_ms: u32,
}

/// One connection.
pub struct Queue {
    /// Its socket.
    pub stream: TcpStream,
    has_digests: bool,
    last_id: u16,
    /// The data that the controller may request.
    unsent: HashMap<u16, Vec<u8>>,
    received: HashMap<u16, Vec<u8>>,
    completed: HashMap<u16, Completion>,
}

impl Queue {
    /// Connects, and exchanges ICReq and ICResp.
    pub fn open(address: SocketAddr, has_digests: bool) -> Result<Queue> {
        let mut stream = TcpStream::connect_timeout(&address, REPLY_TIMEOUT)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;

        let digests = 3 * u8::from(has_digests);
        let mut pdu = [0; 128];
        pdu[..12].copy_from_slice(&[0, 0, 128, 0, 128, 0, 0, 0, 0, 0, 0, digests]);
        stream.write_all(&pdu)?;
        stream.read_exact(&mut pdu)?;
        ensure!((pdu[0], pdu[11]) == (1, digests), "invalid ICResp");

        let (unsent, received, completed) = Default::default();
        Ok(Queue { stream, has_digests, last_id: 0, unsent, received, completed })
    }

    fn encode(&self, kind: u8, fields: &[u8], data: &[u8]) -> Vec<u8> {
        let digest =
            |bytes: &[u8]| crc32c::crc32c(bytes).to_le_bytes()[..4 * usize::from(self.has_digests)].to_vec();
        let offset = 8 + fields.len() + digest(&[]).len();
        let data = if data.is_empty() { Vec::new() } else { [data, &digest(data)].concat() };
        let flags = u8::from(self.has_digests) * if data.is_empty() { 1 } else { 3 };

        let common = [kind, flags, 8 + fields.len() as u8, if data.is_empty() { 0 } else { offset as u8 }];
        let header = [&common[..], &((offset + data.len()) as u32).to_le_bytes(), fields].concat();
        [&header[..], &digest(&header), &data].concat()
    }

    /// Gives a command an ID, and returns that with its capsule, which the caller must send.
    pub fn capsule(&mut self, command: Command) -> (u16, Vec<u8>) {
        self.last_id = self.last_id.wrapping_add(1);
        let Command { entry, mut data } = command.set(2, self.last_id.to_le_bytes());

        if entry[39] == 0x5a {
            self.unsent.insert(self.last_id, std::mem::take(&mut data));
        }
        (self.last_id, self.encode(4, &entry, &data))
    }

    /// Sends a command, and returns its ID.
    pub fn submit(&mut self, command: Command) -> Result<u16> {
        let (id, capsule) = self.capsule(command);
        self.stream.write_all(&capsule)?;

        Ok(id)
    }

    /// Handles the controller's PDUs until a command has completed.
    pub fn wait(&mut self, id: u16) -> Result<Completion> {
        loop {
            if let Some(completion) = self.completed.remove(&id) {
                self.unsent.remove(&id);
                return Ok(completion);
            }

            self.receive()?;
        }
    }

    /// Sends a command, and waits for it.
    pub fn run(&mut self, command: Command) -> Result<Completion> {
        let id = self.submit(command)?;

        self.wait(id)
    }

    fn receive(&mut self) -> Result<()> {
        let mut pdu = vec![0; 8];
        self.stream.read_exact(&mut pdu).context("the controller has closed the connection")?;
        pdu.resize(number(&pdu, 4, 4) as usize, 0);
        self.stream.read_exact(&mut pdu[8..])?;

        let has_digest =
            |from: usize, to: usize| number(&pdu, to, 4) == u64::from(crc32c::crc32c(&pdu[from..to]));
        ensure!(pdu[0] != 3, "fatal transport error {}", number(&pdu, 8, 2));
        ensure!(!self.has_digests || has_digest(0, 24), "wrong header digest");

        match pdu[0] {
            5 => {
                let (id, status) = (number(&pdu, 20, 2) as u16, number(&pdu, 22, 2) as u16 >> 1);
                let data = self.received.remove(&id).unwrap_or_default();
                let result = number(&pdu, 8, 8);

                self.completed.insert(
                    id,
                    Completion { status: status & 0x7ff, may_retry: status & 0x4000 == 0, result, data },
                );
            }
            7 => {
                let (start, end) = (usize::from(pdu[3]), usize::from(pdu[3]) + number(&pdu, 16, 4) as usize);
                ensure!(!self.has_digests || has_digest(start, end), "wrong data digest");

                self.received.entry(number(&pdu, 8, 2) as u16).or_default().extend(&pdu[start..end]);
            }
            9 => {
                let data = self.unsent.remove(&(number(&pdu, 8, 2) as u16)).context("R2T without data")?;
                for (offset, part) in (0_u32..).step_by(100_000).zip(data.chunks(100_000)) {
                    let fields =
                        [&pdu[8..12], &offset.to_le_bytes(), &(part.len() as u32).to_le_bytes(), &[0; 4]];
                    self.stream.write_all(&self.encode(6, &fields.concat(), part))?;
                }
            }
            kind => bail!("unknown PDU type {kind}"),
        }

        Ok(())
    }

    /// Sends a Connect. All hosts have the same ID, as cloned machines do.
    pub fn connect(&mut self, host: &Host, number: u16, controller: u16) -> Result<Completion> {
        let mut data = [0; 1024];
        data[..16].fill(0x1d);
        data[16..18].copy_from_slice(&controller.to_le_bytes());
        data[256..][..host.subsystem.len()].copy_from_slice(host.subsystem.as_bytes());
        data[512..][..host.name.len()].copy_from_slice(host.name.as_bytes());

        self.run(
            Command::fabrics(0x01)
                .set(42, number.to_le_bytes())
                .set(44, [127])
                .dword(12, host.keep_alive_ms)
                .sending(&data),
        )
    }

    /// Runs a DH-HMAC-CHAP transaction. Returns whether the controller has accepted the host's secret.
    pub fn authenticate(&mut self, host: &Host) -> Result<bool> {
        let key = Key::parse(host.secret.as_deref().context("the host has no secret")?)?;
        let mut exchange = |message: &[u8]| {
            let command =
                |kind, len: usize| Command::fabrics(kind).set(41, [1, 1, 0xe9]).dword(11, len as u32);
            self.run(command(0x05, message.len()).sending(message))?.ok()?;

            anyhow::Ok(self.run(command(0x06, 4096).reading(4096))?.ok()?.data)
        };

        // Transaction 7 offers SHA-384 and the NULL group.
        let mut negotiation = [0; 72];
        negotiation[..13].copy_from_slice(&[0, 0, 0, 0, 7, 0, 0, 1, 1, 0, 1, 1, 2]);
        let challenge = exchange(&negotiation)?;

        let names = format!("\0HostHost{}\0{}", host.name, host.subsystem);
        let signed = [&challenge[16..64], &challenge[12..16], &[7, 0], names.as_bytes()];
        let response = Hash::Sha384.hmac(&key.for_host(&host.name), &signed);

        Ok(exchange(&[&[1, 2, 0, 0, 7, 0, 48][..], &[0; 9], &response, &[0; 48]].concat())?[..2] == [1, 3])
    }
}

/// An enabled controller.
pub struct Controller {
    /// Its ID.
    pub id: u16,
    /// Its admin queue.
    pub admin: Queue,
    /// Its I/O queues.
    pub io: Vec<Queue>,
}

impl Host {
    /// A host without digests and without a keep-alive timeout.
    pub fn new(address: SocketAddr, subsystem: &str, name: &str, secret: Option<&str>) -> Host {
        let (subsystem, name, secret) = (subsystem.to_owned(), name.to_owned(), secret.map(str::to_owned));

        Host { address, subsystem, name, secret, has_digests: false, keep_alive_ms: 0 }
    }

    fn queue(&self, number: u16, controller: u16) -> Result<(Queue, u16)> {
        let mut queue = Queue::open(self.address, self.has_digests)?;
        let result = queue.connect(self, number, controller)?.ok()?.result;
        ensure!(result & 1 << 17 == 0 || queue.authenticate(self)?, "the secret was refused");

        Ok((queue, result as u16))
    }

    /// Connects and enables a controller, with all notices.
    pub fn connect(&self, io_queues: u16) -> Result<Controller> {
        let (mut admin, id) = self.queue(0, u16::MAX)?;
        admin.run(Command::fabrics(0x00).dword(11, 0x14).dword(12, 0x0046_0001))?.ok()?;
        admin.run(Command::new(0x09, 0).dword(10, 0x0b).dword(11, 0x8000_0900))?.ok()?;

        let io = (1..=io_queues).map(|number| Ok(self.queue(number, id)?.0)).collect::<Result<_>>()?;
        Ok(Controller { id, admin, io })
    }

    /// Each subsystem and address in the discovery log.
    pub fn discover(&self) -> Result<Vec<(String, String)>> {
        let host = Host { subsystem: nvme::DISCOVERY_NQN.to_owned(), ..self.clone() };
        let log = host.connect(0)?.admin.run(Command::log(0x70, 16 << 10))?.ok()?.data;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end_matches([' ', '\0']).to_owned();

        let entries = log.chunks(1024).skip(1).take(number(&log, 8, 8) as usize);
        Ok(entries
            .map(|entry| {
                (text(&entry[256..512]), format!("{}:{}", text(&entry[512..768]), text(&entry[32..64])))
            })
            .collect())
    }
}

impl Controller {
    /// Runs a command on the first I/O queue.
    pub fn run(&mut self, command: Command) -> Result<Completion> {
        self.io[0].run(command)
    }

    /// The IDs of the active namespaces.
    pub fn namespaces(&mut self) -> Result<Vec<u32>> {
        let list = self.admin.run(Command::identify(2, 0))?.ok()?.data;

        Ok(list.chunks(4).map(|id| number(id, 0, 4) as u32).take_while(|id| *id != 0).collect())
    }

    /// Reads the ANA log.
    pub fn is_accessible(&mut self) -> Result<bool> {
        Ok(self.admin.run(Command::log(0x0c, 4096))?.ok()?.data[32] == 1)
    }

    /// Waits for a notice, and returns its log page.
    pub fn next_notice(&mut self) -> Result<u8> {
        Ok((self.admin.run(Command::new(0x0c, 0))?.ok()?.result >> 16) as u8)
    }

    /// Disconnects as Linux does: the I/O queues first, and then a shutdown.
    pub fn shut_down(mut self) -> Result<()> {
        self.io.clear();

        self.admin.run(Command::fabrics(0x00).dword(11, 0x14).dword(12, 0x0046_4001))?.ok().map(drop)
    }
}
