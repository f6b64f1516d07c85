//! Metadata backups in lvm2's format. `backup/NAME` holds a VG's current metadata. Each archive, such as
//! `archive/NAME_00012-1804289383.vg`, holds the metadata from before one change.
//!
//! An archive is removed when it is older than `retain_days` and the VG has more than `retain_min` archives. To find such
//! archives without listing a directory of 100,000 files, `archive/.queue` holds a queue of archive numbers for each VG, and only
//! the oldest entries are examined. If another program has added or removed files, the directory's mtime has changed, and the
//! queues are rebuilt.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use base::{Entropy, SharedSort};
use clvm_formats::metadata::VolumeGroup;
use clvm_formats::metadata::area::TEXT_BYTES_MAX;
use clvm_formats::metadata::text::{LocalTime, TextFormat};
use clvm_formats::metadata::vg::CreationInfo;
use runtime::state;

use crate::store::conf::{ConfError, LvmConf};

/// The maximum number of old archives that one change removes.
const PRUNED_ARCHIVES_MAX: u64 = 16;
const DAY_SECONDS: u64 = 86400;
const RECORD_BYTES: u64 = 8;

/// The backup and archive settings, and the operations that use them.
#[derive(Clone, Debug)]
pub struct MetadataBackups {
    backup: Option<PathBuf>,
    archive: Option<PathBuf>,
    retain_min: u64,
    retain_days: u64,
}

/// An archive or backup file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArchiveFile {
    /// The file's path.
    pub path: PathBuf,
    /// The VG's name.
    pub group: String,
    /// Why the file was created.
    pub description: String,
    /// The creation time.
    pub time: u64,
}

/// The program run that creates a backup or archive, as recorded in the file's header.
#[derive(Clone, Copy, Debug)]
pub struct BackupCreator<'a> {
    /// The header fields. The description is replaced with one that quotes `command`.
    pub creation_info: &'a CreationInfo,
    /// The host's time zone.
    pub local: LocalTime,
    /// The command line.
    pub command: &'a str,
}

impl MetadataBackups {
    /// Reads the settings from lvm.conf.
    ///
    /// # Errors
    /// A numeric setting is not a number.
    pub fn of(conf: &LvmConf) -> Result<MetadataBackups, ConfError> {
        let dir = |switch, name| conf.is_on(switch).then(|| conf.path(name));
        let number = |name| conf.number(name).map(|number| u64::try_from(number).unwrap_or(0));
        Ok(MetadataBackups {
            backup: dir("backup/backup", "backup/backup_dir"),
            archive: dir("backup/archive", "backup/archive_dir"),
            retain_min: number("backup/retain_min")?,
            retain_days: number("backup/retain_days")?,
        })
    }

    /// Archives a VG's metadata before `creator.command` changes it.
    ///
    /// # Errors
    /// The file could not be written.
    pub fn before(
        &self,
        group: &VolumeGroup,
        creator: &BackupCreator<'_>,
        random: &mut dyn Entropy,
    ) -> io::Result<()> {
        let Some(dir) = &self.archive else { return Ok(()) };
        let text = backup_text(group, creator, "before");
        let queues = ArchiveQueues::open(dir)?;
        let number = queues.next(&group.name)?;
        let id = ArchiveId { number, random: random.next_u64() as u32 >> 1 };

        state::write_durably(&dir.join(id.file(&group.name)), text.as_bytes(), 0o600)?;
        queues.push(&group.name, id)?;

        let cutoff = creator.creation_info.time.saturating_sub(self.retain_days * DAY_SECONDS);
        queues.expire(&group.name, self.retain_min, cutoff)?;
        queues.close()
    }

    /// Backs up a VG's current metadata.
    ///
    /// # Errors
    /// The file could not be written.
    pub fn after(&self, group: &VolumeGroup, creator: &BackupCreator<'_>) -> io::Result<()> {
        let Some(dir) = &self.backup else { return Ok(()) };
        make_dir(dir)?;
        let text = backup_text(group, creator, "after");
        state::write_durably(&dir.join(&group.name), text.as_bytes(), 0o600)
    }

    /// Removes the backup of a VG that was removed or renamed.
    ///
    /// # Errors
    /// The file could not be removed.
    pub fn remove_backup(&self, group: &str) -> io::Result<()> {
        self.backup.as_ref().map_or(Ok(()), |dir| state::remove_if_exists(&dir.join(group)))
    }

