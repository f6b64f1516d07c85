//! A single-connection initiator that logs in as an incarnation of a cluster node, reads and writes.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use base::NodeIncarnation;
use iscsi::pdu::{
    BHS_LEN, Bhs, LoginRequest, LoginStage, LoginStatus, ResponsePdu, ScsiCommand, Tag, TaskAttribute,
    TmfFunction, TmfRequest, TmfResponse, padding,
};
use iscsi::serial::Serial;

use super::TARGET;

/// The block size of the LUNs, in bytes.
pub const BLOCK: u32 = 512;

pub struct Client {
    stream: TcpStream,
    cmd_sn: u32,
    stat_sn: Serial,
    tag: u32,
    /// The task attribute of subsequent commands.
    pub attribute: TaskAttribute,
    /// The LUN of subsequent commands.
    pub lun: u32,
}

/// A rejected login: its status, and the text of the response.
#[derive(Debug, PartialEq, Eq)]
pub struct LoginRejected(pub LoginStatus, pub String);

impl Client {
    pub fn login(
        at: SocketAddr,
        initiator: &str,
        incarnation: Option<&NodeIncarnation>,
    ) -> io::Result<Result<Client, LoginRejected>> {
        let mut client = Client::connect(at)?;
        let mut text = format!("InitiatorName={initiator}\0TargetName={TARGET}\0InitialR2T=Yes\0");

        if let Some(incarnation) = incarnation {
            text += &format!("{}={incarnation}\0", base::INCARNATION_KEY);
        }

        let result = client.log_in((LoginStage::Operational, LoginStage::FullFeature), &text)?;
        Ok(result.map(|()| client))
    }

    /// Connects without logging in.
    pub fn connect(at: SocketAddr) -> io::Result<Client> {
        let stream = TcpStream::connect(at)?;
        stream.set_nodelay(true)?;
        Ok(Client { stream, cmd_sn: 1, stat_sn: Serial(0), tag: 0, attribute: TaskAttribute::Simple, lun: 1 })
    }

    /// Performs one login step, from the stage `from` to the stage `to`.
    pub fn log_in(
        &mut self,
        (from, to): (LoginStage, LoginStage),
        text: &str,
    ) -> io::Result<Result<(), LoginRejected>> {
        let login = LoginRequest {
            transit: Some(to),
            continues: false,
            stage: from,
            version_max: 0,
            version_min: 0,
            isid: [0x80, 0, 0, 1, 0, 0],
            tsih: 0,
            itt: Tag(0),
            cid: 0,
            cmd_sn: Serial(1),
            exp_stat_sn: self.stat_sn,
            data_len: text.len() as u32,
        };

        let mut bhs: Bhs = [0; BHS_LEN];
        login.encode(&mut bhs);
        self.send(&bhs, text.as_bytes())?;

        let (ResponsePdu::Login(response), data) = self.receive()? else { panic!("no login response") };
        if response.status != LoginStatus::Success {
            return Ok(Err(LoginRejected(response.status, String::from_utf8(data).unwrap())));
        }

        assert_eq!(response.transit, Some(to));
        self.stat_sn = response.sn.stat_sn.next();

        if to == LoginStage::FullFeature {
            // The first command of a session receives the power-on unit attention.
            self.start(&[0; 16], false, 0, &[])?;
            self.wait_for_status()?;
        }
        Ok(Ok(()))
    }

    /// Resets LUN 1. Returns false if no response arrives within `limit`.
    pub fn reset_unit(&mut self, limit: Duration) -> io::Result<bool> {
        self.tag += 1;
        let request = TmfRequest {
            immediate: true,
            function: TmfFunction::LogicalUnitReset,
            lun: iscsi::lun::encode(1).unwrap(),
            itt: Tag(self.tag),
            ref_itt: Tag(u32::MAX),
            cmd_sn: Serial(self.cmd_sn),
            exp_stat_sn: self.stat_sn,
            ref_cmd_sn: Serial(0),
            exp_data_sn: Serial(0),
        };

        let mut bhs: Bhs = [0; BHS_LEN];
        request.encode(&mut bhs);
        self.send(&bhs, &[])?;

        self.wait_for_reset(limit)
    }

