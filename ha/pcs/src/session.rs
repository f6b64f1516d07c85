//! Reads the configuration and commits changes. The configuration comes from a file, the cluster, or this node's own
//! cluster.conf.

use std::io::IsTerminal;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base::shell_command;
use ha_admin::conf_file::{CONFIG_PATH, lock, read, replace_with_backup};
use ha_cluster::node::api::{ClusterStatus, ConfigureRequest};
use ha_engine::cluster::operations::{ConfigureCluster, GetClusterStatus, NOT_JOINED, NOT_NEWER};
use ha_engine::services::operations::{GetConfiguration, Preview};
use ha_services::manager::api::PreviewRequest;
use runtime::control::{CallError, Failure};
use runtime::state;
use serde_json::{Value, json};
use tool::{LONG_REQUEST_TIMEOUT, SHORT_REQUEST_TIMEOUT, Terminal};

use crate::attempt::{AttemptResult, CommandAttempt, CommandReport, ReportMessage};
use crate::error::is_not_in_cluster;
use crate::error::{Error, NOT_RUNNING, Result, refuse};
use crate::host_info::LocalHost;

/// How long a change is retried while other changes are committed first.
const COMMIT_RETRY_TIMEOUT: Duration = Duration::from_secs(120);
/// The maximum pause between two attempts.
const RETRY_DELAY_MAX_MS: u32 = 100;

/// The prefixes that each of the two tools gives its messages.
#[derive(Clone, Copy)]
pub struct MessagePrefixes {
    pub error: &'static str,
    pub warning: &'static str,
    pub plain: &'static str,
}

/// The options common to all commands.
#[derive(Clone, Debug, Default)]
pub struct CommonOptions {
    /// A file to work on instead of the cluster.
    pub file: Option<PathBuf>,
    pub json: bool,
    pub dry_run: bool,
    pub force: bool,
    /// How long to wait for the cluster after a change.
    pub wait: Option<Duration>,
}

pub struct Session<'a, 't> {
    pub t: &'a mut Terminal<'t>,
    pub options: CommonOptions,
    pub report: CommandReport,
    /// The exit code if the command does not fail.
    pub exit_code: i32,
    message_prefixes: MessagePrefixes,
    /// Number of messages that have already been printed.
    printed_messages: usize,
}

impl<'a, 't> Session<'a, 't> {
    pub fn new(t: &'a mut Terminal<'t>, options: CommonOptions, message_prefixes: MessagePrefixes) -> Self {
        Session {
            t,
            options,
            report: CommandReport::default(),
            exit_code: 0,
            message_prefixes,
            printed_messages: 0,
        }
    }

    /// Prints the output so far, unless the output format is JSON.
    pub fn flush(&mut self) {
        if self.options.json {
            return;
        }

        for message in &self.report.messages[self.printed_messages..] {
            self.t.print_stderr(&sanitize(&match message {
                ReportMessage::Plain(text) => format!("{}{text}\n", self.message_prefixes.plain),
                ReportMessage::Warning(text) | ReportMessage::Omitted(text) => {
                    format!("{}{text}\n", self.message_prefixes.warning)
                }
            }));
        }

        self.printed_messages = self.report.messages.len();
        let out = std::mem::take(&mut self.report.out);
        let is_exact = std::mem::take(&mut self.report.is_exact) && !std::io::stdout().is_terminal();
        self.t.print(&if is_exact { out } else { sanitize(&out) });
    }

    /// Prints the remaining output, and returns the exit code.
    pub fn finish(mut self, result: &Result, usage: &str) -> i32 {
        self.flush();
        let errors = match result {
            Ok(()) => &[][..],
            Err(Error::Usage) => &[usage.trim_end().to_owned()],
            Err(error) => &error.messages(),
        };

        let prefix = if *result == Err(Error::Usage) { "" } else { self.message_prefixes.error };
        for error in errors.iter() {
            self.t.print_stderr(&sanitize(&format!("{prefix}{error}\n")));
        }

        if self.options.json {
            let CommandReport { messages: all_messages, mut json, .. } = self.report;
            let mut messages = Vec::new();
            let mut warnings = Vec::new();

            for message in all_messages {
                match message {
                    ReportMessage::Plain(text) => messages.push(text),
                    ReportMessage::Warning(text) | ReportMessage::Omitted(text) => warnings.push(text),
                }
            }

            let lists = [("messages", &messages[..]), ("warnings", &warnings), ("errors", errors)];
            json.extend(
                lists
                    .iter()
                    .filter(|(_, all)| !all.is_empty())
                    .map(|(name, all)| ((*name).into(), json!(all))),
            );

            self.t.print(&format!("{:#}\n", Value::Object(json)));
        }

        if result.is_ok() { self.exit_code } else { 1 }
    }

    /// Rejects a file or a dry run, for commands that can only act on the live cluster.
    pub fn require_live_cluster(&self) -> Result {
        match self.options.file.is_some() || self.options.dry_run {
            true => refuse("this command acts on the live cluster, and cannot run on a file or as a dry run"),
            false => Ok(()),
        }
    }

