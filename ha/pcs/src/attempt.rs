//! One attempt to run a command on the text of cluster.conf. It has no side effects, so it can be retried.

use ha_conf::draft::{Draft, Element, nested_resources};
use ha_conf::{Diagnostic, PROBLEMS_MAX};
use serde_json::{Map, Value};

use crate::error::{Error, Result, refuse};
use crate::host_info::HostInfo;

#[derive(Clone, Debug, Default)]
pub struct CommandReport {
    /// The text for standard output.
    pub out: String,
    /// Whether the user may feed `out` back to a command as input. If so, control characters in `out` are escaped only when it is
    /// printed to a terminal.
    pub is_exact: bool,
    /// The messages for standard error.
    pub messages: Vec<ReportMessage>,
    /// The JSON output, which replaces `out` if JSON is requested.
    pub json: Map<String, Value>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReportMessage {
    Plain(String),
    Warning(String),
    /// A warning that a part of the command was left out of cluster.conf.
    Omitted(String),
}

impl CommandReport {
    pub fn add_line(&mut self, line: impl AsRef<str>) {
        self.out.extend([line.as_ref(), "\n"]);
    }

    pub fn add_message(&mut self, message: impl Into<String>) {
        self.messages.push(ReportMessage::Plain(message.into()));
    }

    pub fn warn(&mut self, message: impl Into<String>) {
        self.messages.push(ReportMessage::Warning(message.into()));
    }

    pub fn warn_omitted(&mut self, message: impl Into<String>) {
        self.messages.push(ReportMessage::Omitted(message.into()));
    }

    pub fn add_result(&mut self, name: &str, value: Value) {
        self.json.insert(name.into(), value);
    }

    pub fn append(&mut self, other: CommandReport) {
        self.out += &other.out;
        self.is_exact |= other.is_exact;
        self.messages.extend(other.messages);
        self.json.extend(other.json);
    }
}

/// The state that `--wait` expects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExpectedState {
    Running,
    Stopped,
    On(String),
    NotOn(String),
    Promoted(String),
    /// Any state. The resource's location is only reported.
    Anything,
}

pub struct CommandAttempt<'a> {
    pub conf: Draft,
    pub host: &'a dyn HostInfo,
    /// Whether `--force` was given. If so, a failed check against agent metadata is a warning instead of an error.
    pub force: bool,
    pub report: CommandReport,
    pub expected: Vec<(String, ExpectedState)>,
}

pub struct AttemptResult {
    pub report: CommandReport,
    pub expected: Vec<(String, ExpectedState)>,
    /// The new configuration and its version, or `None` if nothing changes.
    pub next: Result<Option<(String, u64)>>,
}

