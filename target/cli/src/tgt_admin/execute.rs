//! Executes a plan: as one atomic change if the daemon supports that, and otherwise step by step.

use linux::users::OpenFiles;
use target_config::ControlState;
use target_config::batch::{Batch, BatchResult, ExcludedSession, FailedGroup};
use target_config::dry_run::DryRunBackend;
use target_config::error::TgtError;
use target_config::mgmt::{ClientReply, MgmtRequest, Mode};

use super::create_target::ForcedPaths;
use super::daemon_state::{ApplyMode, DaemonState};
use super::devices;
use super::plan::{Plan, StepGroup};
use super::step::PlanStep;
use super::{EarlyExit, Invocation, error_text};
use crate::tgtadm::EINVAL;

/// Approximate maximum size of one batch. A larger plan is split.
const BATCH_BYTES: usize = base::limits::MANAGEMENT_BATCH_MAX / 2;

/// The backing files that were created for a group of steps.
type CreatedFiles = Vec<String>;

impl Invocation<'_, '_> {
    /// Returns the exit code, or `None` if someone else changed the daemon in the meantime and the plan must be rebuilt.
    pub(super) fn execute_plan(
        &mut self,
        plan: &Plan,
        current: &DaemonState,
        forced: &mut ForcedPaths,
    ) -> Result<Option<i32>, EarlyExit> {
        let is_stepwise = current.apply_mode == ApplyMode::Stock;
        let prints = self.options.pretend || self.options.verbose;
        if prints && (self.options.pretend || !is_stepwise) {
            let steps = plan.groups.iter().flat_map(|g| &g.steps).filter(|s| !s.is_repeat);
            for step in steps {
                self.terminal.print(&format!("{}\n", step.line));
            }
        }

        let failed = if self.options.pretend {
            self.try_dry_run(plan, current)
        } else if is_stepwise {
            self.run_groups_stepwise(&plan.groups)
        } else {
            match self.send_batched(plan, current, forced)? {
                Some(failed) => failed,
                None => return Ok(None),
            }
        };

        for problem in &plan.problems {
            self.terminal.print_stderr(&format!("{problem}\n"));
        }

        Ok(Some(if failed { EINVAL } else { i32::from(!plan.problems.is_empty()) }))
    }

    /// Tries the plan on a copy of the daemon's state, if the daemon reports it. Returns true if something failed.
    fn try_dry_run(&mut self, plan: &Plan, current: &DaemonState) -> bool {
        if current.apply_mode == ApplyMode::Stock {
            return false;
        }

        let mut control = ControlState::new([0; 16]);
        let mut backend = DryRunBackend::default();
        if let Err(e) = control.restore(&current.saved, &mut backend) {
            self.terminal.print_stderr(&format!("cannot load the daemon's state for the dry run: {e}\n"));
            return true;
        }

        let groups: Vec<&StepGroup> = plan.groups.iter().collect();
        let batch = Batch { base_revision: u64::MAX, groups: requests(&groups), ..Batch::default() };
        let failed = match control.batch(&batch, &mut backend, &mut |_| Ok(())) {
            Ok(done) => done.failed,
            Err(e) => {
                self.terminal.print_stderr(&format!("the dry run failed: {e}\n"));
                return true;
            }
        };

        for (group, failed) in groups.iter().zip(&failed) {
            let Some(failed) = failed else { continue };
            let (location, line) = match step_for_request(group, failed.request) {
                Some(step) => (location_prefix(step, ": "), step.line_without_password()),
                None => (String::new(), String::new()),
            };

            let text = error_text(failed.code);
            self.terminal.print_stderr(&format!("{location}{text}: {}\n\t{line}\n", failed.detail));
        }

        failed.iter().any(Option::is_some)
    }