    /// The cluster that this node is in, if any.
    pub fn cluster(&self) -> Result<Option<ClusterStatus>> {
        match tool::query::<GetClusterStatus>(&self.t.root) {
            Err(e) if is_not_in_cluster(&e) => Ok(None),
            other => Ok(Some(other?)),
        }
    }

    /// The configuration text that the cluster is using, or `None` if this node is not in a cluster.
    pub fn live_text(&self) -> Result<Option<String>> {
        let begin = Instant::now();
        loop {
            let Some(cluster) = self.cluster()? else { return Ok(None) };

            // The service manager learns of a change shortly after the node does.
            let is_fresh =
                |text: &str| ha_conf::parse(text).is_ok_and(|c| c.version >= cluster.config_version);
            let reason = match tool::request::<GetConfiguration>(&self.t.root, &(), SHORT_REQUEST_TIMEOUT) {
                Ok(text) if is_fresh(&text) => return Ok(Some(text)),
                Ok(_) => format!("it has not loaded version {} yet", cluster.config_version),
                Err(CallError::Refused(failure)) if failure.kind == NOT_JOINED => failure.message,
                Err(e) => return refuse(format!("cannot get the configuration from the node daemon: {e}")),
            };

            if begin.elapsed() > SHORT_REQUEST_TIMEOUT {
                return refuse(format!("cannot get the configuration from the node daemon: {reason}"));
            }

            pause();
        }
    }

    /// The configuration that commands work on.
    pub fn text(&self) -> Result<String> {
        match &self.options.file {
            Some(path) => Ok(read(path)?),
            None => self.live_text()?.map_or_else(|| Ok(read(&self.local_conf_path()?)?), Ok),
        }
    }

    /// The file to use if no cluster is running.
    fn local_conf_path(&self) -> Result<PathBuf> {
        let path = self.t.root.join(CONFIG_PATH);
        if path.exists() {
            Ok(path)
        } else {
            refuse(format!("{NOT_RUNNING}, and {} does not exist", path.display()))
        }
    }

    /// Runs `command` on the configuration, and commits its change.
    pub fn run_command(&mut self, command: &dyn Fn(&mut CommandAttempt) -> Result) -> Result {
        if let Some(path) = self.options.file.clone() {
            if self.options.wait.is_some() {
                return refuse("Cannot use '-f' together with '--wait'");
            }

            if !path.exists() {
                return refuse(format!(
                    "{} does not exist; create it with `{}`",
                    path.display(),
                    shell_command!("pcs cluster cib {}", path.display())
                ));
            }

            return self.apply_to_file(&path, command);
        }

        if let Some(text) = self.live_text()? {
            return self.apply_to_cluster(text, command);
        }
        if self.options.wait.is_some() {
            return refuse(NOT_RUNNING);
        }

        // Debian starts Corosync at its installation, so guides configure resources before they start it themselves.
        if !self.options.dry_run && !self.t.root.join(CONFIG_PATH).exists() {
            crate::corosync_files::adopt(&self.t.root, &mut Vec::new(), || Ok(()))?;
        }

        self.apply_to_file(&self.local_conf_path()?, command)
    }

    /// Runs `command` and returns its report, without changing anything.
    pub fn run_without_commit(
        &self,
        command: &dyn Fn(&mut CommandAttempt) -> Result,
    ) -> Result<CommandReport> {
        let host = LocalHost::new(&self.t.root, self.options.file.is_none());
        let result = CommandAttempt::attempt(&self.text()?, 0, &host, self.options.force, command);
        result.next.map(|_| result.report)
    }

    fn apply_to_file(&mut self, path: &Path, command: &dyn Fn(&mut CommandAttempt) -> Result) -> Result {
        let _lock = lock(path)?;
        let before = read(path)?;
        let result = CommandAttempt::attempt(
            &before,
            0,
            &LocalHost::new(&self.t.root, false),
            self.options.force,
            command,
        );

        let Ok(Some((text, version))) = result.next else {
            self.report.append(result.report);
            return result.next.map(drop);
        };

        if self.options.dry_run {
            self.report.append(result.report);
            self.show_change(&before, &text);
            return Ok(());
        }

        if self.options.file.is_some() {
            write(path, &text)?;
        } else {
            replace_with_backup(path, &text)?;
            self.report.warn(format!(
                "this node is not in a cluster, so the other nodes also need {}. If they are running, the file with the higher \
                 config_version replaces the other when this node joins",
                path.display()
            ));
        }

        self.report.append(result.report);
        self.report.add_result("config_version", json!(version));
        Ok(())
    }

