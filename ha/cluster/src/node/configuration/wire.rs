//! The messages about cluster.conf: ordered broadcasts to the group, and direct messages over a link.

use base::Epoch;

use serde::{Deserialize, Serialize};

use super::{Ballot, ConfVersion};
use crate::codec;

/// The first byte of a direct message. No membership message starts with it.
const DIRECT_MESSAGE_TAG: u8 = 0xff;
/// The maximum amount of text in one message, which is below the broadcast size limit.
const CHUNK_BYTES: usize = 192 * 1024;

/// The versions that a member reports at the start of a view.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct VersionReport {
    /// The version of the member's cluster.conf.
    pub file: ConfVersion,
    /// The text that the member prepared without learning the outcome.
    pub prepared: Option<(Ballot, ConfVersion)>,
    /// See [`super::ConfRecord::last_used_epoch`].
    pub last_used_epoch: Epoch,
    /// The cluster's version, if the member knows it from an earlier view.
    pub current: Option<ConfVersion>,
}

/// A broadcast to the group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ConfBroadcast {
    Have {
        epoch: Epoch,
        have: VersionReport,
    },
    /// A chunk of a proposed text.
    Offer {
        epoch: Epoch,
        version: ConfVersion,
        chunk: TextChunk,
    },
    Yes(Ballot),
    No(Ballot, String),
    /// The sender has written this version and uses it.
    Has(ConfVersion),
}

/// A direct message over a link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum DirectMessage {
    /// Announces the sender's cluster.conf. `valid` says whether its cluster uses that version, as far as the sender knows.
    Announce {
        version: ConfVersion,
        valid: bool,
    },
    /// Requests the text of a version.
    Request(ConfVersion),
    Text {
        version: ConfVersion,
        chunk: TextChunk,
    },
}

/// A chunk of a cluster.conf text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TextChunk {
    pub first: bool,
    pub last: bool,
    pub text: String,
}

impl TextChunk {
    /// Splits a text into chunks, in order.
    pub fn split(text: &str) -> Vec<TextChunk> {
        let mut chunks = Vec::new();
        let mut rest = text;

        loop {
            let mut end = rest.len().min(CHUNK_BYTES);
            while !rest.is_char_boundary(end) {
                end -= 1;
            }

            let (head, tail) = rest.split_at(end);
            let first = chunks.is_empty();
            let last = tail.is_empty();
            chunks.push(TextChunk { first, last, text: head.to_owned() });

            if last {
                return chunks;
            }

            rest = tail;
        }
    }
}

/// Reassembles a text from its chunks.
#[derive(Clone, Debug, Default)]
pub(super) struct TextAssembler(Option<String>);

impl TextAssembler {
    /// Adds a chunk, and returns the complete text after the last one. A text that is too long or lacks its first chunk is
    /// dropped.
    pub fn push_chunk(&mut self, chunk: &TextChunk) -> Option<String> {
        if chunk.first {
            self.0 = Some(String::new());
        }

        let text = self.0.as_mut()?;
        if text.len() + chunk.text.len() > ha_conf::BYTES_MAX {
            self.0 = None;
            return None;
        }

        text.push_str(&chunk.text);
        if chunk.last { self.0.take() } else { None }
    }
}

impl ConfBroadcast {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(self)
    }

    pub fn decode(bytes: &[u8]) -> Option<ConfBroadcast> {
        codec::decode(bytes)
    }
}

/// Whether a link message is about cluster.conf instead of membership.
pub(crate) fn is_conf_message(bytes: &[u8]) -> bool {
    bytes.first() == Some(&DIRECT_MESSAGE_TAG)
}

impl DirectMessage {
    pub fn encode(&self) -> Vec<u8> {
        [vec![DIRECT_MESSAGE_TAG], codec::encode(self)].concat()
    }

    pub fn decode(bytes: &[u8]) -> Option<DirectMessage> {
        codec::decode(bytes.strip_prefix(&[DIRECT_MESSAGE_TAG])?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_config_is_chunked_and_reassembled() {
        for length in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES * 3] {
            let text = format!("ä{}", "€".repeat(length / 3));
            let mut assembler = TextAssembler::default();
            let chunks = TextChunk::split(&text);
            assert!(chunks.iter().all(|p| p.text.len() <= CHUNK_BYTES));

            let got: Vec<Option<String>> = chunks.into_iter().map(|p| assembler.push_chunk(&p)).collect();
            assert_eq!(got.last().unwrap().as_ref(), Some(&text));
            assert!(got[..got.len() - 1].iter().all(Option::is_none));
        }

        let chunk = |first, last| TextChunk { first, last, text: "x".repeat(CHUNK_BYTES) };
        let mut assembler = TextAssembler::default();
        assert_eq!(assembler.push_chunk(&chunk(false, true)), None, "the first chunk is missing");

        assembler.push_chunk(&chunk(true, false));
        for _ in 0..10 {
            assembler.push_chunk(&chunk(false, false));
        }

        assert_eq!(assembler.push_chunk(&chunk(false, true)), None, "too long");
    }
}
