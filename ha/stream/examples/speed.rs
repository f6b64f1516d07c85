//! Measures the CPU cost of a stream: `cargo run --release -p plinth-ha-stream --example speed`.
#![allow(clippy::disallowed_methods, clippy::unwrap_used, reason = "a benchmark that reads its CPU time")]

use base::random::SeededRandom;
use base::{Epoch, Incarnation, NodeId, NodeIncarnation};
use block::{Buf, TxBatch};
use ha_cluster::link::ClusterKey;
use ha_stream::{
    Cipher, EstablishedStream, HandshakeParams, HandshakeStep, NodeIdentity, Opener, Sealer, StreamHandshake,
};

/// Returns this thread's CPU time in nanoseconds, which excludes other load.
fn cpu_time_ns() -> f64 {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    text.split(' ').next().unwrap().parse().unwrap()
}

fn handshake_params(node: u32, cipher: Cipher) -> HandshakeParams {
    let incarnation = NodeIncarnation {
        cluster: "c".into(),
        node: NodeId(node),
        incarnation: Incarnation(1),
        epoch: Epoch(1),
    };
    HandshakeParams {
        key: ClusterKey::new([1; 32]),
        local: NodeIdentity { incarnation, name: node.to_string() },
        peer: (NodeId(3 - node), String::new()),
        ended: None,
        ciphers: vec![cipher],
    }
}

fn feed(handshake: &mut StreamHandshake, params: &HandshakeParams, mut bytes: &[u8]) -> HandshakeStep {
    loop {
        let (chunk, rest) = bytes.split_at(handshake.bytes_needed());
        bytes = rest;

        match handshake.received(params, &mut SeededRandom::new(2), chunk) {
            HandshakeStep::NeedInput => {}
            step => return step,
        }
    }
}

/// Sets up one direction of a stream.
fn stream(cipher: Cipher) -> (Sealer, Opener) {
    let one = handshake_params(1, cipher);
    let other = handshake_params(2, cipher);
    let (mut initiator, initiation) = StreamHandshake::initiate(&one, &mut SeededRandom::new(1)).unwrap();
    let mut responder = StreamHandshake::listen();
    let HandshakeStep::Send(response) = feed(&mut responder, &other, &initiation) else { panic!() };
    let HandshakeStep::Established(established) = feed(&mut initiator, &one, &response) else { panic!() };
    let EstablishedStream { mut sealer, .. } = *established;

    let mut first = packet(1);
    sealer.seal(&mut first).unwrap();

    let HandshakeStep::Established(established) = feed(&mut responder, &other, &wire(&first)) else {
        panic!()
    };

    let EstablishedStream { mut opener, .. } = *established;
    while opener.read(&mut [0; 64]).unwrap() > 0 {}

    (sealer, opener)
}

fn wire(batch: &TxBatch) -> Vec<u8> {
    batch.segments.iter().flat_map(|&segment| batch.bytes(segment).to_vec()).collect()
}

/// Builds a replicator packet: a header followed by data.
fn packet(bytes: usize) -> TxBatch {
    let mut batch = TxBatch::default();
    batch.put(&[1; 40]);
    batch.bufs.push(Buf::copy_of(&vec![2; bytes]));
    batch.append_buf_range(0, 0, bytes);
    batch
}

fn main() {
    println!("| cipher | packet payload | seal, us | open, us | GB/s |\n|---|---:|---:|---:|---:|");
    for cipher in [Cipher::ChaCha20Poly1305, Cipher::Aes256Gcm] {
        for size in [4096, 1 << 20] {
            let (mut sealer, mut opener) = stream(cipher);
            let rounds = (256 << 20) / size / 4;
            let mut sealed = 0.0;
            let mut opened = 0.0;
            let mut to = vec![0; size];

            for _ in 0..rounds {
                let mut packet = packet(size);
                let began = cpu_time_ns();
                sealer.seal(&mut packet).unwrap();
                sealed += cpu_time_ns() - began;

                let bytes = wire(&packet);
                let mut rest = &bytes[..];
                while !rest.is_empty() {
                    let mut buffer = opener.lend_buffer().unwrap();
                    let count = buffer.staging.len().min(rest.len());
                    buffer.staging[..count].copy_from_slice(&rest[..count]);
                    rest = &rest[count..];
                    opener.return_buffer(buffer, count);

                    let began = cpu_time_ns();
                    while opener.read(&mut to).unwrap() > 0 {}

                    opened += cpu_time_ns() - began;
                }
            }

            let [sealed, opened] = [sealed, opened].map(|all| all / f64::from(rounds as u32) / 1000.0);
            let speed = size as f64 / 1000.0 / sealed.max(opened);
            println!("| {cipher} | {size} | {sealed:.2} | {opened:.2} | {speed:.2} |");
        }
    }
}
