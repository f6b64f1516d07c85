//! Parser state shared by the rgmanager and Pacemaker syntaxes: the model so far, its limits, and the value types that are
//! specific to `rm`.

use std::ops::Range;

use roxmltree::Node as Xml;

use super::{CONSTRAINTS_MAX, OnFail, RESOURCES_MAX, Rm, SERVICE_RESOURCES_MAX, Score};
use crate::diagnostics::{Diagnostics, attribute_offset, quote_value, start};
use crate::xml::elements;

/// The maximum total size of one agent's parameters. It is limited because each `ref` holds a copy.
const PARAMETERS_BYTES_MAX: usize = 8192;
/// The maximum length of a name in bytes.
pub(super) const NAME_BYTES_MAX: usize = 128;

/// The values of `op-defaults`.
#[derive(Clone, Copy)]
pub(super) struct OpDefaults {
    pub timeout_ms: Option<u64>,
    pub on_fail: Option<OnFail>,
}

pub(super) struct RmReader {
    pub diagnostics: Diagnostics,
    pub rm: Rm,
    pub op_defaults: Option<OpDefaults>,
    /// The byte offset at which each line starts.
    lines: Vec<usize>,
}

impl RmReader {
    pub fn new(text: &str, rm: Rm) -> RmReader {
        let lines = std::iter::once(0).chain(text.match_indices('\n').map(|(at, _)| at + 1)).collect();
        RmReader { diagnostics: Diagnostics::default(), rm, op_defaults: None, lines }
    }

    pub fn line_at(&self, at: usize) -> u32 {
        self.lines.partition_point(|&begin| begin <= at) as u32
    }

    /// Returns the offset at which a line starts, given its number from [`RmReader::line_at`].
    pub fn line_start(&self, line: u32) -> usize {
        self.lines[line as usize - 1]
    }

    /// Whether a list that has `count` entries can take one more without exceeding `max`. If not, reports an error at `node`.
    pub fn check_limit(&mut self, node: Xml, count: usize, max: usize, items: &str) -> bool {
        if count >= max {
            self.diagnostics.problem(start(node), format!("more than {max} {items}"));
        }
        count < max
    }

    pub fn check_constraint_limit(&mut self, node: Xml) -> bool {
        let Rm { locations, rules, colocations, orders, stop_orders, .. } = &self.rm;
        let count = locations.len() + rules.len() + colocations.len() + orders.len() + stop_orders.len();
        self.check_limit(node, count, CONSTRAINTS_MAX, "constraints")
    }

    /// Checks the limits for adding a resource to the service whose first resource is `first`.
    pub fn check_resource_limits(&mut self, node: Xml, first: usize) -> bool {
        let count = self.rm.resources.len();
        self.check_limit(node, count, RESOURCES_MAX, "resources")
            && self.check_limit(node, count - first, SERVICE_RESOURCES_MAX, "resources in one service")
    }

    /// Reports attributes that are not in `known` as errors.
    pub fn check_attributes(&mut self, node: Xml, known: &[&[&str]]) {
        self.check_attributes_allowing(node, known, &[]);
    }

    /// Like [`RmReader::check_attributes`], but also accepts the attributes in `others`. Error messages list only the attributes in
    /// `known`.
    pub fn check_attributes_allowing(&mut self, node: Xml, known: &[&[&str]], others: &[&str]) {
        let all = || known.iter().flat_map(|names| names.iter().copied());
        let accepted = || all().chain(others.iter().copied());
        for a in node.attributes().filter(|a| accepted().all(|name| name != a.name())) {
            let hint = self.diagnostics.hint(a.name(), accepted());
            let summary = format!("{} has no attribute {}{hint}", tag(node), quote_value(a.name()));
            let names =
                if hint.is_empty() { format!("; it has {}", list(all(), "and")) } else { String::new() };

            self.diagnostics.problem_with_list(a.range().start, summary, &names);
        }
    }

    /// Returns the child elements that are in `known`, and reports the others as errors.
    pub fn children<'a, 'i>(&mut self, node: Xml<'a, 'i>, known: &[&str]) -> Vec<Xml<'a, 'i>> {
        self.children_except(node, known, |_| false)
    }

    /// Like [`RmReader::children`], but ignores the elements for which `skip` returns true.
    pub fn children_except<'a, 'i>(
        &mut self,
        node: Xml<'a, 'i>,
        known: &[&str],
        skip: fn(Xml) -> bool,
    ) -> Vec<Xml<'a, 'i>> {
        let all = elements(node).filter(|child| !skip(*child));
        let (allowed, unexpected): (Vec<_>, Vec<_>) = all.partition(|child| known.contains(&tag(*child)));
        for child in unexpected {
            let expected =
                if known.is_empty() { "no child elements".into() } else { list(known.iter().copied(), "or") };
            let message = format!(
                "unexpected element {} in {}; expected {expected}",
                quote_value(tag(child)),
                tag(node)
            );

            self.diagnostics.problem(start(child), message);
        }

        allowed
    }

    /// Reads a required attribute that holds a name.
    pub fn name<'a>(&mut self, node: Xml<'a, '_>, attribute: &str) -> Option<&'a str> {
        let name = self.diagnostics.required(node, attribute)?;
        if name.len() > NAME_BYTES_MAX {
            let message =
                format!("{attribute} is {} bytes long; the maximum is {NAME_BYTES_MAX}", name.len());
            self.diagnostics.problem(attribute_offset(node, attribute), message);
            return None;
        }

        Some(name)
    }

