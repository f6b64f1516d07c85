//! Formats sets of names and values as pcs does, as text and as JSON.

use base::text::escape_unprintable;
use serde_json::{Value, json};

use crate::arguments::NameValuePairs;
use crate::attempt::CommandReport;

pub fn show_pairs(report: &mut CommandReport, indent: &str, heading: &str, pairs: &NameValuePairs) {
    if !pairs.is_empty() {
        report.add_line(format!("{indent}{heading}"));
    }
    for (name, value) in pairs {
        let quote = if value.contains([' ', '=']) { "\"" } else { "" };
        report.add_line(format!("{indent}  {name}={quote}{}{quote}", escape_unprintable(value)));
    }
}

pub fn set(id: &str, kind: &str, pairs: &NameValuePairs) -> Value {
    nvsets_json(&format!("{id}-{kind}_attributes"), pairs)
}

/// Formats names and values as pcs does in JSON.
pub fn nvsets_json(id: &str, pairs: &NameValuePairs) -> Value {
    let pair = |(name, value): &(String, String)| json!({ "id": format!("{id}-{name}"), "name": name, "value": value });
    let all: Vec<Value> = pairs.iter().map(pair).collect();
    if all.is_empty() {
        json!([])
    } else {
        json!([{ "id": id, "options": {}, "rule": null, "nvpairs": all }])
    }
}