impl CommandAttempt<'_> {
    /// Runs `command` on `text`. A change gets a version above both the text's version and `used_version`.
    pub fn attempt(
        text: &str,
        used_version: u64,
        host: &dyn HostInfo,
        force: bool,
        command: &dyn Fn(&mut CommandAttempt) -> Result,
    ) -> AttemptResult {
        let conf = match Draft::open(text) {
            Ok(conf) => conf,
            Err(problem) => {
                let next = refuse(format!("cluster.conf: {problem}"));
                return AttemptResult { report: CommandReport::default(), expected: Vec::new(), next };
            }
        };

        let mut attempt =
            CommandAttempt { conf, host, force, report: CommandReport::default(), expected: Vec::new() };
        let next = command(&mut attempt).and_then(|()| attempt.finalize(text, used_version));
        if next.is_err() {
            // The command failed, so its messages about completed steps are no longer true.
            attempt
                .report
                .messages
                .retain(|message| matches!(message, ReportMessage::Warning(_) | ReportMessage::Omitted(_)));
            attempt.report.json.clear();
        }

        AttemptResult { report: attempt.report, expected: attempt.expected, next }
    }

    fn finalize(&mut self, before: &str, used_version: u64) -> Result<Option<(String, u64)>> {
        if self.conf.text()? == before {
            return Ok(None);
        }

        let version = self.conf.version().max(used_version).saturating_add(1);
        self.conf.set_version(version);

        let text = self.conf.text()?;
        let mut known = parse_warnings(before).unwrap_or_default();
        let found = parse_warnings(&text);
        let found = found.map_err(|problems| {
            self.report.messages.clear();
            let old = parse_warnings(before).err().unwrap_or_default();
            let describe = |problem: Diagnostic| match old.iter().find(|old| old.message == problem.message) {
                Some(old) => format!("cluster.conf already has this error: {old}"),
                None => problem.message,
            };

            Error::refused(problems.into_iter().map(describe).collect())
        })?;

        if found.len() >= PROBLEMS_MAX {
            self.report.warn(
                "cannot report all settings that have no effect, because there are too many; `rg_test test` lists the first ones",
            );
        }

        for message in found {
            match known.iter().position(|old| *old == message) {
                Some(at) => drop(known.swap_remove(at)),
                None => self.report.warn(message),
            }
        }

        Ok(Some((text, version)))
    }

    /// Reports all errors and warnings for the current configuration.
    pub fn verify(&mut self) -> Result {
        let found = parse_warnings(&self.conf.text()?)
            .map_err(|all| Error::refused(all.iter().map(ToString::to_string).collect()))?;
        for message in found {
            self.report.warn(message);
        }
        Ok(())
    }

    /// Notes that a resource listing omits rgmanager-style services, if there are any.
    pub fn note_rgmanager_services(&mut self) {
        if self.conf.rm().children().any(|child| matches!(child.tag(), "service" | "vm")) {
            self.report
                .add_message("rgmanager-style services are not shown; run `rg_test test` to list them.");
        }
    }

    /// Returns whether `id` is a fence device. If so, warns that `setting` (such as "a location") is ignored, because a fence device
    /// runs on no particular node.
    pub fn skip_if_fence_device(&mut self, id: &str, setting: &str) -> bool {
        let is_device = self.conf.resource(id).is_none() && self.conf.device(id).is_some();
        if is_device {
            self.report.warn_omitted(format!(
                "ignoring {setting} of '{id}': it has no effect because any node can use a fence device"
            ));
        }
        is_device
    }

    /// Reports a problem that `--force` overrides: as a warning with `--force`, and otherwise by adding it to `errors`.
    pub fn report_forceable(&mut self, message: String, errors: &mut Vec<String>) {
        if self.force {
            self.report.warn(message);
        } else {
            errors.push(format!("{message}, use --force to override"));
        }
    }

    /// Finds a resource, or fails with the message `missing`.
    pub fn resource(&self, id: &str, missing: impl Into<String>) -> Result<&Element> {
        match self.conf.resource(id) {
            Some(resource) => Ok(resource),
            None if self.conf.has_rgmanager_service(id) => refuse(format!(
                "'{id}' is an rgmanager-style service: use clusvcadm to enable or disable it, and edit cluster.conf to change it"
            )),
            None => refuse(missing),
        }
    }

    /// Returns a node's name as the file spells it.
    pub fn node(&self, name: &str) -> Result<String> {
        let missing = || format!("Node '{name}' does not appear to exist in configuration").into();
        self.conf.node(name).ok_or_else(missing)
    }

    pub fn expect(&mut self, id: &str, expected: ExpectedState) {
        self.expected.push((id.into(), expected));
    }

    /// Reports the constraints that were removed together with a resource.
    pub fn report_removed_constraints(&mut self, constraints: Vec<String>) {
        for id in constraints {
            self.report.add_message(format!("Removing Constraint - {id}"));
        }
    }

    /// The IDs of a resource and of all resources inside it.
    pub fn self_and_descendants(&self, id: &str) -> Vec<String> {
        let inner = self.conf.resource(id).map(nested_resources).unwrap_or_default();
        std::iter::once(id).chain(inner.iter().map(|inner| inner.id())).map(Into::into).collect()
    }
}

/// The notes and warnings from parsing the file and its services.
fn parse_warnings(text: &str) -> std::result::Result<Vec<String>, Vec<Diagnostic>> {
    let file = ha_conf::read(text)?;
    let services = ha_conf::rm::read(text)?;
    let all = [file.notes, file.warnings, services.notes, services.warnings];
    Ok(all.into_iter().flatten().map(|problem| problem.message).collect())
}