    /// Whether backups are enabled.
    pub fn is_on(&self) -> bool {
        self.backup.is_some()
    }

    /// Returns these settings with backups enabled.
    #[must_use]
    pub fn always(self, conf: &LvmConf) -> MetadataBackups {
        MetadataBackups { backup: Some(conf.path("backup/backup_dir")), ..self }
    }
}

fn backup_text(group: &VolumeGroup, creator: &BackupCreator<'_>, when: &str) -> String {
    let description = format!("Created *{when}* executing '{}'", creator.command);
    group.print(
        &CreationInfo { description, ..creator.creation_info.clone() },
        TextFormat::Backup(creator.local),
    )
}

fn make_dir(dir: &Path) -> io::Result<()> {
    dir.parent().map_or(Ok(()), state::make_dir)?;
    use std::os::unix::fs::DirBuilderExt;

    match fs::DirBuilder::new().mode(0o700).create(dir) {
        Err(e) if e.kind() != io::ErrorKind::AlreadyExists => Err(e),
        _ => Ok(()),
    }
}

/// Reads a backup or archive file.
///
/// # Errors
/// The file does not exist, or does not hold VG metadata.
pub fn read(path: &Path) -> io::Result<(VolumeGroup, CreationInfo)> {
    read_repairing_times(path).map(|(group, creation_info, _)| (group, creation_info))
}

/// Like [`read`], but also returns whether a `creation_time` was out of range. Some versions of lvm2 wrote such times, which are read
/// as 0.
///
/// # Errors
/// The file does not exist, or does not hold VG metadata.
pub fn read_repairing_times(path: &Path) -> io::Result<(VolumeGroup, CreationInfo, bool)> {
    let mut text = String::new();
    File::open(path)?.take(2 * TEXT_BYTES_MAX).read_to_string(&mut text)?;
    text = base::text::file_text(text.as_bytes());

    let overflows = |line: &str| {
        let value = line
            .trim_start()
            .strip_prefix("creation_time = ")
            .and_then(|rest| rest.split_whitespace().next());
        value.is_some_and(|value| {
            value.parse::<i64>().is_err_and(|e| *e.kind() == std::num::IntErrorKind::PosOverflow)
        })
    };

    let is_repaired = text.lines().any(overflows);
    if is_repaired {
        text = text
            .split_inclusive('\n')
            .map(|line| if overflows(line) { "creation_time = 0\n" } else { line })
            .collect();
    }

    let (group, creation_info) =
        VolumeGroup::parse(&text).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    Ok((group, creation_info, is_repaired))
}

/// Lists the files of one VG, or of all: the archives in numerical order, and then the backup.
///
/// # Errors
/// The directory cannot be read.
pub fn list(conf: &LvmConf, group: Option<&str>) -> io::Result<Vec<ArchiveFile>> {
    let mut found = Vec::new();
    let dir = conf.path("backup/archive_dir");
    let mut entries = entries(&dir)?;
    entries.retain(|(name, _)| group.is_none_or(|group| group == name));
    entries.shared_sort_by(|one, other| (&one.0, one.1.number).cmp(&(&other.0, other.1.number)));

    let paths = entries.into_iter().map(|(name, entry)| (dir.join(entry.file(&name)), name));
    let backup = group.map(|group| (conf.path("backup/backup_dir").join(group), group.to_owned()));
    for (path, group) in paths.chain(backup.filter(|(path, _)| path.exists())) {
        // Skip corrupt files, because they cannot be restored.
        if let Ok((_, creation_info)) = read(&path) {
            found.push(ArchiveFile {
                path,
                group,
                description: creation_info.description,
                time: creation_info.time,
            });
        }
    }

    Ok(found)
}

/// The numbers in an archive's file name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ArchiveId {
    number: u32,
    random: u32,
}

impl ArchiveId {
    fn file(self, group: &str) -> String {
        format!("{group}_{:05}-{}.vg", self.number, self.random)
    }

    fn parse(file: &str) -> Option<(String, ArchiveId)> {
        let (group, rest) = file.strip_suffix(".vg")?.rsplit_once('_')?;
        let (number, random) = rest.split_once('-')?;
        let entry = ArchiveId { number: number.parse().ok()?, random: random.parse().ok()? };

        // The queue stores only the numbers, so accept a file name only if it can be rebuilt exactly from them.
        (entry.file(group) == file).then(|| (group.to_owned(), entry))
    }

