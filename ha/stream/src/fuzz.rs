//! A fuzz target for tests/fuzz: input from a sender without the key, and from a node that has the key but sends garbage.

use base::random::SeededRandom;
use base::{Epoch, Incarnation, NodeId, NodeIncarnation};
use block::{Buf, TxBatch};
use ha_cluster::link::ClusterKey;

use crate::records::{Opener, Sealer};
use crate::{Cipher, EstablishedStream, HandshakeParams, HandshakeStep, NodeIdentity, StreamHandshake};

fn node_identity(node: u32) -> NodeIdentity {
    let cluster = "fuzz".to_owned();
    let incarnation = Incarnation(7);
    let epoch = Epoch(9);
    NodeIdentity {
        incarnation: NodeIncarnation { cluster, node: NodeId(node), incarnation, epoch },
        name: format!("node{node}"),
    }
}

/// Returns the handshake parameters for one of two nodes.
pub(crate) fn handshake_params(node: u32) -> HandshakeParams {
    HandshakeParams {
        key: ClusterKey::new([3; 32]),
        local: node_identity(node),
        peer: (NodeId(3 - node), format!("node{}", 3 - node)),
        ended: None,
        ciphers: vec![Cipher::Aes256Gcm, Cipher::ChaCha20Poly1305],
    }
}

/// Feeds `bytes` to a handshake in chunks of at most `chunk_len` bytes. Returns the result, and leaves the unused input in `bytes`.
pub(crate) fn feed(
    handshake: &mut StreamHandshake,
    params: &HandshakeParams,
    random: &mut SeededRandom,
    bytes: &mut &[u8],
    chunk_len: usize,
) -> HandshakeStep {
    loop {
        let (chunk, rest) = bytes.split_at(handshake.bytes_needed().min(chunk_len.max(1)).min(bytes.len()));
        if chunk.is_empty() {
            return HandshakeStep::NeedInput;
        }

        *bytes = rest;
        match handshake.received(params, random, chunk) {
            HandshakeStep::NeedInput => {}
            step => return step,
        }
    }
}

/// Runs a lossless handshake, and returns both ends of the stream.
pub(crate) fn connect_pair(
    params: &[HandshakeParams; 2],
    random: &mut SeededRandom,
    chunk_len: usize,
) -> Result<[EstablishedStream; 2], HandshakeStep> {
    let [initiator_params, responder_params] = params;
    let mut responder = StreamHandshake::listen();
    let Some((mut initiator, initiation)) = StreamHandshake::initiate(initiator_params, random) else {
        return Err(HandshakeStep::NeedInput);
    };

    let response = match feed(&mut responder, responder_params, random, &mut &initiation[..], chunk_len) {
        HandshakeStep::Send(response) => response,
        step => return Err(step),
    };

    let mut one = match feed(&mut initiator, initiator_params, random, &mut &response[..], chunk_len) {
        HandshakeStep::Established(established) => established,
        step => return Err(step),
    };

    let mut first = TxBatch::default();
    first.put(b"first");
    one.sealer.seal(&mut first).map_err(|error| HandshakeStep::Failed(error, Vec::new()))?;

    match feed(&mut responder, responder_params, random, &mut &wire(&first)[..], chunk_len) {
        HandshakeStep::Established(mut other) => {
            let mut found = [0; 9];
            assert_eq!((other.opener.read(&mut found), &found[..5]), (Ok(5), &b"first"[..]));
            Ok([*one, *other])
        }
        step => Err(step),
    }
}

/// Returns the bytes that a batch puts on the wire.
pub(crate) fn wire(batch: &TxBatch) -> Vec<u8> {
    batch.segments.iter().flat_map(|&segment| batch.bytes(segment).to_vec()).collect()
}

/// Reads everything from a stream, at most `chunk_len` bytes at a time.
pub(crate) fn drain(
    opener: &mut Opener,
    mut stream: &[u8],
    chunk_len: usize,
) -> Result<Vec<u8>, crate::SecureStreamError> {
    let mut all = Vec::new();
    let mut to = vec![0; chunk_len.max(1)];

    loop {
        let mut received = 0;
        if let Some(mut buffer) = opener.lend_buffer() {
            received = buffer.staging.len().min(stream.len());
            buffer.staging[..received].copy_from_slice(&stream[..received]);
            stream = &stream[received..];
            opener.return_buffer(buffer, received);
        }

        let before = all.len();
        loop {
            match opener.read(&mut to)? {
                0 => break,
                count => all.extend(&to[..count]),
            }
        }

        if received == 0 && all.len() == before {
            return Ok(all);
        }
    }
}

/// Checks that a sender without the key never gets past the first message.
fn fuzz_unauthenticated(bytes: &[u8], random: &mut SeededRandom) {
    let params = handshake_params(1);
    let mut handshakes = vec![StreamHandshake::listen()];
    handshakes.extend(StreamHandshake::initiate(&params, random).map(|(handshake, _)| handshake));

    for mut handshake in handshakes {
        let step = feed(&mut handshake, &params, random, &mut &bytes[..], 7);
        assert!(matches!(step, HandshakeStep::NeedInput | HandshakeStep::Failed(..)), "{step:?}");
    }
}

/// Sends records of every kind and length, followed by bytes that were never encrypted.
fn fuzz_records(bytes: &[u8], random: &mut SeededRandom) {
    let Ok([mut one, mut other]) = connect_pair(&[handshake_params(1), handshake_params(2)], random, 64)
    else {
        panic!("a lossless handshake must succeed");
    };

    let mut stream = Vec::new();
    let mut expected = Vec::new();

    for part in bytes.chunks(9) {
        let kind = part[0] % 3;
        let len = usize::from(part[part.len() - 1]) * 64;
        let data = vec![part[0]; len];
        stream.extend(seal_record(&mut one.sealer, kind, &data));
        expected.extend((kind == 0).then_some(data).into_iter().flatten());
    }

    assert_eq!(drain(&mut other.opener, &stream, 4096), Ok(expected));
    let forged = drain(&mut other.opener, bytes, 4096);
    assert!(forged.as_ref().map_or(true, Vec::is_empty), "{forged:?}");
}

fn seal_record(sealer: &mut Sealer, kind: u8, data: &[u8]) -> Vec<u8> {
    if kind != 0 {
        return sealer.record(kind, data).unwrap_or_default();
    }

    let mut batch = TxBatch::default();
    batch.bufs.push(Buf::copy_of(data));
    batch.append_buf_range(0, 0, data.len());
    assert_eq!(sealer.seal(&mut batch), Ok(()));

    wire(&batch)
}

/// Runs one fuzz input, and panics if an invariant is violated.
pub fn fuzz(input: &[u8]) {
    let Some((kind, bytes)) = input.split_first() else { return };
    let mut random = SeededRandom::new(u64::from(*kind));

    match kind % 3 {
        0 => fuzz_unauthenticated(bytes, &mut random),
        1 => fuzz_records(bytes, &mut random),
        _ => crate::handshake::fuzz_handshake_payload(
            &handshake_params(1),
            &handshake_params(2),
            &mut random,
            bytes,
        ),
    }
}
