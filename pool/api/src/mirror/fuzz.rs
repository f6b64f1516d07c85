//! The fuzz entry point for what a mirror or a restore receives.

use std::io::Cursor;

use base::random::SeededRandom;
use pool_catalog::PoolResult;
use pool_catalog::mirrors::{MirrorUrl, new_key};
use pool_catalog::stream::{BATCH_BYTES_MAX, TransferReply, TransferRequest};

use crate::mirror::{Link, StreamReader};

/// Reads hexadecimal digits or raw bytes as a URL, a handshake, a backup, a reply, and a sequence of requests.
pub fn fuzz(input: &[u8]) {
    let text = std::str::from_utf8(input).unwrap_or_default().trim();
    if let Ok(url) = text.parse::<MirrorUrl>() {
        assert_eq!(url.to_string().parse(), Ok(url));
    }

    let decoded = base::hex::decode(text).filter(|bytes| !bytes.is_empty());
    let mut rest = decoded.as_deref().unwrap_or(input);
    let random = &mut SeededRandom::new(1);
    let key = new_key(random);

    assert!(Link::accept(Cursor::new(rest.to_vec()), random, |_| Some(((), key))).is_err());
    if let Ok((mut reader, _)) = StreamReader::new(rest) {
        while let Ok(Some(_)) = reader.read() {}
    }

    if let Ok((mut reader, header)) = crate::mirror::SalvageReader::new(rest) {
        let mut position = 0;
        while let Ok(Some(batch)) = reader.read() {
            assert_eq!(
                std::mem::replace(&mut position, batch.end),
                batch.start,
                "a salvaged stream has a gap"
            );
        }

        assert_eq!(position, header.end());
    }

    drop(postcard::from_bytes::<PoolResult<TransferReply>>(rest));
    let mut stream = None;

    while let Ok((request, next)) = postcard::take_from_bytes(rest) {
        match (request, &mut stream) {
            (TransferRequest::Begin(header), _) => stream = header.check().ok().map(|()| (header, 0)),
            (TransferRequest::Write(batch), Some((header, position))) => {
                let Ok((index, data)) = batch.unpack(header, *position) else { return };
                assert!(
                    batch
                        .extents
                        .iter()
                        .all(|extent| extent.offset + extent.len <= header.volumes[index].size_bytes)
                );
                assert!(data.len() <= BATCH_BYTES_MAX && (*position + 1..=header.end()).contains(&batch.end));

                *position = batch.end;
            }
            _ => {}
        }
        rest = next;
    }
}