    /// Sends the plan as one batch, or as several if it is large. Returns whether something failed, or `None` if the plan is
    /// stale.
    fn send_batched(
        &mut self,
        plan: &Plan,
        current: &DaemonState,
        forced: &mut ForcedPaths,
    ) -> Result<Option<bool>, EarlyExit> {
        let mut base_revision = current.revision;
        let mut out_of_date = false;
        let mut failures = Vec::new();
        let mut excluded = Vec::new();
        let has_requests = |g: &&StepGroup| g.steps.iter().any(|s| s.request.is_some());
        let groups: Vec<&StepGroup> = plan.groups.iter().filter(has_requests).collect();

        for part in split_into_batches(&groups) {
            let mut ready: Vec<(&StepGroup, CreatedFiles)> = Vec::new();
            for group in part {
                match create_backing_files(group) {
                    Ok(created) => ready.push((group, created)),
                    Err(exit) => failures.push((*group, exit)),
                }
            }

            let part: Vec<&StepGroup> = ready.iter().map(|(group, _)| *group).collect();

            // If no reply arrives, keep the files, because the daemon may still open them.
            let done = self.send(&part, plan, base_revision)?;
            out_of_date |= done.previous_revision != base_revision && done.failed.iter().any(Option::is_some);
            base_revision = done.revision;
            excluded.extend(done.excluded);

            for text in done.warnings.iter() {
                self.terminal.print_stderr(&format!("tgt-admin: {text}"));
            }

            for ((group, created), failed) in ready.iter().zip(done.failed) {
                let Some(failed) = failed else { continue };
                remove_files(created);

                // With --force, plan again and tell the daemon to open the path even though it is in use.
                let path = self.options.force.then(|| path_opened_by(group, failed.request)).flatten();
                out_of_date |= path.is_some_and(|path| forced.insert(path.to_owned()));
                failures.push((*group, self.refused(group, &failed)));
            }
        }

        for session in excluded.iter() {
            self.report_excluded_session(session);
        }

        if out_of_date {
            return Ok(None);
        }

        let failed = !failures.is_empty();
        for (group, exit) in failures {
            exit.print(self.terminal);
            if !group.subject.is_empty() {
                self.terminal.print_stderr(&format!("tgt-admin: {}: nothing was changed\n", group.subject));
            }
        }

        Ok(Some(failed))
    }

    fn send(&self, groups: &[&StepGroup], plan: &Plan, base_revision: u64) -> Result<BatchResult, EarlyExit> {
        let listed = plan.listed.clone();
        let force = self.options.ends_excluded_sessions();
        let batch = Batch { base_revision, listed, force, groups: requests(groups) };
        let json_error = |e: serde_json::Error| EarlyExit::err(format!("tgt-admin: {e}"), EINVAL);
        match self.control_plane.send_request(&batch.request().map_err(json_error)?)? {
            ClientReply::Text(text) => serde_json::from_str(&text).map_err(json_error),
            ClientReply::Refused { code, detail } if detail.is_empty() => {
                Err(EarlyExit::err(error_text(code), EINVAL))
            }
            ClientReply::Refused { detail, .. } => Err(EarlyExit::err(format!("tgtadm: {detail}"), EINVAL)),
        }
    }

    fn refused(&self, group: &StepGroup, failed: &FailedGroup) -> EarlyExit {
        let reason = format_failure(failed.code, &failed.detail);
        match step_for_request(group, failed.request) {
            Some(step) => self.failed(
                &step.line_without_password(),
                &format!("{reason}{}", config_location_note(step)),
                EINVAL,
            ),
            None => EarlyExit::err(reason, EINVAL),
        }
    }

    fn report_excluded_session(&mut self, session: &ExcludedSession) {
        let ExcludedSession { target, initiator, address } = session;
        let from = address.map_or(String::new(), |a| format!(" at {a}"));
        let text = match self.options.ends_excluded_sessions() {
            true => "its session was closed",
            false => "its session stays open; use --force to close it",
        };

        let text =
            format!("tgt-admin: the login of {initiator}{from} to {target} is no longer permitted: {text}\n");
        self.terminal.print_stderr(&text);
    }

    /// Runs each group up to its first error. Returns true if there was an error.
    fn run_groups_stepwise(&mut self, groups: &[StepGroup]) -> bool {
        let mut failed = false;
        for group in groups {
            let mut created = None;
            for step in &group.steps {
                let Err(exit) = self.run_step(step) else {
                    created = step.created_tid().or(created);
                    continue;
                };

                exit.print(self.terminal);
                failed = true;

                // Continuing without an account or a rule could leave the target open to everyone.
                let may_affect_access =
                    step.request.as_ref().is_none_or(|r| r.mode != Mode::Device.to_wire());
                if self.ignore_errors && !may_affect_access {
                    continue;
                }

                // Delete only a target that this call created, because the ID may belong to someone else.
                if let Some(tid) = created {
                    self.roll_back_target(tid, &group.subject);
                }

                break;
            }
        }

        failed
    }

    fn run_step(&mut self, step: &PlanStep) -> Result<(), EarlyExit> {
        if self.options.verbose && !step.is_repeat {
            self.terminal.print(&format!("{}\n", step.line));
        }

        let Some(request) = &step.request else { return Ok(()) };
        if let Some((path, bytes)) = &step.create {
            devices::create(path, *bytes)
                .map_err(|error| EarlyExit::err(format!("{}{error}", location_prefix(step, ": ")), 1))?;
        }

        let (reason, code) = match self.control_plane.send_request(request) {
            Ok(ClientReply::Text(text)) => {
                self.terminal.print(&text);
                return Ok(());
            }
            Ok(ClientReply::Refused { code, .. })
                if step.is_repeat && code == TgtError::UserExists.code() =>
            {
                return Ok(());
            }
            Ok(ClientReply::Refused { code, detail }) => (format_failure(code, &detail), EINVAL),
            Err(failure) => (failure.text, failure.code),
        };

        Err(self.failed(&step.line, &format!("{reason}{}", config_location_note(step)), code))
    }

