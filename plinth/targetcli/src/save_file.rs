//! Saves the configuration to saveconfig.json in LIO's format, restores it, and clears it.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use base::stored::checksum;
use base::{Root, SharedSort};
use import::saveconfig::{DEFAULT_PATHS, SaveConfig, VERSION_FIELD};
use runtime::state::{make_dir, write_durably};

use crate::backstores::random_serial;
use crate::draft::Draft;
use crate::error::{Error, Result};
use crate::state::PRIVATE_MODE;
use crate::syntax::Arguments;
use crate::tree::Location;
use crate::validation;

const VERSION: u64 = 1;
const FILE_BYTES_MAX: u64 = 64 << 20;
const BACKUPS_MAX: usize = 10;

/// The file that exists, or else Debian's.
pub fn default_path(root: &Root) -> PathBuf {
    let [debian, other] = DEFAULT_PATHS.map(|path| root.join(path));

    if !debian.exists() && other.exists() { other } else { debian }
}

/// The file that a command names, or else the default.
pub fn chosen_path(draft: &Draft, typed: Option<&str>) -> Result<PathBuf> {
    typed.map_or_else(|| Ok(default_path(&draft.root)), |typed| draft.file_path(typed))
}

/// Returns `None` for a missing or empty file.
fn read(path: &Path) -> Result<Option<Vec<u8>>> {
    let mut bytes = Vec::new();

    match File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)) {
        Ok(_) => Ok(Some(bytes).filter(|bytes| !bytes.trim_ascii().is_empty())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::io("read", path, error)),
    }
}

/// Whether the default file has a content that was neither saved nor restored here.
pub fn is_edited(draft: &Draft) -> Result<bool> {
    let bytes = read(&default_path(&draft.root))?;

    Ok(bytes.is_some_and(|bytes| Some(checksum(&bytes)) != draft.state.saved_checksum))
}

pub fn save(draft: &mut Draft, path: &Path) -> Result {
    let mut config = draft.state.config.clone();
    config.other_fields.insert(VERSION_FIELD.into(), VERSION.into());
    let bytes = (serde_json::to_string_pretty(&config)? + "\n").into_bytes();

    // The new file takes the place of the old one, which must not be a device such as /dev/stdout.
    if fs::metadata(path).is_ok_and(|metadata| !metadata.is_file()) {
        return Err(Error::NotFile(path.display().to_string()));
    }

    if path == default_path(&draft.root) {
        if let Some(old) = read(path)?.filter(|old| *old != bytes) {
            let directory = path.with_file_name("backup");
            back_up(&directory, &old).map_err(|error| Error::io("write a backup to", &directory, error))?;
            draft.say(format!("Last {BACKUPS_MAX} configs saved in {}/.", directory.display()));
        }

        draft.state.saved_checksum = Some(checksum(&bytes));
    }

    let written =
        path.parent().map_or(Ok(()), make_dir).and_then(|()| write_durably(path, &bytes, PRIVATE_MODE));
    written.map_err(|error| Error::io("write", path, error))?;

    draft.say(format!("Configuration saved to {}", path.display()));
    Ok(())
}

/// Writes the next numbered backup, and removes the oldest ones.
fn back_up(directory: &Path, bytes: &[u8]) -> io::Result<()> {
    let path = |number: u64| directory.join(format!("saveconfig-{number}.json"));
    let number = |name: &str| name.strip_prefix("saveconfig-")?.strip_suffix(".json")?.parse::<u64>().ok();
    make_dir(directory)?;

    let mut numbers = Vec::new();
    for entry in fs::read_dir(directory)? {
        numbers.extend(entry?.file_name().to_str().and_then(number));
    }
    numbers.shared_sort_by_key(|number| *number);

    write_durably(&path(numbers.last().map_or(1, |last| last.saturating_add(1))), bytes, PRIVATE_MODE)?;
    numbers.iter().rev().skip(BACKUPS_MAX - 1).try_for_each(|old| fs::remove_file(path(*old)))
}

fn parse(path: &Path, bytes: &[u8]) -> Result<SaveConfig> {
    let invalid = |reason| Error::InvalidFile { path: path.to_owned(), reason };
    let mut config: SaveConfig =
        serde_json::from_slice(bytes).map_err(|error| invalid(base::json_error(&error)))?;

    // LIO's own files have no version.
    match config.other_fields.remove(VERSION_FIELD) {
        Some(version) if version != VERSION => {
            Err(invalid(format!("a newer release wrote it (version {version})")))
        }
        _ => Ok(config),
    }
}

/// Adds the file's objects and targets to the configuration, or replaces it. Returns false if the file does not exist.
pub fn restore(draft: &mut Draft, path: &Path, clears_existing: bool) -> Result<bool> {
    let Some(bytes) = read(path)? else { return Ok(false) };
    let mut restored = parse(path, &bytes)?;
    let current = &draft.state.config;

    for object in restored.storage_objects.iter_mut().filter(|object| object.wwn.is_empty()) {
        // A file from a template may have no serial numbers, and restoring it again must not change them.
        let same =
            current.storage_objects.iter().find(|old| old.path() == object.path() && old.dev == object.dev);
        object.wwn = same.map_or_else(random_serial, |old| old.wwn.clone());
    }

    if !clears_existing {
        merge(current, &mut restored)?;
    }
    validation::check_config(&restored)?;

    if path == default_path(&draft.root) {
        draft.state.saved_checksum = Some(checksum(&bytes));
    }

    draft.state.config = restored;
    draft.forces_update = true;
    Ok(true)
}

fn merge(current: &SaveConfig, restored: &mut SaveConfig) -> Result {
    for object in &current.storage_objects {
        if restored.storage_objects.iter().any(|new| new.path() == object.path()) {
            return Err(Error::RestoreConflict(format!("storage object {}", object.path())));
        }
        restored.storage_objects.push(object.clone());
    }

    for target in &current.targets {
        if restored.targets.iter().any(|new| new.wwn == target.wwn) {
            return Err(Error::RestoreConflict(format!("target {}", target.wwn)));
        }
        restored.targets.push(target.clone());
    }

    Ok(())
}

pub fn clear(draft: &mut Draft) {
    draft.state.config = SaveConfig::default();
    draft.forces_update = true;
}

pub fn saveconfig(draft: &mut Draft, _: &Location, arguments: &Arguments) -> Result {
    let path = chosen_path(draft, arguments.optional("savefile"))?;

    save(draft, &path)
}

pub fn restoreconfig(draft: &mut Draft, _: &Location, arguments: &Arguments) -> Result {
    if ["target", "storage_object"].iter().any(|name| arguments.optional(name).is_some()) {
        return Err(Error::Unsupported("restoring a single target or storage_object".into()));
    }

    let path = chosen_path(draft, arguments.optional("savefile"))?;
    if restore(draft, &path, arguments.flag("clear_existing", false)?)? {
        draft.say(format!("Configuration restored from {}", path.display()));
    } else {
        draft.say(format!("Restore file {} not found", path.display()));
    }

    Ok(())
}

pub fn clearconfig(draft: &mut Draft, _: &Location, arguments: &Arguments) -> Result {
    if !arguments.flag("confirm", false)? {
        return Err(Error::NotConfirmed);
    }

    clear(draft);
    draft.say("All configuration cleared");
    Ok(())
}
