//! Builds a cluster.conf incrementally. The daemon's parsers validate each addition, so an invalid item is dropped without
//! affecting the others.

use anyhow::{Error, Result, anyhow, bail};
use base::shell_command;
use ha_conf::draft::{Draft, Element, is_resource};

use crate::HostInfo;
use crate::plan::ImportPlan;

/// The maximum number of resources, constraints or commands in one import. Each one causes the whole file to be parsed again.
pub const ITEMS_MAX: usize = 2000;

#[derive(Clone, Default)]
pub struct Member {
    pub name: String,
    pub id: Option<String>,
    pub votes: Option<String>,
    pub other_names: Vec<String>,
    /// `other_names` has all addresses, and the name need not resolve.
    pub is_name_a_label: bool,
}

/// A cluster's name, nodes and settings, without fencing or services.
#[derive(Clone, Default)]
pub struct ClusterBasics {
    pub name: Option<String>,
    pub nodes: Vec<Member>,
    /// Each setting's section, attribute and value.
    pub settings: Vec<(&'static str, &'static str, String)>,
}

impl ClusterBasics {
    pub fn set(&mut self, section: &'static str, name: &'static str, value: impl Into<String>) {
        self.settings.retain(|(other_section, attribute, _)| (*other_section, *attribute) != (section, name));
        self.settings.push((section, name, value.into()));
    }

    pub fn has(&self, name: &str) -> bool {
        self.settings.iter().any(|(_, attribute, _)| *attribute == name)
    }

    /// Enables two-node mode, in which one node continues alone after it has fenced the other.
    pub fn set_two_node(&mut self) {
        self.set("cman", "two_node", "1");
        self.set("cman", "expected_votes", "1");
    }

    fn text(&self, settings: &[&(&str, &str, String)]) -> Result<String> {
        let is_id = |id: &str| id.parse::<i32>().is_ok_and(|id| id > 0);
        let has_ids = self.nodes.iter().all(|node| node.id.as_deref().is_some_and(is_id));
        let mut nodes = Element::new("clusternodes");

        for (number, node) in (1..).zip(&self.nodes) {
            let id = node.id.clone().filter(|_| has_ids).unwrap_or(number.to_string());
            let mut element = Element::new("clusternode").with("name", &node.name).with("nodeid", &id);
            element.assign("votes", node.votes.as_deref().filter(|votes| *votes != "1").unwrap_or_default());
            element.assign("resolve", if node.is_name_a_label { "0" } else { "" });

            for name in node.other_names.iter() {
                element.push(Element::new("altname").with("name", name));
            }

            nodes.push(element);
        }

        let mut draft = Draft::open("<?xml version=\"1.0\"?>\n<cluster/>\n")
            .map_err(|problem| Error::msg(problem.message))?;
        let cluster = draft.cluster_mut();
        *cluster = Element::new("cluster")
            .with("name", self.name.as_deref().unwrap_or("cluster"))
            .with("config_version", "1");

        for (section, name, value) in settings.iter() {
            cluster.section(section).set(name, value);
        }

        cluster.push(nodes);
        draft.text().map_err(Error::msg)
    }
}

fn validate(text: &str) -> Result<()> {
    let problems = ha_conf::rm::read(text).err().unwrap_or_default();
    problems.into_iter().next().map_or(Ok(()), |problem| Err(Error::msg(InvalidDraft(problem))))
}

/// A problem in the generated text. Its position is not shown, because the user never sees that text.
#[derive(Debug)]
struct InvalidDraft(ha_conf::Diagnostic);

impl std::fmt::Display for InvalidDraft {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0.message)
    }
}

/// The message of an error from [`ClusterConfBuilder::validate_resource`], without any list of accepted names.
pub fn error_summary(error: &Error) -> String {
    let summary = error.downcast_ref().and_then(|InvalidDraft(problem)| problem.summary.clone());
    summary.unwrap_or_else(|| format!("{error:#}"))
}

pub struct ClusterConfBuilder<'a> {
    pub draft: Draft,
    pub plan: &'a mut ImportPlan,
    pub host_info: &'a HostInfo,
    /// A draft without services, for validating items that refer to no other item.
    base_draft: Draft,
}

impl<'a> ClusterConfBuilder<'a> {
    pub fn new(basics: &ClusterBasics, host_info: &'a HostInfo, plan: &'a mut ImportPlan) -> Result<Self> {
        if basics.nodes.is_empty() {
            bail!(
                "no input file lists the cluster's nodes, and Plinth does not find them by multicast; add a nodelist to corosync.conf, or specify the CIB as well"
            );
        }

        validate(&basics.text(&[])?)?;
        let mut settings: Vec<_> = basics.settings.iter().collect();
        if validate(&basics.text(&settings)?).is_err() {
            settings.clear();
            for setting @ (_, name, _) in &basics.settings {
                settings.push(setting);
                if let Err(error) = validate(&basics.text(&settings)?) {
                    plan.note_not_imported(format!("{name}: {error:#}"));
                    settings.pop();
                }
            }
        }

        let draft = Draft::open(&basics.text(&settings)?).map_err(|problem| Error::msg(problem.message))?;
        Ok(ClusterConfBuilder { base_draft: draft.clone(), draft, plan, host_info })
    }

    pub fn nodes(&self) -> Vec<String> {
        self.draft.nodes().map(|node| node.text("name").to_owned()).collect()
    }

    /// Applies `edit` if the result is valid.
    pub fn change(&mut self, edit: impl FnOnce(&mut Draft)) -> Result<()> {
        let mut next = self.draft.clone();
        edit(&mut next);
        validate(&next.text().map_err(Error::msg)?)?;
        self.draft = next;
        Ok(())
    }

    /// Checks whether a resource is valid on its own.
    pub fn validate_resource(&self, resource: Element) -> Result<()> {
        let mut draft = self.base_draft.clone();
        draft.add(resource);
        validate(&draft.text().map_err(Error::msg)?)
    }

    /// Applies a pcs command to the draft, and returns the warnings about its omitted parts.
    pub fn pcs(&mut self, args: &[String]) -> Result<Vec<String>> {
        let (text, warnings) = ha_pcs::apply(args, &self.draft.text().map_err(Error::msg)?, &|agent| {
            self.host_info.fence_agent(agent)
        })
        .map_err(|e| anyhow!(e))?;

        self.draft = Draft::open(&text).map_err(|problem| Error::msg(problem.message))?;
        Ok(warnings)
    }

    /// Marks a resource as stopped, because something that it depends on could not be imported.
    pub fn keep_stopped(&mut self, id: &str) {
        let Some(top) = self.draft.path_to_resource(id).first().map(|top| top.id().to_owned()) else {
            return;
        };
        if let Some(resource) = self.draft.resource_mut(&top).ok().filter(|resource| is_resource(resource)) {
            resource.set("target-role", "Stopped");
            self.plan.note_not_imported(format!(
                "{top} is STOPPED as a result; once it can run without what is missing, run `{}`",
                shell_command!("pcs resource enable {}", top)
            ));
        }
    }
}

/// Builds a primitive, omitting parameters with an empty value.
pub fn primitive<T: AsRef<str>>(id: &str, agent: &str, parameters: &[(T, String)]) -> Element {
    let mut params = Element::new("params");
    for (name, value) in parameters.iter() {
        params.assign(name.as_ref(), value);
    }

    let primitive = Element::new("primitive").with("id", id).with("agent", agent);
    if params.attributes().next().is_some() { primitive.with_child(params) } else { primitive }
}
