//! Tests the encrypted link and the file format. pool/store simulates whole transfers.

use std::io::{self, Cursor, Read, Write};

use base::random::SeededRandom;
use pool_catalog::mirrors::{MirrorUrl, new_key};
use pool_catalog::stream::{Batch, Extent, StreamHeader, StreamVolume};
use pool_catalog::{PoolResult, Secret};

use super::*;

/// One end of a recorded connection.
#[derive(Default)]
struct Recording(Cursor<Vec<u8>>, Vec<u8>);

impl Read for Recording {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        self.0.read(to)
    }
}

impl Write for Recording {
    fn write(&mut self, from: &[u8]) -> io::Result<usize> {
        self.1.write(from)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn key(seed: u64) -> Secret {
    new_key(&mut SeededRandom::new(seed))
}

/// Returns what a client sends if it receives `input`.
fn client(input: Vec<u8>, message: &str) -> Vec<u8> {
    let mut stream = Recording(Cursor::new(input), Vec::new());
    drop(
        Link::connect(&mut stream, "vault", &key(1), &mut SeededRandom::new(7))
            .and_then(|mut link| link.write_message(&message)),
    );
    stream.1
}

fn server(input: &[u8], key: Secret, seed: u64) -> (Vec<u8>, PoolResult<String>) {
    let mut stream = Recording(Cursor::new(input.to_vec()), Vec::new());
    let message = Link::accept(&mut stream, &mut SeededRandom::new(seed), |_| Some(((), key)))
        .and_then(|(mut link, ())| link.read_message());
    (stream.1, message)
}

#[test]
fn link_hides_messages_and_rejects_changes_replays_and_wrong_keys() {
    let response = server(&client(Vec::new(), ""), key(1), 8).0;
    for message in [0, 65_515, 65_516, 65_517, 200_000].map(|len| "x".repeat(len)) {
        assert_eq!(server(&client(response.clone(), &message), key(1), 8).1, Ok(message));
    }

    let sent = client(response, "payroll");
    assert!(!sent.windows(7).any(|bytes| bytes == b"payroll"));
    assert!(server(&sent, key(2), 8).1.is_err() && server(&sent, key(1), 9).1.is_err());

    for index in 0..sent.len() {
        let mut changed = sent.clone();
        changed[index] ^= 1;
        assert!(server(&changed, key(1), 8).1.is_err(), "byte {index}");
    }
}

#[test]
fn file_of_version_1_is_read_and_any_damage_is_detected() {
    let volume = StreamVolume { name: "db".into(), size_bytes: 1 << 20, id: 2, base: Some(("a".into(), 1)) };
    let header = StreamHeader { snapshot: "b".into(), taken: 3, block_bytes: 512, volumes: vec![volume] };
    let extents = vec![
        Extent { offset: 4096, len: 4096, is_zero: false },
        Extent { offset: 8192, len: 4096, is_zero: true },
    ];

    let mut written = Vec::new();
    StreamWriter::new(&mut written, &header)
        .unwrap()
        .write(&Batch::new(0, 1 << 20, extents.clone(), &[7; 4096]))
        .unwrap();

    let read = |bytes: &[u8]| -> PoolResult<_> {
        let (mut reader, header) = StreamReader::new(bytes)?;
        let batch = reader.read()?.unwrap();
        Ok((batch.unpack(&header, 0)?.1, header, batch.extents, reader.read()?))
    };

    let stored =
        base::hex::decode(include_str!("../../../../tests/fuzz/corpus/mirror-stream/backup").trim()).unwrap();
    assert_eq!(read(&stored), Ok((vec![7; 4096], header, extents, None)));
    assert_eq!(read(&written), read(&stored));
    assert!(read(&written.repeat(2)).is_err());

    for index in 0..written.len() {
        let mut changed = written.clone();
        changed[index] ^= 1;
        assert!(read(&changed).is_err() && read(&written[..index]).is_err(), "byte {index}");
    }
}

#[test]
fn urls_get_the_default_port() {
    let parse = |text: &str| text.parse::<MirrorUrl>().ok().map(|url| url.address);
    assert_eq!(parse("plinth://[fd00::1]/vault").as_deref(), Some("[fd00::1]:5408"));
    assert_eq!(parse("plinth://dr.example.com:99/vault/").as_deref(), Some("dr.example.com:99"));

    for text in [
        "https://dr/vault",
        "plinth://dr",
        "plinth://fd00::1/vault",
        "plinth://dr:0/vault",
        "plinth://dr/vault/db",
        "plinth://a@dr/vault",
    ] {
        assert_eq!(parse(text), None, "{text}");
    }
}

#[test]
fn salvage_loses_only_the_damaged_batch() {
    const MIB: u64 = 1 << 20;
    let volume = StreamVolume { name: "db".into(), size_bytes: 3 * MIB, id: 2, base: None };
    let header = StreamHeader { snapshot: "b".into(), taken: 3, block_bytes: 512, volumes: vec![volume] };
    let batches = [0, MIB, 2 * MIB].map(|offset| {
        Batch::new(offset, offset + MIB, vec![Extent { offset, len: 4096, is_zero: false }], &[7; 4096])
    });

    let mut written = Vec::new();
    StreamWriter::new(&mut written, &header).unwrap();
    let header_bytes = std::mem::take(&mut written).len();
    let mut writer = StreamWriter::new(&mut written, &header).unwrap();
    for batch in &batches {
        writer.write(batch).unwrap();
    }

    for index in header_bytes..written.len() {
        let mut changed = written.clone();
        changed[index] ^= 1;

        let (mut reader, _) = SalvageReader::new(&changed[..]).unwrap();
        let intact = Vec::from_iter(
            std::iter::from_fn(|| reader.read().unwrap()).filter(|batch| !batch.extents.is_empty()),
        );
        let lost: u64 = reader.lost.iter().map(|range| (range.end - range.start) / MIB).sum();
        // A checksum also starts that of the next batch.
        assert!((1..=2).contains(&lost) && lost + intact.len() as u64 == 3, "byte {index}");
        assert!(intact.iter().all(|batch| batch.unpack(&header, batch.start).unwrap().1 == [7; 4096]));
    }
}
