//! lvm.conf: what it says, and what counts where it says nothing.
//!
//! Every setting that lvm2 knows can be parsed. `support` says which are implemented, which are harmless to ignore, and which make
//! the commands that they would affect fail.

mod settings;
mod support;

use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use base::Root;
use clvm_metadata::text::{COMMENT, Entry, Item, Section, TextError, Value};
use settings::SECTIONS;
use support::{Support, support};

/// Where lvm.conf is, below the root.
pub const SYSTEM_DIR: &str = "/etc/lvm";
/// Bytes of a file of settings.
const BYTES_MAX: u64 = 4 << 20;

/// Why settings cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ConfError {
    /// The file system refused.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// It is no text of that format.
    #[error("{place}: {error}")]
    Text {
        /// The file, or `--config`.
        place: String,
        /// What is wrong.
        error: TextError,
    },
    /// It says something that cannot be.
    #[error("{name} cannot be {found}; {right}")]
    Value {
        /// Which setting.
        name: String,
        /// What it says.
        found: String,
        /// What would be right.
        right: String,
    },
}

/// See the module.
#[derive(Clone, Debug, Default)]
pub struct Conf {
    /// `section/name`; the last one of a name counts.
    values: Vec<(String, Item<'static>)>,
    /// Sections in the order in which they were found, also those without a setting.
    sections: Vec<String>,
    /// Of `LVM_SYSTEM_DIR`, or the usual one.
    dir: PathBuf,
    root: Root,
}

impl Conf {
    /// Reads the files of `dir` (`None`: `/etc/lvm`) below `root`, and then `over`: the texts of `--config`. Where there is no file,
    /// the defaults count.
    ///
    /// # Errors
    /// One of them cannot be read.
    pub fn read(root: &Root, dir: Option<&Path>, over: &[&str]) -> Result<Conf, ConfError> {
        let dir = below(root, dir.unwrap_or(Path::new(SYSTEM_DIR)));
        let mut conf = Conf { dir, root: root.clone(), ..Conf::default() };
        conf.add_file("lvm.conf")?;
        conf.add_file("lvmlocal.conf")?;
        // lvm.conf(5): each host tag may have its own file. It typically holds the host's `volume_list`.
        for tag in crate::lists::host_tags(&conf).iter().filter(|tag| !tag.contains('/')) {
            conf.add_file(&format!("lvm_{tag}.conf"))?;
        }
        over.iter().try_for_each(|text| conf.add("--config", text))?;
        Ok(conf)
    }

    /// Adds the settings of a file in the configuration directory, if it exists.
    fn add_file(&mut self, name: &str) -> Result<(), ConfError> {
        let path = self.dir.join(name);
        let io = |source| ConfError::Io { path: path.clone(), source };
        let mut text = Vec::new();
        match fs::File::open(&path) {
            Ok(file) => file.take(BYTES_MAX).read_to_end(&mut text).map_err(io)?,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(e) => return Err(io(e)),
        };
        // Comments may be in any encoding.
        self.add(&path.to_string_lossy(), &String::from_utf8_lossy(&text))
    }

    /// Takes the settings of a text; they count before those that were there.
    ///
    /// # Errors
    /// It is no text of that format.
    pub fn add(&mut self, place: &str, text: &str) -> Result<(), ConfError> {
        let section =
            Section::parse(text).map_err(|error| ConfError::Text { place: place.to_owned(), error })?;
        self.take("", section.into_owned());
        Ok(())
    }

    fn take(&mut self, prefix: &str, section: Section<'static>) {
        for Entry { key, item, .. } in section.entries {
            if key == COMMENT {
                continue;
            }
            let name = format!("{prefix}{key}");
            match item {
                Item::Section(inside) => {
                    self.note_section(&name);
                    self.take(&format!("{name}/"), inside);
                }
                item => {
                    if let Some((section, _)) = name.rsplit_once('/') {
                        self.note_section(section);
                    }
                    self.values.retain(|(other, _)| *other != name);
                    self.values.push((name, item));
                }
            }
        }
    }

