//! What is found while a configuration is read: all of its problems at once, what has no effect, and what can never work.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use base::nearest;
use roxmltree::Node;
use serde::Serialize;

/// Problems that are told at most.
pub const PROBLEMS_MAX: usize = 100;
/// Letters of a wrong value that are told.
const SHOWN_MAX: usize = 40;

/// Something wrong in a cluster.conf.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, thiserror::Error)]
#[error("line {line}, column {column}: {message}")]
pub struct Problem {
    /// From 1 on.
    pub line: u32,
    /// From 1 on.
    pub column: u32,
    /// What is wrong, and what would be right.
    pub message: String,
}

impl Problem {
    /// At the byte `offset` of `text`.
    pub(crate) fn at(text: &str, offset: usize, message: String) -> Problem {
        let before = text.get(..offset).unwrap_or(text);
        let number = |n: usize| u32::try_from(n).unwrap_or(u32::MAX).saturating_add(1);
        let line = before.rfind('\n').map_or(0, |i| i + 1);
        let column = before.get(line..).map_or(0, |l| l.chars().count());
        Problem { line: number(before.matches('\n').count()), column: number(column), message }
    }
}

/// Collects them.
#[derive(Default)]
pub(crate) struct Findings {
    problems: Vec<(usize, String)>,
    more: bool,
    notes: Vec<(usize, String)>,
    warnings: Vec<(usize, String)>,
    /// Attributes that somewhere have a wrong number.
    spoiled: BTreeSet<String>,
}

impl Findings {
    /// Whether one of these numbers is wrong somewhere: then nothing follows from all of them together.
    pub fn spoiled(&self, names: &[&str]) -> bool {
        names.iter().any(|name| self.spoiled.contains(*name))
    }

    /// What is at the byte `at` is wrong.
    pub fn problem(&mut self, at: usize, message: impl Into<String>) {
        self.more |= self.problems.len() >= PROBLEMS_MAX;
        if !self.more {
            self.problems.push((at, message.into()));
        }
    }

    /// `; is it votes?` where a known word is near. Looked for only while problems are told.
    pub fn hint<'a>(&self, name: &str, known: impl Iterator<Item = &'a str>) -> String {
        let near = if self.problems.len() < PROBLEMS_MAX { nearest(name, known) } else { None };
        near.map_or(String::new(), |k| format!("; is it {k}?"))
    }

    /// What is at the byte `at` has no effect.
    pub fn note(&mut self, at: usize, message: impl Into<String>) {
        if self.notes.len() < PROBLEMS_MAX {
            self.notes.push((at, message.into()));
        }
    }

    pub fn has_room_for_warning(&self) -> bool {
        self.warnings.len() < PROBLEMS_MAX
    }

    /// What is at the byte `at` is accepted, and does not do what it is there for.
    pub fn warn(&mut self, at: usize, message: impl Into<String>) {
        if self.has_room_for_warning() {
            self.warnings.push((at, message.into()));
        }
    }

    /// The notes and the warnings, or the problems where there are any, in the order of the text.
    pub fn finish(mut self, text: &str) -> Result<(Vec<Problem>, Vec<Problem>), Vec<Problem>> {
        let place = |mut found: Vec<(usize, String)>| -> Vec<Problem> {
            found.sort();
            found.dedup();
            found.into_iter().map(|(at, message)| Problem::at(text, at, message)).collect()
        };
        if self.problems.is_empty() {
            return Ok((place(self.notes), place(self.warnings)));
        }
        if self.more {
            self.problems.push((text.len(), "there are more problems, which are not told".into()));
        }
        Err(place(self.problems))
    }

    /// An attribute that has to be there and say something.
    pub fn required<'a>(&mut self, node: Node<'a, '_>, name: &str) -> Option<&'a str> {
        let value = self.text(node, name);
        if node.attribute(name).is_none() {
            self.problem(start(node), format!("{} needs {name}=\"...\"", node.tag_name().name()));
        }
        value
    }

    /// The same where it may be left out; one that is empty is as good as none.
    pub fn optional<'a>(&mut self, node: Node<'a, '_>, name: &str) -> Option<&'a str> {
        if node.attribute(name)?.trim().is_empty() {
            self.note(place(node, name), format!("{name} has no effect: it is empty"));
            return None;
        }
        self.text(node, name)
    }

    /// An attribute that says something on one line, where it is there.
    fn text<'a>(&mut self, node: Node<'a, '_>, name: &str) -> Option<&'a str> {
        let value = node.attribute(name)?;
        if value.trim().is_empty() {
            self.problem(place(node, name), format!("{name} is empty"));
            return None;
        }
        if value.chars().any(char::is_control) {
            self.problem(place(node, name), format!("{name} has line ends or control characters in it"));
            return None;
        }
        Some(value)
    }

    /// A whole number, where it is there.
    pub fn number(&mut self, node: Node, name: &str, right: RangeInclusive<u32>) -> Option<u32> {
        let value = node.attribute(name)?;
        let number = digits(value.trim()).filter(|n| right.contains(n));
        if number.is_none() {
            self.spoiled.insert(name.to_owned());
            let (from, to) = right.into_inner();
            let message = format!("{name} is {}; a number from {from} to {to} is right", shown(value));
            self.problem(place(node, name), message);
        }
        number
    }

    /// A switch in any of its spellings, where it is there.
    pub fn flag(&mut self, node: Node, name: &str) -> Option<bool> {
        let value = node.attribute(name)?;
        let flag = match value.trim().to_ascii_lowercase().as_str() {
            "1" | "yes" | "on" | "true" => Some(true),
            "0" | "no" | "off" | "false" => Some(false),
            _ => None,
        };
        if flag.is_none() {
            self.problem(place(node, name), format!("{name} is {}; 1 or 0 is right", shown(value)));
        }
        flag
    }

    /// A time in heartbeat's manner, where it is there: seconds, or with a unit behind it. Milliseconds.
    pub fn time(&mut self, node: Node, name: &str) -> Option<u32> {
        let value = node.attribute(name)?;
        let word = value.trim();
        let unit = word.find(|c: char| !c.is_ascii_digit()).unwrap_or(word.len());
        let (number, unit) = word.split_at(unit);
        let factor = match unit {
            "" | "s" | "sec" => Some(1000),
            "ms" | "msec" => Some(1),
            "m" | "min" => Some(60_000),
            _ => None,
        };
        let ms = digits(number).zip(factor).and_then(|(n, f)| n.checked_mul(f)).filter(|ms| *ms > 0);
        if ms.is_none() {
            let message =
                format!("{name} is {}; seconds (\"30\") or milliseconds (\"500ms\") are right", shown(value));
            self.problem(place(node, name), message);
        }
        ms
    }
}

/// A number of digits alone (`+1` is none).
fn digits(word: &str) -> Option<u32> {
    word.bytes().all(|b| b.is_ascii_digit()).then(|| word.parse().ok()).flatten()
}

/// Where an element begins.
pub(crate) fn start(node: Node) -> usize {
    node.range().start
}

/// Where an attribute begins; its element where it is not there.
pub(crate) fn place(node: Node, name: &str) -> usize {
    node.attribute_node(name).map_or_else(|| start(node), |a| a.range().start)
}

/// A value in quotes, shortened.
pub(crate) fn shown(value: &str) -> String {
    if value.chars().nth(SHOWN_MAX).is_none() {
        return format!("{value:?}");
    }
    let head: String = value.chars().take(SHOWN_MAX).collect();
    format!("{:?}", head + "...")
}
