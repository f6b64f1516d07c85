//! Splits a file into statements: words, optionally followed by a block in braces.

use std::sync::Arc;

use crate::conf::diagnostics::{DiagnosticSink, SECRET_KEYWORD, SourceLocation, quote_for_display};
use crate::conf::grammar::{self, Token};

/// Maximum nesting depth of blocks.
const DEPTH_MAX: usize = 8;

/// A word with its line number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StatementWord {
    pub text: String,
    pub kind: WordKind,
    pub line: u32,
    /// Whether the word follows `shared-secret` in its statement. Diagnostics must not quote such a word.
    pub is_secret: bool,
}

/// The lexical form of a word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WordKind {
    Unquoted,
    Quoted,
    Inet6,
    Mark,
}

impl StatementWord {
    pub fn is_punctuation(&self, mark: &str) -> bool {
        self.kind == WordKind::Mark && self.text == mark
    }

    /// Returns the word in quotes for a diagnostic, or a description if it may be part of the shared secret.
    pub fn display_text(&self) -> String {
        if self.is_secret { "the shared secret".into() } else { quote_for_display(&self.text) }
    }
}

/// `word...;` or `word... { ... }`
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Statement {
    /// Never empty.
    pub words: Vec<StatementWord>,
    pub block: Option<Vec<Statement>>,
}

impl Statement {
    /// Its first word.
    pub fn name(&self) -> &str {
        self.words.first().map_or("", |word| &word.text)
    }

    /// The words after the first.
    pub fn arguments(&self) -> &[StatementWord] {
        self.words.get(1..).unwrap_or_default()
    }

    /// The line on which it starts.
    pub fn line(&self) -> u32 {
        self.words.first().map_or(0, |word| word.line)
    }
}

/// A block that is not closed yet.
struct OpenBlock {
    words: Vec<StatementWord>,
    statements: Vec<Statement>,
}

/// Parses the text of a file. Invalid parts are reported and omitted.
pub(crate) fn statements(text: &str, file: &Arc<str>, findings: &mut DiagnosticSink) -> Vec<Statement> {
    let mut reader =
        StatementParser { file, findings, line: 1, open: Vec::new(), words: Vec::new(), done: Vec::new() };

    reader.read(text);
    reader.finish()
}

struct StatementParser<'r> {
    file: &'r Arc<str>,
    findings: &'r mut DiagnosticSink,
    line: u32,
    open: Vec<OpenBlock>,
    words: Vec<StatementWord>,
    done: Vec<Statement>,
}

