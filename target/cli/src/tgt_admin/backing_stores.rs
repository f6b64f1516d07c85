//! Checks whether files and devices can back the LUNs that a plan creates.

use std::collections::{BTreeMap, BTreeSet};

use linux::users::OpenFiles;
use runtime::own_devices;
use target_config::SavedTarget;
use target_config::config::StoreConf;

use super::create_target::ForcedPaths;
use super::daemon_state::{ApplyMode, DaemonState};
use super::devices;

/// What is known about backing stores during planning.
pub(super) struct BackingStoreChecker<'a> {
    current: &'a DaemonState,
    force: bool,
    /// Paths that the daemon uses now but will release.
    released_paths: BTreeSet<String>,
    /// For each path, the location of the LUN that uses it.
    used_paths: BTreeMap<String, String>,
    /// The files that processes have open. Scanned when the first LUN is to be created.
    users: Option<OpenFiles>,
    /// Paths that are in use but are opened anyway.
    pub forced: ForcedPaths,
}

impl<'a> BackingStoreChecker<'a> {
    pub fn new(current: &'a DaemonState, force: bool, forced: &ForcedPaths) -> Self {
        let forced = forced.clone();
        BackingStoreChecker {
            current,
            force,
            released_paths: BTreeSet::new(),
            used_paths: BTreeMap::new(),
            users: None,
            forced,
        }
    }

    /// Records that the daemon will release this target's backing stores.
    pub fn mark_releasing(&mut self, target: &SavedTarget) {
        self.released_paths.extend(target.luns.iter().filter_map(|l| l.0.path.clone()));
    }

    /// Why the LUN cannot be created. `None` if it can.
    pub fn problem(&mut self, store: &StoreConf) -> Option<String> {
        if !store.is_file() {
            let is_null = store.bs_type.as_ref().is_some_and(|v| v.text == "null");
            let wants_creation = store.create.is_some() && !is_null && !store.path.is_empty();
            return wants_creation.then(|| {
                format!("{}: `create` only applies to files, but {} is not a file", store.at, store.path)
            });
        }

        // The daemon runs this code too. It refuses the path when it opens the LUN.
        if own_devices::check(store.current_path()).is_err() {
            return None;
        }

        let will_be_created = store.create.is_some() && !std::path::Path::new(&store.path).exists();
        if let Some(reason) = devices::unusable_reason(store.current_path()).filter(|_| !will_be_created) {
            return Some(format!("{}: {reason}", store.at));
        }
        if store.allow_in_use || self.forced.contains(&store.path) {
            return None;
        }

        let other =
            self.used_paths.insert(store.current_path().to_owned(), format!("the LUN at {}", store.at));
        let user = other.or_else(|| self.external_user(store.current_path()))?;

        if self.force {
            self.forced.insert(store.path.clone());
            return None;
        }

        Some(format!(
            "{}: {} is used by {user}. Set 'allow-in-use yes' or pass --force to use it anyway, which can corrupt its data.",
            store.at, store.path
        ))
    }

    /// Describes who else uses the backing store. Plinth's daemon is excluded, because it checks for conflicts between its own LUNs.
    fn external_user(&mut self, path: &str) -> Option<String> {
        let daemon_checks_usage = self.current.apply_mode == ApplyMode::Batch;
        if self.released_paths.contains(path) {
            return None;
        }
        if !daemon_checks_usage && devices::is_used_by_system(path) {
            return Some("the system (mounted, used by swap?)".to_owned());
        }

        let daemon = self.current.pid;
        let users = self.users.get_or_insert_with(|| {
            let except: Vec<u32> = daemon.into_iter().chain([std::process::id()]).collect();
            OpenFiles::scan(&except)
        });

        users.of(path)
    }
}
