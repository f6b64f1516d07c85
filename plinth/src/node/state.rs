//! Serves the replicated state ([`ha_engine::state`]) to commands, and reports its problems.

use std::sync::Arc;
use std::time::{Duration, Instant};

use ha_api::state::{
    AcceptLoss, AcceptState, ApplyConfig, ApplyRequest, AuditQuery, CheckClientKeys, CommitState,
    ConfigChange, ConfigFile, ExportConfig, PeekState, ReadAudit, ReadState, StateView, SynchronizeFiles,
};
use ha_engine::state::{
    AuditEntry, AuditRecord, CommitError, Consent, NotCurrent, StateHandle, Transaction, export,
};
use runtime::control::{ControlRequest, Done, Failure, Operation};
use serde_json::Value;

use super::context::NodeContext;
use super::mirrored_files;
use super::running::client_keys::ClientKeys;
use super::running::settings;
use super::running::state::handle;
use super::status::{DaemonStatus, Problems};
use super::subsystem::Subsystem;

/// How long a read waits for this node to become current, for example after a start.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_POLL_INTERVAL: Duration = Duration::from_millis(50);
const AUDIT_REPLY_MAX: usize = 1000;
const AUDITED_CHANGES_MAX: usize = 200;

/// The subsystem of the replicated state.
pub struct ReplicatedState;

fn read(state: &StateHandle, sections: &[String], timeout: Duration) -> StateView {
    let not_current = state.wait_for_admission(timeout).err();
    StateView { state: state.read().only(sections), is_active: state.is_active(), not_current }
}

fn audit(state: &StateHandle, query: AuditQuery) -> Vec<AuditEntry> {
    let state = state.read();
    let records = state.audit().rev().filter(|entry| query.before.is_none_or(|before| entry.number < before));
    records.take(query.limit.min(AUDIT_REPLY_MAX)).cloned().collect()
}

/// Returns whether there was anything to accept.
fn accept(state: &StateHandle) -> Result<bool, Failure> {
    let busy = |cause: &dyn std::fmt::Display| {
        Failure::new(Failure::BUSY, format!("cannot accept the configuration: {cause}"))
    };
    match state.wait_for_admission(READ_TIMEOUT) {
        Ok(()) if state.is_active() => return Ok(false),
        Ok(()) | Err(NotCurrent::MayBeStale(_)) => state.accept(Consent::Activate),
        Err(cause) => return Err(busy(&cause)),
    }

    let start = Instant::now();
    while !(state.is_active() && state.admission().is_ok()) {
        if start.elapsed() > ACCEPT_TIMEOUT {
            state.accept(Consent::None);
            return Err(state
                .admission()
                .map_or_else(|cause| busy(&cause), |()| busy(&"a member runs release 0.4; upgrade it")));
        }
        std::thread::sleep(ACCEPT_POLL_INTERVAL);
    }

    tracing::warn!("an operator has accepted a configuration that may be stale");
    Ok(true)
}

fn export_config(context: &NodeContext) -> Result<(ConfigFile, Option<NotCurrent>), Failure> {
    let state = handle(context);
    let not_current = state.wait_for_admission(READ_TIMEOUT).err();
    if !state.is_active() {
        return Err(Failure::new(
            Failure::BUSY,
            not_current.map_or(CommitError::NodesTooOld, CommitError::NotCurrent),
        ));
    }

    // A node that is cut off can still export what it has.
    if not_current.is_none() {
        mirrored_files::synchronize(context)?;
    }
    Ok((export::export(&state.read(), &state.sections()), not_current))
}

/// Names the changed entries, but not so many that they displace the rest of the log.
fn audit_records(changes: &[ConfigChange]) -> impl Iterator<Item = AuditRecord> {
    let (listed, omitted) = changes.split_at(changes.len().min(AUDITED_CHANGES_MAX));
    let listed = listed.iter().map(|change| format!("{} {}", change.kind.verb(), change.key));
    let rest = (!omitted.is_empty()).then(|| format!("and {} more", omitted.len()));

    listed.chain(rest).map(|text| AuditRecord {
        time: tool::time::now(),
        actor: "root".into(),
        action: format!("plinth config apply: {text}"),
        ..AuditRecord::default()
    })
}

