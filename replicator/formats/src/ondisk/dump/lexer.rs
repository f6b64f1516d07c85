//! The tokenizer for dumps.

use std::iter::Peekable;

/// Maximum length of a word.
const WORD_BYTES_MAX: usize = 80;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Token {
    Word(String),
    /// A quoted string.
    Text(String),
    Number(u64),
    /// A hexadecimal number with 8 digits.
    Hex32(u32),
    /// A hexadecimal number with 16 digits.
    Hex64(u64),
    Sign(char),
    End,
}

/// Splits a text into tokens. `line` is the line of the last token.
#[derive(Debug)]
pub(super) struct Lexer<I: Iterator<Item = u8>> {
    bytes: Peekable<I>,
    pub line: u64,
}

impl<I: Iterator<Item = u8>> Lexer<I> {
    pub fn new(bytes: I) -> Lexer<I> {
        Lexer { bytes: bytes.peekable(), line: 1 }
    }

    pub fn next(&mut self) -> Token {
        loop {
            match self.bytes.next() {
                None => return Token::End,
                Some(b'\n') => self.line += 1,
                Some(b' ' | b'\t' | b'\r') => {}
                Some(b'#') => while self.bytes.next_if(|&b| b != b'\n').is_some() {},
                Some(b'"') => {
                    let text = self.read_word(None, |b| b != b'"' && b != b'\n');
                    self.bytes.next_if_eq(&b'"');
                    return Token::Text(text);
                }
                Some(first @ (b';' | b'{' | b'}')) => return Token::Sign(first.into()),
                Some(first) => {
                    let is_word_byte = |b: u8| b.is_ascii_graphic() && !b"#\";{}".contains(&b);
                    return token(self.read_word(Some(first), is_word_byte));
                }
            }
        }
    }

    /// Reads a word, and truncates it if it is longer than any valid word.
    fn read_word(&mut self, first: Option<u8>, is_word_byte: impl Fn(u8) -> bool) -> String {
        let mut word: Vec<u8> = first.into_iter().collect();
        while let Some(byte) = self.bytes.next_if(|&b| is_word_byte(b)) {
            if word.len() < WORD_BYTES_MAX {
                word.push(byte);
            }
        }

        word.iter().map(|&b| if b.is_ascii_graphic() || b == b' ' { b.into() } else { '?' }).collect()
    }
}

fn token(word: String) -> Token {
    let number =
        if let Some(digits) = word.strip_prefix("0x").filter(|d| d.bytes().all(|b| b.is_ascii_hexdigit())) {
            match digits.len() {
                8 => u32::from_str_radix(digits, 16).ok().map(Token::Hex32),
                16 => u64::from_str_radix(digits, 16).ok().map(Token::Hex64),
                _ => None,
            }
        } else if word.bytes().all(|b| b.is_ascii_digit()) {
            word.parse().ok().map(Token::Number)
        } else {
            None
        };
    number.unwrap_or(Token::Word(word))
}
