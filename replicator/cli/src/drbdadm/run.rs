//! Executes or prints the planned steps.

use std::collections::BTreeSet;
use std::time::Instant;

use replicator_formats::conf::request::ReplicatorRequest;
use tool::{ExitError, Terminal};

use super::adjust::NodeState;
use super::command::{CommandAudience, CommandScope};
use super::plan::{CommandStep, PlannedStep, quoted_for_shell};
use super::selection::SelectedResource;
use super::{DrbdadmContext, config_files, handler, meta, show};
use crate::daemon_client::{self, RequestFailure};

pub(super) fn run_command(context: &DrbdadmContext<'_>, t: &mut Terminal<'_>) -> Result<i32, ExitError> {
    if context.command.scope == CommandScope::File && !context.arguments.names.is_empty() {
        t.print_stderr(&format!(
            "drbdadm: {} applies to the whole configuration; ignoring the resource names\n",
            context.command.name
        ));
    }

    if let Some(text) = show::text(context, t)? {
        t.print(&text);
        return Ok(0);
    }

    if context.run_as_tiebreaker(t)? {
        return Ok(0);
    }

    let mut selection = context.selected_resources()?;
    let refusal = context.refuse_without_quorum(&mut selection, t);
    if refusal != 0 && selection.is_empty() {
        return Ok(refusal);
    }
    if context.command.group == CommandAudience::Handlers {
        return handler::run(context, &selection, t);
    }

    let mut steps = context.plan(&selection)?;
    if context.arguments.stacked && !context.arguments.dry_run && !steps.is_empty() {
        return Err("stacked resources need a third node, which Plinth does not support yet".into());
    }

    if context.command.name.starts_with("adjust") {
        let mut node_state = query_node_state(context, t)?;
        context.restore_configured_names(&mut node_state.persisted)?;

        let removals: Vec<PlannedStep> =
            selection.iter().flat_map(|selected| node_state.removal_steps(context, selected)).collect();
        steps = removals.into_iter().chain(node_state.drop_satisfied_steps(steps)).collect();
    }

    if matches!(context.command.name, "up" | "connect" | "adjust" | "adjust-with-progress") {
        context.verify_addresses(&selection, t)?;
    }

    if matches!(context.command.name, "up" | "attach") && !context.arguments.dry_run {
        // Skip `apply-al` for an attached disk, because its activity log is in use. The node then rejects the attach request and
        // reports why.
        let persisted = daemon_client::persisted_config(t).unwrap_or_default();
        let is_attached =
            |step: &CommandStep| step.minor().is_some_and(|minor| persisted.disk(minor).is_some());
        steps.retain(|planned| !(matches!(planned.step, CommandStep::Meta(_)) && is_attached(&planned.step)));
    }

    let code = run_steps(context, &selection, &steps, t)?;
    Ok(if refusal == 0 { code } else { refusal })
}

/// What to skip after a failure while bringing resources up. All other resources and devices continue.
#[derive(Default)]
struct SkipList<'c> {
    minors: BTreeSet<u32>,
    resources: BTreeSet<&'c str>,
}

impl<'c> SkipList<'c> {
    fn has(&self, step: &CommandStep) -> bool {
        step.minor().is_some_and(|minor| self.minors.contains(&minor))
            || step.resource().is_some_and(|name| self.resources.contains(name))
    }

    /// Records what to skip after the step `failed`.
    ///
    /// If a disk cannot be attached, `adjust` still connects the resource, so that the device can use the peer's disk. `up` leaves the
    /// resource unconnected, so that the user can repeat the command.
    fn add(
        &mut self,
        failed: &CommandStep,
        context: &DrbdadmContext<'_>,
        selection: &[SelectedResource<'c>],
    ) {
        self.minors.extend(failed.minor());
        let minors = |selected: &SelectedResource<'c>| {
            selected.volumes.iter().map(|volume| volume.device.minor).collect::<Vec<_>>()
        };

        for selected in selection {
            if failed.resource() == Some(&selected.resource.name) {
                self.minors.extend(minors(selected));
                self.resources.insert(&selected.resource.name);
            } else if context.command.name == "up"
                && failed.minor().is_some_and(|minor| minors(selected).contains(&minor))
            {
                self.resources.insert(&selected.resource.name);
            }
        }
    }
}

