//! The files that are the same on all nodes because they mirror the replicated state: client clusters' keys and alert destinations.
//!
//! Alerts use their file even if this node is not current, because a node must report that it has no quorum. The keys are checked
//! with [`ClientKeys::admission`].

use std::io::{self, ErrorKind};
use std::sync::{Arc, OnceLock, Weak};

use base::Root;
use ha_api::local::key_file::KeyFile;
use ha_api::local::served_keys::{CLUSTERS_MAX, KEYS_DIR};
use ha_cluster::witness::channel::NAME_BYTES_MAX;
use ha_engine::state::mirror::{FileEntries, Mirror, MirroredFiles};
use ha_engine::state::{ConsumerError, SectionRules, State};
use pool_cli::diagnostics::shared_destinations;
use runtime::control::Failure;
use runtime::state;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::context::NodeContext;
use super::running::client_keys::ClientKeys;
use super::running::state::handle;
use super::subsystem::Subsystem;
use super::witness::Witness;

const KEYS_SECTION: &str = "client-keys";
const KEY_VERSION: u32 = 1;

/// The rules of both sections.
pub const RULES: [SectionRules; 2] = [
    SectionRules { section: KEYS_SECTION, validate: validate_key },
    SectionRules {
        section: shared_destinations::SECTION,
        validate: |name, value, state| Ok(shared_destinations::validate(name, value, state)?),
    },
];

/// A key file, in hexadecimal.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SharedKey {
    version: u32,
    key: String,
}

fn key_bytes(value: &Value) -> Result<Vec<u8>, ConsumerError> {
    let shared = SharedKey::deserialize(value).ok().filter(|shared| shared.version == KEY_VERSION);
    let bytes = shared
        .and_then(|shared| base::hex::decode(&shared.key))
        .filter(|bytes| KeyFile::parse(bytes).is_some());
    Ok(bytes.ok_or_else(|| {
        format!("expected \"version\": {KEY_VERSION}, and a \"key\" of 64 hexadecimal digits")
    })?)
}

/// Excludes temporary files, and anything that is not a plain file name.
fn is_cluster_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && !name.starts_with('.')
        && !name.ends_with(".new")
        && !name.contains(|c: char| c == '/' || c.is_control())
}

fn validate_key(name: &str, value: &Value, state: &State) -> Result<(), ConsumerError> {
    if !is_cluster_name(name) {
        return Err(format!("expected a cluster's name of at most {NAME_BYTES_MAX} bytes").into());
    }
    if state.section(KEYS_SECTION).nth(CLUSTERS_MAX).is_some() {
        return Err(format!("too many keys; the limit is {CLUSTERS_MAX}").into());
    }
    key_bytes(value).map(drop)
}

struct KeyFiles(Root, Weak<NodeContext>);

impl MirroredFiles for KeyFiles {
    fn read(&self) -> Result<FileEntries, ConsumerError> {
        let files = match std::fs::read_dir(self.0.join(KEYS_DIR)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            files => files?.collect::<io::Result<_>>()?,
        };

        let entry = |file: std::fs::DirEntry| {
            let name = file.file_name().into_string().ok().filter(|name| is_cluster_name(name))?;
            let bytes = std::fs::read(file.path()).ok().filter(|bytes| KeyFile::parse(bytes).is_some());
            Some((
                name,
                bytes.map(|bytes| json!(SharedKey { version: KEY_VERSION, key: base::hex::encode(&bytes) })),
            ))
        };
        Ok(files.into_iter().filter_map(entry).collect())
    }

    fn write(&self, name: &str, value: Option<&Value>) -> Result<(), ConsumerError> {
        if !is_cluster_name(name) {
            return Err(format!("invalid cluster name {name:?}").into());
        }

        let dir = self.0.join(KEYS_DIR);
        match value.map(key_bytes).transpose()? {
            Some(bytes) => {
                state::make_dir(&dir).and_then(|()| state::write_durably(&dir.join(name), &bytes, 0o600))?;
            }
            None => {
                std::fs::remove_file(dir.join(name)).and_then(|()| std::fs::File::open(&dir)?.sync_all())?;
            }
        }

        self.reload();
        Ok(())
    }

