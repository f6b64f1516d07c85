//! Parses lines into a tree of options and nested blocks.

use super::grammar::{Statement, statement, unescape, unquote};
use super::source::SourceLine;
use super::{ConfigError, SourceLocation};

const DEPTH_MAX: usize = 8;

/// `option value`, or a block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ConfigEntry {
    Option(ConfigSetting),
    Block(ConfigBlock),
}

/// `option value`
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ConfigSetting {
    pub name: String,
    pub value: String,
    /// The value with its backslashes, for options that parse quotes themselves.
    pub raw: String,
    pub at: SourceLocation,
}

/// A `<kind name>` block and its contents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ConfigBlock {
    pub kind: String,
    pub name: String,
    pub at: SourceLocation,
    pub entries: Vec<ConfigEntry>,
}

/// Returns the top-level entries.
pub(super) fn parse(lines: &[SourceLine]) -> Result<Vec<ConfigEntry>, ConfigError> {
    let mut open: Vec<ConfigBlock> = Vec::new();
    let mut top = Vec::new();

    for SourceLine { at, text } in lines {
        let entry = match statement(text).map_err(|e| ConfigError::new(at, e.to_string()))? {
            Statement::End(kind) => ConfigEntry::Block(close_block(&mut open, kind, at)?),
            Statement::Begin { kind, name, is_self_closing } => {
                let kind = kind.to_owned();
                let name = unescape(name);
                let block = ConfigBlock { kind, name, at: at.clone(), entries: Vec::new() };

                if !is_self_closing {
                    if open.len() >= DEPTH_MAX {
                        let text = format!("blocks are nested more than {DEPTH_MAX} levels deep");
                        return Err(ConfigError::new(at, text));
                    }

                    open.push(block);
                    continue;
                }

                ConfigEntry::Block(block)
            }
            Statement::Option { name, value } => {
                let name = name.to_owned();
                let raw = unquote(value).to_owned();
                ConfigEntry::Option(ConfigSetting { name, value: unescape(&raw), raw, at: at.clone() })
            }
        };
        open.last_mut().map_or(&mut top, |b| &mut b.entries).push(entry);
    }

    match open.pop() {
        Some(block) => {
            let text =
                format!("unterminated block <{} {}>: missing </{}>", block.kind, block.name, block.kind);
            Err(ConfigError::new(&block.at, text))
        }
        None => Ok(top),
    }
}

/// Closes and returns the innermost open block.
fn close_block(
    open: &mut Vec<ConfigBlock>,
    kind: &str,
    at: &SourceLocation,
) -> Result<ConfigBlock, ConfigError> {
    let block = open.pop();
    let block =
        block.ok_or_else(|| ConfigError::new(at, format!("</{kind}> without a matching opening tag")))?;
    if block.kind != kind {
        let text = format!(
            "</{kind}> does not match the open block <{} {}> at {}",
            block.kind, block.name, block.at
        );
        return Err(ConfigError::new(at, text));
    }

    Ok(block)
}