/// Runs the steps. The first failure decides the exit code.
fn run_steps(
    context: &DrbdadmContext<'_>,
    selection: &[SelectedResource<'_>],
    steps: &[PlannedStep],
    t: &mut Terminal<'_>,
) -> Result<i32, ExitError> {
    let brings_up = matches!(context.command.name, "up" | "adjust" | "adjust-with-progress");
    let mut code = 0;
    let mut skipped = SkipList::default();
    let began = Instant::now();

    for PlannedStep { step, fallback } in steps {
        if skipped.has(step) {
            continue;
        }

        let mut result = context.step(step, began, t);
        if let Some(fallback) = fallback
            && (context.arguments.dry_run || result.as_ref().is_err_and(|failure| failure.disk_is_unattached))
        {
            result = context.step(fallback, began, t);
        }

        let exit_code = match result {
            Ok(()) => continue,
            Err(failure) if failure.from_daemon => {
                let ExitError { code: exit_code, message } = failure.exit_error;
                let args = step.args().join(" ");
                t.print_stderr(&format!(
                    "{message}\nCommand 'drbdsetup {args}' terminated with exit code {exit_code}\n"
                ));

                if !brings_up && !step.is_independent_step() {
                    return Ok(exit_code);
                }

                exit_code
            }
            Err(failure)
                if matches!(step, CommandStep::Missing(_))
                    || brings_up && matches!(step, CommandStep::Meta(_)) =>
            {
                t.finish("drbdadm", Err(failure.exit_error))
            }
            Err(failure) => return Err(failure.exit_error),
        };

        if brings_up {
            skipped.add(step, context, selection);
        }

        code = if code == 0 { exit_code } else { code };
    }

    Ok(code)
}

/// The node's current state. With `-d`, an unreachable node is treated as empty.
fn query_node_state(context: &DrbdadmContext<'_>, t: &Terminal<'_>) -> Result<NodeState, ExitError> {
    let found = daemon_client::persisted_config(t)
        .and_then(|persisted| Ok(NodeState { persisted, running: daemon_client::view(t)? }));
    match found {
        Err(_) if context.arguments.dry_run => Ok(NodeState::default()),
        found => found.map_err(|e| RequestFailure::from(e).exit_error),
    }
}

impl DrbdadmContext<'_> {
    /// Returns the arguments to pass to drbdmeta. If the command attaches disks, the backend options are removed, because they are
    /// meant for the node. They still appear in the printed `apply-al` command line.
    pub(super) fn drbdmeta_args<'w>(&self, args: &'w [String]) -> &'w [String] {
        let attaches = matches!(self.command.name, "attach" | "up" | "adjust" | "adjust-with-progress");
        &args[..args.len().saturating_sub(if attaches { self.arguments.backend.len() } else { 0 })]
    }

    fn step(&self, step: &CommandStep, began: Instant, t: &mut Terminal<'_>) -> Result<(), RequestFailure> {
        let mut step = step.clone();
        let disks = self.resolve_disks(&mut step)?;

        self.perform(&step, began, t)?;
        self.record_disks(&step, &disks, t);
        Ok(())
    }

    fn perform(
        &self,
        step: &CommandStep,
        began: Instant,
        t: &mut Terminal<'_>,
    ) -> Result<(), RequestFailure> {
        let arguments = self.arguments;
        let args = step.args();
        let program = match step {
            CommandStep::Meta(_) => arguments.drbdmeta.as_deref().unwrap_or("drbdmeta"),
            CommandStep::Print(text) => {
                t.print(text);
                return Ok(());
            }
            CommandStep::Missing(message) => return Err(ExitError::from(message.as_str()).into()),
            _ => arguments.drbdsetup.as_deref().unwrap_or("drbdsetup"),
        };

        if arguments.dry_run || arguments.verbose {
            let args: Vec<String> = args.iter().map(|word| quoted_for_shell(word)).collect();
            t.print(&format!("{program} {}\n", args.join(" ")));
        }

        match step {
            _ if arguments.dry_run => Ok(()),
            // drbdsetup parses the options that select what is shown.
            CommandStep::Node(_, request)
                if matches!(**request, ReplicatorRequest::Status { .. }) && !arguments.backend.is_empty() =>
            {
                match crate::drbdsetup::run(&[&["drbdsetup".to_owned()], args].concat(), t) {
                    0 => Ok(()),
                    code => Err(ExitError::already_reported(code).into()),
                }
            }
            CommandStep::Node(_, request) => {
                daemon_client::send_and_print(request, t)?;
                if let ReplicatorRequest::NewMinor { minor, .. } = &**request
                    && let Err(e) = config_files::record_device_config(
                        &t.root,
                        *minor,
                        arguments.configuration.as_deref(),
                    )
                {
                    t.print_stderr(&format!(
                        "drbdadm: handlers will not find the configuration of minor {minor}: {e}\n"
                    ));
                }

                self.update_disk_record(request, t)
            }
            CommandStep::Wait(_, wait) if self.command.name == "wait-con-int" => wait.run_at_boot(began, t),
            CommandStep::Wait(_, wait) => wait.run(t),
            CommandStep::RecordSize(_, minor) => daemon_client::record_device_size(*minor, t),
            _ => match meta::run(arguments.drbdmeta.as_deref(), self.drbdmeta_args(args), t)? {
                0 => Ok(()),
                code => Err(ExitError::already_reported(code).into()),
            },
        }
    }
}
