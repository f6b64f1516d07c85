//! A minimal byte-level initiator that can send anything to a target, including PDUs that no conforming initiator would send.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

/// The maximum length of a Data-Out PDU's data or of immediate data: the default of MaxRecvDataSegmentLength.
const SEGMENT_BYTES: usize = 8192;

const NOP_OUT: u8 = 0x00;
const COMMAND: u8 = 0x01;
const LOGIN: u8 = 0x03;
const DATA_OUT: u8 = 0x05;
const NOP_IN: u8 = 0x20;
const RESPONSE: u8 = 0x21;
const LOGIN_RESPONSE: u8 = 0x23;
const DATA_IN: u8 = 0x25;
const R2T: u8 = 0x31;
const REJECT: u8 = 0x3f;
const IMMEDIATE: u8 = 0x40;
const TASK_ABORTED: u8 = 0x40;
const LUN_RESET_SENSE: (u8, u8, u8) = (6, 0x29, 3);

/// A PDU: its basic header segment, and its data without padding.
#[derive(Clone, Debug)]
pub struct Pdu {
    /// The header.
    pub head: [u8; 48],
    /// The data segment.
    pub data: Vec<u8>,
}

impl Pdu {
    /// Creates a PDU without data.
    pub fn new(opcode: u8, flags: u8) -> Self {
        let mut head = [0; 48];
        head[0] = opcode;
        head[1] = flags;
        Self { head, data: Vec::new() }
    }

    /// Sets the 32-bit header field at offset `at`.
    pub fn set(mut self, at: usize, value: u32) -> Self {
        self.head[at..at + 4].copy_from_slice(&value.to_be_bytes());
        self
    }

    /// Returns the 32-bit header field at offset `at`.
    pub fn field_u32(&self, at: usize) -> u32 {
        u32::from_be_bytes([self.head[at], self.head[at + 1], self.head[at + 2], self.head[at + 3]])
    }

    /// The opcode without the immediate bit.
    pub fn opcode(&self) -> u8 {
        self.head[0] & 0x3f
    }

    /// Encodes the PDU in wire format.
    pub fn bytes(&self) -> Vec<u8> {
        let mut head = self.head;
        let length = u32::try_from(self.data.len()).unwrap_or(u32::MAX).to_be_bytes();
        head[5..8].copy_from_slice(&length[1..]);

        let mut bytes = head.to_vec();
        bytes.extend_from_slice(&self.data);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    }
}

/// A command for [`RawInitiator::pipeline`].
pub struct ScsiCommand {
    /// The command descriptor block.
    pub cdb: Vec<u8>,
    /// The data to write.
    pub data_out: Vec<u8>,
    /// The number of bytes to read.
    pub read_bytes: u32,
}

/// The result of a command.
#[derive(Debug)]
pub struct CommandResult {
    /// The SCSI status.
    pub status: u8,
    /// The sense key, additional sense code and qualifier, if there is sense data.
    pub sense: Option<(u8, u8, u8)>,
    /// The data that was read.
    pub data: Vec<u8>,
}

impl CommandResult {
    /// Returns the data, or an error if the status is not GOOD.
    pub fn expect_good(self) -> Result<Vec<u8>> {
        ensure!(self.status == 0, "status {:#04x}, sense {:02x?}", self.status, self.sense);
        Ok(self.data)
    }
}

/// A session with one connection.
pub struct RawInitiator {
    stream: TcpStream,
    cmd_sn: u32,
    stat_sn: u32,
    tag: u32,
}

