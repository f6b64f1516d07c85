//! `crm resource constraints`, in the layout of `crm_resource --constraints`.

use std::collections::BTreeMap;

use ha_conf::draft::{Element, referenced_resources};

use crate::attempt::CommandAttempt;
use crate::error::{Error, Result};

/// Returns the heading and the line for a constraint that refers to `resource`, or `None` for an order.
fn describe(constraint_id: &str, constraint: &Element, resource: &str) -> Option<(String, String)> {
    let score = constraint.get("score").map(|score| format!("score={score}, ")).unwrap_or_default();
    let details = format!("{score}id={constraint_id}");

    let (heading, line) = match (constraint.tag(), constraint.get("rsc"), constraint.get("with-rsc")) {
        ("location", ..) => {
            let subject = constraint.get("node").map_or("Rule".to_owned(), |node| format!("Node {node}"));
            ("Locations".to_owned(), format!("{subject} ({details}, rsc={resource})"))
        }
        ("colocation", Some(dependent), Some(with)) if with == resource => {
            (format!("Resources colocated with {resource}"), format!("{dependent} ({details})"))
        }
        ("colocation", _, Some(with)) => {
            (format!("Resources {resource} is colocated with"), format!("{with} ({details})"))
        }
        ("colocation", ..) => {
            let members = Vec::from_iter(referenced_resources(constraint)).join(" ");
            ("Colocation sets".to_owned(), format!("{members} ({details})"))
        }
        _ => return None,
    };

    Some((heading, line))
}

pub fn show(attempt: &mut CommandAttempt, args: &[String]) -> Result {
    let [id] = args else { return Err(Error::Usage) };
    attempt.resource(id, format!("Resource not found: {id}"))?;

    // The constraints of a group or clone also place its members.
    let path = attempt.conf.path_to_resource(id);
    let mut sections: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (constraint_id, constraint) in attempt.conf.constraints() {
        let resource =
            referenced_resources(constraint).find(|other| path.iter().any(|outer| outer.id() == *other));
        if let Some((heading, line)) =
            resource.and_then(|resource| describe(&constraint_id, constraint, resource))
        {
            sections.entry(heading).or_default().push(line);
        }
    }

    for (heading, lines) in &sections {
        attempt.report.add_line(format!("{heading}:\n  * {}", lines.join("\n  * ")));
    }

    attempt.report.add_result("constraints", serde_json::json!(sections));
    Ok(())
}
