//! The copy of the state that a command edits, and everything else that takes effect only if the command succeeds.

use std::collections::BTreeMap;
use std::path::PathBuf;

use base::Root;
use import::saveconfig::{PortalGroup, flag};
use target_cli::owned::OwnedTargets;

use crate::disks::NewFile;
use crate::error::{Error, Result};
use crate::setting_tables::Preference;
use crate::state::State;
use crate::tree::Location;

pub struct Draft {
    pub root: Root,
    pub variables: BTreeMap<String, String>,
    pub state: State,
    /// The lines to print.
    pub output: Vec<String>,
    /// The backing file that the command has created.
    pub new_file: Option<NewFile>,
    /// The directory that the shell changes to.
    pub new_directory: Option<String>,
    /// Whether to update the daemon even if the configuration is unchanged.
    pub forces_update: bool,
    pub is_exiting: bool,
}

impl Draft {
    pub fn new(root: Root, variables: BTreeMap<String, String>, state: State) -> Draft {
        Draft {
            root,
            variables,
            state,
            output: Vec::new(),
            new_file: None,
            new_directory: None,
            forces_update: false,
            is_exiting: false,
        }
    }

    pub fn say(&mut self, line: impl Into<String>) {
        self.output.push(line.into());
    }

    pub fn prefers(&self, preference: Preference) -> bool {
        flag(self.state.preferences.get(preference.name)).unwrap_or(preference.default)
    }

    /// The portal group that `at` is part of.
    pub fn group(&mut self, at: &Location) -> Result<&mut PortalGroup> {
        Ok(&mut self.state.config.targets[at.target()?].tpgs[0])
    }

    pub fn daemon(&self) -> OwnedTargets<'_> {
        OwnedTargets::new(&self.root, &self.variables, &self.state.ownership)
    }

    /// Enters the new directory `name` below `parent`, if the preferences ask for that.
    pub fn enter_created(&mut self, parent: &Location, name: &str) {
        if self.prefers(Preference::CD_AFTER_CREATE) {
            let path = format!("{}/{name}", parent.path);

            self.say(format!("Entering new node {path}"));
            self.new_directory = Some(path);
        }
    }

    /// Makes a file name from a command line absolute.
    pub fn file_path(&self, typed: &str) -> Result<PathBuf> {
        let path = match typed.strip_prefix("~/").zip(self.variables.get("HOME")) {
            Some((rest, home)) => PathBuf::from(home).join(rest),
            None => PathBuf::from(typed),
        };

        std::path::absolute(&path).map_err(|error| Error::io("find", &path, error))
    }
}
