//! The fuzz entry point for tests/fuzz.

use std::io::{self, Read, Write};
use std::time::Duration;

use base::Mono;
use block::{Buf, CompletionQueue, Op, Request, TxBatch};

use crate::nbd::{Export, NbdClient, handshake};

/// A server that sends these bytes, whatever it receives.
struct ScriptedServer<'a>(&'a [u8]);

impl Read for ScriptedServer<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.0.read(bytes)
    }
}

impl Write for ScriptedServer<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Treats `input` as a server's entire output: an optional handshake, followed by replies. Each request must complete exactly
/// once.
pub fn fuzz_server(input: &[u8]) {
    let mut server = ScriptedServer(input);
    let (export, replies) = match handshake(&mut server, "") {
        Ok(export) => (export, server.0),
        Err(_) => (Export::new(1 << 20, Export::FLUSH | Export::TRIM), input),
    };

    let completions = CompletionQueue::default();
    let mut now = Mono::ZERO;
    let mut client = NbdClient::new(export, Duration::from_secs(100), completions.clone());
    let block = export.block as usize;
    let data = || std::iter::once(Buf::zeroed(block)).collect();
    let requests = [
        Request::write(0, data(), false),
        Request::read(0, data()),
        Request::write(0, data(), true),
        Request::flush(),
        Request::new(Op::WriteZeroes { unmap: true }, 0, 2 * block as u64),
        Request::new(Op::Discard, 0, block as u64),
    ];

    let count = requests.len();
    for request in requests {
        client.submit(now, request);
    }

    for piece in replies.chunks(48) {
        now = now + Duration::from_secs(1);
        client.fill(now, &mut TxBatch::default());

        if client.received(now, piece).and_then(|()| client.tick(now)).is_err() {
            client.on_connection_lost(now);
            assert_eq!(client.connected(now, &export), Ok(()));
        }
    }

    client.shut_down(now);
    assert_eq!(completions.run(), count);
}
