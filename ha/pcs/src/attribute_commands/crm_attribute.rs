//! `crm_attribute` and `crm_master`, which read and change node attributes, promotion scores and cluster properties.

use ha_conf::draft::Draft;
use ha_conf::rm::{PROMOTION_ATTRIBUTE_PREFIX, Score, is_property};
use ha_engine::services::operations::GetStatus;
use ha_services::manager::api::{AttributeChange, AttributeRequest, PromotionScore};
use runtime::control::CallError;
use serde_json::json;
use tool::getopt::{HasArg, JSON, LongOption, OptionSpec};
use tool::{ExitError, ParsedArgs, Terminal};

use super::{
    EXIT_NO_SUCH_OBJECT, EXIT_NOT_CONNECTED, EXIT_UNIMPLEMENTED, is_permanent, request_transient,
    to_exit_error, usage_error,
};
use crate::arguments::value_of;
use crate::attempt::CommandAttempt;
use crate::cluster_settings::property_name;
use crate::error::{Error, NOT_RUNNING};
use crate::session::{CommonOptions, MessagePrefixes, Session};

const USAGE: &str = "Usage: crm_attribute -n NAME [-N NODE] [-l LIFETIME] [-v VALUE | -D | -G] [OPTION...]
       crm_attribute --promotion[=RESOURCE] [-v SCORE | -D | -G] [OPTION...]
       crm_master [-r RESOURCE] [-v SCORE | -D | -G] [OPTION...]

Read or change a node attribute or a promotion score. Without a node and a lifetime, NAME is a cluster property.

Options:
  -n, --name NAME             Attribute name; master-RESOURCE is a promotion score
  -p, --promotion[=RESOURCE]  Use the promotion score of this resource (default: OCF_RESOURCE_INSTANCE)
  -r, --resource RESOURCE     Another way to name the resource
  -v, --update VALUE          Set the value
  -D, --delete                Delete the attribute
  -G, --query                 Print the value (default)
  -d, --default VALUE         Value to print if the attribute is not set
  -q, --quiet                 Print only the value
  -N, --node NODE             Node that has the attribute (default: this node)
  -l, --lifetime LIFETIME     reboot: until the node leaves (default for scores); forever: stored in cluster.conf
  -t, --type SECTION          status (like reboot), nodes (like forever) or crm_config (a cluster property)
      --json                  Print JSON
";

const GRAMMAR: OptionSpec = OptionSpec {
    long: &[
        LongOption { name: "promotion", has_arg: HasArg::Optional, code: 'p' },
        LongOption::value("resource", 'r'),
        LongOption::value("name", 'n'),
        LongOption::value("attr-name", 'n'),
        LongOption::value("update", 'v'),
        LongOption::value("attr-value", 'v'),
        LongOption::flag("delete", 'D'),
        LongOption::flag("delete-attr", 'D'),
        LongOption::flag("query", 'G'),
        LongOption::flag("get-value", 'G'),
        LongOption::value("default", 'd'),
        LongOption::flag("quiet", 'q'),
        LongOption::value("node", 'N'),
        LongOption::value("node-uname", 'N'),
        LongOption::value("lifetime", 'l'),
        LongOption::value("type", 't'),
        LongOption::flag("verbose", 'V'),
        LongOption::flag("help", 'h'),
    ],
    ..OptionSpec::short("p::r:n:v:DGd:qQN:U:l:t:Vh")
};

const MESSAGE_PREFIXES: MessagePrefixes =
    MessagePrefixes { error: "crm_attribute: ", warning: "crm_attribute: warning: ", plain: "" };

/// Where a value is stored.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Section {
    Transient,
    Permanent,
    Property,
}

/// What a command line refers to.
struct AttributeTarget {
    name: String,
    section: Section,
    node: Option<String>,
}

/// Runs `crm_attribute` and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    super::run(args, (&GRAMMAR, USAGE), attribute, t)
}

/// Runs `crm_master` and returns its exit code.
pub fn run_crm_master(args: &[String], t: &mut Terminal<'_>) -> i32 {
    run(&[&args[..1], &["--promotion".to_owned()], &args[1..]].concat(), t)
}

/// Returns the attribute's name. The name of a promotion score has no instance number.
fn attribute_name(parsed: &ParsedArgs, t: &Terminal<'_>) -> Result<String, ExitError> {
    // Accept `-p RESOURCE` as two words, as GLib does.
    let operand = match (&parsed.operands[..], parsed.option('p')) {
        ([], _) => None,
        ([name], Some("")) => Some(name.as_str()),
        ([word, ..], _) => return Err(usage_error(format!("unexpected argument '{word}'; see --help"))),
    };

    let named = parsed.option('n').and_then(|name| name.strip_prefix(PROMOTION_ATTRIBUTE_PREFIX));
    if !parsed.has('p') && named.is_none() {
        return parsed
            .option('n')
            .map(Into::into)
            .ok_or_else(|| usage_error("--name is required; see --help"));
    }

    let all = [operand, named, parsed.option('r'), parsed.option('p'), t.variable("OCF_RESOURCE_INSTANCE")];
    let resource = all.into_iter().flatten().find(|name| !name.is_empty());
    let resource =
        resource.ok_or_else(|| usage_error("no resource specified, and OCF_RESOURCE_INSTANCE is not set"))?;
    let numbered = resource.rsplit_once(':').filter(|(_, number)| number.parse::<u32>().is_ok());

    Ok(format!("{PROMOTION_ATTRIBUTE_PREFIX}{}", numbered.map_or(resource, |(name, _)| name)))
}

