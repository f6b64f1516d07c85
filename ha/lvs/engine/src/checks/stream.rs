//! A connection to a server, with or without TLS, that reads lines and records of bounded length.

use std::io::{self, Read, Write};
use std::net::SocketAddr;

use lvs_core::model::check::{Check, Tls};
use md5::{Digest, Md5};
use rustls::ClientConnection;
use tokio::net::TcpStream;

use crate::checks::failure::{ProbeFailure, ProbeResult, fail};
use crate::checks::{socket, tls};

const LINE_BYTES_MAX: usize = 16 << 10;
const RECORD_BYTES_MAX: usize = 1 << 20;
/// Maximum number of bytes that a server may send in one check.
const TOTAL_BYTES_MAX: usize = 64 << 20;
const CHUNK_BYTES: usize = 16 << 10;

pub(crate) struct ProbeStream {
    tcp: TcpStream,
    tls: Option<Box<ClientConnection>>,
    /// The received data. The bytes before offset `at` have been consumed.
    bytes: Vec<u8>,
    at: usize,
    received: usize,
    /// If set, hashes all consumed data.
    pub(crate) tap: Option<Md5>,
}

impl ProbeStream {
    pub(crate) async fn connect(check: &Check, port: u16, tls: Option<&Tls>) -> ProbeResult<ProbeStream> {
        let tcp = socket::tcp(check, port).await?;
        let mut stream = ProbeStream { tcp, tls: None, bytes: Vec::new(), at: 0, received: 0, tap: None };

        if let Some(tls) = tls {
            stream.start_tls(tls).await?;
        }
        Ok(stream)
    }

    pub(crate) async fn start_tls(&mut self, settings: &Tls) -> ProbeResult {
        if self.at < self.bytes.len() {
            return fail("unexpected data before the TLS handshake");
        }

        self.tls = Some(Box::new(tls::client(settings, self.tcp.peer_addr()?.ip()).await?));
        while self.tls.as_ref().is_some_and(|tls| tls.is_handshaking()) {
            self.flush().await?;
            if !self.receive().await? {
                return fail("the server closed the connection during the TLS handshake");
            }
        }

        self.flush().await
    }

    pub(crate) fn local_address(&self) -> ProbeResult<SocketAddr> {
        Ok(self.tcp.local_addr()?)
    }

    pub(crate) async fn send(&mut self, bytes: impl AsRef<[u8]>) -> ProbeResult {
        for part in bytes.as_ref().chunks(CHUNK_BYTES) {
            match &mut self.tls {
                Some(tls) => tls.writer().write_all(part)?,
                None => write_all(&self.tcp, part).await?,
            }
            self.flush().await?;
        }
        Ok(())
    }

    /// Shuts down the sending side. It is not an error if the server has already disconnected.
    pub(crate) async fn shutdown_write(&mut self) {
        if let Some(tls) = &mut self.tls {
            tls.send_close_notify();
        }

        let _ = self.flush().await;
        let _ = rustix::net::shutdown(&self.tcp, rustix::net::Shutdown::Write);
    }

    async fn flush(&mut self) -> ProbeResult {
        let mut records = Vec::new();
        while let Some(tls) = self.tls.as_mut().filter(|tls| tls.wants_write()) {
            tls.write_tls(&mut records)?;
        }

        write_all(&self.tcp, &records).await
    }

    /// Reads once. Returns false at the end of the stream.
    async fn receive(&mut self) -> ProbeResult<bool> {
        // Yield, so that a flood can neither delay other checks nor outlast the timeout.
        tokio::task::yield_now().await;
        self.bytes.drain(..std::mem::take(&mut self.at));

        let mut chunk = vec![0; CHUNK_BYTES];
        let length = loop {
            self.tcp.readable().await?;
            match self.tcp.try_read(&mut chunk) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => break result?,
            }
        };

