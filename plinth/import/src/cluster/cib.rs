//! Converts Pacemaker's CIB: properties, defaults, nodes, resources and fence devices.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, anyhow, bail};
use base::SharedSort;
use ha_conf::draft::Element;
use ha_conf::rm::{is_default, is_property};
use roxmltree::{Document, Node as Xml, ParsingOptions};

use super::builder::{ClusterBasics, ClusterConfBuilder, ITEMS_MAX, Member, error_summary, primitive};
use super::cib_query::{
    children_named, conditional_node_attributes, configuration, id, is_on, node_attributes, pairs,
    resolve_id_ref, section, tag, value,
};
use super::stonith::{self, Pairs};
use crate::input::InputFile;
use crate::plan::ImportPlan;

const NODES_MAX: u32 = 1_000_000;
/// The maximum nesting depth of elements, because the parser is recursive.
const DEPTH_MAX: usize = 64;
/// Agents that record their replication source in a cluster property of their own, which `crm_attribute` cannot create.
const PROPERTY_AGENTS: [&str; 3] = ["mariadb", "mysql", "redis"];
/// Meta attributes that cannot be dropped safely: without them, a resource could be managed or started when it should not be.
const CRITICAL_META_ATTRIBUTES: [&str; 7] =
    ["target-role", "is-managed", "maintenance", "clone-max", "master-max", "promoted-max", "remote-node"];
/// Informational properties that the cluster sets itself.
const INFO_PROPERTIES: [&str; 4] =
    ["dc-version", "cluster-infrastructure", "cluster-name", "last-lrm-refresh"];

pub fn open(input: &InputFile) -> Result<Document<'_>> {
    let mut depth = 0_usize;
    for tag in input.text.split('<').skip(1).filter(|tag| !tag.starts_with(['?', '!'])) {
        depth = if tag.starts_with('/') {
            depth.saturating_sub(1)
        } else {
            depth + usize::from(!tag.contains("/>"))
        };
        if depth > DEPTH_MAX {
            bail!("{}: elements are nested more than {DEPTH_MAX} levels deep", input.name);
        }
    }

    let options = ParsingOptions { nodes_limit: NODES_MAX, ..ParsingOptions::default() };
    let document = Document::parse_with_options(input.text.trim_start(), options)
        .map_err(|e| anyhow!("{}: {e}", input.name))?;
    configuration(&document).with_context(|| format!("{} has no configuration element", input.name))?;
    Ok(document)
}

/// Completes `basics` with information that only the CIB has.
pub fn complete_basics(document: &Document<'_>, basics: &mut ClusterBasics, plan: &mut ImportPlan) {
    let (properties, _) = pairs(section(document, "crm_config"));
    basics.name = basics.name.take().or(value(&properties, "cluster-name").map(Into::into));

    let nodes =
        section(document, "nodes").filter(|node| !matches!(node.attribute("type"), Some("remote" | "ping")));
    let has_node_list = !basics.nodes.is_empty();

    for (node_id, name) in nodes.filter_map(|node| Some((id(node), node.attribute("uname")?))) {
        let is_known = basics.nodes.iter().any(|node| base::text::same_name(&node.name, name));
        match basics.nodes.iter_mut().find(|node| node.id.as_deref() == Some(node_id)) {
            _ if is_known => {}
            // corosync.conf lists this node by its address.
            Some(node) if has_node_list => {
                node.other_names.insert(0, std::mem::replace(&mut node.name, name.into()));
            }
            _ if has_node_list => {
                plan.note_changed(format!("node {name} is omitted because only the CIB lists it"));
            }
            _ => {
                basics.nodes.push(Member {
                    name: name.into(),
                    id: Some(node_id.into()),
                    ..Member::default()
                });
            }
        }
    }

    let ignores_quorum = value(&properties, "no-quorum-policy") == Some("ignore");
    if ignores_quorum && basics.nodes.len() == 2 && !basics.has("two_node") && !basics.has("witness") {
        basics.set_two_node();
        basics.set("cman", "wait_for_all", "1");
        plan.note_changed("no-quorum-policy=ignore with two nodes becomes two_node: a node continues alone after it has fenced its peer");
    } else if ignores_quorum && !basics.has("two_node") {
        plan.note_changed("no-quorum-policy=ignore behaves like freeze: without quorum, running services continue but none fail over");
    }
}