impl RawInitiator {
    /// Connects without logging in.
    pub fn connect(to: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect_timeout(&to, Duration::from_secs(5))
            .with_context(|| format!("connecting to {to}"))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_secs(20)))?;
        stream.set_write_timeout(Some(Duration::from_secs(20)))?;

        Ok(Self { stream, cmd_sn: 1, stat_sn: 0, tag: 1 })
    }

    /// Connects and logs in. `initiator` also determines the ISID, so each value gets its own session.
    pub fn login(to: SocketAddr, initiator: u32, target: &str) -> Result<Self> {
        let id = initiator.to_be_bytes();
        let name = format!("iqn.2026-11.org.plinth.e2e:{initiator}");
        Self::login_as(to, &name, [0x80, id[0], id[1], id[2], 0, id[3]], target)
    }

    /// Connects and logs in with the given initiator name and ISID.
    pub fn login_as(to: SocketAddr, name: &str, isid: [u8; 6], target: &str) -> Result<Self> {
        let mut client = Self::connect(to)?;
        let keys = [
            ("InitiatorName", name),
            ("TargetName", target),
            ("SessionType", "Normal"),
            ("AuthMethod", "None"),
        ];

        client.login_step(isid, 0x81, &keys)?;
        let keys = [
            ("HeaderDigest", "None"),
            ("DataDigest", "None"),
            ("ImmediateData", "Yes"),
            ("InitialR2T", "Yes"),
            ("MaxRecvDataSegmentLength", "262144"),
            ("MaxBurstLength", "262144"),
            ("FirstBurstLength", "65536"),
            ("MaxConnections", "1"),
            ("ErrorRecoveryLevel", "0"),
            ("DefaultTime2Wait", "0"),
            ("DefaultTime2Retain", "0"),
        ];

        client.login_step(isid, 0x87, &keys)?;
        Ok(client)
    }

    /// Sends one login request that asks for the next stage, and checks the response.
    fn login_step(&mut self, isid: [u8; 6], flags: u8, keys: &[(&str, &str)]) -> Result<()> {
        let mut pdu =
            Pdu::new(LOGIN | IMMEDIATE, flags).set(16, 1).set(24, self.cmd_sn).set(28, self.stat_sn);
        pdu.head[8..14].copy_from_slice(&isid);
        pdu.data = keys.iter().flat_map(|(key, value)| format!("{key}={value}\0").into_bytes()).collect();
        self.send(&pdu)?;

        let response = self.receive()?;
        ensure!(
            response.opcode() == LOGIN_RESPONSE,
            "opcode {:#04x} instead of a login response",
            response.opcode()
        );

        let status = (response.head[36], response.head[37]);
        ensure!(status == (0, 0), "login refused with {status:02x?}");
        ensure!(
            response.head[1] & 0x83 == flags & 0x83,
            "the target did not advance to the next login stage: flags {:#04x}",
            response.head[1]
        );

        Ok(())
    }

    /// Sends raw bytes.
    pub fn send_bytes(&mut self, bytes: &[u8]) -> Result<()> {
        self.stream.write_all(bytes).context("sending")
    }

    /// Sends a PDU.
    pub fn send(&mut self, pdu: &Pdu) -> Result<()> {
        self.send_bytes(&pdu.bytes())
    }

    /// The stream, for timeouts and shutdown.
    pub fn stream(&self) -> &TcpStream {
        &self.stream
    }

    /// The CmdSN of the next command.
    pub fn cmd_sn(&self) -> u32 {
        self.cmd_sn
    }

    /// Receives the next PDU.
    pub fn receive(&mut self) -> Result<Pdu> {
        let mut head = [0; 48];
        self.stream.read_exact(&mut head).context("receiving a header")?;

        let length = u32::from_be_bytes([0, head[5], head[6], head[7]]) as usize;
        ensure!(head[4] == 0 && length <= 1 << 20, "AHS {} and data segment {length}", head[4]);

        let mut data = vec![0; length.next_multiple_of(4)];
        self.stream.read_exact(&mut data).context("receiving data")?;
        data.truncate(length);

        let pdu = Pdu { head, data };

        // Every response except R2T and Data-In without status carries a StatSN that must be acknowledged.
        if pdu.opcode() != R2T && (pdu.opcode() != DATA_IN || head[1] & 1 != 0) {
            self.stat_sn = pdu.field_u32(24).wrapping_add(1);
        }
        Ok(pdu)
    }

    /// Sends a command and returns its task tag. Up to 8 KiB of `data_out` are sent as immediate data.
    pub fn start(&mut self, lun: u8, cdb: &[u8], data_out: &[u8], read_bytes: u32) -> Result<u32> {
        self.start_with_attribute(1, lun, cdb, data_out, read_bytes)
    }

    /// Like [`RawInitiator::start`], with a task attribute: 1 is SIMPLE, and 2 is ORDERED.
    pub fn start_with_attribute(
        &mut self,
        attribute: u8,
        lun: u8,
        cdb: &[u8],
        data_out: &[u8],
        read_bytes: u32,
    ) -> Result<u32> {
        let pdu = self.command_pdu(attribute, lun, cdb, data_out, read_bytes)?;
        self.send(&pdu).map(|()| self.tag)
    }

    /// Builds the next command's PDU.
    fn command_pdu(
        &mut self,
        attribute: u8,
        lun: u8,
        cdb: &[u8],
        data_out: &[u8],
        read_bytes: u32,
    ) -> Result<Pdu> {
        self.tag = self.tag.wrapping_add(1);
        let flags = 0x80
            | attribute
            | if data_out.is_empty() { 0 } else { 0x20 }
            | if read_bytes > 0 { 0x40 } else { 0 };

        let expected = if data_out.is_empty() { read_bytes } else { u32::try_from(data_out.len())? };
        let mut pdu = Pdu::new(COMMAND, flags)
            .set(16, self.tag)
            .set(20, expected)
            .set(24, self.cmd_sn)
            .set(28, self.stat_sn);

        pdu.head[9] = lun;
        pdu.head[32..32 + cdb.len()].copy_from_slice(cdb);
        pdu.data = data_out[..data_out.len().min(SEGMENT_BYTES)].to_vec();
        self.cmd_sn = self.cmd_sn.wrapping_add(1);
        Ok(pdu)
    }

    /// Runs a command to completion.
    pub fn command(
        &mut self,
        lun: u8,
        cdb: &[u8],
        data_out: &[u8],
        read_bytes: u32,
    ) -> Result<CommandResult> {
        let command = ScsiCommand { cdb: cdb.to_vec(), data_out: data_out.to_vec(), read_bytes };
        self.pipeline(lun, &[command])?.pop().context("no result")
    }

    /// Sends all commands together, and returns their results in the same order. They must fit in the target's command window.
    pub fn pipeline(&mut self, lun: u8, commands: &[ScsiCommand]) -> Result<Vec<CommandResult>> {
        let mut bytes = Vec::new();
        let mut pending = BTreeMap::new();
        let mut results = Vec::new();

        for (index, ScsiCommand { cdb, data_out, read_bytes }) in commands.iter().enumerate() {
            bytes.extend(self.command_pdu(1, lun, cdb, data_out, *read_bytes)?.bytes());
            pending.insert(self.tag, index);
            results.push(CommandResult { status: 0, sense: None, data: vec![0; *read_bytes as usize] });
        }
        self.send_bytes(&bytes)?;

        while !pending.is_empty() {
            let pdu = self.receive()?;
            let tag = pdu.field_u32(16);

            match (pdu.opcode(), pending.get(&tag).copied()) {
                (DATA_IN, Some(index)) => {
                    let at = pdu.field_u32(40) as usize;
                    let to = results[index]
                        .data
                        .get_mut(at..at + pdu.data.len())
                        .context("Data-In beyond the requested length")?;

                    to.copy_from_slice(&pdu.data);
                    if pdu.head[1] & 1 != 0 {
                        results[index].status = pdu.head[3];
                        pending.remove(&tag);
                    }
                }
                (R2T, Some(index)) => self.data_out(&pdu, &commands[index].data_out)?,
                (RESPONSE, Some(index)) => {
                    ensure!(pdu.head[2] == 0, "iSCSI response {:#04x}", pdu.head[2]);
                    results[index].status = pdu.head[3];
                    // Fixed-format sense data (SPC-4 4.5.3) follows a two-byte length.
                    results[index].sense = pdu.data.get(2..16).map(|s| (s[2] & 0xf, s[12], s[13]));
                    pending.remove(&tag);
                }
                (NOP_IN, _) => self.pong(&pdu)?,
                (REJECT, _) => bail!("rejected, reason {:#04x}", pdu.head[2]),
                (other, _) => bail!("unexpected opcode {other:#04x}"),
            }
        }

        Ok(results)
    }

    /// Runs a command without data-out. Repeats the command if a logical unit reset aborts it, or if it fails with the reset's unit
    /// attention. Another initiator sends such a reset when it has lost a session with writes in flight.
    pub fn command_despite_resets(&mut self, lun: u8, cdb: &[u8], read_bytes: u32) -> Result<CommandResult> {
        for _ in 0..8 {
            let response = self.command(lun, cdb, &[], read_bytes)?;
            if response.status != TASK_ABORTED && response.sense != Some(LUN_RESET_SENSE) {
                return Ok(response);
            }
        }
        bail!("LUN {lun} keeps being reset")
    }

    fn data_out(&mut self, r2t: &Pdu, data_out: &[u8]) -> Result<()> {
        let begin = r2t.field_u32(40) as usize;
        let length = r2t.field_u32(44) as usize;
        let wanted = data_out.get(begin..begin + length).context("R2T beyond the command's data")?;
        let count = wanted.chunks(SEGMENT_BYTES).count();

        for (number, chunk) in wanted.chunks(SEGMENT_BYTES).enumerate() {
            let last = if number + 1 == count { 0x80 } else { 0 };
            let offset = u32::try_from(begin + number * SEGMENT_BYTES)?;
            let mut pdu = Pdu::new(DATA_OUT, last)
                .set(16, r2t.field_u32(16))
                .set(20, r2t.field_u32(20))
                .set(28, self.stat_sn);

            pdu = pdu.set(36, u32::try_from(number)?).set(40, offset);
            pdu.head[8..16].copy_from_slice(&r2t.head[8..16]);
            pdu.data = chunk.to_vec();
            self.send(&pdu)?;
        }

        Ok(())
    }

    fn pong(&mut self, ping: &Pdu) -> Result<()> {
        let tag = ping.field_u32(20);
        if tag == u32::MAX {
            return Ok(());
        }

        let mut pdu = Pdu::new(NOP_OUT | IMMEDIATE, 0x80).set(16, u32::MAX).set(20, tag).set(24, self.cmd_sn);
        pdu = pdu.set(28, self.stat_sn);
        pdu.head[8..16].copy_from_slice(&ping.head[8..16]);

        self.send(&pdu)
    }

    /// READ(10) of 512-byte blocks.
    pub fn read(&mut self, lun: u8, lba: u32, blocks: u16) -> Result<Vec<u8>> {
        self.command(lun, &rw(0x28, lba, blocks, 0), &[], u32::from(blocks) * 512)?.expect_good()
    }

    /// WRITE(10) of 512-byte blocks.
    pub fn write(&mut self, lun: u8, lba: u32, data: &[u8]) -> Result<CommandResult> {
        self.command(lun, &rw(0x2a, lba, u16::try_from(data.len() / 512)?, 0), data, 0)
    }

    /// SYNCHRONIZE CACHE(10) of the whole unit.
    pub fn sync(&mut self, lun: u8) -> Result<CommandResult> {
        self.command(lun, &rw(0x35, 0, 0, 0), &[], 0)
    }

    /// Clears the unit attentions of a new session.
    pub fn clear_unit_attentions(&mut self, lun: u8) -> Result<()> {
        for _ in 0..8 {
            if self.command(lun, &[0; 6], &[], 0)?.status == 0 {
                return Ok(());
            }
        }
        bail!("TEST UNIT READY does not become GOOD")
    }
}

/// A ten-byte CDB with an address and a length.
pub fn rw(opcode: u8, lba: u32, blocks: u16, flags: u8) -> [u8; 10] {
    let a = lba.to_be_bytes();
    let n = blocks.to_be_bytes();
    [opcode, flags, a[0], a[1], a[2], a[3], 0, n[0], n[1], 0]
}

/// UNMAP of one range.
pub fn unmap(lba: u32, blocks: u32) -> ScsiCommand {
    let mut list = vec![0, 22, 0, 16, 0, 0, 0, 0];
    list.extend(u64::from(lba).to_be_bytes());
    list.extend(blocks.to_be_bytes());
    list.extend([0; 4]);

    ScsiCommand { cdb: rw(0x42, 0, 24, 0).into(), data_out: list, read_bytes: 0 }
}
