use base::random::SeededRandom;
use base::{Entropy, NodeId};
use block::{Buf, TxBatch};
use ha_cluster::link::ClusterKey;
use proptest::prelude::*;

use crate::fuzz::{connect_pair, drain, feed, handshake_params, wire};
use crate::{
    Cipher, EstablishedStream, HandshakeParams, HandshakeStep, RECORD_BYTES_MAX, SecureStreamError,
    StreamHandshake,
};

fn random() -> SeededRandom {
    SeededRandom::new(5)
}

fn param_pair() -> [HandshakeParams; 2] {
    [handshake_params(1), handshake_params(2)]
}

fn bytes(count: usize, seed: u64) -> Vec<u8> {
    let mut all = vec![0; count];
    SeededRandom::new(seed).fill(&mut all);
    all
}

fn batch(parts: &[Vec<u8>]) -> TxBatch {
    let mut batch = TxBatch::default();
    for (n, part) in parts.iter().enumerate() {
        if n % 2 == 0 {
            batch.put(part);
        } else {
            let index = batch.bufs.len() as u32;
            batch.bufs.push(Buf::copy_of(part));
            batch.append_buf_range(index, 0, part.len());
        }
    }

    batch
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, failure_persistence: None, ..ProptestConfig::default() })]

    /// Data arrives intact however the stream is split and whatever the reader's buffer size, across key changes and in both
    /// directions.
    #[test]
    fn data_round_trips_for_any_split_and_buffer_size(
        sends in prop::collection::vec(prop::collection::vec(0_usize..40_000, 1..5), 1..5),
        chunk_lens in (1_usize..200, 1_usize..70_000),
        aes in any::<bool>(),
    ) {
        let mut params = param_pair();
        if !aes {
            params[1].ciphers = vec![Cipher::ChaCha20Poly1305];
        }
        let mut ends = connect_pair(&params, &mut random(), chunk_lens.0).unwrap();
        let cipher = if aes { Cipher::Aes256Gcm } else { Cipher::ChaCha20Poly1305 };
        prop_assert!(ends.iter().all(|end| end.cipher == cipher));
        for (n, sizes) in sends.iter().enumerate() {
            let parts: Vec<Vec<u8>> = sizes.iter().map(|size| bytes(*size, n as u64)).collect();
            let mut batch = batch(&parts);
            ends[n % 2].sealer.seal(&mut batch).unwrap();
            let stream = wire(&batch);
            prop_assert_eq!(batch.total, stream.len());
            if n == 1 {
                // Simulate moving both ends to other threads.
                ends = ends.map(|end| EstablishedStream {
                    sealer: end.sealer.into_sendable().into_local(),
                    opener: end.opener.into_sendable().into_local(),
                    ..end
                });
            }
            let found = drain(&mut ends[1 - n % 2].opener, &stream, chunk_lens.1).unwrap();
            prop_assert!(found == parts.concat());
        }
    }

    /// A changed, repeated or missing byte ends the stream, and no data from the affected record is returned.
    #[test]
    fn tampered_stream_is_rejected(at in 0_usize..3000, kind in 0_u8..3) {
        let [mut one, mut other] = connect_pair(&param_pair(), &mut random(), 99).unwrap();
        let data = bytes(1000, 1);
        let mut records: Vec<Vec<u8>> = Vec::new();
        for _ in 0..3 {
            let mut batch = batch(std::slice::from_ref(&data));
            one.sealer.seal(&mut batch).unwrap();
            records.push(wire(&batch));
        }
        let mut stream = records.concat();
        match kind {
            0 => stream[at] ^= 0x10,
            1 => drop(stream.remove(at)),
            // Replay the second record.
            _ => stream = [&records[0][..], &records[1], &records[1], &records[2]].concat(),
        }
        // Pad the stream, because a corrupted length makes the reader wait for more data.
        let padded = [stream, vec![0; RECORD_BYTES_MAX * 2]].concat();
        prop_assert_eq!(drain(&mut other.opener, &padded, 1 << 20), Err(SecureStreamError::Changed));
    }
}

/// Runs a handshake that must fail, after `change` has altered the parameters `[initiator, responder]`. Returns the initiator's error
/// and the responder's error.
fn failing_handshake(change: impl FnOnce(&mut [HandshakeParams; 2])) -> (String, String) {
    let mut params = param_pair();
    let mut random = random();
    change(&mut params);

    let mut responder = StreamHandshake::listen();
    let (mut initiator, initiation) = StreamHandshake::initiate(&params[0], &mut random).unwrap();
    match feed(&mut responder, &params[1], &mut random, &mut &initiation[..], 1000) {
        HandshakeStep::Failed(responder_error, refusal) => {
            match feed(&mut initiator, &params[0], &mut random, &mut &refusal[..], 1000) {
                HandshakeStep::Failed(initiator_error, _) => {
                    (initiator_error.to_string(), responder_error.to_string())
                }
                step => panic!("{step:?}"),
            }
        }
        HandshakeStep::Send(response) => {
            match feed(&mut initiator, &params[0], &mut random, &mut &response[..], 1000) {
                HandshakeStep::Failed(initiator_error, refusal) => {
                    match feed(&mut responder, &params[1], &mut random, &mut &refusal[..], 1000) {
                        HandshakeStep::Failed(responder_error, _) => {
                            (initiator_error.to_string(), responder_error.to_string())
                        }
                        step => panic!("{step:?}"),
                    }
                }
                step => panic!("{step:?}"),
            }
        }
        step => panic!("{step:?}"),
    }
}

