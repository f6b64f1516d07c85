//! The replicated state, for commands: its control operations, and functions that send them. All operations need root.

mod files;

use std::collections::BTreeMap;
use std::time::Duration;

use base::Root;
pub use files::{FilesError, StateFiles};
pub use ha_state::{
    AuditEntry, AuditRecord, CommitError, Condition, Entry, Key, NotCurrent, State, Transaction, Version,
};
use runtime::control::{self, CallError, ControlClient, Done};
use serde::{Deserialize, Serialize};

/// How long a commit waits for the node to become current, and for the members' confirmations.
pub const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of a control request, which outlasts the daemon's own.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(40);

control::operations! {
    /// Returns the named sections.
    ReadState = "state.read": Vec<String> => StateView;
    /// Like [`ReadState`], but does not wait for the node to become current.
    PeekState = "state.peek": Vec<String> => StateView;
    /// Returns records of the audit log, newest first.
    ReadAudit = "state.audit": AuditQuery => Vec<AuditEntry>;
    /// Commits a transaction.
    CommitState = "state.commit": Transaction => Result<Version, CommitError>;
    /// Continues with the best state that the members have, even if an absent node may have a newer one. The reply is false if
    /// this node was current already.
    AcceptState = "state.accept": () => bool;
    /// Declares the nodes lost that may have a newer state. It takes effect once there is quorum, and the reply does not wait.
    AcceptLoss = "state.accept-loss": () => Done;
    /// Commits pending edits of the files that mirror a section.
    SynchronizeFiles = "state.synchronize": () => Done;
    /// Checks that this node has not missed the revocation of a client cluster's key.
    CheckClientKeys = "state.check-client-keys": () => Result<(), NotCurrent>;
    /// Returns all sections that belong in an export, and why they may be outdated.
    ExportConfig = "state.export": () => (ConfigFile, Option<NotCurrent>);
    /// Applies an export in one transaction.
    ApplyConfig = "state.apply": ApplyRequest => Vec<ConfigChange>;
}

/// Sections of the state as one node has them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StateView {
    /// The requested sections.
    pub state: State,
    /// False while a node of release 0.4 may be in the cluster.
    pub is_active: bool,
    /// Why the sections may be outdated.
    pub not_current: Option<NotCurrent>,
}

/// The content of the file of `plinth config export`. It contains secrets.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConfigFile {
    /// The version of the file's format.
    pub version: u32,
    /// Each section's values by name.
    pub sections: BTreeMap<String, BTreeMap<String, serde_json::Value>>,
}

impl ConfigFile {
    /// The version that this release reads and writes.
    pub const VERSION: u32 = 1;
}

/// The arguments of [`ApplyConfig`].
#[derive(Clone, Serialize, Deserialize)]
pub struct ApplyRequest {
    /// The sections to replace.
    pub file: ConfigFile,
    /// Whether to report the changes without making them.
    pub is_dry_run: bool,
}

/// What happens to an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ChangeKind {
    /// It is created.
    Add,
    /// It gets another value.
    Change,
    /// It is deleted.
    Delete,
}

impl ChangeKind {
    /// `add`, `change` or `delete`.
    pub fn verb(self) -> &'static str {
        match self {
            ChangeKind::Add => "add",
            ChangeKind::Change => "change",
            ChangeKind::Delete => "delete",
        }
    }
}

/// A change that an export causes. It has no values, because they may be secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigChange {
    /// What happens.
    pub kind: ChangeKind,
    /// The entry.
    #[serde(flatten)]
    pub key: Key,
}

impl ConfigChange {
    /// The entry's section and name, and whether it is deleted.
    pub fn summary(&self) -> (&str, &str, bool) {
        (&self.key.section, &self.key.name, self.kind == ChangeKind::Delete)
    }
}

/// Selects records of the audit log.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct AuditQuery {
    /// Selects only records with a lower number.
    pub before: Option<u64>,
    /// The maximum number of records. The daemon returns at most 1,000.
    pub limit: usize,
}

/// Why a command cannot read or change the state.
#[derive(Debug, thiserror::Error)]
pub enum StateRequestError {
    /// The daemon is unreachable.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The daemon is stopped, and its files are unreadable.
    #[error(transparent)]
    Files(#[from] FilesError),
    /// The transaction failed.
    #[error(transparent)]
    Commit(#[from] CommitError),
}

/// Returns `None` if the daemon is stopped.
fn connect(root: &Root) -> Result<Option<ControlClient>, CallError> {
    match ControlClient::connect(root) {
        Err(CallError::NoDaemon { source, .. }) if source.kind() != std::io::ErrorKind::PermissionDenied => {
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Commits pending edits of the files that mirror a section. If the daemon is stopped, it does so when it starts.
pub fn synchronize_files(root: &Root) -> Result<(), CallError> {
    connect(root)?
        .map_or(Ok(()), |mut client| client.request::<SynchronizeFiles>(&(), REQUEST_TIMEOUT).map(drop))
}

/// Reads sections. If the daemon is stopped, this reads its files.
pub fn read(root: &Root, sections: &[&str]) -> Result<StateView, StateRequestError> {
    let sections: Vec<String> = sections.iter().map(|&section| section.to_owned()).collect();
    if let Some(mut client) = connect(root)? {
        return Ok(client.request::<ReadState>(&sections, REQUEST_TIMEOUT)?);
    }

    let (state, is_active) = StateFiles::peek(root)?;
    let not_current = crate::local::is_configured(root).then_some(NotCurrent::NoQuorum);
    Ok(StateView { state: state.only(&sections), is_active, not_current })
}

/// Commits a transaction. If the daemon of a host without a cluster is stopped, this changes its files.
pub fn commit(root: &Root, transaction: &Transaction) -> Result<Version, StateRequestError> {
    if !crate::local::is_configured(root) && connect(root)?.is_none() {
        return Ok(StateFiles::open(root)?.commit(transaction)?.version());
    }
    Ok(ControlClient::connect(root)?.request::<CommitState>(transaction, REQUEST_TIMEOUT)??)
}