    /// Registers `name` for `resources`.
    pub fn declare(&mut self, at: usize, name: &str, resources: Range<usize>) {
        if self.rm.names.insert(name.to_owned(), resources).is_some() {
            self.diagnostics
                .problem(at, format!("duplicate name {}: names must be unique", quote_value(name)));
        }
    }

    /// Returns the attributes of `node` as agent parameters.
    pub fn parameters(&mut self, node: Xml) -> Vec<(String, String)> {
        let bytes: usize = node.attributes().map(|a| a.name().len() + a.value().len()).sum();
        if bytes > PARAMETERS_BYTES_MAX {
            let message =
                format!("the attributes total {bytes} bytes; the maximum is {PARAMETERS_BYTES_MAX}");
            self.diagnostics.problem(start(node), message);
            return Vec::new();
        }

        for a in node.attributes().filter(|a| a.value().chars().any(char::is_control)) {
            let message = format!("{} contains line breaks or control characters", quote_value(a.name()));
            self.diagnostics.problem(a.range().start, message);
        }

        node.attributes().map(|a| (a.name().to_owned(), a.value().to_owned())).collect()
    }

    /// Like [`Diagnostics::hint`], but for a warning. Skips the search once the limit on warnings is reached.
    pub fn warning_hint<'a>(&self, name: &str, known: impl Iterator<Item = &'a str>) -> String {
        if self.diagnostics.is_below_warning_limit() {
            self.diagnostics.hint(name, known)
        } else {
            String::new()
        }
    }

    /// Reads an optional attribute, and returns the index of its value in `choices`.
    pub fn choice_index(&mut self, node: Xml, name: &str, choices: &[&str]) -> Option<usize> {
        let value = node.attribute(name)?;
        let index = choices.iter().position(|word| word.eq_ignore_ascii_case(value.trim()));
        if index.is_none() {
            self.report_invalid_value(node, name, &list(choices.iter().copied(), "or"));
        }
        index
    }

    /// Reads an optional attribute, and maps its value through `table`.
    pub fn choice<T: Copy, const N: usize>(
        &mut self,
        node: Xml,
        name: &str,
        table: [(&str, T); N],
    ) -> Option<T> {
        self.choice_index(node, name, &table.map(|(word, _)| word)).map(|index| table[index].1)
    }

    pub fn score(&mut self, node: Xml, name: &str) -> Option<Score> {
        let score = Score::parse(node.attribute(name)?);
        if score.is_none() {
            self.report_invalid_value(node, name, "an integer, INFINITY or -INFINITY");
        }
        score
    }

    /// Reads an optional duration in milliseconds. Zero is allowed.
    pub fn duration(&mut self, node: Xml, name: &str) -> Option<u64> {
        let ms = duration_ms(node.attribute(name)?.trim());
        if ms.is_none() {
            self.report_invalid_value(
                node,
                name,
                "a duration such as \"30\" (seconds), \"500ms\", \"10s\", \"5min\" or \"1h30m\"",
            );
        }

        ms
    }

    /// Resolves an attribute that names a node.
    pub fn host(&mut self, node: Xml, attribute: &str) -> Option<usize> {
        let name = self.diagnostics.required(node, attribute)?;
        let host = self.rm.host(name);
        if host.is_none() {
            let hint = self.diagnostics.hint(name, self.rm.hosts.iter().map(|host| host.name.as_str()));
            self.diagnostics.problem(
                attribute_offset(node, attribute),
                format!("unknown clusternode {}{hint}", quote_value(name)),
            );
        }

        host
    }

    pub fn report_invalid_value(&mut self, node: Xml, name: &str, expected: &str) {
        let value = quote_value(node.attribute(name).unwrap_or_default());
        self.diagnostics
            .problem(attribute_offset(node, name), format!("{name} is {value}; expected {expected}"));
    }

    /// If the attribute `name` is present, notes that it has no effect.
    pub fn note_no_effect(&mut self, node: Xml, name: &str, reason: &str) {
        if node.has_attribute(name) {
            self.diagnostics.note(attribute_offset(node, name), format!("{name} has no effect: {reason}"));
        }
    }
}

pub(super) fn tag<'a>(node: Xml<'a, '_>) -> &'a str {
    node.tag_name().name()
}

/// Formats a list such as `a, b or c`.
fn list<'a>(choices: impl Iterator<Item = &'a str>, conjunction: &str) -> String {
    match choices.collect::<Vec<_>>().as_slice() {
        [] => "none".to_owned(),
        [only] => (*only).to_owned(),
        [others @ .., last] => format!("{} {conjunction} {last}", others.join(", ")),
    }
}

/// Parses a duration in `rm` into milliseconds. The value is in seconds, or is a sequence of numbers with units.
pub fn duration_ms(mut rest: &str) -> Option<u64> {
    let mut sum: u64 = 0;
    loop {
        let (number, after) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len()));
        let (unit, after) = after.split_at(after.find(|c: char| c.is_ascii_digit()).unwrap_or(after.len()));
        let factor = match unit.to_ascii_lowercase().as_str() {
            "ms" | "msec" => 1,
            "" | "s" | "sec" => 1000,
            "m" | "min" => 60_000,
            "h" | "hr" => 3_600_000,
            "d" => 86_400_000,
            "w" => 7 * 86_400_000,
            _ => return None,
        };

        sum = sum.checked_add(u64::from(number.parse::<u32>().ok()?) * factor)?;
        if after.is_empty() {
            return Some(sum);
        }

        rest = after;
    }
}