#[test]
fn both_ends_report_why_the_handshake_failed() {
    let (initiator_error, responder_error) =
        failing_handshake(|params| params[0].key = ClusterKey::new([9; 32]));
    assert!(initiator_error.starts_with("node2 has a different cluster key"), "{initiator_error}");
    assert!(responder_error.starts_with("node1 has a different cluster key"), "{responder_error}");

    // First the initiator's incarnation is outdated, and then the responder's.
    for (old, new) in [(0, 1), (1, 0)] {
        let errors = failing_handshake(|params| {
            params[new].ended = Some(format!("fuzz/{}/7/9", old + 1).parse().unwrap());
        });
        let errors = [errors.0, errors.1];

        assert!(
            errors[new].starts_with(&format!("node{0} connected as incarnation fuzz/{0}/7/9, but", old + 1)),
            "{errors:?}"
        );
        assert_eq!(errors[old], format!("node{} rejected this node: {}", new + 1, errors[new]));
    }

    let (initiator_error, responder_error) =
        failing_handshake(|params| params[0].peer = (NodeId(4), "web4".into()));
    assert!(
        initiator_error
            .contains("identifies itself as node2 (fuzz/2/7/9), but drbd.conf expects web4 (fuzz/4)"),
        "{initiator_error}"
    );
    assert!(
        responder_error.starts_with("node1 rejected this node: the peer identifies itself as"),
        "{responder_error}"
    );

    let (_, responder_error) =
        failing_handshake(|params| params[0].local.incarnation.cluster = "other".into());
    assert!(responder_error.contains("identifies itself as node1 (other/1/7/9)"), "{responder_error}");
}

#[test]
fn replayed_handshake_is_rejected() {
    let params = param_pair();
    let mut random = random();
    let (_, initiation) = StreamHandshake::initiate(&params[0], &mut random).unwrap();
    let mut responder = StreamHandshake::listen();
    let step = feed(&mut responder, &params[1], &mut random, &mut &initiation[..], 1000);

    assert!(matches!(step, HandshakeStep::Send(_)), "the key is valid: {step:?}");
    let step = feed(&mut responder, &params[1], &mut random, &mut &[0; 40][..], 1000);
    assert!(matches!(step, HandshakeStep::Failed(SecureStreamError::Changed, _)), "{step:?}");
}

#[test]
fn unencrypted_drbd_peer_is_detected_by_its_first_packet() {
    let hello = [0x83, 0x74, 0x02, 0x67, 0xff, 0xf2, 0, 0];
    let HandshakeStep::Failed(error, refusal) =
        StreamHandshake::listen().received(&handshake_params(1), &mut random(), &hello)
    else {
        panic!()
    };

    assert!(
        matches!(error, SecureStreamError::PeerUnencrypted(_)) && crate::is_encrypted(&refusal),
        "{error}"
    );
    assert!(!crate::is_encrypted(&hello));
}

#[test]
fn version_mismatch_reports_the_supported_version() {
    let mut random = random();
    let params = param_pair();
    let (mut initiator, mut initiation) = StreamHandshake::initiate(&params[0], &mut random).unwrap();
    initiation[4] = 9;

    let step = feed(&mut StreamHandshake::listen(), &params[1], &mut random, &mut &initiation[..], 1000);
    let HandshakeStep::Failed(SecureStreamError::Version(_, 9), refusal) = step else { panic!("{step:?}") };
    let step = feed(&mut initiator, &params[0], &mut random, &mut &refusal[..], 1000);
    assert!(matches!(step, HandshakeStep::Failed(SecureStreamError::Version(_, 1), _)), "{step:?}");
}

#[test]
fn receive_buffer_is_not_reused_until_pending_data_is_read() {
    let [mut one, mut other] = connect_pair(&param_pair(), &mut random(), 99).unwrap();
    let mut batch = batch(&[bytes(100, 1), bytes(100, 2)]);
    one.sealer.seal(&mut batch).unwrap();

    let stream = wire(&batch);
    let mut to = [0; 60];
    let mut buffer = other.opener.lend_buffer().unwrap();
    buffer.staging[..stream.len()].copy_from_slice(&stream);
    assert_eq!(other.opener.read(&mut to), Ok(0), "the buffer is lent out");

    other.opener.return_buffer(buffer, stream.len());
    for count in [60, 40, 60, 40] {
        assert!(other.opener.lend_buffer().is_none());
        assert_eq!(other.opener.read(&mut to), Ok(count));
    }

    assert!(other.opener.lend_buffer().is_some());
}
