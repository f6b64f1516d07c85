//! Parses lines into a tree of options and nested blocks.

use super::grammar::{Statement, statement, unescape, unquote};
use super::source::Line;
use super::{At, ConfigError};

const DEPTH_MAX: usize = 8;

/// `option value`, or a block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Entry {
    Option(Setting),
    Block(Block),
}

/// `option value`
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Setting {
    pub name: String,
    pub value: String,
    /// The value with its backslashes, for options that parse quotes themselves.
    pub raw: String,
    pub at: At,
}

/// A `<kind name>` block and its contents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Block {
    pub kind: String,
    pub name: String,
    pub at: At,
    pub entries: Vec<Entry>,
}

/// Returns the top-level entries.
pub(super) fn parse(lines: &[Line]) -> Result<Vec<Entry>, ConfigError> {
    let mut open: Vec<Block> = Vec::new();
    let mut top = Vec::new();
    for Line { at, text } in lines {
        let entry = match statement(text).map_err(|why| ConfigError::new(at, why))? {
            Statement::End(kind) => Entry::Block(end(&mut open, kind, at)?),
            Statement::Begin { kind, name, whole } => {
                let (kind, name) = (kind.to_owned(), unescape(name));
                let block = Block { kind, name, at: at.clone(), entries: Vec::new() };
                if !whole {
                    if open.len() >= DEPTH_MAX {
                        let text = format!("blocks are nested more than {DEPTH_MAX} deep");
                        return Err(ConfigError::new(at, text));
                    }
                    open.push(block);
                    continue;
                }
                Entry::Block(block)
            }
            Statement::Option { name, value } => {
                let (name, raw) = (name.to_owned(), unquote(value).to_owned());
                Entry::Option(Setting { name, value: unescape(&raw), raw, at: at.clone() })
            }
        };
        open.last_mut().map_or(&mut top, |b| &mut b.entries).push(entry);
    }
    match open.pop() {
        Some(block) => {
            let text = format!("<{} {}> has no end; </{}> ends it", block.kind, block.name, block.kind);
            Err(ConfigError::new(&block.at, text))
        }
        None => Ok(top),
    }
}

/// Closes and returns the innermost open block.
fn end(open: &mut Vec<Block>, kind: &str, at: &At) -> Result<Block, ConfigError> {
    let block = open.pop();
    let block =
        block.ok_or_else(|| ConfigError::new(at, format!("</{kind}> ends a block, but none is open")))?;
    if block.kind != kind {
        let text = format!("</{kind}> where <{} {}> of {} is open", block.kind, block.name, block.at);
        return Err(ConfigError::new(at, text));
    }
    Ok(block)
}
