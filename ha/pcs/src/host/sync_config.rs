//! Reads csync2.cfg, which selects the files to synchronize.

use std::io::ErrorKind;
use std::path::Path;

use base::Root;
use base::glob::matches_including_hidden as matches;
use serde::{Deserialize, Serialize};

use crate::error::{Result, refuse};
use crate::host::files;
use crate::host::shell::TEMPORARY_SUFFIX;

pub const CONFIG_PATH: &str = "/etc/csync2/csync2.cfg";
/// The original csync2's program, and its configuration on Debian. Plinth's own command is a link.
const STOCK_FILES: [&str; 4] =
    ["/usr/sbin/csync2", "/usr/bin/csync2", "/usr/local/sbin/csync2", "/etc/csync2.cfg"];
const DEFAULT_CONFIG: &str =
    "# The files that Plinth's `csync2 -x` copies through ssh to the other nodes in cluster.conf.
group ha_group
{
include /etc/csync2/csync2.cfg;
include /etc/drbd.conf;
include /etc/drbd.d;
include /etc/ha.d/ldirectord.cf;
include /etc/lvm/lvm.conf;
include /etc/multipath.conf;
exclude *~ .*;
}
";

/// The patterns of csync2.cfg, in order.
#[derive(Clone, Serialize, Deserialize)]
pub struct FileSelection(Vec<Pattern>);

#[derive(Clone, Serialize, Deserialize)]
struct Pattern {
    /// An absolute path, which also matches everything below it, or a file name.
    text: String,
    is_include: bool,
}

impl Pattern {
    fn is_absolute(&self) -> bool {
        self.text.starts_with('/')
    }

    fn is_longer_than(&self, path: &Path) -> bool {
        Path::new(&self.text).iter().count() > path.iter().count()
    }

    /// Whether the pattern matches `path` in all components that both have.
    fn overlaps(&self, path: &Path) -> bool {
        let mut pairs = Path::new(&self.text).iter().zip(path);
        self.is_absolute()
            && pairs.all(|(pattern, name)| matches(&pattern.to_string_lossy(), &name.to_string_lossy()))
    }
}

impl FileSelection {
    /// What a host without a csync2.cfg accepts: only that file.
    pub fn config_only() -> FileSelection {
        FileSelection(vec![Pattern { text: CONFIG_PATH.into(), is_include: true }])
    }

    /// Whether `path` is synchronized. The last matching path pattern and the last matching name pattern must both allow it.
    pub fn includes(&self, path: &Path) -> bool {
        let by_path = self.0.iter().rfind(|pattern| pattern.overlaps(path) && !pattern.is_longer_than(path));
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let by_name = self.0.iter().rfind(|pattern| !pattern.is_absolute() && matches(&pattern.text, &name));
        by_path.is_some_and(|pattern| pattern.is_include)
            && by_name.is_none_or(|pattern| pattern.is_include)
            && !name.ends_with(TEMPORARY_SUFFIX)
    }

    /// Whether a pattern includes something below `directory`.
    pub fn includes_descendant(&self, directory: &Path) -> bool {
        self.0.iter().any(|pattern| {
            pattern.is_include && pattern.overlaps(directory) && pattern.is_longer_than(directory)
        })
    }

    fn parse(text: &str) -> Result<FileSelection> {
        let lines = text.lines().filter_map(|line| line.split('#').next());
        let text = lines.collect::<Vec<_>>().join(" ");
        let group = text.trim().strip_suffix('}').and_then(|group| group.split_once('{'));
        let Some((_, body)) =
            group.filter(|(head, body)| head.starts_with("group") && !body.contains(['{', '}', '"']))
        else {
            return refuse(format!(
                "{CONFIG_PATH}: expected a single `group NAME {{ ... }}` without quotes or nested blocks"
            ));
        };

        let mut patterns = Vec::new();
        for mut words in body.split(';').map(str::split_whitespace) {
            let is_include = match words.next() {
                None => continue,
                Some("include") => true,
                Some("exclude") => false,
                Some(other) => {
                    return refuse(format!(
                        "{CONFIG_PATH}: {other:?} requires the original csync2; Plinth supports only include and exclude"
                    ));
                }
            };
            for word in words {
                if ["include", "exclude"].contains(&word) {
                    return refuse(format!("{CONFIG_PATH}: expected a semicolon before {word:?}"));
                }

                if word.starts_with('%') || word.contains('/') && !word.starts_with('/') {
                    return refuse(format!(
                        "{CONFIG_PATH}: invalid pattern {word:?}: expected an absolute path or a file name"
                    ));
                }

                if let Some(syntax) = ["**", "[:"].iter().find(|syntax| word.contains(**syntax)) {
                    return refuse(format!(
                        "{CONFIG_PATH}: {syntax:?} in the pattern {word:?} requires the original csync2; expected only *, ? and [a-z]"
                    ));
                }

                patterns.push(Pattern { text: word.into(), is_include });
            }
        }

        Ok(FileSelection(patterns))
    }
}

/// Reads this host's csync2.cfg, if it has one. Fails if the original csync2 manages this host's files.
pub fn read(root: &Root) -> Result<Option<FileSelection>> {
    if let Some(path) =
        STOCK_FILES.iter().find(|path| root.join(path).symlink_metadata().is_ok_and(|file| file.is_file()))
    {
        return refuse(format!(
            "{path} belongs to the original csync2; configure and use that program, or use `crm cluster copy`"
        ));
    }
    match std::fs::read(root.join(CONFIG_PATH)) {
        Ok(bytes) => FileSelection::parse(&base::text::file_text(&bytes)).map(Some),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => refuse(format!("cannot read {CONFIG_PATH}: {error}")),
    }
}

/// Writes the default csync2.cfg, unless the file exists.
pub fn create(root: &Root) -> Result {
    match read(root)? {
        Some(_) => Ok(()),
        None => files::write(&root.join(CONFIG_PATH), DEFAULT_CONFIG.as_bytes(), 0o644),
    }
}