        self.received += length;
        if self.received > TOTAL_BYTES_MAX {
            return fail(format!("the server sent more than {} MiB", TOTAL_BYTES_MAX >> 20));
        }

        let mut new = &chunk[..length];
        let Some(tls) = &mut self.tls else {
            self.bytes.extend_from_slice(new);
            return Ok(length > 0);
        };

        while !new.is_empty() && tls.read_tls(&mut new)? > 0 {
            let state = tls
                .process_new_packets()
                .map_err(|e| ProbeFailure::ServerReply("TLS".into(), e.to_string().into()))?;
            tls.reader().take(state.plaintext_bytes_to_read() as u64).read_to_end(&mut self.bytes)?;
        }

        Ok(length > 0)
    }

    /// Waits until more data is buffered. Returns false at the end of the stream.
    async fn fill_buffer(&mut self) -> ProbeResult<bool> {
        let buffered = self.bytes.len() - self.at;
        while self.bytes.len() - self.at == buffered {
            let is_closed = |tls: &mut Box<ClientConnection>| matches!(tls.reader().read(&mut [0]), Ok(0));
            if self.tls.as_mut().is_some_and(is_closed) || !self.receive().await? {
                return Ok(false);
            }
        }

        Ok(true)
    }

    fn consume(&mut self, length: usize) -> Vec<u8> {
        let taken = self.bytes[self.at..self.at + length].to_vec();
        self.at += length;

        if let Some(tap) = &mut self.tap {
            tap.update(&taken);
        }
        taken
    }

    /// Reads up to `max_bytes` bytes. The result is empty at the end of the stream.
    pub(crate) async fn read_up_to(&mut self, max_bytes: usize) -> ProbeResult<Vec<u8>> {
        if self.at == self.bytes.len() {
            self.fill_buffer().await?;
        }
        Ok(self.consume(max_bytes.min(self.bytes.len() - self.at)))
    }

    pub(crate) async fn read_exact(&mut self, length: usize) -> ProbeResult<Vec<u8>> {
        if length > RECORD_BYTES_MAX {
            return fail(format!(
                "the server announced a record of {length} bytes: wrong protocol, or the record is too large"
            ));
        }

        while self.bytes.len() - self.at < length {
            if !self.fill_buffer().await? {
                return fail("the server closed the connection");
            }
        }

        Ok(self.consume(length))
    }

    pub(crate) async fn read_array<const N: usize>(&mut self) -> ProbeResult<[u8; N]> {
        let mut array = [0; N];
        array.copy_from_slice(&self.read_exact(N).await?);
        Ok(array)
    }

    /// Reads a line and strips its terminator. The last line need not have a terminator. Returns `None` at the end of the stream.
    pub(crate) async fn next_line(&mut self) -> ProbeResult<Option<Vec<u8>>> {
        let mut seen = 0;
        let length = loop {
            let rest = &self.bytes[self.at..];
            if let Some(end) = rest[seen..].iter().position(|byte| *byte == b'\n') {
                break seen + end + 1;
            }

            seen = rest.len();
            if seen > LINE_BYTES_MAX {
                return fail(format!("the server sent a line longer than {LINE_BYTES_MAX} bytes"));
            }
            if !self.fill_buffer().await? {
                break seen;
            }
        };

        let mut line = self.consume(length);
        line.pop_if(|byte| *byte == b'\n');
        line.pop_if(|byte| *byte == b'\r');

        Ok(Some(line).filter(|_| length > 0))
    }

    pub(crate) async fn require_line(&mut self) -> ProbeResult<Vec<u8>> {
        self.next_line().await?.map_or_else(|| fail("the server closed the connection"), Ok)
    }
}

async fn write_all(tcp: &TcpStream, mut bytes: &[u8]) -> ProbeResult {
    while !bytes.is_empty() {
        tcp.writable().await?;
        match tcp.try_write(bytes) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            written => bytes = &bytes[written?..],
        }
    }
    Ok(())
}
