//! Converts a location rule of the CIB to a rule of cluster.conf, which the cluster evaluates whenever an attribute changes.

use anyhow::{Result, bail};
use ha_conf::draft::Element;
use ha_conf::rm::is_attribute_name;
use roxmltree::Node as Xml;

use super::cib_query::tag;

/// The maximum nesting depth of rules.
pub const RULE_DEPTH_MAX: usize = 8;

/// Returns the `rule` element for `rule`. The caller validates it with the rest of the configuration.
pub fn convert(rule: Xml<'_, '_>) -> Result<Element> {
    let mut converted = Element::new("rule").with("expression", &rule_text(rule, 0)?);
    match rule.attribute("score") {
        Some(score) => converted.assign("score", score),
        None => converted.assign("score-attribute", score_attribute(rule).unwrap_or_default()),
    }

    Ok(converted)
}

/// The node attribute that provides the rule's score. Heartbeat 2 spells the setting with an underscore.
pub fn score_attribute<'a>(rule: Xml<'a, '_>) -> Option<&'a str> {
    rule.attribute("score-attribute").or(rule.attribute("score_attribute"))
}

/// Whether one matching part is enough for the rule to match.
pub fn is_disjunction(rule: Xml<'_, '_>) -> bool {
    rule.attribute("boolean-op")
        .or(rule.attribute("boolean_op"))
        .is_some_and(|op| op.eq_ignore_ascii_case("or"))
}

/// The node attributes that `rule` reads, apart from those that never change.
pub fn variable_attributes<'a>(rule: Xml<'a, '_>) -> Vec<&'a str> {
    let tested = rule.descendants().filter_map(|part| part.attribute("attribute"));
    tested.chain(score_attribute(rule)).filter(|name| !["#uname", "#kind"].contains(name)).collect()
}

fn rule_text(rule: Xml<'_, '_>, depth: usize) -> Result<String> {
    let part_text = |part: Xml<'_, '_>| match tag(part) {
        "rule" if depth < RULE_DEPTH_MAX && !part.has_attribute("id-ref") => {
            Ok(format!("({})", rule_text(part, depth + 1)?))
        }
        "rule" => bail!("its rule has a nested id-ref, or more than {RULE_DEPTH_MAX} levels"),
        "expression" => expression_text(part),
        other => bail!("its rule contains a {other}, but only node attributes can be tested"),
    };

    let parts: Vec<String> = rule.children().filter(Xml::is_element).map(part_text).collect::<Result<_>>()?;
    Ok(parts.join(if is_disjunction(rule) { " or " } else { " and " }))
}

/// Converts one `expression` element to the syntax of cluster.conf.
pub fn expression_text(expression: Xml<'_, '_>) -> Result<String> {
    let [name, operation, value] =
        ["attribute", "operation", "value"].map(|name| expression.attribute(name).unwrap_or_default());
    let value_type = expression.attribute("type").map(|name| format!("{name}:")).unwrap_or_default();

    if expression.attribute("value-source").is_some_and(|source| source != "literal") {
        bail!("its rule refers to a parameter, which is not supported");
    }

    // No part may contain text that the rule's parser would read as further terms.
    let is_word = |word: &str| is_attribute_name(word.trim_start_matches('#'));
    if !is_word(name) || !is_word(&format!("{value_type}{operation}")) || value.contains('"') {
        bail!(
            "its rule has an invalid expression: attribute {name:?}, operation {operation:?}, value {value:?}"
        );
    }

    Ok(match operation {
        "defined" | "not_defined" => format!("{operation} {name}"),
        _ if value.parse::<i64>().is_ok() => format!("{name} {value_type}{operation} {value}"),
        _ => format!("{name} {value_type}{operation} \"{value}\""),
    })
}
