//! Parses permanent node attributes, and the location rules that test node attributes.

use roxmltree::Node as Xml;

use super::constraints::{ROLES, resources_in_attribute, supported_role};
use super::reader::RmReader;
use super::{
    ATTRIBUTE_NAME_BYTES_MAX, ATTRIBUTE_VALUE_BYTES_MAX, ATTRIBUTES_MAX, Expression, LocationRule, RuleScore,
    ignored, is_attribute_name, is_attribute_value,
};
use crate::diagnostics::{attribute_offset, quote_value, start};

/// Parses an `attribute` child of the `node` element for `host`.
pub(super) fn attribute(reader: &mut RmReader, node: Xml, host: usize) {
    reader.check_attributes(node, &[&["name", "value"]]);
    reader.children(node, &[]);

    let name = reader.diagnostics.required(node, "name");
    let value = reader.diagnostics.required(node, "value");
    let Some((name, value)) = name.zip(value) else { return };
    if !is_attribute_name(name) {
        let expected =
            format!("at most {ATTRIBUTE_NAME_BYTES_MAX} letters, digits and characters from _-.:@/+");
        reader.report_invalid_value(node, "name", &expected);
    } else if ["standby", "maintenance"].contains(&name) {
        reader.diagnostics.problem(start(node), format!("set {name} directly on the node element"));
    } else if !is_attribute_value(value) {
        let expected = format!("at most {ATTRIBUTE_VALUE_BYTES_MAX} bytes without control characters");
        reader.report_invalid_value(node, "value", &expected);
    } else if reader.check_limit(
        node,
        reader.rm.hosts[host].attributes.len(),
        ATTRIBUTES_MAX,
        "attributes for one node",
    ) && reader.rm.hosts[host].attributes.insert(name.to_owned(), value.to_owned()).is_some()
    {
        reader.diagnostics.problem(start(node), format!("duplicate node attribute {}", quote_value(name)));
    }
}

/// Parses a `location` that has `rule` children instead of a node and a score.
pub(super) fn location(reader: &mut RmReader, node: Xml) {
    ignored::check_attributes(reader, node, &[&["id", "rsc", "role"]], &[ignored::LOCATION]);

    let Some(resources) = resources_in_attribute(reader, node, "rsc") else { return };
    for child in reader.children(node, &["rule"]) {
        if let Some(rule) = rule(reader, child, node, resources.start)
            && reader.check_constraint_limit(child)
        {
            reader.rm.rules.push(rule);
        }
    }
}

fn rule(reader: &mut RmReader, node: Xml, location: Xml, resource: usize) -> Option<LocationRule> {
    reader.check_attributes(node, &[&["id", "expression", "score", "score-attribute", "role"]]);
    reader.children(node, &[]);

    let with_role = if node.has_attribute("role") { node } else { location };
    let role = reader.choice(with_role, "role", ROLES);
    let role = supported_role(reader, with_role, "role", role, resource)?;

    let score = match (node.has_attribute("score"), node.attribute("score-attribute")) {
        (true, None) => RuleScore::Fixed(reader.score(node, "score")?),
        (false, Some(name)) if is_attribute_name(name) => RuleScore::Attribute(name.to_owned()),
        (false, Some(_)) => {
            reader.report_invalid_value(node, "score-attribute", "the name of a node attribute");
            return None;
        }
        _ => {
            reader.diagnostics.problem(start(node), "rule requires either score or score-attribute");
            return None;
        }
    };

    let text = reader.diagnostics.required(node, "expression")?;
    let expression = Expression::parse(text).map_err(|error| {
        let message = format!("invalid rule {}: {error}", quote_value(text));
        reader.diagnostics.problem(attribute_offset(node, "expression"), message);
    });

    Some(LocationRule {
        line: reader.line_at(start(node)),
        resource,
        role,
        score,
        expression: expression.ok()?,
    })
}
