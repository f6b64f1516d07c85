//! Reads lvm.conf, and supplies the defaults of settings that it omits.
//!
//! Every setting that lvm2 knows can be parsed. The `support` module classifies each one as implemented, safe to ignore, or
//! unsupported. A command fails if an unsupported setting would affect it.

mod profile;
mod settings;
mod support;

use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use base::Root;
use clvm_formats::metadata::text::{COMMENT, Entry, Item, Section, TextError, Value};
pub use profile::{ProfileError, ProfileKind};

use self::settings::SECTIONS;
use self::support::{SettingSupport, support};

/// The directory of lvm.conf, relative to the root.
pub const SYSTEM_DIR: &str = "/etc/lvm";
/// The maximum size of a configuration file.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Why settings cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ConfError {
    /// The file cannot be read.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The syntax is invalid.
    #[error("{origin}: {error}")]
    Text {
        /// The file, or `--config`.
        origin: String,
        /// The syntax error.
        error: TextError,
    },
    /// A setting has an invalid value.
    #[error("invalid value {actual} for {name}: {expected}")]
    Value {
        /// The setting's name.
        name: String,
        /// The value.
        actual: String,
        /// What was expected.
        expected: String,
    },
}

/// The settings from lvm.conf, its companion files and `--config`.
#[derive(Clone, Debug, Default)]
pub struct LvmConf {
    /// The settings, by `section/name`. A later setting overrides an earlier one.
    values: Vec<(String, Item<'static>)>,
    /// The sections in the order in which they were found, including empty ones.
    sections: Vec<String>,
    /// The settings from `--config`, which no profile overrides.
    overridden: Vec<String>,
    /// The configuration directory: `LVM_SYSTEM_DIR`, or the default.
    dir: PathBuf,
    root: Root,
}

impl LvmConf {
    /// Reads the files in `dir` (by default `/etc/lvm`) under `root`, and then applies `overrides`, the arguments of `--config`.
    /// Missing files leave the defaults in effect.
    ///
    /// # Errors
    /// A file or argument cannot be read or parsed.
    pub fn read(root: &Root, dir: Option<&Path>, overrides: &[&str]) -> Result<LvmConf, ConfError> {
        let dir = under_root(root, dir.unwrap_or(Path::new(SYSTEM_DIR)));
        let mut conf = LvmConf { dir, root: root.clone(), ..LvmConf::default() };
        conf.add_file("lvm.conf")?;
        conf.add_file("lvmlocal.conf")?;

        // lvm.conf(5): each host tag may have its own file. It typically holds the host's `volume_list`.
        for tag in conf.host_tags().iter().filter(|tag| !tag.contains('/')) {
            conf.add_file(&format!("lvm_{tag}.conf"))?;
        }

        let mut command_line = LvmConf::default();
        for text in overrides {
            conf.add("--config", text)?;
            command_line.add("--config", text)?;
        }

        conf.overridden = command_line.values.into_iter().map(|(name, _)| name).collect();
        Ok(conf)
    }

    /// Adds the settings of a file in the configuration directory, if it exists.
    fn add_file(&mut self, name: &str) -> Result<(), ConfError> {
        let path = self.dir.join(name);
        let io = |source| ConfError::Io { path: path.clone(), source };
        let mut text = Vec::new();

        match fs::File::open(&path) {
            Ok(file) => file.take(FILE_BYTES_MAX).read_to_end(&mut text).map_err(io)?,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(e) => return Err(io(e)),
        };

        // Comments may be in any encoding.
        let decoded = base::text::decode(&text).with_lf_line_ends();
        let mut settings = decoded.text.lines().map(|line| line.split('#').next().unwrap_or(line));
        if let Some(index) = settings.position(|setting| decoded.has_invalid_bytes_in(setting)) {
            return Err(io(io::Error::other(format!("line {}: {}", index + 1, base::text::INVALID_LINE))));
        }

        self.add(&path.to_string_lossy(), &decoded.text)
    }

    /// Adds the settings in a text, overriding the existing ones.
    ///
    /// # Errors
    /// The syntax is invalid.
    pub fn add(&mut self, origin: &str, text: &str) -> Result<(), ConfError> {
        let section =
            Section::parse(text).map_err(|error| ConfError::Text { origin: origin.to_owned(), error })?;
        self.merge_section("", section.into_owned());
        Ok(())
    }

    fn merge_section(&mut self, prefix: &str, section: Section<'static>) {
        for Entry { key, item, .. } in section.entries {
            if key == COMMENT {
                continue;
            }

            let name = format!("{prefix}{key}");
            match item {
                Item::Section(subsection) => {
                    self.add_section(&name);
                    self.merge_section(&format!("{name}/"), subsection);
                }
                item => {
                    if let Some((section, _)) = name.rsplit_once('/') {
                        self.add_section(section);
                    }

                    self.values.retain(|(other, _)| *other != name);
                    self.values.push((name, item));
                }
            }
        }
    }

