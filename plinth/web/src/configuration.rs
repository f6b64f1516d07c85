//! Shows and edits the fence devices, failover domains and services in cluster.conf.

use std::collections::BTreeMap;

use anyhow::{Context as _, Error, Result, ensure};
use base::Root;
use ha_api::cluster::ConfigureCluster;
use ha_api::services::{GetConfiguration, Preview};
use ha_cluster::node::api::{ConfigureReply, ConfigureRequest};
use ha_conf::draft::{Draft, Element};
use ha_services::manager::api::PreviewRequest;
use serde::Serialize;

use crate::api::{ConfEdit, ConfElement, ObjectKind, Plan};
use crate::configuration_checks as checks;
use crate::status_cache::StatusCache;

/// Stands for a password. It is followed by the password's index within its object, so that an edit can keep or move it.
const MASK: &str = "********";
const DEPTH_MAX: usize = 16;

#[derive(Serialize)]
pub struct Configuration {
    version: u64,
    objects: BTreeMap<ObjectKind, BTreeMap<String, ConfElement>>,
}

impl ObjectKind {
    /// The kind's description, the path to its section, and its tag.
    fn describe(self) -> (&'static str, &'static [&'static str], &'static str) {
        match self {
            ObjectKind::FenceDevice => ("fence device", &["fencedevices"], "fencedevice"),
            ObjectKind::NodeFencing => ("the fencing of", &["clusternodes"], "clusternode"),
            ObjectKind::FailoverDomain => ("failover domain", &["rm", "failoverdomains"], "failoverdomain"),
            ObjectKind::Service => ("service", &["rm"], "service"),
        }
    }

    fn section(self, draft: &mut Draft) -> &mut Element {
        self.describe().1.iter().fold(draft.cluster_mut(), |parent, tag| parent.section(tag))
    }

    fn owns_child(self, tag: &str) -> bool {
        self != ObjectKind::NodeFencing || matches!(tag, "fence" | "unfence")
    }

    /// The editable part of an object.
    fn content(self, element: &Element, secrets: &mut Vec<String>) -> ConfElement {
        let mut content = ConfElement::masked(element, secrets);
        content.attributes.retain(|(name, _)| name != "name" && self != ObjectKind::NodeFencing);
        content.children.retain(|child| self.owns_child(&child.tag));
        content
    }
}

impl ConfElement {
    fn masked(element: &Element, secrets: &mut Vec<String>) -> ConfElement {
        let attribute = |(name, value): (&str, &str)| {
            let text = format!("{name}=\"{value}\"");
            if tool::secret::hidden(&text) == text {
                return (name.to_owned(), value.to_owned());
            }

            let index = secrets.iter().position(|known| known == value).unwrap_or(secrets.len());
            secrets.extend((index == secrets.len()).then(|| value.to_owned()));
            (name.to_owned(), format!("{MASK}{index}"))
        };

        let attributes = element.attributes().map(attribute).collect();
        ConfElement {
            tag: element.tag().to_owned(),
            attributes,
            children: element.children().map(|child| Self::masked(child, secrets)).collect(),
        }
    }

    fn unmasked(&self, tag: &str, secrets: &[String], depth: usize) -> Result<Element> {
        ensure!(depth < DEPTH_MAX, "elements are nested more than {DEPTH_MAX} levels deep");
        for name in self.attributes.iter().map(|(name, _)| name.as_str()).chain([tag]) {
            let is_name =
                !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c));
            ensure!(is_name, "invalid name {name:?}: expected letters, digits and _-.");
        }

        let mut element = Element::new(tag);
        for (name, value) in &self.attributes {
            ensure!(element.get(name).is_none(), "{name} is given twice");
            let value = value
                .strip_prefix(MASK)
                .map_or(Some(value), |index| secrets.get(index.parse::<usize>().ok()?));

            element.set(
                name,
                value.with_context(|| {
                    format!("{name} refers to no stored password; enter the password itself")
                })?,
            );
        }