    fn note_section(&mut self, name: &str) {
        if !self.sections.iter().any(|section| section == name) {
            self.sections.push(name.to_owned());
        }
    }

    /// Where these files are.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// What was set, by its whole name.
    pub fn set(&self) -> &[(String, Item<'static>)] {
        &self.values
    }

    /// Sections of the files, in their order.
    pub fn sections(&self) -> &[String] {
        &self.sections
    }

    /// What a setting is: as it was set, or by default.
    pub fn get(&self, name: &str) -> Option<Item<'static>> {
        let set = self.values.iter().find(|(other, _)| other == name).map(|(_, item)| item.clone());
        set.or_else(|| default(name))
    }

    /// All of its values.
    pub fn list(&self, name: &str) -> Vec<String> {
        match self.get(name) {
            Some(Item::List { values, .. }) => values.iter().map(shown).collect(),
            Some(Item::Value(value)) => vec![shown(&value)],
            _ => Vec::new(),
        }
    }

    /// Its value as text; empty where there is none.
    pub fn text(&self, name: &str) -> String {
        self.list(name).into_iter().next().unwrap_or_default()
    }

    /// Its value as a number.
    ///
    /// # Errors
    /// It is none.
    pub fn number(&self, name: &str) -> Result<i64, ConfError> {
        let text = self.text(name);
        text.parse().map_err(|_| ConfError::Value {
            name: name.to_owned(),
            found: format!("{text:?}"),
            right: "it is a whole number".to_owned(),
        })
    }

    /// Whether it is on: anything but 0, `n`, `no`, `off` and `false`.
    pub fn is_on(&self, name: &str) -> bool {
        !["", "0", "n", "no", "off", "false"].contains(&self.text(name).as_str())
    }

    /// A folder of the machine's that a setting names, below the root. Those of `/etc/lvm` follow `LVM_SYSTEM_DIR`.
    pub fn path(&self, name: &str) -> PathBuf {
        let text = self.text(name);
        let is_set = self.values.iter().any(|(other, _)| other == name);
        match Path::new(&text).strip_prefix(SYSTEM_DIR) {
            Ok(rest) if !is_set => self.dir.join(rest),
            _ => below(&self.root, Path::new(&text)),
        }
    }

    /// Settings that were made, are known, and change nothing here.
    pub fn idle(&self) -> Vec<&str> {
        let changed = self.changed().filter(|name| matches!(support(name), Some(Support::Harmless(_))));
        changed.collect()
    }