    fn reload(&self) {
        // Another cluster's invalid key is not this change's failure. The status reports it.
        if let Some(Err(error)) = self.1.upgrade().map(|context| Witness.read_files(&context)) {
            tracing::warn!(%error, "the witness cannot serve every cluster");
        }
    }

    fn content(&self, value: &Value) -> Result<Vec<u8>, ConsumerError> {
        key_bytes(value)
    }
}

struct AlertsFile(Root);

impl MirroredFiles for AlertsFile {
    fn read(&self) -> Result<FileEntries, ConsumerError> {
        Ok(shared_destinations::read_file(&self.0)?
            .into_iter()
            .map(|(name, value)| (name, Some(value)))
            .collect())
    }

    fn write(&self, name: &str, value: Option<&Value>) -> Result<(), ConsumerError> {
        Ok(shared_destinations::write_file(&self.0, name, value)?)
    }

    fn content(&self, value: &Value) -> Result<Vec<u8>, ConsumerError> {
        Ok(format!("{}\n", shared_destinations::line(value)?).into_bytes())
    }
}

#[derive(Default)]
struct AlertsMirror(OnceLock<Mirror>);

/// Starts to synchronize the files, unless that has started.
pub fn start(context: &Arc<NodeContext>) -> io::Result<()> {
    let (keys, alerts) = (context.state::<ClientKeys>(), context.state::<AlertsMirror>());
    let (state, root) = (handle(context), &context.root);

    if keys.mirror.get().is_none() {
        let files = Box::new(KeyFiles(root.clone(), Arc::downgrade(context)));
        let mirror = Mirror::start(&state, root, (KEYS_SECTION, KEYS_DIR), files)?;
        keys.mirror.get_or_init(|| mirror);
    }

    if alerts.0.get().is_none() {
        let names = (shared_destinations::SECTION, "/etc/plinth/alerts");
        let mirror = Mirror::start(&state, root, names, Box::new(AlertsFile(root.clone())))?;
        alerts.0.get_or_init(|| mirror);
    }
    Ok(())
}

fn with_mirrors<T>(context: &NodeContext, work: impl FnOnce(Vec<&Mirror>) -> T) -> T {
    let (keys, alerts) = (context.state::<ClientKeys>(), context.state::<AlertsMirror>());
    work(keys.mirror.get().into_iter().chain(alerts.0.get()).collect())
}

fn failure(error: impl std::fmt::Display) -> Failure {
    Failure::new(Failure::BUSY, error)
}

/// Commits the files' edits. Fails if this node is not current.
pub fn synchronize(context: &NodeContext) -> Result<(), Failure> {
    with_mirrors(context, |all| all.into_iter().try_for_each(Mirror::synchronize)).map_err(failure)
}

/// Commits the files' edits if this node is current.
pub fn share_edits(context: &NodeContext) -> Result<(), Failure> {
    with_mirrors(context, |all| all.into_iter().try_for_each(Mirror::share_edits)).map_err(failure)
}

/// Runs `edit` on the current key files, and returns once all members have the result.
pub fn edit_keys<T>(context: &NodeContext, edit: impl FnOnce() -> Result<T, Failure>) -> Result<T, Failure> {
    let client_keys = context.state::<ClientKeys>();
    let keys = client_keys.mirror.get().ok_or_else(|| failure("the node daemon is still starting"))?;

    keys.synchronize().map_err(failure)?;
    let result = keys.edit(edit)?;
    keys.synchronize().map(|()| result).map_err(failure)
}

/// Describes what keeps the files from being the same on all nodes.
pub fn problems(context: &NodeContext) -> Vec<String> {
    with_mirrors(context, |all| all.into_iter().flat_map(Mirror::problems).collect())
}