    fn apply_to_cluster(
        &mut self,
        mut before: String,
        command: &dyn Fn(&mut CommandAttempt) -> Result,
    ) -> Result {
        let host = LocalHost::new(&self.t.root, true);
        let begin = Instant::now();
        let mut used_version = 0;
        let mut last_refusal = None;

        loop {
            let AttemptResult { report, expected, next } =
                CommandAttempt::attempt(&before, used_version, &host, self.options.force, command);
            let (text, version) = match next {
                Ok(Some(next)) => next,
                other => {
                    self.report.append(report);
                    return other.and_then(|_| self.await_expected(&before, &expected));
                }
            };

            if self.options.dry_run {
                self.report.append(report);
                self.show_change(&before, &text);
                return self.show_steps(&PreviewRequest { text: Some(text), request: None });
            }

            match tool::request::<ConfigureCluster>(
                &self.t.root,
                &ConfigureRequest { text: text.clone() },
                LONG_REQUEST_TIMEOUT,
            ) {
                Ok(result) => {
                    self.report.append(report);
                    for note in result.deferred {
                        self.report.warn(note);
                    }

                    self.report.add_result("config_version", json!(version));
                    return self.await_expected(&text, &expected);
                }
                Err(CallError::Refused(failure))
                    if is_update_conflict(&failure) && begin.elapsed() < COMMIT_RETRY_TIMEOUT =>
                {
                    // Raising the version of an outdated text would undo the changes committed since the text was read. Therefore,
                    // skip a version only if the cluster refuses it twice while no other change is in flight or has been committed. In
                    // that case, a failed change has used up the version.
                    let refused = Some((version, version_in_use(&failure)));
                    if std::mem::replace(&mut last_refusal, refused) == refused {
                        used_version = used_version.max(version_in_use(&failure));
                    }
                }
                Err(e) => return refuse(format!("Unable to update the configuration: {e}")),
            }

            pause();
            before = self.live_text()?.ok_or_else(|| NOT_RUNNING.to_owned())?;
        }
    }

    fn show_change(&mut self, before: &str, after: &str) {
        let [removed, added] = [(before, after), (after, before)].map(|(one, other)| {
            Vec::from_iter(lines_missing_from(one, other).iter().map(|line| tool::secret::hidden(line)))
        });
        for line in removed.iter() {
            self.report.add_line(format!("-{line}"));
        }

        for line in added.iter() {
            self.report.add_line(format!("+{line}"));
        }

        self.report.add_result("removed", json!(removed));
        self.report.add_result("added", json!(added));
        self.report.add_message("Dry run: nothing was changed.");
    }

    /// Prints the steps that the cluster would take.
    pub fn show_steps(&mut self, preview: &PreviewRequest) -> Result {
        let steps: Vec<Vec<String>> = tool::request::<Preview>(&self.t.root, preview, LONG_REQUEST_TIMEOUT)?;
        self.report.add_line(if steps.is_empty() {
            "Nothing would be started or stopped."
        } else {
            "Steps:"
        });

        for (number, concurrent) in steps.iter().enumerate() {
            for step in concurrent.iter() {
                self.report.add_line(format!("{:3}. {step}", number + 1));
            }
        }

        self.report.add_result("steps", json!(steps));
        Ok(())
    }
}

/// Writes a copy of the configuration. A new file gets mode 0600, because the configuration contains the passwords of fence devices.
pub fn write(path: &Path, text: &str) -> Result {
    let written = match std::fs::metadata(path) {
        Ok(old) if !old.is_file() => std::fs::write(path, text),
        Ok(old) => std::fs::canonicalize(path)
            .and_then(|real| state::write_durably(&real, text.as_bytes(), old.permissions().mode() & 0o777)),
        Err(_) => {
            std::path::absolute(path).and_then(|new| state::write_durably(&new, text.as_bytes(), 0o600))
        }
    };
    written.map_err(|e| format!("{}: {e}", path.display()).into())
}

/// Makes all control characters except tabs and line endings safe to print.
fn sanitize(text: &str) -> String {
    let line =
        |line: &str| line.split('\t').map(base::text::escape_unprintable).collect::<Vec<_>>().join("\t");
    text.replace("\r\n", "\n").split('\n').map(line).collect::<Vec<_>>().join("\n")
}

fn is_update_conflict(failure: &Failure) -> bool {
    failure.kind == NOT_NEWER || failure.kind == Failure::BUSY
}

/// The version that a refusal reports as already used. A failed change also uses up a version.
fn version_in_use(failure: &Failure) -> u64 {
    failure.current_version.unwrap_or_default()
}

/// Sleeps for a varying time, so that commands that started together do not retry in lockstep.
fn pause() {
    let nanos = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().subsec_nanos();
    std::thread::sleep(Duration::from_millis((1 + nanos / 1000 % RETRY_DELAY_MAX_MS).into()));
}

/// The lines of `one` that `other` lacks, ignoring indentation.
fn lines_missing_from<'a>(one: &'a str, other: &str) -> Vec<&'a str> {
    let mut lines: Vec<&str> = one.lines().collect();
    let mut others: Vec<&str> = other.lines().collect();
    while lines.last().is_some_and(|last| others.last() == Some(last)) {
        lines.pop();
        others.pop();
    }

    let mut unmatched = std::collections::BTreeMap::<&str, usize>::new();
    for line in others.iter() {
        *unmatched.entry(line.trim()).or_default() += 1;
    }

    lines.retain(|line| {
        unmatched.get_mut(line.trim()).filter(|count| **count > 0).map(|count| *count -= 1).is_none()
    });
    lines
}