impl StatementParser<'_> {
    fn read(&mut self, text: &str) {
        let mut rest =
            self.advance_line(text, grammar::whitespace_and_comments(text).map_or(text, |done| done.0));
        while !rest.is_empty() && !self.findings.is_full() {
            if self.words.is_empty()
                && let Ok((after, _)) = grammar::skip(rest)
            {
                match grammar::skipped(after) {
                    Ok((after_block, _)) => rest = self.advance_line(rest, after_block),
                    Err(_) => {
                        self.problem("skip must be followed by a block with balanced braces");
                        return;
                    }
                }
            } else {
                let Ok((after, token)) = grammar::token(rest) else { return };
                self.token(token);
                rest = self.advance_line(rest, after);
            }
            rest =
                self.advance_line(rest, grammar::whitespace_and_comments(rest).map_or(rest, |done| done.0));
        }
    }

    /// Advances the line number over the text between `from` and `to`.
    fn advance_line<'t>(&mut self, from: &str, to: &'t str) -> &'t str {
        let passed = from.get(..from.len() - to.len()).unwrap_or_default();
        let lines = passed.bytes().filter(|b| *b == b'\n').count();
        self.line = self.line.saturating_add(u32::try_from(lines).unwrap_or(u32::MAX));
        to
    }

    fn problem(&mut self, message: impl Into<String>) {
        self.problem_at(self.line, message);
    }

    fn problem_at(&mut self, line: u32, message: impl Into<String>) {
        self.findings.problem(&SourceLocation { file: self.file.clone(), line }, message);
    }

    fn token(&mut self, token: Token<'_>) {
        match token {
            Token::Word(text) => self.push_word(text, WordKind::Unquoted),
            Token::Quoted(text) => self.push_word(&text, WordKind::Quoted),
            Token::Inet6(text) => self.push_word(text, WordKind::Inet6),
            Token::Mark(';') => self.end_statement(),
            Token::Mark('{') => self.begin_block(),
            Token::Mark('}') => self.end_block(),
            Token::Mark(mark) => self.push_word(mark.encode_utf8(&mut [0; 4]), WordKind::Mark),
            Token::UnclosedQuote(text) => {
                self.malformed_word(text, "has no closing quote; a string must end on the same line");
            }
            Token::NeedsQuotes(text) => self.malformed_word(
                text,
                "must be in double quotes, because it contains characters other than letters, digits, . _ / and -",
            ),
        }
    }

    fn make_word(&self, text: &str, kind: WordKind) -> StatementWord {
        // After a misplaced quote, the keyword can be inside the previous word.
        let is_secret =
            self.words.last().is_some_and(|last| last.is_secret || last.text.contains(SECRET_KEYWORD));
        StatementWord { text: text.to_owned(), kind, line: self.line, is_secret }
    }

    fn push_word(&mut self, text: &str, kind: WordKind) {
        let word = self.make_word(text, kind);
        self.words.push(word);
    }

    /// Reports a malformed word, and continues as if it had been quoted correctly.
    fn malformed_word(&mut self, text: &str, reason: &str) {
        let word = self.make_word(text, WordKind::Quoted);
        self.problem(format!("{} {reason}", word.display_text()));
        self.words.push(word);
    }

    fn current_statements(&mut self) -> &mut Vec<Statement> {
        self.open.last_mut().map_or(&mut self.done, |frame| &mut frame.statements)
    }

    fn end_statement(&mut self) {
        let words = std::mem::take(&mut self.words);
        if words.is_empty() {
            return self.problem("unexpected ';' without a statement");
        }

        self.current_statements().push(Statement { words, block: None });
    }

    fn begin_block(&mut self) {
        if self.words.is_empty() {
            self.problem("missing keyword before '{'");
            self.push_word("", WordKind::Mark);
        }

        if self.open.len() == DEPTH_MAX {
            self.problem("blocks are nested too deeply");
        }

        let words = std::mem::take(&mut self.words);
        self.open.push(OpenBlock { words, statements: Vec::new() });
    }

    fn end_block(&mut self) {
        if let Some(last) = self.words.last().cloned() {
            self.problem_at(last.line, format!("missing ';' after {}", last.display_text()));
            self.end_statement();
        }

        let Some(OpenBlock { words, statements: inside }) = self.open.pop() else {
            return self.problem("unexpected '}' without an open block");
        };

        // Drop blocks nested deeper than any valid syntax, to avoid deep recursion later.
        let block = if self.open.len() < DEPTH_MAX { inside } else { Vec::new() };
        if words.iter().any(|word| !word.text.is_empty()) {
            self.current_statements().push(Statement { words, block: Some(block) });
        }
    }

    fn finish(mut self) -> Vec<Statement> {
        if self.findings.is_full() {
            return self.done;
        }

        if let Some(last) = self.words.last().cloned() {
            self.problem_at(
                last.line,
                format!("unexpected end of file after {}; expected ';' or a block", last.display_text()),
            );
        }

        if let Some(frame) = self.open.last() {
            let (line, name) = frame.words.first().map_or((self.line, ""), |word| (word.line, &word.text));
            let message = format!("the {name} block has no closing '}}'");
            self.problem_at(line, message);
        }

        // Keep the contents of unclosed blocks, so that they are still checked.
        while let Some(OpenBlock { words, statements: inside }) = self.open.pop() {
            if self.open.len() < DEPTH_MAX && !words.is_empty() {
                self.current_statements().push(Statement { words, block: Some(inside) });
            }
        }
        self.done
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> (Vec<Statement>, Vec<String>) {
        let mut findings = DiagnosticSink::default();
        let statements = statements(text, &"f".into(), &mut findings);
        (statements, findings.problems.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn statements_parse_into_a_tree() {
        let (all, problems) =
            read("global { a; }\r\nresource r {\n\tnet { x 5; }\n y \"z\"; skip net { } } skip foo { \n}");
        assert!(problems.is_empty(), "{problems:?}");
        assert_eq!(all.iter().map(Statement::name).collect::<Vec<_>>(), ["global", "resource"]);

        let inside = all[1].block.as_ref().unwrap();
        assert_eq!(inside.iter().map(|s| (s.name(), s.line())).collect::<Vec<_>>(), [("net", 3), ("y", 4)]);
        assert_eq!(inside[1].arguments()[0].kind, WordKind::Quoted);
    }

    #[test]
    fn syntax_errors_are_reported_with_line_numbers() {
        for (text, expected) in [
            ("a {\n b 3\n}", "f:2: missing ';' after '3'"),
            ("a;\n}", "f:2: unexpected '}' without an open block"),
            ("a;\n\na { b;", "f:3: the a block has no closing '}'"),
            ("a {;}", "f:1: unexpected ';' without a statement"),
            ("{ a; }", "f:1: missing keyword before '{'"),
            ("a", "f:1: unexpected end of file after 'a'; expected ';' or a block"),
            ("\na \"b;\nc;", "f:2: '\"b;' has no closing quote; a string must end on the same line"),
            ("skip { {", "f:1: skip must be followed by a block with balanced braces"),
            (
                "a b+c;",
                "f:1: 'b+c' must be in double quotes, because it contains characters other than letters, digits, . _ / and -",
            ),
        ] {
            assert_eq!(read(text).1, [expected], "{text}");
        }

        let deep = "a{".repeat(100_000);
        assert_eq!(
            read(&deep).1,
            ["f:1: blocks are nested too deeply", "f:1: the a block has no closing '}'"]
        );
    }
}
