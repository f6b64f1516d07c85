//! Formats resources and fence devices as `pcs resource config` does, as text and as JSON.

use base::SharedSort;
use base::text::escape_unprintable;
use ha_conf::draft::{Element, is_clone, is_resource, nested_resources};
use serde_json::{Value, json};

use super::command_line::{ConfigHandlerFn, PcsCommandLine};
use super::nvsets::{set, show_pairs};
use super::{constraint_listing, ops, settings, stonith};
use crate::arguments::{NameValuePairs, assign_parameters, attributes, meta, parameters, role};
use crate::attempt::{CommandAttempt, CommandReport};
use crate::error::{Result, refuse};

/// Splits a primitive's agent into `standard`, `provider` and `type`.
fn agent(primitive: &Element) -> (&str, Option<&str>, &str) {
    let (standard, rest) = primitive.text("agent").split_once(':').unwrap_or_default();
    rest.split_once(':').map_or((standard, None, rest), |(provider, name)| (standard, Some(provider), name))
}

/// The options of an op, in display order.
pub fn options(op: &Element) -> NameValuePairs {
    let order = [
        "description",
        "start-delay",
        "interval-origin",
        "timeout",
        "enabled",
        "record-pending",
        "role",
        "on-fail",
    ];

    let mut all = attributes(op, &["id", "name", "interval"]);
    all.shared_sort_by_key(|(name, _)| order.iter().position(|known| known == name).unwrap_or(order.len()));
    all.insert(0, ("interval".into(), ops::interval(op).into()));
    all
}

fn show(report: &mut CommandReport, indent: &str, resource: &Element) {
    let id = resource.id();
    let inner = format!("{indent}  ");
    let mut meta_attributes = meta(resource);
    report.add_line(match (resource.tag(), agent(resource)) {
        ("primitive", (standard, Some(provider), name)) => {
            format!("{indent}Resource: {id} (class={standard} provider={provider} type={name})")
        }
        ("primitive", (standard, None, name)) => {
            format!("{indent}Resource: {id} (class={standard} type={name})")
        }
        ("group", _) => format!("{indent}Group: {id}"),
        _ => format!("{indent}Clone: {id}"),
    });

    meta_attributes.extend(implied_promotable(resource));
    if let Some(description) = resource.get("description") {
        report.add_line(format!("{inner}Description: {}", escape_unprintable(description)));
    }

    show_pairs(report, &inner, &format!("Attributes: {id}-instance_attributes"), &parameters(resource));
    show_pairs(report, &inner, &format!("Meta Attributes: {id}-meta_attributes"), &meta_attributes);

    if resource.children_named("op").next().is_some() {
        report.add_line(format!("{inner}Operations:"));
    }

    for op in resource.children_named("op") {
        show_pairs(
            report,
            &format!("{inner}  "),
            &format!("{}: {}", op.text("name"), ops::id(resource, op)),
            &options(op),
        );
    }

    for child in resource.children().filter(|child| is_resource(child)) {
        show(report, &inner, child);
    }
}

/// The `promotable=true` that a `master` implies.
fn implied_promotable(resource: &Element) -> Option<(String, String)> {
    (resource.tag() == "master" && resource.get("promotable").is_none())
        .then(|| ("promotable".into(), "true".into()))
}

fn object(resource: &Element) -> Value {
    let id = resource.id();
    let mut object = json!({
        "id": id,
        "description": resource.get("description"),
        "meta_attributes": set(id, "meta", &meta(resource).into_iter().chain(implied_promotable(resource)).collect()),
        "instance_attributes": set(id, "instance", &parameters(resource)),
    });

    let switch = |op: &Element, name| op.get(name).map(|_| op.is_on(name));
    let operation = |op: &Element| {
        json!({
            "id": ops::id(resource, op), "name": op.text("name"), "interval": ops::interval(op),
            "description": op.get("description"), "start_delay": op.get("start-delay"),
            "interval_origin": op.get("interval-origin"), "timeout": op.get("timeout"),
            "enabled": switch(op, "enabled"), "record_pending": switch(op, "record-pending"),
            "role": role(op.text("role")), "on_fail": op.get("on-fail"),
            "meta_attributes": [], "instance_attributes": [],
        })
    };

    match (resource.tag(), agent(resource)) {
        ("primitive", (standard, provider, name)) => {
            object["agent_name"] = json!({ "standard": standard, "provider": provider, "type": name });
            object["operations"] = resource.children_named("op").map(operation).collect();
            object["utilization"] = json!([]);
        }
        ("group", _) => object["member_ids"] = resource.children().map(Element::id).collect(),
        _ => object["member_id"] = json!(resource.children().next().map(Element::id)),
    }

    object
}

