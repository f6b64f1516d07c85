//! What an import would do and has to say.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::PathBuf;

use serde::Serialize;

use crate::input::{self, Kind};

/// Notes of one level that are told.
const NOTES_MAX: usize = 2000;

/// In the order in which they are told.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Level {
    Carried,
    Changed,
    Lost,
    ToDo,
    /// Nothing is written.
    Error,
}

/// A file that is to be another one.
pub struct File {
    pub path: PathBuf,
    pub text: String,
    /// What is there now.
    pub before: Option<Vec<u8>>,
    pub is_written: bool,
    /// Where that went.
    pub kept: Option<PathBuf>,
}

#[derive(Default)]
pub struct Plan {
    pub read: Vec<(String, Kind)>,
    /// Without secrets, and each on one line.
    pub notes: Vec<(Level, String)>,
    /// In the order in which they are written.
    pub files: Vec<File>,
    told: BTreeSet<(Level, String)>,
    counts: [usize; 5],
    starts: Vec<&'static str>,
}

impl Plan {
    pub fn note(&mut self, level: Level, text: &str) {
        let count = &mut self.counts[level as usize];
        let text = match *count {
            0..NOTES_MAX => base::text::shown(&tool::secret::hidden(text)).into_owned(),
            _ => "there is more, which is not told".into(),
        };
        if self.told.insert((level, text.clone())) {
            *count += 1;
            self.notes.push((level, text));
        }
    }

    pub fn carried(&mut self, text: impl AsRef<str>) {
        self.note(Level::Carried, text.as_ref());
    }

    pub fn changed(&mut self, text: impl AsRef<str>) {
        self.note(Level::Changed, text.as_ref());
    }

    pub fn lost(&mut self, text: impl AsRef<str>) {
        self.note(Level::Lost, text.as_ref());
    }

    pub fn ask_of_admin(&mut self, text: impl AsRef<str>) {
        self.note(Level::ToDo, text.as_ref());
    }

    /// Something to do once all that is old has been stopped.
    pub fn at_last(&mut self, text: &'static str) {
        self.starts.push(text);
    }

    pub fn error(&mut self, text: impl AsRef<str>) {
        self.note(Level::Error, text.as_ref());
    }

    /// One note for all `names` that have no effect, where there are any.
    pub fn idle<T: AsRef<str>>(&mut self, what: &str, names: impl IntoIterator<Item = T>) {
        let names: BTreeSet<String> = names.into_iter().map(|name| name.as_ref().to_owned()).collect();
        if !names.is_empty() {
            self.changed(format!("{what}: {}", Vec::from_iter(names).join(", ")));
        }
    }

    pub fn has(&self, level: Level) -> bool {
        self.counts[level as usize] > 0
    }

    /// `path` is to have `text`, unless it has.
    pub fn write(&mut self, path: PathBuf, text: String) {
        let before = match input::bytes(&path) {
            Ok(bytes) => Some(bytes),
            Err(e) if e.kind() == ErrorKind::NotFound => None,
            Err(e) => return self.error(format!("{}: {e}", path.display())),
        };
        if before.as_deref().is_some_and(|before| input::decoded(before) == text) {
            return;
        }
        if text.contains(char::REPLACEMENT_CHARACTER) {
            return self.error(format!(
                "{} would get letters that were no UTF-8: save the files as UTF-8",
                path.display()
            ));
        }
        self.files.push(File { path, text, before, is_written: false, kept: None });
    }

    /// A plan with an error is its errors alone: nothing else of it would come true.
    pub fn conclude(&mut self) {
        std::mem::take(&mut self.starts).into_iter().for_each(|text| self.ask_of_admin(text));
        if self.has(Level::Error) {
            self.notes.retain(|(level, _)| *level == Level::Error);
            self.files.clear();
        }
    }
}