    /// Settings with a value that is not implemented: the name, the command modes that it would affect, and a hint.
    pub fn unsupported(&self) -> Vec<(&'static str, &'static [&'static str], &'static str)> {
        let changed =
            support::UNSUPPORTED.iter().filter(|(name, ..)| self.changed().any(|changed| changed == *name));
        changed.copied().collect()
    }

    /// The settings that differ from their default.
    fn changed(&self) -> impl Iterator<Item = &str> {
        let is_default =
            |name: &str| default(name).is_some() && Conf::default().list(name) == self.list(name);
        self.values.iter().map(|(name, _)| name.as_str()).filter(move |name| !is_default(name))
    }

    /// Settings that nobody knows.
    pub fn unknown(&self) -> Vec<&str> {
        self.values.iter().map(|(name, _)| name.as_str()).filter(|name| !is_known(name)).collect()
    }
}

/// Every setting with its default, which is empty where there is none, by section.
pub fn all() -> impl Iterator<Item = (&'static str, &'static [(&'static str, &'static str)])> {
    SECTIONS.iter().copied()
}

/// Whether lvm2 has such a setting. The names of tags, and what is below them, are anybody's.
pub fn is_known(name: &str) -> bool {
    let Some((section, key)) = name.split_once('/') else { return false };
    let is_free = section == "tags" || key.starts_with("cache_settings/");
    is_free || SECTIONS.iter().any(|(s, keys)| *s == section && keys.iter().any(|(k, _)| *k == key))
}

/// What counts where nothing was set.
pub fn default(name: &str) -> Option<Item<'static>> {
    let (section, key) = name.split_once('/')?;
    let (_, keys) = SECTIONS.iter().find(|(name, _)| *name == section)?;
    let (_, value) = keys.iter().find(|(name, value)| *name == key && !value.is_empty())?;
    let text = format!("{key}={value}");
    let parsed = Section::parse(&text).ok()?.into_owned();
    parsed.entries.into_iter().next().map(|entry| entry.item)
}

/// A value without quotes.
pub fn shown(value: &Value<'_>) -> String {
    match value {
        Value::Int(number) => number.to_string(),
        Value::Float(text) | Value::Text(text) => text.clone().into_owned(),
    }
}

/// `path` below the root, if it is not there already.
fn below(root: &Root, path: &Path) -> PathBuf {
    if path.starts_with(root.dir()) { path.to_owned() } else { root.join(path) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_set_last_counts_and_the_rest_is_as_usual() {
        let folder = world::Folder::new();
        let text = "devices {\n\t# one\n\tscan = [ \"/srv\", \"/dev\" ]\n}\nbackup/retain_min = 3\nlog { level = 7 }\n";
        folder.put("/etc/lvm/lvm.conf", text);
        folder.put("/etc/lvm/lvmlocal.conf", "local { system_id = \"node1\" }");
        let over = "backup { retain_min = 5 } global/zork = 1";
        let conf = Conf::read(folder.root(), None, &[over]).unwrap();
        assert_eq!(conf.list("devices/scan"), ["/srv", "/dev"]);
        assert_eq!(
            (conf.number("backup/retain_min").unwrap(), conf.text("local/system_id")),
            (5, "node1".into())
        );
        assert_eq!(conf.number("backup/retain_days").unwrap(), 30);
        assert!(conf.is_on("backup/backup") && !conf.is_on("devices/issue_discards"));
        assert_eq!(conf.path("backup/archive_dir"), folder.path("/etc/lvm/archive"));
        assert_eq!(conf.path("global/locking_dir"), folder.path("/run/lock/lvm"));
        assert_eq!((conf.idle(), conf.unknown()), (vec!["log/level"], vec!["global/zork"]));
        assert!(conf.number("devices/scan").is_err());
    }

    #[test]
    fn another_folder_has_its_backups_too() {
        let folder = world::Folder::new();
        let dir = folder.path("/elsewhere");
        folder.put("/elsewhere/lvm.conf", "backup { archive = 0 }");
        let conf = Conf::read(folder.root(), Some(&dir), &[]).unwrap();
        assert_eq!(conf.path("backup/backup_dir"), dir.join("backup"));
        assert!(!conf.is_on("backup/archive"));
        folder.put("/elsewhere/lvm.conf", "backup { archive = ");
        let wrong = Conf::read(folder.root(), Some(&dir), &[]).unwrap_err().to_string();
        assert!(wrong.contains("elsewhere/lvm.conf: line 1:"), "{wrong}");
    }

    #[test]
    fn host_tags_select_further_files() {
        let folder = world::Folder::new();
        folder.put("/etc/lvm/lvm.conf", "tags { web { } }");
        folder.put("/etc/lvm/lvm_web.conf", "activation { volume_list = [ \"root\" ] }");
        folder.put("/etc/lvm/lvm_db.conf", "activation { volume_list = [ \"db\" ] }");
        assert_eq!(Conf::read(folder.root(), None, &[]).unwrap().list("activation/volume_list"), ["root"]);
    }

    #[test]
    fn every_default_can_be_read() {
        for (section, keys) in all() {
            for (key, value) in keys {
                let name = format!("{section}/{key}");
                assert_eq!(default(&name).is_some(), !value.is_empty(), "{name}");
            }
        }
    }
}