impl AttributeTarget {
    fn parse(parsed: &ParsedArgs, t: &Terminal<'_>) -> Result<AttributeTarget, ExitError> {
        let name = attribute_name(parsed, t)?;
        let node = parsed.option('N').or(parsed.option('U'));
        let section = match (parsed.option('l').map(is_permanent).transpose()?, parsed.option('t')) {
            (Some(true), _) | (None, Some("nodes" | "forever")) => Section::Permanent,
            (Some(false), _) | (None, Some("status" | "reboot")) => Section::Transient,
            (None, Some("crm_config")) => Section::Property,
            (None, Some(other)) => {
                return Err(usage_error(format!(
                    "invalid type '{other}': expected status, nodes or crm_config"
                )));
            }
            (None, None) if name.starts_with(PROMOTION_ATTRIBUTE_PREFIX) => Section::Transient,
            (None, None) if node.is_some() => Section::Permanent,
            (None, None) => Section::Property,
        };

        Ok(AttributeTarget { name, section, node: node.map(Into::into) })
    }

    /// The resource whose promotion score this is, if it is one.
    fn promoted_resource(&self) -> Option<&str> {
        self.name.strip_prefix(PROMOTION_ATTRIBUTE_PREFIX).filter(|_| self.section != Section::Property)
    }

    /// Sets the transient attribute to `value`, deletes it if `value` is empty, or queries it if there is no `value`.
    fn transient(&self, session: &Session, value: Option<&str>) -> Result<Option<String>, CallError> {
        let change = value.map(|value| match value {
            "" => AttributeChange::Delete,
            value => AttributeChange::Set { value: value.to_owned(), delay_ms: None, is_private: false },
        });

        let request =
            AttributeRequest { name: self.name.clone(), node: self.node.clone(), all_nodes: false, change };
        Ok(request_transient(&session.t.root, &request)?.into_values().next())
    }

    fn is_local(&self, session: &Session) -> bool {
        let is_local =
            |name: &String| local_node(session).is_ok_and(|local| base::text::same_name(&local, name));
        self.node.as_ref().is_none_or(is_local)
    }

    fn node_name(&self, session: &Session) -> Result<String, ExitError> {
        self.node.clone().map_or_else(|| local_node(session), Ok)
    }

    fn query(&self, session: &Session) -> Result<Option<String>, ExitError> {
        // A transient score hides a permanent one. If it cannot be read, the permanent score is still what was asked for.
        let transient = || self.transient(session, None).map_err(|e| to_exit_error(&e));
        match self.section {
            Section::Transient => return transient(),
            Section::Permanent if self.promoted_resource().is_some() => {
                if let Ok(Some(score)) = transient() {
                    return Ok(Some(score));
                }
            }
            Section::Permanent | Section::Property => {}
        }

        self.stored_value(session)
    }

    /// Returns the value in cluster.conf.
    fn stored_value(&self, session: &Session) -> Result<Option<String>, ExitError> {
        let conf = Draft::open(&session.text().map_err(|e| failure(&e))?)
            .map_err(|problem| ExitError::new(1, problem.to_string()))?;
        if self.section == Section::Property {
            let reported = (self.name == "cluster-name").then(|| conf.cluster().text("name"));
            let name = property_name(&self.name);
            return Ok(conf.rm().get(name).filter(|_| is_property(name)).or(reported).map(Into::into));
        }

        let node = self.node_name(session)?;
        let node = conf
            .node(&node)
            .ok_or_else(|| ExitError::new(EXIT_NO_SUCH_OBJECT, format!("unknown node {node}")))?;

        Ok(value_of(&conf.node_attributes(&node), &self.name).map(Into::into))
    }

    fn set_transient(&self, session: &Session, value: &str) -> Result<(), ExitError> {
        self.transient(session, Some(value)).map(drop).map_err(|e| to_exit_error(&e))
    }