    fn bytes(self) -> [u8; RECORD_BYTES as usize] {
        (u64::from(self.number) << 32 | u64::from(self.random)).to_le_bytes()
    }

    fn of(bytes: [u8; RECORD_BYTES as usize]) -> ArchiveId {
        let both = u64::from_le_bytes(bytes);
        ArchiveId { number: (both >> 32) as u32, random: both as u32 }
    }
}

fn entries(dir: &Path) -> io::Result<Vec<(String, ArchiveId)>> {
    match fs::read_dir(dir) {
        Ok(files) => {
            let names = files.filter_map(|file| file.ok()?.file_name().into_string().ok());
            Ok(names.filter_map(|name| ArchiveId::parse(&name)).collect())
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(e) => Err(e),
    }
}

/// The archive queues of all VGs. Only one process has them open at a time.
struct ArchiveQueues<'d> {
    archive: &'d Path,
    dir: PathBuf,
    /// The lock file. It holds the mtime of the archive directory for which the queues are valid.
    lock_file: File,
}

/// One queue file: the offset of the first live record, followed by the records.
struct QueueFile {
    file: File,
    first: u64,
    end: u64,
}

impl<'d> ArchiveQueues<'d> {
    fn open(archive: &'d Path) -> io::Result<ArchiveQueues<'d>> {
        make_dir(archive)?;
        let dir = archive.join(".queue");
        make_dir(&dir)?;

        let mut options = File::options();
        let options = options.read(true).write(true).create(true).truncate(false).mode(0o600);
        let mut lock_file = options.open(dir.join(".time"))?;
        rustix::fs::flock(&lock_file, rustix::fs::FlockOperation::LockExclusive)?;

        let mut recorded_mtime = String::new();
        (&mut lock_file).take(64).read_to_string(&mut recorded_mtime)?;

        let queues = ArchiveQueues { archive, dir, lock_file };
        if recorded_mtime != queues.archive_mtime()? {
            queues.rebuild()?;
        }

        // Mark the queues as invalid until this change is complete.
        queues.lock_file.set_len(0)?;
        Ok(queues)
    }

    fn archive_mtime(&self) -> io::Result<String> {
        let metadata = fs::metadata(self.archive)?;
        Ok(format!("{}.{:09}", metadata.mtime(), metadata.mtime_nsec()))
    }

    fn rebuild(&self) -> io::Result<()> {
        for queue in fs::read_dir(&self.dir)?.flatten().filter(|queue| queue.file_name() != ".time") {
            fs::remove_file(queue.path())?;
        }

        let mut queues: HashMap<String, Vec<ArchiveId>> = HashMap::new();
        for (group, entry) in entries(self.archive)? {
            queues.entry(group).or_default().push(entry);
        }

        for (group, mut entries) in queues {
            entries.shared_sort_by_key(|entry| entry.number);
            let mut bytes = RECORD_BYTES.to_le_bytes().to_vec();

            for entry in entries.iter() {
                bytes.extend(entry.bytes());
            }

            File::create(self.dir.join(group))?.write_all(&bytes)?;
        }

        Ok(())
    }

    fn open_queue(&self, group: &str) -> io::Result<QueueFile> {
        let mut options = File::options();
        let options = options.read(true).write(true).create(true).truncate(false).mode(0o600);
        let file = options.open(self.dir.join(group))?;
        let len = file.metadata()?.len();
        if len < RECORD_BYTES {
            file.write_all_at(&RECORD_BYTES.to_le_bytes(), 0)?;
            return Ok(QueueFile { file, first: RECORD_BYTES, end: RECORD_BYTES });
        }

        let end = len - len % RECORD_BYTES;
        let mut first = [0; RECORD_BYTES as usize];
        file.read_exact_at(&mut first, 0)?;

        let first = u64::from_le_bytes(first).clamp(RECORD_BYTES, end);
        Ok(QueueFile { file, first: first - first % RECORD_BYTES, end })
    }

    fn next(&self, group: &str) -> io::Result<u32> {
        let queue = self.open_queue(group)?;
        if queue.end == RECORD_BYTES {
            return Ok(0);
        }

        Ok(queue.entry(queue.end - RECORD_BYTES)?.number.saturating_add(1))
    }

    fn push(&self, group: &str, entry: ArchiveId) -> io::Result<()> {
        let queue = self.open_queue(group)?;
        queue.file.write_all_at(&entry.bytes(), queue.end)
    }

    /// Removes archives that were modified before the time `cutoff`, oldest first. Keeps at least `retain_min`.
    fn expire(&self, group: &str, retain_min: u64, cutoff: u64) -> io::Result<()> {
        let mut queue = self.open_queue(group)?;
        for _ in 0..PRUNED_ARCHIVES_MAX {
            if (queue.end - queue.first) / RECORD_BYTES <= retain_min.max(1) {
                break;
            }

            let path = self.archive.join(queue.entry(queue.first)?.file(group));
            match fs::metadata(&path) {
                Ok(metadata) if u64::try_from(metadata.mtime()).unwrap_or(0) >= cutoff => break,
                Ok(_) => fs::remove_file(&path)?,
                Err(_) => {}
            }

            queue.first += RECORD_BYTES;
        }

        queue.file.write_all_at(&queue.first.to_le_bytes(), 0)
    }

    fn close(self) -> io::Result<()> {
        self.lock_file.write_all_at(self.archive_mtime()?.as_bytes(), 0)
    }
}

impl QueueFile {
    fn entry(&self, at: u64) -> io::Result<ArchiveId> {
        let mut bytes = [0; RECORD_BYTES as usize];
        self.file.read_exact_at(&mut bytes, at)?;
        Ok(ArchiveId::of(bytes))
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use base::random::SeededRandom;

    use super::*;
    use crate::store::tests::{Disks, sample_creation_info};

    fn archived(conf: &LvmConf) -> Vec<u32> {
        let mut all: Vec<u32> = entries(&conf.path("backup/archive_dir"))
            .unwrap()
            .into_iter()
            .map(|(_, entry)| entry.number)
            .collect();

        all.sort_unstable();
        all
    }

    #[test]
    fn each_change_is_archived_and_old_archives_are_pruned() {
        let disks = Disks::new(&[16]);
        let group = disks.group("vg_x");
        let conf = LvmConf::read(disks.test_dir.root(), None, &["backup/retain_min=3 backup/retain_days=2"])
            .unwrap();
        let backups = MetadataBackups::of(&conf).unwrap();
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
        let creation_info = CreationInfo { time: now, ..sample_creation_info() };

        let creator = BackupCreator {
            creation_info: &creation_info,
            local: LocalTime::default(),
            command: "lvcreate -l1 vg_x",
        };

        let mut random = SeededRandom::new(1);
        for _ in 0..6 {
            backups.before(&group, &creator, &mut random).unwrap();
        }

        assert_eq!(archived(&conf), [0, 1, 2, 3, 4, 5], "recent archives must not be pruned");
        for found in list(&conf, Some("vg_x")).unwrap() {
            let old = SystemTime::now() - Duration::from_secs(3 * DAY_SECONDS);
            File::options().write(true).open(found.path).unwrap().set_modified(old).unwrap();
        }

        backups.before(&group, &creator, &mut random).unwrap();
        assert_eq!(archived(&conf), [4, 5, 6]);

        // Another program adds an archive, which is detected by the directory's mtime.
        let other = conf.path("backup/archive_dir").join("vg_x_00041-7.vg");
        std::fs::write(&other, "").unwrap();
        backups.before(&group, &creator, &mut random).unwrap();
        assert_eq!(archived(&conf).last(), Some(&42));

        backups.after(&group, &creator).unwrap();
        let all = list(&conf, Some("vg_x")).unwrap();
        assert_eq!(all.last().unwrap().description, "Created *after* executing 'lvcreate -l1 vg_x'");
        assert_eq!(read(&all.last().unwrap().path).unwrap().0, group);

        backups.remove_backup("vg_x").unwrap();
        backups.remove_backup("vg_x").unwrap();
        assert!(!conf.path("backup/backup_dir").join("vg_x").exists());
    }

    #[test]
    fn archive_file_names_match_lvm2() {
        let entry = ArchiveId { number: 12, random: 1_804_289_383 };
        assert_eq!(entry.file("a_b"), "a_b_00012-1804289383.vg");
        assert_eq!(ArchiveId::parse("a_b_00012-1804289383.vg"), Some(("a_b".to_owned(), entry)));
        assert_eq!(ArchiveId::of(entry.bytes()), entry);

        for other in ["a", "a_1-2.vg", "a_00001.vg", ".queue", "a_00001-2.vg.new"] {
            assert_eq!(ArchiveId::parse(other), None, "{other}");
        }
    }
}