    fn add_section(&mut self, name: &str) {
        if !self.sections.iter().any(|section| section == name) {
            self.sections.push(name.to_owned());
        }
    }

    /// Returns the configuration directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the explicit settings, by full name.
    pub fn set(&self) -> &[(String, Item<'static>)] {
        &self.values
    }

    /// Returns the sections of the files, in order.
    pub fn sections(&self) -> &[String] {
        &self.sections
    }

    /// Returns a setting's configured value, or its default if it is not configured.
    pub fn get(&self, name: &str) -> Option<Item<'static>> {
        let set = self.values.iter().find(|(other, _)| other == name).map(|(_, item)| item.clone());
        set.or_else(|| default(name))
    }

    /// Returns all values of a setting.
    pub fn list(&self, name: &str) -> Vec<String> {
        match self.get(name) {
            Some(Item::List { values, .. }) => values.iter().map(format_unquoted).collect(),
            Some(Item::Value(value)) => vec![format_unquoted(&value)],
            _ => Vec::new(),
        }
    }

    /// Returns a setting as text, or an empty string if it has no value.
    pub fn text(&self, name: &str) -> String {
        self.list(name).into_iter().next().unwrap_or_default()
    }

    /// Returns a setting as a number.
    ///
    /// # Errors
    /// The value is not an integer.
    pub fn number(&self, name: &str) -> Result<i64, ConfError> {
        let text = self.text(name);
        text.parse().map_err(|_| ConfError::Value {
            name: name.to_owned(),
            actual: format!("{text:?}"),
            expected: "expected an integer".to_owned(),
        })
    }

    /// Whether a setting is enabled, which is any value except 0, `n`, `no`, `off` and `false`.
    pub fn is_on(&self, name: &str) -> bool {
        !["", "0", "n", "no", "off", "false"].contains(&self.text(name).as_str())
    }

    /// Returns the path that a setting names, under the root. Default paths in `/etc/lvm` follow `LVM_SYSTEM_DIR`.
    pub fn path(&self, name: &str) -> PathBuf {
        let text = self.text(name);
        let is_set = self.values.iter().any(|(other, _)| other == name);

        match Path::new(&text).strip_prefix(SYSTEM_DIR) {
            Ok(rest) if !is_set => self.dir.join(rest),
            _ => under_root(&self.root, Path::new(&text)),
        }
    }

    /// Whether `--config` sets this setting.
    pub fn is_overridden(&self, name: &str) -> bool {
        self.overridden.iter().any(|other| other == name)
    }

    /// Returns the known settings that were changed but have no effect in Plinth.
    pub fn ineffective_settings(&self) -> Vec<&str> {
        let changed = self.changed().filter(|name| matches!(support(name), Some(SettingSupport::Ignored(_))));
        changed.collect()
    }

    /// Returns the settings whose configured value is not implemented. Each entry has the setting's name, the command modes that it
    /// would affect, and a hint.
    pub fn unsupported(&self) -> Vec<(&'static str, &'static [&'static str], &'static str)> {
        let changed =
            support::UNSUPPORTED.iter().filter(|(name, ..)| self.changed().any(|changed| changed == *name));
        changed.copied().collect()
    }

    /// The settings that differ from their default.
    fn changed(&self) -> impl Iterator<Item = &str> {
        let is_default =
            |name: &str| default(name).is_some() && LvmConf::default().list(name) == self.list(name);
        self.values.iter().map(|(name, _)| name.as_str()).filter(move |name| !is_default(name))
    }

    /// Returns the settings that lvm2 does not know.
    pub fn unknown(&self) -> Vec<&str> {
        self.values.iter().map(|(name, _)| name.as_str()).filter(|name| !is_known_setting(name)).collect()
    }

    /// Returns the host's tags. The host name is a tag if `tags/hosttags` is set. The name of a section under `tags` is a tag if the
    /// section has no `host_list`, or if that list includes this host.
    pub fn host_tags(&self) -> Vec<String> {
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let applies_to_host = |tag: &&str| {
            let hosts = format!("tags/{tag}/host_list");
            self.get(&hosts).is_none() || self.list(&hosts).contains(&host)
        };

        let sections = self.sections().iter().filter_map(|section| section.strip_prefix("tags/"));
        let named = sections.filter(applies_to_host).map(|tag| tag.trim_start_matches('@').to_owned());
        self.is_on("tags/hosttags").then(|| host.clone()).into_iter().chain(named).collect()
    }
}

/// Returns every setting with its default, by section. An empty string means that the setting has no default.
pub fn all() -> impl Iterator<Item = (&'static str, &'static [(&'static str, &'static str)])> {
    SECTIONS.iter().copied()
}

/// Whether lvm2 has this setting. Tag names, and everything below them, are free-form.
pub fn is_known_setting(name: &str) -> bool {
    let Some((section, key)) = name.split_once('/') else { return false };
    let is_free_form = section == "tags" || key.starts_with("cache_settings/");
    is_free_form || SECTIONS.iter().any(|(s, keys)| *s == section && keys.iter().any(|(k, _)| *k == key))
}

/// Returns a setting's default.
pub fn default(name: &str) -> Option<Item<'static>> {
    let (section, key) = name.split_once('/')?;
    let (_, keys) = SECTIONS.iter().find(|(name, _)| *name == section)?;
    let (_, value) = keys.iter().find(|(name, value)| *name == key && !value.is_empty())?;
    let text = format!("{key}={value}");
    let parsed = Section::parse(&text).ok()?.into_owned();