    /// Stores a promotion score in the running cluster's cluster.conf. If that is impossible, a local score becomes transient.
    fn store_score(&self, session: &mut Session, node: &str, value: &str) -> Result<(), ExitError> {
        let is_local = self.is_local(session);
        let set = |attempt: &mut CommandAttempt| attempt.set_node_attribute(node, &self.name, value);

        // cluster.conf cannot take attributes without quorum.
        let error = match session.run_command(&set) {
            Ok(()) => {
                // This request makes the manager load the new file before it sees the calling agent's result.
                tool::query::<GetStatus>(&session.t.root).map_err(|e| to_exit_error(&e))?;
                return self.set_transient(session, "");
            }
            Err(error) if is_local => error,
            Err(error) => return Err(failure(&error)),
        };

        let Ok(Some(stored)) = self.stored_value(session) else {
            session.report.warn(format!("the score lasts only until this node leaves: {error}"));
            return self.set_transient(session, value);
        };

        // Hide the outdated score, so that it cannot cause a promotion.
        self.set_transient(session, if value.is_empty() { "-INFINITY" } else { value })?;
        Err(ExitError::new(
            1,
            format!("the stored score {stored} applies again after this node leaves: {error}"),
        ))
    }

    /// Sets the value, or deletes the attribute if `value` is empty.
    fn update(&self, session: &mut Session, value: &str) -> Result<(), ExitError> {
        match self.section {
            Section::Transient => self.set_transient(session, value),
            Section::Property if !is_property(property_name(&self.name)) => Err(ExitError::new(
                EXIT_UNIMPLEMENTED,
                format!(
                    "{} is not a cluster property; for a node attribute, specify --node or --lifetime",
                    self.name
                ),
            )),
            Section::Property => {
                let given = vec![(self.name.clone(), value.to_owned())];
                session.run_command(&|attempt| attempt.set_properties(&given)).map_err(|e| failure(&e))
            }
            Section::Permanent => {
                let node = self.node_name(session)?;
                if self.promoted_resource().is_some() && session.options.file.is_none() {
                    return self.store_score(session, &node, value);
                }

                session
                    .run_command(&|attempt| attempt.set_node_attribute(&node, &self.name, value))
                    .map_err(|e| failure(&e))
            }
        }
    }
}

fn failure(error: &Error) -> ExitError {
    ExitError::new(1, error.to_string())
}

fn local_node(session: &Session) -> Result<String, ExitError> {
    let cluster = session.cluster().map_err(|e| failure(&e))?;
    let local = cluster.and_then(|cluster| cluster.nodes.into_iter().find(|node| node.id == cluster.me));
    local.map(|node| node.name).ok_or_else(|| ExitError::new(EXIT_NOT_CONNECTED, NOT_RUNNING))
}

fn attribute(parsed: &ParsedArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let mut target = AttributeTarget::parse(parsed, t)?;
    let is_score = target.promoted_resource().is_some();
    if let Some(word) = parsed.option('v').filter(|word| is_score && Score::parse(word).is_none()) {
        return Err(usage_error(format!("invalid score '{word}': expected a number or INFINITY")));
    }

    let new = if parsed.has('D') { Some("") } else { parsed.option('v') };
    let file = t.variable("CIB_file").filter(|file| !file.is_empty()).map(Into::into);
    if file.is_some() && target.section == Section::Transient {
        return Err(usage_error("transient attributes exist only in a running cluster; unset CIB_file"));
    }

    let mut session = Session::new(t, CommonOptions { file, ..CommonOptions::default() }, MESSAGE_PREFIXES);

    // Without a lifetime, a query or a deletion also covers a score that was set with `--lifetime forever`.
    let covers_both = is_score && !parsed.has('l') && !parsed.has('t') && new.is_none_or(str::is_empty);
    if covers_both && matches!(target.stored_value(&session), Ok(Some(_))) {
        target.section = Section::Permanent;
    }

    let name = &target.name;
    let resource = target.promoted_resource();
    let value = match new {
        Some(value) => {
            target.update(&mut session, value).map(|()| (!value.is_empty()).then(|| value.to_owned()))
        }
        None => target.query(&session),
    };

    session.flush();
    let value = value?;
    let scope = ["status", "nodes", "crm_config"][target.section as usize];

    match (value.as_deref().or(parsed.option('d')), resource) {
        (_, Some(resource)) if parsed.has(JSON) => {
            let score = value.as_deref().and_then(Score::parse).filter(|score| *score != Score::NEVER);
            t.json(&PromotionScore { resource: resource.to_owned(), score })?;
        }
        (value, None) if parsed.has(JSON) => {
            t.json(&json!({ "scope": scope, "name": name, "value": value }))?;
        }
        _ if new.is_some() => {}
        (Some(value), _) if parsed.has('q') || parsed.has('Q') => t.print(&format!("{value}\n")),
        (Some(value), Some(_)) => t.print(&format!("scope={scope} name={name} value={value}\n")),
        (Some(value), None) => t.print(&format!("scope={scope}  name={name} value={value}\n")),
        (None, _) => return Err(ExitError::new(EXIT_NO_SUCH_OBJECT, format!("{name} is not set"))),
    }

    Ok(())
}