    /// Keeps waiting for the response to [`Client::reset_unit`].
    pub fn wait_for_reset(&mut self, limit: Duration) -> io::Result<bool> {
        self.stream.set_read_timeout(Some(limit))?;
        let response = self.receive();
        self.stream.set_read_timeout(None)?;

        match response {
            Ok((ResponsePdu::Tmf(response), _)) => {
                self.stat_sn = response.sn.stat_sn.next();
                assert_eq!(response.response, TmfResponse::Complete);
                Ok(true)
            }
            Ok(other) => panic!("{other:?}"),
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => Ok(false),
            Err(e) => Err(e),
        }
    }

    fn send(&mut self, bhs: &Bhs, data: &[u8]) -> io::Result<()> {
        let mut bytes = bhs.to_vec();
        bytes.extend_from_slice(data);
        bytes.resize(bytes.len() + padding(data.len() as u32), 0);
        self.stream.write_all(&bytes)
    }

    fn receive(&mut self) -> io::Result<(ResponsePdu, Vec<u8>)> {
        let mut bhs: Bhs = [0; BHS_LEN];
        self.stream.read_exact(&mut bhs)?;

        // Skip pings, which TCP has already acknowledged.
        while matches!(ResponsePdu::parse(&bhs), Ok(ResponsePdu::NopIn(_))) {
            self.stream.read_exact(&mut bhs)?;
        }

        let len = u32::from_be_bytes([0, bhs[5], bhs[6], bhs[7]]);
        let mut data = vec![0; len as usize + padding(len)];
        self.stream.read_exact(&mut data)?;
        data.truncate(len as usize);

        Ok((ResponsePdu::parse(&bhs).unwrap(), data))
    }

    /// Sends a command that transfers `expected` bytes, with `data` as immediate data.
    fn start(&mut self, cdb: &[u8; 16], read: bool, expected: u32, data: &[u8]) -> io::Result<()> {
        self.tag += 1;
        let command = ScsiCommand {
            immediate: false,
            final_: true,
            read,
            write: expected > 0 && !read,
            attribute: self.attribute,
            priority: 0,
            lun: iscsi::lun::encode(self.lun).unwrap(),
            itt: Tag(self.tag),
            expected_len: expected,
            cmd_sn: Serial(self.cmd_sn),
            exp_stat_sn: self.stat_sn,
            cdb: *cdb,
            ahs_len: 0,
            data_len: data.len() as u32,
        };

        self.cmd_sn += 1;
        let mut bhs: Bhs = [0; BHS_LEN];
        command.encode(&mut bhs);

        self.send(&bhs, data)
    }

    /// Starts a write of `expected` bytes, but sends only `data`.
    pub fn write(&mut self, block: u32, expected: u32, data: &[u8]) -> io::Result<()> {
        self.start(&read_write_cdb(0x2a, block, expected / BLOCK), false, expected, data)
    }

    /// Uses EXTENDED COPY to copy the first `blocks` blocks of LUN 1 to the start of the LUN whose SCSI ID is `to`.
    pub fn copy(&mut self, to: &str, blocks: u16) -> io::Result<()> {
        let designator = format!("{:8}{to}", "IET");
        let mut list = vec![0, 0x18, 0, 32, 0, 0, 0, 0, 0, 0, 0, 28, 0, 0, 0, 0];
        list.extend([0xe4, 0, 0, 0, 2, 1, 0, designator.len() as u8]);
        list.extend(designator.as_bytes());
        list.resize(16 + 28, 0);
        list.extend(BLOCK.to_be_bytes());
        list.extend([2, 0, 0, 0x18, 0xff, 0xff, 0, 0, 0, 0]);
        list.extend(blocks.to_be_bytes());
        list.extend([0; 16]);

        let mut cdb = [0; 16];
        cdb[0] = 0x83;
        cdb[13] = list.len() as u8;

        self.start(&cdb, false, list.len() as u32, &list)
    }