        self.children.iter().try_fold(element, |element, child| {
            Ok(element.with_child(child.unmasked(&child.tag, secrets, depth + 1)?))
        })
    }

    /// One line for each attribute and each descendant.
    fn lines(&self) -> Vec<String> {
        let attributes = self.attributes.iter().map(|(name, value)| format!("{name}={value:?}"));
        let children = self.children.iter().flat_map(|child| {
            let mut own = child.lines();
            let descendants = own.split_off(child.attributes.len());
            let line = format!("{} {}", child.tag, own.join(" ")).trim_end().to_owned();
            std::iter::once(line.clone())
                .chain(descendants.into_iter().map(move |rest| format!("{line} > {rest}")))
        });

        attributes.chain(children).collect()
    }
}

pub fn open(root: &Root) -> Result<Draft> {
    Draft::open(
        &tool::request::<GetConfiguration>(root, &(), tool::SHORT_REQUEST_TIMEOUT).map_err(Error::msg)?,
    )
    .map_err(Error::msg)
}

/// Distributes the next version. It fails if another change has taken that number.
pub fn commit(root: &Root, mut draft: Draft) -> Result<ConfigureReply> {
    draft.set_version(draft.version() + 1);
    tool::request::<ConfigureCluster>(
        root,
        &ConfigureRequest { text: draft.text()? },
        tool::LONG_REQUEST_TIMEOUT,
    )
    .map_err(Error::msg)
}

pub fn show(root: &Root) -> Result<Configuration> {
    let mut draft = open(root)?;
    let objects =
        [ObjectKind::FenceDevice, ObjectKind::NodeFencing, ObjectKind::FailoverDomain, ObjectKind::Service]
            .map(|kind| {
                let elements = kind.section(&mut draft).children_named(kind.describe().2);
                (
                    kind,
                    elements
                        .map(|element| {
                            (element.text("name").to_owned(), kind.content(element, &mut Vec::new()))
                        })
                        .collect(),
                )
            });

    Ok(Configuration { version: draft.version(), objects: objects.into() })
}

impl ConfEdit {
    /// Edits `draft`, and returns the object's content before and after.
    fn apply(&self, draft: &mut Draft) -> Result<[Option<ConfElement>; 2]> {
        let ConfEdit { object: kind, name, .. } = self;
        let tag = self.object.describe().2;
        let mut secrets = Vec::new();
        ensure!(
            draft.version() == self.version,
            "cluster.conf has changed since you opened the form; close it and start again"
        );

        let section = kind.section(draft);
        let is_match = |element: &Element| element.tag() == tag && element.text("name") == name;
        let before = section
            .children()
            .find(|element| is_match(element))
            .map(|element| kind.content(element, &mut secrets));

        let keeps_node =
            before.is_some() && self.content.as_ref().is_some_and(|content| content.attributes.is_empty());
        ensure!(
            *kind != ObjectKind::NodeFencing || keeps_node,
            "only the fencing of an existing node can be changed here"
        );

        let Some(content) = &self.content else {
            section.remove_children(is_match);
            return Ok([before, None]);
        };

        let new = content.unmasked(tag, &secrets, 0)?;
        ensure!(new.get("name").is_none(), "an object cannot be renamed; create another one instead");
        ensure!(
            new.children().all(|child| kind.owns_child(child.tag())),
            "expected only `fence` and `unfence` at the top level"
        );

        let element = section.child_or_insert(is_match, Element::new(tag).with("name", name));
        for (name, _) in
            before.iter().flat_map(|old| &old.attributes).filter(|(name, _)| new.get(name).is_none())
        {
            drop(element.unset(name));
        }

        for (name, value) in new.attributes() {
            element.set(name, value);
        }

        element.remove_children(|child| kind.owns_child(child.tag()));
        for child in new.children().cloned() {
            element.push(child);
        }

        Ok([before, Some(kind.content(element, &mut secrets))])
    }

    /// Fails if the edit cannot work, and returns the warnings about it.
    fn check(&self, cache: &StatusCache, old: &Draft, new: &Draft) -> Result<Vec<String>> {
        let [old_text, text] = [old.text()?, new.text()?];
        let conf = ha_conf::parse(&text).map_err(checks::invalid)?;
        checks::check_domains(old, new)?;

        if matches!(self.object, ObjectKind::FailoverDomain | ObjectKind::Service) {
            // The edit may be the one that repairs the old services.
            let known = checks::service_warnings(&old_text).unwrap_or_default();
            return Ok(Vec::from_iter(&checks::service_warnings(&text)? - &known));
        }

        let problems = &checks::agent_problems(cache, &text)? - &checks::agent_problems(cache, &old_text)?;
        let mut warnings = Vec::from_iter(problems);
        ensure!(self.object != ObjectKind::FenceDevice || warnings.is_empty(), warnings.join("; "));

        let unfenced = conf.nodes.iter().filter(|node| node.methods.is_empty());
        warnings.extend(unfenced.map(|node| {
            format!(
                "{} will have no fence method, so its services will not fail over automatically.",
                node.name
            )
        }));

        warnings.push("The fence devices are not contacted. Run a fence drill afterwards.".to_owned());
        Ok(warnings)
    }