fn apply_config(context: &NodeContext, request: &ApplyRequest) -> Result<Vec<ConfigChange>, Failure> {
    mirrored_files::synchronize(context)?;
    let state = handle(context);
    let mut planned = Vec::new();

    let result = state.update::<CommitError>(|current| {
        let (transaction, changes) = export::plan_apply(current, &state.sections(), &request.file)?;
        planned = changes;

        Ok(match request.is_dry_run || planned.is_empty() {
            true => Transaction::default(),
            false => audit_records(&planned).fold(transaction, Transaction::audit),
        })
    });

    let kind = if matches!(result, Err(CommitError::Invalid(_))) { Failure::INVALID } else { Failure::BUSY };
    result.map(|_| planned).map_err(|error| Failure::new(kind, error))
}

impl Subsystem for ReplicatedState {
    fn name(&self) -> &'static str {
        "state"
    }

    /// Opens the state before any subsystem starts.
    fn prepare(&self, context: &Arc<NodeContext>) {
        let state = handle(context);
        mirrored_files::RULES
            .into_iter()
            .chain([settings::RULES])
            .for_each(|rules| state.register_section(rules));
    }

    fn start(&self, context: &Arc<NodeContext>) -> anyhow::Result<()> {
        Ok(mirrored_files::start(context)?)
    }

    /// Shares edits immediately, so that the other nodes have them when `plinth reload` returns.
    fn read_files(&self, context: &NodeContext) -> anyhow::Result<()> {
        Ok(mirrored_files::share_edits(context)?)
    }

    fn is_running(&self, _: &NodeContext) -> bool {
        true
    }

    fn operations(&self) -> &'static [&'static str] {
        &["state."]
    }

    fn serve_request(
        &self,
        context: &Arc<NodeContext>,
        request: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        let state = handle(context);
        match request.op {
            ReadState::NAME => {
                request.serve::<ReadState>(|sections, _| Ok(read(&state, &sections, READ_TIMEOUT)))
            }
            PeekState::NAME => {
                request.serve::<PeekState>(|sections, _| Ok(read(&state, &sections, Duration::ZERO)))
            }
            ReadAudit::NAME => request.serve::<ReadAudit>(|query, _| Ok(audit(&state, query))),
            CommitState::NAME => request.serve::<CommitState>(|transaction, _| Ok(state.commit(transaction))),
            AcceptState::NAME => request.serve::<AcceptState>(|(), _| accept(&state)),
            AcceptLoss::NAME => request.serve::<AcceptLoss>(|(), _| {
                state.accept(Consent::Stale);
                Ok(Done {})
            }),
            SynchronizeFiles::NAME => request
                .serve::<SynchronizeFiles>(|(), _| mirrored_files::synchronize(context).map(|()| Done {})),
            CheckClientKeys::NAME => request.serve::<CheckClientKeys>(|(), _| {
                let client_keys = context.state::<ClientKeys>();
                client_keys.read_own_cluster(&context.root);
                Ok(client_keys.admission())
            }),
            ExportConfig::NAME => request.serve::<ExportConfig>(|(), _| export_config(context)),
            ApplyConfig::NAME => request.serve::<ApplyConfig>(|body, _| apply_config(context, &body)),
            _ => Err(request.unknown()),
        }
    }

    fn status(&self, context: &NodeContext, _: &mut DaemonStatus, problems: &mut Problems) {
        problems.failures.extend(handle(context).problems());
        problems.missing.extend(mirrored_files::problems(context));
    }

    /// Does nothing. The state runs until the cluster subsystem stops and notifies it.
    fn stop(&self, _: &NodeContext, _: Duration) {}
}
