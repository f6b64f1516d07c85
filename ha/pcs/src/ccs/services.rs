//! The actions of `ccs` that edit failover domains, resources and services.

use ha_conf::draft::Element;

use super::Context;
use super::edits::{child, element, remove_matching, remove_named, remove_nth};
use crate::arguments::check_id;
use crate::error::{Error, Result, refuse};

const DOMAIN_FLAGS: [&str; 3] = ["restricted", "ordered", "nofailback"];

fn domains<'a>(c: &'a mut Context) -> &'a mut Element {
    c.conf.rm_mut().section("failoverdomains")
}

fn missing_domain(name: &str) -> String {
    format!("Unable to find failover domain '{name}' in cluster.conf file.")
}

pub(super) fn add_domain(c: &mut Context, args: &[String]) -> Result {
    let [name, flags @ ..] = args else { return Err(Error::Usage) };
    if !flags.iter().all(|flag| DOMAIN_FLAGS.contains(&flag.as_str())) {
        return Err(Error::Usage);
    }
    if child(domains(c), "failoverdomain", name).is_some() {
        return refuse(format!("Failover domain '{name}' already exists."));
    }

    let mut domain = Element::new("failoverdomain").with("name", name);
    for flag in DOMAIN_FLAGS.iter() {
        domain.set(flag, if flags.iter().any(|given| given == flag) { "1" } else { "0" });
    }

    domains(c).push(domain);
    Ok(())
}

pub(super) fn remove_domain(c: &mut Context, args: &[String]) -> Result {
    let [name] = args else { return Err(Error::Usage) };
    remove_named(domains(c), "failoverdomain", name, missing_domain(name))
}

pub(super) fn add_domain_node(c: &mut Context, args: &[String]) -> Result {
    let (name, node, priority) = match args {
        [name, node] => (name, node, ""),
        [name, node, priority] if priority.parse().is_ok_and(|n: u8| (1..=100).contains(&n)) => {
            (name, node, priority.as_str())
        }
        [_, _, _] => return refuse("Priority must be an integer between 1 and 100"),
        _ => return Err(Error::Usage),
    };

    let domain = child(domains(c), "failoverdomain", name).ok_or_else(|| missing_domain(name))?;
    let new = Element::new("failoverdomainnode").with("name", node);
    domain.child_or_insert(|member| member.text("name") == node, new).assign("priority", priority);
    Ok(())
}

pub(super) fn remove_domain_node(c: &mut Context, args: &[String]) -> Result {
    let [name, node] = args else { return Err(Error::Usage) };
    let domain = child(domains(c), "failoverdomain", name).ok_or_else(|| missing_domain(name))?;
    remove_named(
        domain,
        "failoverdomainnode",
        node,
        format!("Unable to find node '{node}' in failover domain '{name}'."),
    )
}

fn resource(kind: &str, words: &[String]) -> Result<Element> {
    check_id(kind, "resource type").and_then(|()| element(kind, None, words))
}

pub(super) fn add_resource(c: &mut Context, args: &[String]) -> Result {
    let [kind, rest @ ..] = args else { return Err(Error::Usage) };
    let new = resource(kind, rest)?;
    let resources = c.conf.rm_mut().section("resources");
    if let Some(name) =
        new.get("name").filter(|name| resources.children().any(|other| other.text("name") == *name))
    {
        return refuse(format!("Duplicate name: {name}"));
    }

    resources.push(new);
    Ok(())
}

pub(super) fn remove_resource(c: &mut Context, args: &[String]) -> Result {
    let [kind, rest @ ..] = args else { return Err(Error::Usage) };
    match remove_matching(c.conf.rm_mut().section("resources"), kind, rest)? {
        true => Ok(()),
        false => refuse(format!("Unable to find matching resource: {}", args.join(" "))),
    }
}

/// Adds a `service` or a `vm`.
pub(super) fn add(c: &mut Context, args: &[String], tag: &str) -> Result {
    let [name, rest @ ..] = args else { return Err(Error::Usage) };
    if child(c.conf.rm_mut(), tag, name).is_some() {
        return refuse(format!("Service '{name}' already exists in cluster.conf."));
    }

    c.conf.rm_mut().push(element(tag, Some(name), rest)?);
    Ok(())
}

/// Removes a `service` or a `vm`.
pub(super) fn remove(c: &mut Context, args: &[String], tag: &str) -> Result {
    let [name] = args else { return Err(Error::Usage) };
    remove_named(c.conf.rm_mut(), tag, name, format!("Unable to find {tag}: {name}"))
}

/// Splits a step such as `fs[1]` into its type and its index among the siblings of that type.
fn step(text: &str) -> Result<(&str, usize)> {
    let Some((kind, index)) = text.strip_suffix(']').and_then(|text| text.split_once('[')) else {
        return Ok((text, 0));
    };
    Ok((kind, index.parse().map_err(|_| format!("invalid index in '{text}': expected a number"))?))
}

/// Follows a path such as `fs[1]:nfsexport` in a service up to its last step. Returns the element that it reached, and that step.
fn locate<'a, 'p>(c: &'a mut Context, service: &str, path: &'p str) -> Result<(&'a mut Element, &'p str)> {
    let mut parent = child(c.conf.rm_mut(), "service", service)
        .ok_or_else(|| format!("Unable to find service: {service}"))?;
    let Some((parents, last)) = path.rsplit_once(':') else { return Ok((parent, path)) };
    for text in parents.split(':') {
        let (kind, index) = step(text)?;
        let found = parent.children_mut().filter(|child| child.tag() == kind).nth(index);
        parent = found.ok_or_else(|| format!("Unable to find service {parents}"))?;
    }

    Ok((parent, last))
}

pub(super) fn add_child(c: &mut Context, args: &[String]) -> Result {
    let [service, path, rest @ ..] = args else { return Err(Error::Usage) };
    let (parent, kind) = locate(c, service, path)?;
    parent.push(resource(kind, rest)?);
    Ok(())
}

pub(super) fn remove_child(c: &mut Context, args: &[String]) -> Result {
    let [service, path] = args else { return Err(Error::Usage) };
    let (parent, last) = locate(c, service, path)?;
    let (kind, index) = step(last)?;
    match remove_nth(parent, index, |child| child.tag() == kind) {
        true => Ok(()),
        false => refuse(format!("Unable to find service {path}")),
    }
}