    pub(crate) fn plan(&self, cache: &StatusCache) -> Result<Plan> {
        let root = &cache.options.root;
        let mut draft = open(root)?;
        let unedited = draft.clone();
        let [before, after] = self.apply(&mut draft)?;
        ensure!(before != after, "this would change nothing");

        let warnings = self.check(cache, &unedited, &draft)?;

        let verb = if before.is_none() {
            "Create"
        } else if after.is_none() {
            "Delete"
        } else {
            "Change"
        };

        let [old, new] = [before, after].map(|content| content.unwrap_or_default().lines());
        let mut steps = Vec::from_iter(
            old.iter().filter(|line| !new.contains(line)).map(|line| format!("remove {line}")),
        );

        steps.extend(new.iter().filter(|line| !old.contains(line)).map(|line| format!("add {line}")));
        steps.push(format!("store version {} of cluster.conf on all nodes", self.version + 1));

        let preview = PreviewRequest { text: Some(draft.text()?), request: None };
        steps.extend(
            tool::request::<Preview>(root, &preview, tool::SHORT_REQUEST_TIMEOUT)
                .map_err(Error::msg)?
                .iter()
                .map(|wave| wave.join(", ")),
        );

        Ok(Plan {
            title: format!("{verb} {} {}", self.object.describe().0, self.name),
            steps,
            warnings,
            ..Plan::default()
        })
    }

    pub(crate) fn execute(&self, root: &Root) -> Result<String> {
        let mut draft = open(root)?;
        self.apply(&mut draft)?;
        let reply = commit(root, draft)?;
        Ok(format!("{}\nAll members use version {} of cluster.conf.", reply.deferred.join("\n"), reply.to))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const CONF: &str = r#"<cluster name="c" config_version="3"><clusternodes><clusternode name="a" nodeid="1"><altname name="b"/></clusternode>
        </clusternodes><fencedevices><fencedevice name="apc" agent="fence_apc" ipaddr="old" passwd="hunter2"/></fencedevices></cluster>"#;

    fn edited(version: u64, object: &str, name: &str, content: &Value) -> Result<(String, String)> {
        let edit: ConfEdit = serde_json::from_value(
            json!({ "version": version, "object": object, "name": name, "content": content }),
        )?;
        let mut draft = Draft::open(CONF).unwrap();

        Ok((format!("{:?}", edit.apply(&mut draft)?), draft.text()?))
    }

    #[test]
    fn an_edit_keeps_passwords_without_showing_them() {
        let content = json!({ "attributes": [["agent", "fence_apc"], ["passwd", "********0"], ["snmp_priv_passwd", "hunter3"]] });
        let (shown, text) = edited(3, "fence_device", "apc", &content).unwrap();
        assert!(
            !shown.contains("hunter")
                && text.contains(r#"agent="fence_apc" passwd="hunter2" snmp_priv_passwd="hunter3"/>"#),
            "{text}"
        );
        assert!(edited(3, "fence_device", "other", &content).is_err(), "another object's password");
        assert!(edited(2, "fence_device", "apc", &content).is_err(), "a stale form");
    }

    #[test]
    fn an_edit_cannot_reach_outside_its_object() {
        assert!(
            edited(3, "node_fencing", "a", &json!({ "children": [{ "tag": "fence" }] }))
                .unwrap()
                .1
                .contains("altname")
        );

        for content in [
            Value::Null,
            json!({ "attributes": [["votes", "9"]] }),
            json!({ "children": [{ "tag": "altname" }] }),
        ] {
            assert!(edited(3, "node_fencing", "a", &content).is_err(), "{content}");
        }

        assert!(edited(3, "service", "s", &json!({ "children": [{ "tag": "/service><x" }] })).is_err());
    }
}