    /// Overwrites LUN 1 in the background, using SANITIZE with IMMED.
    pub fn sanitize(&mut self) -> io::Result<u8> {
        let mut cdb = [0; 16];
        (cdb[0], cdb[1], cdb[8]) = (0x48, 0x81, 5);
        self.start(&cdb, false, 5, &[1, 0, 0, 1, 9])?;
        self.wait_for_status()
    }

    /// Sends a command with all of its data to LUN 1, and retries after unit attentions. Returns the sense key and code, or
    /// `None` for GOOD.
    pub fn execute_for_sense(&mut self, cdb_prefix: &[u8], data: &[u8]) -> io::Result<Option<(u8, u8)>> {
        let mut cdb = [0; 16];
        cdb[..cdb_prefix.len()].copy_from_slice(cdb_prefix);

        loop {
            self.start(&cdb, false, data.len() as u32, data)?;
            let (ResponsePdu::Scsi(end), sense) = self.receive()? else { panic!("no status") };
            self.stat_sn = end.sn.stat_sn.next();

            // The sense data has a two-byte length, followed by the fixed format.
            match (end.status != 0).then(|| (sense[4] & 0x0f, sense[14])) {
                Some((6, _)) => {}
                other => return Ok(other),
            }
        }
    }

    /// Starts a TEST UNIT READY.
    pub fn start_test_unit_ready(&mut self) -> io::Result<()> {
        self.start(&[0; 16], false, 0, &[])
    }

    /// Waits for any command to complete, and returns its status.
    pub fn wait_for_status(&mut self) -> io::Result<u8> {
        loop {
            let (response, _) = self.receive()?;
            match response {
                ResponsePdu::Scsi(r) => {
                    self.stat_sn = r.sn.stat_sn.next();
                    return Ok(r.status);
                }
                ResponsePdu::DataIn(d) => {
                    if let Some(status) = d.status {
                        self.stat_sn = d.sn.stat_sn.next();
                        return Ok(status);
                    }
                }
                // Ignore the R2T, so that the data never arrives.
                ResponsePdu::R2t(_) => {}
                other => panic!("{other:?}"),
            }
        }
    }

    /// Starts a read.
    pub fn start_read(&mut self, block: u32, blocks: u32) -> io::Result<()> {
        self.start(&read_write_cdb(0x28, block, blocks), true, blocks * BLOCK, &[])
    }

    /// Reads a page of vital product data.
    pub fn vpd_page(&mut self, page: u8) -> io::Result<Vec<u8>> {
        let mut cdb = [0; 16];
        cdb[..5].copy_from_slice(&[0x12, 1, page, 0, 255]);

        self.start(&cdb, true, 255, &[])?;
        self.data()
    }

    /// Waits until the first byte of a response has arrived.
    pub fn wait_for_input(&self) -> io::Result<()> {
        self.stream.peek(&mut [0]).map(drop)
    }

    /// Returns the data of the next read that completes, and asserts that its status is GOOD.
    pub fn data(&mut self) -> io::Result<Vec<u8>> {
        let mut all = Vec::new();
        loop {
            let (ResponsePdu::DataIn(pdu), data) = self.receive()? else { panic!("no data") };
            assert_eq!(pdu.offset as usize, all.len());

            all.extend(data);
            if let Some(status) = pdu.status {
                assert_eq!((status, pdu.sn.stat_sn), (0, self.stat_sn));
                self.stat_sn = self.stat_sn.next();
                return Ok(all);
            }
        }
    }

    /// Reads a block, and returns the status.
    pub fn read(&mut self, block: u32) -> io::Result<u8> {
        self.start(&read_write_cdb(0x28, block, 1), true, BLOCK, &[])?;
        self.wait_for_status()
    }
}

/// READ(10) or WRITE(10).
fn read_write_cdb(opcode: u8, block: u32, blocks: u32) -> [u8; 16] {
    let mut cdb = [0; 16];
    cdb[0] = opcode;
    cdb[2..6].copy_from_slice(&block.to_be_bytes());
    cdb[7..9].copy_from_slice(&(blocks as u16).to_be_bytes());
    cdb
}