/// The sort order: primitives, then groups, then clones.
fn rank(resource: &Element) -> usize {
    usize::from(resource.tag() == "group") + 2 * usize::from(is_clone(resource))
}

/// Reports the resources in `all` whose IDs are in `ids`. If `ids` is empty, reports the `outermost` resources.
fn report(
    report: &mut CommandReport,
    all: &[&Element],
    mut outermost: Vec<Element>,
    ids: &[String],
) -> Result {
    if !ids.is_empty() {
        let missing = ids.iter().filter(|id| all.iter().all(|element| element.id() != *id));
        for id in missing {
            report.warn(format!("Unable to find resource '{id}'"));
        }

        outermost = all
            .iter()
            .filter(|element| ids.iter().any(|id| id == element.id()))
            .map(|element| (*element).clone())
            .collect();

        outermost.shared_sort_by_key(|element| ids.iter().position(|id| id == element.id()));
        if outermost.is_empty() {
            return refuse("No resource found");
        }

        let inner: Vec<String> =
            outermost.iter().flat_map(nested_resources).map(|element| element.id().to_owned()).collect();
        outermost.retain(|element| inner.iter().all(|id| id != element.id()));
    }

    outermost.shared_sort_by_key(rank);
    for resource in outermost.iter() {
        show(report, "", resource);
    }

    for (wanted, name) in ["primitives", "groups", "clones", "bundles"].into_iter().enumerate() {
        let each =
            outermost.iter().flat_map(|element| std::iter::once(element).chain(nested_resources(element)));
        if let Value::Array(list) = report.json.entry(name).or_insert(json!([])) {
            list.extend(each.filter(|element| rank(element) == wanted).map(object));
        }
    }

    Ok(())
}

pub fn resources(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    if args.is_empty() {
        attempt.note_rgmanager_services();
    }

    let outermost = attempt.conf.rm().children().filter(|child| is_resource(child)).cloned().collect();
    report(&mut attempt.report, &nested_resources(attempt.conf.rm()), outermost, args)
}

pub fn devices(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    let mut all = Vec::new();
    for device in attempt.conf.devices() {
        let name = device.text("name");
        let mut primitive = Element::new("primitive")
            .with("id", name)
            .with("agent", &format!("stonith:{}", device.text("agent")));

        primitive.assign("provides", if attempt.conf.unfences(name) { "unfencing" } else { "" });
        assign_parameters(&mut primitive, &crate::fencing::parameters(&attempt.conf, name))?;
        all.push(primitive);
    }

    report(&mut attempt.report, &all.iter().collect::<Vec<_>>(), all.clone(), args)
}

pub fn all(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    super::require_no_args(args)?;
    let nodes: Vec<&str> = attempt.conf.nodes().map(|node| node.text("name")).collect();
    attempt.report.add_line(format!(
        "Cluster Name: {}\nPacemaker Nodes:\n {}",
        attempt.conf.cluster().text("name"),
        nodes.join(" ")
    ));

    attempt.report.add_result("nodes", json!(nodes));
    let full = PcsCommandLine { options: vec![("--full".into(), None)], ..PcsCommandLine::default() };
    let parts: [(&str, ConfigHandlerFn); 8] = [
        ("\nResources:\n", resources),
        ("\nStonith Devices:\n", devices),
        ("Fencing Levels:\n", stonith::levels),
        ("\n", constraint_listing::all),
        ("\nResources Defaults:\n", settings::defaults),
        ("Operations Defaults:\n", settings::op_defaults),
        ("\n", settings::properties),
        ("\n", settings::attributes),
    ];

    for (heading, show) in parts {
        let before = std::mem::take(&mut attempt.report.out) + heading;
        show(attempt, &full, &[])?;
        let indent = if heading == "\n" { "" } else { "  " };
        attempt.report.out = attempt.report.out.lines().fold(before, |all, line| all + indent + line + "\n");
    }

    // Drop the attribute keys, because the resource defaults and the operation defaults both write them.
    attempt.report.json.retain(|name, _| !name.ends_with("_attributes") || name == "node_attributes");
    Ok(())
}
