//! Converts a location rule of the CIB to a rule of cluster.conf, which the cluster evaluates whenever an attribute changes.

use anyhow::{Result, bail};
use ha_conf::draft::Element;
use ha_conf::rm::is_attribute_name;
use roxmltree::Node as Xml;

use super::cib::tag;

/// The maximum nesting depth of rules.
pub const RULE_DEPTH_MAX: usize = 8;

/// Returns the `rule` element for `rule`. The caller validates it with the rest of the configuration.
pub fn convert(rule: Xml<'_, '_>) -> Result<Element> {
    let mut converted = Element::new("rule").with("expression", &rule_text(rule, 0)?);
    let score = if rule.has_attribute("score") { "score" } else { "score-attribute" };
    converted.assign(score, rule.attribute(score).unwrap_or_default());
    Ok(converted)
}

fn rule_text(rule: Xml<'_, '_>, depth: usize) -> Result<String> {
    let part_text = |part: Xml<'_, '_>| match tag(part) {
        "rule" if depth < RULE_DEPTH_MAX && !part.has_attribute("id-ref") => {
            Ok(format!("({})", rule_text(part, depth + 1)?))
        }
        "expression" => expression_text(part),
        other => bail!("its rule contains a {other}, but only node attributes can be tested"),
    };
    let parts: Vec<String> = rule.children().filter(Xml::is_element).map(part_text).collect::<Result<_>>()?;
    Ok(parts.join(if rule.attribute("boolean-op") == Some("or") { " or " } else { " and " }))
}

fn expression_text(expression: Xml<'_, '_>) -> Result<String> {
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