struct CibReader<'a, 'b> {
    document: &'a Document<'a>,
    builder: &'a mut ClusterConfBuilder<'b>,
    /// Meta attribute defaults that the `rm` element cannot hold.
    inherited: Pairs,
    /// The default action for fence devices that do not specify one.
    action: Option<String>,
    /// Resources that were not imported completely, and must therefore stay stopped.
    incomplete_resources: Vec<String>,
    /// Resources that are omitted because they are not needed, so constraints on them can be dropped.
    omitted_resources: BTreeSet<String>,
}

pub fn convert(document: &Document<'_>, builder: &mut ClusterConfBuilder<'_>) -> Result<()> {
    let is_item = |node: &Xml| {
        matches!(tag(*node), "primitive" | "resource_ref" | "fencing-level") || tag(*node).starts_with("rsc_")
    };
    if configuration(document).iter().flat_map(Xml::descendants).filter(is_item).count() > ITEMS_MAX {
        bail!("the CIB has more than {ITEMS_MAX} resources and constraints");
    }

    let mut reader = CibReader {
        document,
        builder,
        inherited: Pairs::new(),
        action: None,
        incomplete_resources: Vec::new(),
        omitted_resources: BTreeSet::new(),
    };

    reader.settings();
    reader.nodes();

    for node in section(document, "resources").filter(|node| tag(*node) != "template") {
        let Some(resource) = reader.resource(node, &|element| element) else { continue };
        if let Err(error) = reader.builder.change(|draft| draft.add(resource)) {
            reader.builder.plan.note_not_imported(format!("{}: {error:#}", id(node)));
        }
    }

    let CibReader { incomplete_resources, omitted_resources, .. } = reader;
    for id in incomplete_resources.iter() {
        builder.keep_stopped(id);
    }

    super::constraints::convert(document, &omitted_resources, builder);
    for level in section(document, "fencing-topology") {
        let [index, devices] = ["index", "devices"].map(|name| level.attribute(name).unwrap_or_default());
        let pattern =
            level.attribute("target-pattern").and_then(|pattern| regex_lite::Regex::new(pattern).ok());
        let attribute = level.attribute("target-attribute").zip(level.attribute("target-value"));

        for node in builder.nodes() {
            let is_target =
                level.attribute("target").is_some_and(|target| base::text::same_name(target, &node))
                    || pattern.as_ref().is_some_and(|pattern| pattern.is_match(&node))
                    || attribute.is_some_and(|(name, wanted)| {
                        value(&node_attributes(document, &node), name) == Some(wanted)
                    });
            if is_target {
                stonith::add_level(builder, &node, index, devices);
            }
        }
    }

    for (name, reason) in [
        ("alerts", "not supported; programs in /etc/plinth/alerts.d receive the same variables"),
        ("acls", "not supported; only root can change the cluster"),
    ] {
        for node in section(document, name) {
            builder.plan.note_not_imported(format!("{} {}: {reason}", tag(node), id(node)));
        }
    }

    Ok(())
}

fn is_promotable<'a>(resource: Xml<'a, 'a>) -> bool {
    resource.ancestors().any(|ancestor| {
        tag(ancestor) == "master"
            || is_on(value(&pairs(children_named(ancestor, "meta_attributes")).0, "promotable")) == Some(true)
    })
}

