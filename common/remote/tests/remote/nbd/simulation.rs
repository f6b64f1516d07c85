//! An NBD client, and a simulated server with a write cache.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use base::Mono;
use block::write_journal::{HeapMemory, WriteJournal};
use block::{Buf, CompletionHandler, CompletionQueue, IoError, Request, TxBatch};
use remote::nbd::wire::{NbdCommand, REQUEST_BYTES, RequestHeader, parse, reply};
use remote::nbd::{Export, NbdClient};

pub const ALL_FLAGS: u16 = Export::FLUSH | Export::FUA | Export::TRIM | Export::WRITE_ZEROES;
pub const SECTORS: u64 = 32;
pub const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default)]
struct Outcomes(RefCell<BTreeMap<u64, Request>>);

impl CompletionHandler for Outcomes {
    fn complete(&self, token: u64, request: Request) {
        self.0.borrow_mut().insert(token, request);
    }
}

pub struct World {
    pub client: NbdClient,
    pub export: Export,
    pub now: Mono,
    /// The commands that the server has received, with their data.
    pub received: Vec<(RequestHeader, Vec<u8>)>,
    pub failing_command: Option<NbdCommand>,
    cache: Vec<u8>,
    stable_storage: Vec<u8>,
    completions: CompletionQueue,
    outcomes: Rc<Outcomes>,
    submitted: u64,
}

/// Builds a write with one buffer per sector.
pub fn write(at: u64, len: u64, byte: u8, fua: bool) -> Request {
    Request::write(at * 512, (0..len).map(|_| Buf::copy_of(&[byte; 512])).collect(), fua)
}

pub fn read(at: u64, len: u64) -> Request {
    Request::read(at * 512, (0..len).map(|_| Buf::copy_of(&[0xee; 512])).collect())
}

/// Returns the fill byte of each sector.
pub fn sectors(request: &Request) -> Vec<u8> {
    assert!(request.bufs.iter().all(|buf| buf.iter().all(|byte| *byte == buf[0])));
    request.bufs.iter().map(|buf| buf[0]).collect()
}

impl World {
    pub fn new(flags: u16) -> World {
        let export = Export { payload: 2048, ..Export::new(SECTORS * 512, flags) };
        let completions = CompletionQueue::default();
        World {
            client: NbdClient::new(export, TIMEOUT, completions.clone()),
            export,
            now: Mono::ZERO,
            received: Vec::new(),
            failing_command: None,
            cache: vec![0; export.bytes as usize],
            stable_storage: vec![0; export.bytes as usize],
            completions,
            outcomes: Rc::default(),
            submitted: 0,
        }
    }

    pub fn submit(&mut self, mut request: Request) -> u64 {
        self.submitted += 1;
        request.push_frame(Rc::clone(&self.outcomes) as _, self.submitted);
        self.client.submit(self.now, request);
        self.submitted
    }

    pub fn outcome(&self, token: u64) -> Option<Request> {
        self.completions.run();
        self.outcomes.0.borrow_mut().remove(&token)
    }

    pub fn run(&mut self, request: Request) -> Result<Request, IoError> {
        let token = self.submit(request);
        self.serve();
        let done = self.outcome(token).expect("the request must have completed");
        done.result.map(|()| done)
    }

    pub fn write(&mut self, at: u64, len: u64, byte: u8, fua: bool) -> Result<(), IoError> {
        self.run(write(at, len, byte, fua)).map(drop)
    }

    pub fn read(&mut self, at: u64, len: u64) -> Result<Vec<u8>, IoError> {
        self.run(read(at, len)).map(|done| sectors(&done))
    }

    pub fn durable(&self, at: u64, len: u64) -> Vec<u8> {
        (at..at + len).map(|sector| self.stable_storage[sector as usize * 512]).collect()
    }

    pub fn receive_commands(&mut self) {
        let mut batch = TxBatch::default();
        self.client.fill(self.now, &mut batch);

        let mut bytes = &batch.headers[..];
        while let Some((head, rest)) = bytes.split_first_chunk::<REQUEST_BYTES>() {
            let header = parse(head).expect("the client must send a valid request");
            let required_flags = match header.kind {
                NbdCommand::Flush => Export::FLUSH,
                NbdCommand::Write { fua: true } => Export::FUA,
                NbdCommand::WriteZeroes { .. } => Export::WRITE_ZEROES,
                _ => 0,
            };

            assert!(
                self.export.flags & required_flags == required_flags && header.len <= self.export.payload,
                "{header:?}"
            );

            let data;
            (data, bytes) = rest.split_at(if matches!(header.kind, NbdCommand::Write { .. }) {
                header.len as usize
            } else {
                0
            });

            self.received.push((header, data.to_vec()));
        }
    }

    /// Executes a command, and returns the data if it is a read.
    pub fn execute(&mut self, (header, data): &(RequestHeader, Vec<u8>)) -> Vec<u8> {
        let range = header.offset as usize..header.offset as usize + header.len as usize;
        match header.kind {
            NbdCommand::Read => return self.cache[range].to_vec(),
            NbdCommand::Flush => self.stable_storage.clone_from(&self.cache),
            NbdCommand::Write { .. } => self.cache[range.clone()].copy_from_slice(data),
            _ => self.cache[range.clone()].fill(0),
        }

        if header.kind == (NbdCommand::Write { fua: true })
            || self.export.flags & (Export::FLUSH | Export::FUA) == 0
        {
            self.stable_storage[range.clone()].copy_from_slice(&self.cache[range]);
        }
        Vec::new()
    }

    /// Executes the newest command, and delivers its reply in odd-sized pieces.
    pub fn reply_to_one(&mut self) -> bool {
        self.receive_commands();
        let Some(command) = self.received.pop() else { return false };
        let bytes = match self.failing_command == Some(command.0.kind) {
            true => reply(command.0.cookie, 5).to_vec(),
            false => [&reply(command.0.cookie, 0)[..], &self.execute(&command)].concat(),
        };

        for piece in bytes.chunks(if bytes.len() > 16 { 333 } else { 7 }) {
            assert_eq!(self.client.received(self.now, piece), Ok(()));
        }
        true
    }

    pub fn serve(&mut self) {
        while self.reply_to_one() {}
    }

    pub fn advance_time(&mut self, time: Duration) {
        self.now = self.now + time;
        assert_eq!(self.client.tick(self.now), Ok(()));
        self.serve();
    }

    pub fn disconnect(&mut self) {
        self.received.clear();
        self.client.on_connection_lost(self.now);
    }

    pub fn crash(&mut self) {
        self.cache.clone_from(&self.stable_storage);
        self.disconnect();
    }

    /// Replaces the client with that of a new process, which finds the journal in `memory`.
    pub fn restart(&mut self, memory: &HeapMemory) {
        let killed = NbdClient::new(self.export, TIMEOUT, self.completions.clone());
        let mut killed = std::mem::replace(&mut self.client, killed);
        killed.shut_down(self.now);
        self.completions.run();
        self.received.clear();

        self.client.use_journal(WriteJournal::open(Box::new(memory.clone())), &Default::default());
    }

    pub fn connect(&mut self) {
        assert_eq!(self.client.connected(self.now, &self.export), Ok(()));
    }
}
