//! Splits lines into words, and groups them into blocks by their braces.

use crate::conf::diagnostics::{Result, SourceLocation};

const DEPTH_MAX: usize = 16;

#[derive(Debug)]
pub(super) struct ConfigToken {
    /// The word exactly as written.
    pub raw: String,
    pub location: SourceLocation,
}

impl ConfigToken {
    /// Whether the word begins a `//` comment. keepalived has no such comment syntax, but the comments work there because it ignores
    /// the words after a statement's values.
    pub fn starts_slash_comment(&self) -> bool {
        self.raw.starts_with("//")
    }

    /// Returns the word without double quotes. Single quotes and backslashes are special only in scripts.
    pub fn text(&self) -> String {
        let mut is_escaped = false;
        let keep = |c: &char| {
            let keep = *c != '"' || is_escaped;
            is_escaped = *c == '\\' && !is_escaped;
            keep
        };

        self.raw.chars().filter(keep).collect()
    }
}

/// The words of a line up to a brace. There is at least one word.
#[derive(Debug)]
pub(super) struct ConfigLine {
    pub tokens: Vec<ConfigToken>,
    pub block: Option<Vec<ConfigLine>>,
}

#[derive(Default)]
struct SyntaxTreeBuilder {
    /// The lines of the innermost block.
    lines: Vec<ConfigLine>,
    /// The enclosing blocks, each with the location of its `{` and the indentation of that line.
    outer: Vec<(Vec<ConfigLine>, SourceLocation, usize)>,
    /// The first `{` that is indented more than its matching `}`. If a `}` is missing, this `{` is probably the unclosed one, although
    /// the parser detects the imbalance much later.
    unclosed: Option<SourceLocation>,
    /// The first `}` that is indented more than its `{`. If there is an extra `}`, this is the likely one.
    surplus: Option<SourceLocation>,
}

pub(super) fn build(lines: &[(String, SourceLocation)]) -> Result<Vec<ConfigLine>> {
    let mut tree = SyntaxTreeBuilder::default();
    for (text, location) in lines {
        let mut starts_line = true;
        for word in tokenize_line(text, location)? {
            let is_brace = matches!(&*word.raw, "{" | "}");
            match (&*word.raw, tree.lines.last_mut()) {
                ("{", _) => tree.open(word.location, location.column)?,
                ("}", _) => tree.close(word.location, location.column)?,
                (_, Some(line)) if !starts_line => line.tokens.push(word),
                _ => tree.lines.push(ConfigLine { tokens: vec![word], block: None }),
            }

            starts_line = is_brace;
        }
    }

    match tree.outer.pop() {
        Some((_, last, _)) => Err(tree.unclosed.unwrap_or(last).error("this { has no matching }")),
        None => Ok(tree.lines),
    }
}

impl SyntaxTreeBuilder {
    fn open(&mut self, location: SourceLocation, indent: usize) -> Result {
        if self.lines.last().is_none_or(|line| line.block.is_some()) {
            return Err(location.error("expected a keyword before this {"));
        }

        if self.outer.len() >= DEPTH_MAX {
            return Err(self
                .unclosed
                .take()
                .unwrap_or(location)
                .error("this { has no matching }, or blocks are nested too deeply"));
        }

        self.outer.push((std::mem::take(&mut self.lines), location, indent));
        Ok(())
    }

    fn close(&mut self, location: SourceLocation, indent: usize) -> Result {
        let Some((outer, opened, opening_indent)) = self.outer.pop() else {
            let earlier = self
                .surplus
                .as_ref()
                .map(|at| format!("; judging by its indentation, the extra one is at {}", at.short()));
            return Err(location.error(format!("unmatched }}{}", earlier.unwrap_or_default())));
        };

        if indent < opening_indent {
            self.unclosed.get_or_insert(opened);
        } else if indent > opening_indent {
            self.surplus.get_or_insert(location);
        }

        let inner = std::mem::replace(&mut self.lines, outer);
        if let Some(line) = self.lines.last_mut() {
            line.block = Some(inner);
        }
        Ok(())
    }
}

fn tokenize_line(line: &str, start: &SourceLocation) -> Result<Vec<ConfigToken>> {
    let mut words = Vec::new();
    let mut rest = line;
    let mut location = start.clone();

    loop {
        let text = rest.trim_start();
        location = location.after(&rest[..rest.len() - text.len()]);

        if text.is_empty() {
            return Ok(words);
        }

        let length = word_length(text).ok_or_else(|| location.error("unclosed quote"))?;
        words.push(ConfigToken { raw: text[..length].into(), location: location.clone() });
        location = location.after(&text[..length]);
        rest = &text[length..];
    }
}

/// Returns the length of the first word. A brace is a separate word even without a space before it, except in `a{2}` or
/// `${NAME}`.
fn word_length(text: &str) -> Option<usize> {
    if text.starts_with(['{', '}']) {
        return Some(1);
    }

    let is_single_quoted = text.strip_prefix('\'').is_some_and(|rest| rest.contains('\''));
    let mut quote = None;
    let mut chars = text.char_indices();
    let mut length = text.len();

    while let Some((at, c)) = chars.next() {
        match c {
            '\\' => drop(chars.next()),
            c if quote == Some(c) => quote = None,
            _ if quote.is_some() => {}
            '"' => quote = Some(c),
            '\'' if is_single_quoted => quote = Some(c),
            c if c.is_whitespace() => {
                length = at;
                break;
            }
            _ => {}
        }
    }

    let word = &text[..length];
    let bare = word.strip_suffix("{}").or(word.strip_suffix('{'));
    let ends_with_closing_brace =
        word.ends_with('}') && word.matches('}').count() > word.matches('{').count();

    quote.is_none().then_some(bare.map_or(length - usize::from(ends_with_closing_brace), str::len))
}

/// Splits a command into words as keepalived does, with both kinds of quotes and C escapes. Returns `None` if a quote is not
/// closed.
pub(super) fn split(text: &str) -> Option<Vec<String>> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '\\' => word.get_or_insert_default().push(escaped(&mut chars)?),
            c if quote == Some(c) => quote = None,
            '"' | '\'' if quote.is_none() => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            c if c.is_whitespace() && quote.is_none() => words.extend(word.take()),
            c => word.get_or_insert_default().push(c),
        }
    }

    words.extend(word);
    quote.is_none().then_some(words)
}

fn escaped(chars: &mut std::iter::Peekable<std::str::Chars<'_>>) -> Option<char> {
    let (radix, mut code) = match chars.next()? {
        'x' if chars.peek().is_some_and(char::is_ascii_hexdigit) => (16, 0),
        digit @ '0'..='7' => (8, digit.to_digit(8)?),
        'c' if chars.peek().is_some() => return char::from_u32(u32::from(chars.next()?) & 0x1f),
        c => {
            let control =
                "abEfnrtv".chars().zip("\x07\x08\x1b\x0c\n\r\t\x0b".chars()).find(|(name, _)| *name == c);
            return Some(control.map_or(c, |(_, control)| control));
        }
    };

    for _ in 0..2 {
        if let Some(digit) = chars.next_if(|c| c.is_digit(radix)) {
            code = code * radix + digit.to_digit(radix)?;
        }
    }

    char::from_u32(code)
}