impl<'a> CibReader<'a, '_> {
    fn defaults(&mut self, name: &'static str) -> Pairs {
        let (all, has_rule) = pairs(section(self.document, name));
        if has_rule {
            self.builder.plan.note_not_imported(format!("{name}: sets with a rule are not supported"));
        }
        all
    }

    fn settings(&mut self) {
        let mut properties = Pairs::new();
        let mut op_defaults = self.defaults("op_defaults");
        let mut ignored = Vec::new();

        for (name, value) in self.defaults("crm_config") {
            match name.as_str() {
                "default-resource-stickiness" => properties.push(("resource-stickiness".into(), value)),
                "default-action-timeout" => op_defaults.insert(0, ("timeout".into(), value)),
                "is-managed-default" => self.inherited.push(("is-managed".into(), value)),
                "stonith-action" => self.action = (value != "reboot").then(|| "off".into()),
                "have-watchdog" | "stonith-watchdog-timeout" if is_on(Some(&value)) != Some(false) => {
                    self.builder.plan.note_not_imported(format!(
                        "{name}: watchdog self-fencing does not count as fencing; each node needs a fence device"
                    ));
                }
                _ if INFO_PROPERTIES.contains(&name.as_str()) => {}
                _ if is_property(&name) => properties.push((name, value)),
                _ => ignored.push(name),
            }
        }

        self.builder.plan.note_no_effect("ignored properties", ignored);
        for pair in self.defaults("rsc_defaults") {
            if is_default(&pair.0) { properties.push(pair) } else { self.inherited.insert(0, pair) }
        }

        for (name, value) in properties {
            if let Err(error) = self.builder.change(|draft| draft.rm_mut().set(&name, &value)) {
                self.builder.plan.note_not_imported(format!("{error:#}"));
            }
        }

        for (name, value) in op_defaults {
            if let Err(error) = self.builder.change(|draft| draft.set_op_default(&name, &value)) {
                self.builder.plan.note_not_imported(format!("{error:#}"));
            }
        }
    }

    fn nodes(&mut self) {
        for name in conditional_node_attributes(self.document) {
            self.builder
                .plan
                .note_not_imported(format!("node attribute {name}: sets with a rule are not supported"));
        }

        for node in self.builder.nodes() {
            let (modes, others): (Pairs, Pairs) = node_attributes(self.document, &node)
                .into_iter()
                .partition(|(name, _)| name == "standby" || name == "maintenance");
            for (mode, on) in modes.iter() {
                self.builder.draft.set_node_mode(&node, mode, is_on(Some(on)) == Some(true));
            }

            for (name, value) in others {
                if value.is_empty() {
                    self.builder
                        .plan
                        .note_changed(format!("attribute {name} of {node} is omitted because it is empty"));
                } else if let Err(error) =
                    self.builder.change(|draft| draft.set_node_attribute(&node, &name, &value))
                {
                    self.builder.plan.note_not_imported(format!("attribute {name} of {node}: {error:#}"));
                }
            }
        }

        if configuration(self.document)
            .iter()
            .flat_map(Xml::descendants)
            .any(|node| tag(node) == "utilization" && node.has_children())
        {
            self.builder
                .plan
                .note_not_imported("utilization is not supported; resources are placed by score only");
        }
    }

    /// Converts a resource. `wrap` nests an element in the resource's future parents, because they determine which settings are valid.
    /// Returns `None` if the resource was omitted, and reports the omission in a note.
    fn resource(&mut self, node: Xml<'a, 'a>, wrap: &dyn Fn(Element) -> Element) -> Option<Element> {
        let template = node
            .attribute("template")
            .and_then(|name| section(self.document, "resources").find(|candidate| id(*candidate) == name));
        let layers = || [node].into_iter().chain(template);
        let (mut meta, has_rule) = pairs(layers().flat_map(|layer| children_named(layer, "meta_attributes")));

        if has_rule {
            self.report_incomplete(node, "meta attributes with a rule are not supported");
        }

        if node.parent_element().is_some_and(|parent| tag(parent) == "resources") {
            let missing: Pairs =
                self.inherited.iter().filter(|(name, _)| value(&meta, name).is_none()).cloned().collect();
            meta.extend(missing);
        }

        let mut element = match tag(node) {
            "primitive" => self.primitive(node, template, &meta, wrap)?,
            "group" | "clone" | "master" => {
                let is_promotable = tag(node) == "master" || is_on(value(&meta, "promotable")) == Some(true);
                self.container(node, is_promotable, wrap)?
            }
            other => {
                self.builder.plan.note_not_imported(format!("{}: {other} is not supported", id(node)));
                return None;
            }
        };

        meta.extend(node.attribute("description").map(|text| ("description".into(), text.into())));
        for (name, value) in
            meta.iter().filter(|(name, value)| !value.is_empty() && name != "id" && name != "agent")
        {
            let next = element.clone().with(name, value);
            match self.builder.validate_resource(wrap(next.clone())) {
                Ok(()) => element = next,
                Err(error) if CRITICAL_META_ATTRIBUTES.contains(&name.as_str()) => {
                    self.report_incomplete(node, &format!("{error:#}"));
                }
                Err(error) => {
                    self.builder.plan.note_not_imported(format!("{}: {}", id(node), error_summary(&error)));
                }
            }
        }

        Some(element)
    }

    fn report_incomplete(&mut self, node: Xml<'_, '_>, reason: &str) {
        self.builder.plan.note_not_imported(format!("{}: {reason}", id(node)));
        self.incomplete_resources.extend(
            node.ancestors()
                .take_while(|ancestor| tag(*ancestor) != "resources")
                .map(|ancestor| id(ancestor).to_owned()),
        );
    }

    fn container(
        &mut self,
        node: Xml<'a, 'a>,
        is_promotable: bool,
        wrap: &dyn Fn(Element) -> Element,
    ) -> Option<Element> {
        let mut empty =
            Element::new(if tag(node) == "group" { "group" } else { "clone" }).with("id", id(node));
        empty.assign("promotable", if is_promotable && tag(node) != "group" { "true" } else { "" });

        let members = || node.children().filter(|child| matches!(tag(*child), "primitive" | "group"));
        let mut element = empty.clone();

        for member in members() {
            for converted in
                self.resource(member, &|converted| wrap(empty.clone().with_child(converted))).into_iter()
            {
                element.push(converted);
            }
        }

        if members().all(|member| self.omitted_resources.contains(id(member))) {
            self.omitted_resources.insert(id(node).into());
        }

        element.children().next().is_some().then(|| element.clone())
    }

    fn primitive(
        &mut self,
        node: Xml<'a, 'a>,
        template: Option<Xml<'a, 'a>>,
        meta: &Pairs,
        wrap: &dyn Fn(Element) -> Element,
    ) -> Option<Element> {
        let layers = || [node].into_iter().chain(template);
        let [class, provider, kind] = ["class", "provider", "type"]
            .map(|name| layers().find_map(|layer| layer.attribute(name)).unwrap_or_default());

        // A primitive also inherits the parameters of its group or clone.
        let outer = node.ancestors().skip(1).take_while(|ancestor| tag(*ancestor) != "resources");
        let (mut parameters, has_rule) =
            pairs(layers().chain(outer).flat_map(|layer| children_named(layer, "instance_attributes")));
        let agent = if class == "ocf" { format!("ocf:{provider}:{kind}") } else { format!("{class}:{kind}") };

        if class == "stonith" {
            self.omitted_resources.insert(id(node).into());
            let roles = node.ancestors().map(|ancestor| pairs(children_named(ancestor, "meta_attributes")).0);
            if roles.into_iter().any(|meta| {
                value(&meta, "target-role").is_some_and(|role| role.eq_ignore_ascii_case("stopped"))
            }) {
                self.builder
                    .plan
                    .note_changed(format!("fence device {} is omitted because it is disabled", id(node)));
            } else if has_rule {
                self.builder.plan.note_not_imported(format!(
                    "fence device {}: parameters with a rule are not supported",
                    id(node)
                ));
            } else {
                let action = self.action.clone().filter(|_| {
                    ["action", "pcmk_reboot_action"].iter().all(|name| value(&parameters, name).is_none())
                });
                parameters.extend(action.map(|action| ("pcmk_reboot_action".into(), action)));

                stonith::add(
                    self.builder,
                    id(node),
                    kind,
                    parameters,
                    value(meta, "provides") == Some("unfencing"),
                );

                self.builder.plan.note_changed("fence devices do not run as resources and are not monitored: any node may use them, regardless of constraints");
            }

            return None;
        }

        let replacement = super::agents::replacement_agent(
            id(node),
            &agent,
            value(&parameters, "fstype"),
            self.builder.plan,
        );

        parameters.retain(|_| replacement.is_none_or(|(_, keeps_parameters)| keeps_parameters));
        let agent = replacement.map_or(agent, |(replacement, _)| replacement.into());
        let element = primitive(id(node), &agent, &parameters);

        let validated = match class == "ocf" && kind == "remote" {
            true => Err(anyhow!("{agent}: remote nodes are not supported")),
            false => self.builder.validate_resource(wrap(element.clone())),
        };
        if let Err(error) = validated {
            self.report_incomplete(node, &format!("{error:#}"));
            return None;
        }

        if has_rule {
            self.report_incomplete(node, "parameters with a rule are not supported");
        }

        if class == "ocf" && PROPERTY_AGENTS.contains(&kind) && is_promotable(node) {
            self.report_incomplete(
                node,
                &format!("{agent} needs a custom cluster property, which is not supported"),
            );
        }

        let ops = layers()
            .flat_map(|layer| children_named(layer, "operations"))
            .map(resolve_id_ref)
            .flat_map(|all| children_named(all, "op"));

        Some(ops.take(ha_conf::rm::OPS_MAX).fold(element, |element, op| self.with_op(element, op, wrap)))
    }

    fn with_op(&mut self, element: Element, op: Xml<'a, 'a>, wrap: &dyn Fn(Element) -> Element) -> Element {
        let name = op.attribute("name").unwrap_or_default();
        if ["reload", "reload-agent", "meta-data", "validate-all"].contains(&name) {
            self.builder
                .plan
                .note_changed(format!("op {name} is omitted because Plinth never calls this action"));
            return element;
        }

        let attributes =
            op.attributes().map(|attribute| (attribute.name().to_owned(), attribute.value().to_owned()));
        let mut settings: Pairs = attributes.chain(pairs(op.children().filter(Xml::is_element)).0).collect();
        settings.retain(|(key, _)| key != "id" && key != "name" && (key != "interval" || name == "monitor"));

        // Apply the role first, because the valid failure actions depend on it.
        settings.shared_sort_by_key(|(name, _)| name != "role");
        let validate_op =
            |op: &Element| self.builder.validate_resource(wrap(element.clone().with_child(op.clone())));
        let mut converted = Element::new("op").with("name", name);
        let mut errors = Vec::new();
        let mut is_kept = validate_op(&converted).map_err(|error| errors.push(error)).is_ok();

        for (name, value) in settings.iter().filter(|_| errors.is_empty()).collect::<Vec<_>>() {
            match validate_op(&converted.clone().with(name, value)) {
                Ok(()) => converted.set(name, value),
                Err(error) => {
                    is_kept &= name != "role" && name != "enabled";
                    errors.push(error);
                }
            }
        }

        for error in errors.iter() {
            self.builder.plan.note_not_imported(format!("{}, op {name}: {error:#}", element.id()));
        }

        if is_kept { element.with_child(converted) } else { element }
    }
}