    parsed.entries.into_iter().next().map(|entry| entry.item)
}

/// Formats a value without quotes.
pub fn format_unquoted(value: &Value<'_>) -> String {
    match value {
        Value::Int(number) => number.to_string(),
        Value::Float(text) | Value::Text(text) => text.clone().into_owned(),
    }
}

/// Returns `path` under the root, unless it is already there.
fn under_root(root: &Root, path: &Path) -> PathBuf {
    if path.starts_with(root.dir()) { path.to_owned() } else { root.join(path) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_settings_override_earlier_ones_and_defaults() {
        let test_dir = world::TestDir::new();
        let text = "devices {\n\t# one\n\tscan = [ \"/srv\", \"/dev\" ]\n}\nbackup/retain_min = 3\nlog { level = 7 }\n";
        test_dir.write_file("/etc/lvm/lvm.conf", text);
        test_dir.write_file("/etc/lvm/lvmlocal.conf", "local { system_id = \"node1\" }");

        let overrides = "backup { retain_min = 5 } global/zork = 1";
        let conf = LvmConf::read(test_dir.root(), None, &[overrides]).unwrap();
        assert_eq!(conf.list("devices/scan"), ["/srv", "/dev"]);
        assert_eq!(
            (conf.number("backup/retain_min").unwrap(), conf.text("local/system_id")),
            (5, "node1".into())
        );
        assert_eq!(conf.number("backup/retain_days").unwrap(), 30);
        assert!(conf.is_on("backup/backup") && !conf.is_on("devices/issue_discards"));
        assert_eq!(conf.path("backup/archive_dir"), test_dir.path("/etc/lvm/archive"));
        assert_eq!(conf.path("global/locking_dir"), test_dir.path("/run/lock/lvm"));
        assert_eq!((conf.ineffective_settings(), conf.unknown()), (vec!["log/level"], vec!["global/zork"]));
        assert!(conf.number("devices/scan").is_err());
    }

    #[test]
    fn custom_config_directory_also_holds_backups() {
        let test_dir = world::TestDir::new();
        let dir = test_dir.path("/elsewhere");
        test_dir.write_file("/elsewhere/lvm.conf", "backup { archive = 0 }");

        let conf = LvmConf::read(test_dir.root(), Some(&dir), &[]).unwrap();
        assert_eq!(conf.path("backup/backup_dir"), dir.join("backup"));
        assert!(!conf.is_on("backup/archive"));

        test_dir.write_file("/elsewhere/lvm.conf", "backup { archive = ");
        let error = LvmConf::read(test_dir.root(), Some(&dir), &[]).unwrap_err().to_string();
        assert!(error.contains("elsewhere/lvm.conf: line 1:"), "{error}");
    }

    #[test]
    fn host_tags_select_further_files() {
        let test_dir = world::TestDir::new();
        test_dir.write_file("/etc/lvm/lvm.conf", "tags { web { } }");
        test_dir.write_file("/etc/lvm/lvm_web.conf", "activation { volume_list = [ \"root\" ] }");
        test_dir.write_file("/etc/lvm/lvm_db.conf", "activation { volume_list = [ \"db\" ] }");
        assert_eq!(
            LvmConf::read(test_dir.root(), None, &[]).unwrap().list("activation/volume_list"),
            ["root"]
        );
    }

    #[test]
    fn every_default_value_parses() {
        for (section, keys) in all() {
            for (key, value) in keys {
                let name = format!("{section}/{key}");
                assert_eq!(default(&name).is_some(), !value.is_empty(), "{name}");
            }
        }
    }
}
