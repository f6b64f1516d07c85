//! Expands the `resource_set` children of an `order` or `colocation` into pairs of resources, with Pacemaker's meaning.

use std::ops::Range;

use roxmltree::Node as Xml;

use super::Score;
use super::constraints::{Operand, add_colocation, add_order, resolve_name};
use super::reader::RmReader;
use crate::diagnostics::{attribute_offset, start};

/// The maximum number of resources in all sets of one constraint.
const MEMBERS_MAX: usize = 64;

struct ResourceSet<'a, 'i> {
    members: Vec<Operand<'a, 'i>>,
    /// Whether the members depend on each other in the listed order.
    is_sequential: bool,
}

impl<'a, 'i> ResourceSet<'a, 'i> {
    /// The members that nothing else in the set precedes.
    fn heads(&self) -> &[Operand<'a, 'i>] {
        &self.members[..if self.is_sequential { 1 } else { self.members.len() }]
    }

    /// The members that nothing else in the set follows.
    fn tails(&self) -> &[Operand<'a, 'i>] {
        &self.members[if self.is_sequential { self.members.len() - 1 } else { 0 }..]
    }
}

/// Parses the sets of `constraint`, none of which is empty. `qualifier` is the attribute that holds the members' action or role.
fn sets<'a, 'i>(
    reader: &mut RmReader,
    constraint: Xml<'a, 'i>,
    qualifier: &'static str,
) -> Option<Vec<ResourceSet<'a, 'i>>> {
    let mut sets = Vec::new();
    let mut count = 0;

    for node in reader.children(constraint, &["resource_set"]) {
        reader.check_attributes(node, &[&["id", "resources", "sequential", "require-all", qualifier]]);
        reader.children(node, &[]);

        let mut members = Vec::new();
        for name in reader.diagnostics.required(node, "resources")?.split_whitespace() {
            reader
                .check_limit(node, count, MEMBERS_MAX, "resources in the sets of one constraint")
                .then_some(())?;
            count += 1;

            let resources: Range<usize> = resolve_name(reader, attribute_offset(node, "resources"), name)?;
            members.push(Operand { resources, node, qualifier });
        }

        if members.is_empty() {
            reader.report_invalid_value(node, "resources", "the names of resources, separated by spaces");
            return None;
        }

        let is_sequential = reader.diagnostics.flag(node, "sequential").unwrap_or(true);
        if reader.diagnostics.flag(node, "require-all") == Some(false) && qualifier == "action" {
            reader.report_invalid_value(
                node,
                "require-all",
                "true, because an order always waits for a whole set",
            );
        }

        sets.push(ResourceSet { members, is_sequential });
    }

    if matches!(&sets[..], [only] if !only.is_sequential || only.members.len() < 2) {
        reader
            .diagnostics
            .warn(start(constraint), "this constraint has no effect: its only set relates no resources");
    }
    Some(sets)
}

/// Each member of a sequential set follows the previous member, and each set follows the previous set.
pub(super) fn order(reader: &mut RmReader, node: Xml) -> Option<()> {
    reader.check_attributes(node, &[&["id", "kind", "symmetrical"]]);
    let sets = sets(reader, node, "action")?;
    for pair in sets.iter().filter(|set| set.is_sequential).flat_map(|set| set.members.windows(2)) {
        add_order(reader, node, &pair[0], &pair[1])?;
    }

    for pair in sets.windows(2) {
        for first in pair[0].tails() {
            pair[1].heads().iter().try_for_each(|then| add_order(reader, node, first, then))?;
        }
    }
    Some(())
}

/// Each member of a sequential set is placed with the previous member, but each set is placed with the *next* set.
pub(super) fn colocation(reader: &mut RmReader, node: Xml) -> Option<()> {
    reader.check_attributes(node, &[&["id", "score"]]);
    reader.diagnostics.required(node, "score")?;

    let score = reader.score(node, "score")?;
    let sets = sets(reader, node, "role")?;
    for set in sets.iter().filter(|set| set.is_sequential) {
        for (at, dependent) in set.members.iter().enumerate().skip(1) {
            // Avoiding the previous member would not keep a member away from the ones before it.
            let primaries = &set.members[if score < Score::ZERO { 0 } else { at - 1 }..at];
            primaries.iter().try_for_each(|with| add_colocation(reader, node, dependent, with, score))?;
        }
    }

    for pair in sets.windows(2) {
        for dependent in pair[0].heads() {
            pair[1]
                .tails()
                .iter()
                .try_for_each(|with| add_colocation(reader, node, dependent, with, score))?;
        }
    }

    Some(())
}
