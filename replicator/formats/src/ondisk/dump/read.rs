//! Parses a metadata dump.

use std::fmt;

use thiserror::Error;

use super::UNCLEAN_MARKER;
use super::lexer::{Lexer, Token};
use crate::ondisk::{BLOCK_BYTES, LayoutError, LogStripes, Superblock, SuperblockFlags};

/// Why a text is not a dump that can be restored.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DumpError {
    /// A syntax error.
    #[error("Parse error in line {line}: {expected} expected, {found}")]
    Unexpected {
        /// The line number.
        line: u64,
        /// What was expected.
        expected: String,
        /// What was found.
        found: String,
    },
    /// The dump has another format version.
    #[error("unsupported dump version '{0}': expected 'v08'")]
    Version(String),
    /// The activity log had not been applied.
    #[error(
        "line {0}: the dump was taken before apply-al, so its bitmap is incomplete; run apply-al and dump again"
    )]
    Unclean(u64),
    /// The bitmap has an unsupported granularity.
    #[error("line {line}: unsupported bm-byte-per-bit {found}: v08 requires 4096")]
    BytesPerBit {
        /// The line number.
        line: u64,
        /// The bytes per bit in the dump.
        found: u64,
    },
    /// The activity log's stripes are invalid.
    #[error("line {line}: {source}")]
    Stripes {
        /// The line number.
        line: u64,
        /// The reason.
        source: LayoutError,
    },
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Token::Word(word) => write!(f, "not '{word}'"),
            Token::Text(text) => write!(f, "not \"{text}\""),
            Token::Number(number) => write!(f, "not '{number}'"),
            Token::Hex32(number) => write!(f, "not '0x{number:08X}'"),
            Token::Hex64(number) => write!(f, "not '0x{number:016X}'"),
            Token::Sign(sign) => write!(f, "not '{sign}'"),
            Token::End => f.write_str("but end of file encountered"),
        }
    }
}

/// A dump that is being parsed. Read its bitmap with [`DumpReader::next_words`].
#[derive(Debug)]
pub struct DumpReader<I: Iterator<Item = u8>> {
    /// The dumped superblock.
    pub superblock: Superblock,
    /// The stripes of the activity log.
    pub stripes: LogStripes,
    lexer: Lexer<I>,
    is_finished: bool,
}

impl<I: Iterator<Item = u8>> DumpReader<I> {
    /// Parses everything before the bitmap.
    pub fn new(text: I) -> Result<DumpReader<I>, DumpError> {
        let mut dump = DumpReader {
            superblock: Superblock::default(),
            stripes: LogStripes::default(),
            lexer: Lexer::new(text),
            is_finished: false,
        };

        dump.version()?;
        dump.generations()?;
        dump.superblock.size_sectors = dump.number("la-size-sect")?;

        let found = dump.number("bm-byte-per-bit")?;
        if found != BLOCK_BYTES {
            return Err(DumpError::BytesPerBit { line: dump.lexer.line, found });
        }

        dump.keyword("device-uuid")?;
        dump.superblock.device_uuid = dump.hex64()?;
        dump.sign(';')?;
        dump.parse_8_4_fields()?;
        dump.sign('{')?;
        Ok(dump)
    }

    fn version(&mut self) -> Result<(), DumpError> {
        self.keyword("version")?;
        match self.lexer.next() {
            Token::Text(version) if version == "v08" => self.sign(';'),
            Token::Text(version) => Err(DumpError::Version(version)),
            found => self.unexpected("a version", &found),
        }
    }

    fn generations(&mut self) -> Result<(), DumpError> {
        match self.lexer.next() {
            Token::Word(word) if word == "uuid" => {}
            Token::Word(word) if word == UNCLEAN_MARKER => return Err(DumpError::Unclean(self.lexer.line)),
            found => return self.unexpected("keyword 'uuid'", &found),
        }

        self.sign('{')?;
        let mut all = [0; 4];
        for generation in &mut all {
            *generation = self.hex64()?;
            self.sign(';')?;
        }

        let [current, bitmap, younger, older] = all;
        self.keyword("flags")?;

        let flags = match self.lexer.next() {
            Token::Hex32(flags) => SuperblockFlags(flags),
            found => return self.unexpected("an 8-digit hex number", &found),
        };

        self.superblock = Superblock { current, bitmap, history: [younger, older], flags, ..self.superblock };
        self.sign(';')?;
        self.sign('}')
    }

    /// Parses the fields up to and including the `bm` keyword. Dumps from 8.3 lack these fields.
    fn parse_8_4_fields(&mut self) -> Result<(), DumpError> {
        let is_word = |token: &Token, name: &str| matches!(token, Token::Word(word) if word == name);
        let next = self.lexer.next();
        if is_word(&next, "bm") {
            return Ok(());
        }
        if !is_word(&next, "la-peer-max-bio-size") {
            return self.unexpected("keyword 'la-peer-max-bio-size' or 'bm'", &next);
        }

        self.superblock.peer_request_bytes = self.parse_u32_value()?;
        self.keyword("al-stripes")?;

        let count = self.parse_u32_value()?;
        self.keyword("al-stripe-size-4k")?;

        let blocks = self.parse_u32_value()?;
        let line = self.lexer.line;
        self.stripes =
            LogStripes::new(count, blocks).map_err(|source| DumpError::Stripes { line, source })?;

        self.keyword("bm")
    }

    /// The next run of bitmap words, as a count and a value. `None` at the end of the text.
    pub fn next_words(&mut self) -> Result<Option<(u64, u64)>, DumpError> {
        if self.is_finished {
            return Ok(None);
        }

        let (count, word) = match self.lexer.next() {
            Token::Hex64(word) => (1, word),
            Token::Number(count) => {
                self.keyword("times")?;
                (count, self.hex64()?)
            }
            Token::Sign('}') => {
                self.is_finished = true;
                return match self.lexer.next() {
                    Token::End => Ok(None),
                    found => self.unexpected("end of file", &found),
                };
            }
            found => return self.unexpected("a 16-digit hex number, a count or '}'", &found),
        };

        self.sign(';')?;
        Ok(Some((count, word)))
    }

    fn unexpected<T>(&self, expected: &str, found: &Token) -> Result<T, DumpError> {
        let expected = expected.to_owned();
        let found = found.to_string();
        Err(DumpError::Unexpected { line: self.lexer.line, expected, found })
    }

    fn keyword(&mut self, name: &str) -> Result<(), DumpError> {
        match self.lexer.next() {
            Token::Word(word) if word == name => Ok(()),
            found => self.unexpected(&format!("keyword '{name}'"), &found),
        }
    }

    fn sign(&mut self, sign: char) -> Result<(), DumpError> {
        match self.lexer.next() {
            Token::Sign(found) if found == sign => Ok(()),
            found => self.unexpected(&format!("'{sign}'"), &found),
        }
    }

    fn hex64(&mut self) -> Result<u64, DumpError> {
        match self.lexer.next() {
            Token::Hex64(number) => Ok(number),
            found => self.unexpected("a 16-digit hex number", &found),
        }
    }

    fn number(&mut self, name: &str) -> Result<u64, DumpError> {
        self.keyword(name)?;
        self.value(u64::MAX)
    }

    fn parse_u32_value(&mut self) -> Result<u32, DumpError> {
        self.value(u32::MAX.into()).map(|value| value as u32)
    }

    fn value(&mut self, max: u64) -> Result<u64, DumpError> {
        match self.lexer.next() {
            Token::Number(value) if value <= max => self.sign(';').map(|()| value),
            found => self.unexpected(&format!("a number of at most {max}"), &found),
        }
    }
}