    fn roll_back_target(&mut self, tid: i32, name: &str) {
        let step = self.step_builder.delete_target(tid, true);
        let outcome = match step.request.as_ref().map(|r| self.control_plane.send_request(r)) {
            Some(Ok(ClientReply::Text(_))) => format!("{name} was rolled back"),
            _ => format!("{name} could not be rolled back; it may be partially configured"),
        };

        self.terminal.print_stderr(&format!("tgt-admin: {outcome}\n"));
    }
}

fn requests(groups: &[&StepGroup]) -> Vec<Vec<MgmtRequest>> {
    groups.iter().map(|g| g.steps.iter().filter_map(|s| s.request.clone()).collect()).collect()
}

/// The step that holds the group's request at index `request`. Steps without a request are not counted.
fn step_for_request(group: &StepGroup, request: usize) -> Option<&PlanStep> {
    group.steps.iter().filter(|s| s.request.is_some()).nth(request)
}

/// The backing store that the request tried to open.
fn path_opened_by(group: &StepGroup, request: usize) -> Option<&str> {
    step_for_request(group, request)?.request.as_ref()?.payload.strip_prefix("path=")?.split(',').next()
}

/// Splits the groups into chunks that each fit into one request.
fn split_into_batches<'a>(groups: &'a [&'a StepGroup]) -> Vec<&'a [&'a StepGroup]> {
    // An upper bound on the size of a request's fields, excluding the payload.
    const FIELDS: usize = 160;

    let bytes = |group: &StepGroup| {
        let payloads = group.steps.iter().filter_map(|s| s.request.as_ref());
        payloads.map(|r| 2 * r.payload.len() + FIELDS).sum::<usize>()
    };

    let mut parts = Vec::new();
    let mut begin = 0;
    let mut sum = 0;

    for (at, group) in groups.iter().enumerate() {
        let bytes = bytes(group);
        if sum + bytes > BATCH_BYTES && at > begin {
            parts.extend(groups.get(begin..at));
            begin = at;
            sum = 0;
        }

        sum += bytes;
    }

    parts.extend(groups.get(begin..));
    parts
}

fn create_backing_files(group: &StepGroup) -> Result<CreatedFiles, EarlyExit> {
    let mut created = CreatedFiles::new();
    for step in &group.steps {
        let Some((path, bytes)) = &step.create else { continue };
        match devices::create(path, *bytes) {
            Ok(true) => created.push(path.clone()),
            Ok(false) => {}
            Err(error) => {
                remove_files(&created);
                return Err(EarlyExit::err(format!("{}{error}", location_prefix(step, ": ")), 1));
            }
        }
    }

    Ok(created)
}

/// Removes the files that were created for a failed group, unless another target or daemon now uses them.
fn remove_files(created: &CreatedFiles) {
    if created.is_empty() {
        return;
    }

    let users = OpenFiles::scan(&[]);
    for path in created.iter().filter(|path| users.of(path).is_none()) {
        // If removal fails, only an empty file is left.
        let _ = std::fs::remove_file(path);
    }
}

fn format_failure(code: u32, detail: &str) -> String {
    let detail = if detail.is_empty() { String::new() } else { format!("\ntgtadm: {detail}") };
    format!("{}{detail}", error_text(code))
}

fn location_prefix(step: &PlanStep, separator: &str) -> String {
    step.at.as_ref().map_or(String::new(), |at| format!("{at}{separator}"))
}

fn config_location_note(step: &PlanStep) -> String {
    step.at.as_ref().map_or(String::new(), |at| format!("\ncaused by the configuration at {at}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cleanup_keeps_created_file_that_is_in_use() {
        let dir = tempfile::tempdir().unwrap();
        let created: CreatedFiles =
            ["used", "unused"].map(|n| dir.path().join(n).display().to_string()).into();
        for path in created.iter() {
            std::fs::write(path, "").unwrap();
        }

        let open = std::fs::File::open(&created[0]).unwrap();
        let mut user = std::process::Command::new("sleep").arg("60").stdin(open).spawn().unwrap();
        remove_files(&created);
        user.kill().unwrap();
        user.wait().unwrap();
        assert_eq!([0, 1].map(|n| std::fs::exists(&created[n]).unwrap()), [true, false]);
    }
}
