//! The options of a mount.

use gfs2_fs::api::{Quotas, Wish};
use rustix::mount::MountAttrFlags as Attributes;

use super::minor::MINOR_MAX;

/// Those that are for mount(8) and systemd, that a remount repeats from /proc/mounts, or that say what is so anyway.
const SILENT: &str = "defaults auto noauto nofail _netdev user users nouser owner group async diratime iversion noiversion \
    lazytime nolazytime silent loud nomand ignore_local_fs localcaching upgrade barrier rgrplvb norgrplvb loccookie \
    nodebug debug data=ordered errors=withdraw default_permissions allow_other";
/// Those that have no effect here, with what is so instead.
const TOLD: [(&str, &str); 5] = [
    ("data=writeback", "content is always written before the transaction that speaks of it"),
    ("nobarrier", "the device's cache is always flushed"),
    ("errors=panic", "an error withdraws this mount, and other nodes go on without a fence"),
    ("statfs_percent", "totals are told to other nodes each statfs_quantum"),
    ("loop", "a file is mounted as it is"),
];

/// What `-o` says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    pub wish: Wish,
    /// What the kernel sees to for the mount, and for the file system.
    pub attributes: Attributes,
    pub flags: Vec<&'static str>,
    /// Of the device number that its files are to have.
    pub minor: Option<u32>,
    pub is_remount: bool,
    /// Whether any says what quotas do.
    pub has_quota: bool,
    /// And whether freed blocks are discarded.
    pub has_discard: bool,
    pub warnings: Vec<String>,
}

fn number<T: std::str::FromStr>(option: &str, value: &str) -> Result<T, String> {
    value.parse().map_err(|_| format!("{option}: {value:?} is no whole number"))
}

impl Options {
    /// With `is_sloppy`, those that nobody knows are left out.
    pub fn read(text: &str, is_sloppy: bool) -> Result<Options, String> {
        let (wish, flags, warnings) = Default::default();
        let mut options = Options {
            wish,
            attributes: Attributes::empty(),
            flags,
            minor: None,
            is_remount: false,
            has_quota: false,
            has_discard: false,
            warnings,
        };
        for option in text.split(',').filter(|option| !option.is_empty()) {
            let name = option.split('=').next().unwrap_or(option);
            let is_silent = SILENT.split_whitespace().any(|silent| silent == option);
            if let Some((_, instead)) = TOLD.iter().find(|(told, _)| [option, name].contains(told)) {
                options.warnings.push(format!("{option} has no effect: {instead}"));
            } else if is_silent
                || ["comment", "user_id", "group_id"].contains(&name)
                || name.to_ascii_lowercase().starts_with("x-")
            {
            } else if !options.take_general(option) && !options.take(option)? && !is_sloppy {
                return Err(format!("there is no option {option:?}; `mount.gfs2 -h` lists them"));
            }
        }
        if options.wish.localflocks {
            options
                .warnings
                .push("localflocks: other nodes do not see the locks that programs take here".into());
        }
        options.attributes.set(Attributes::MOUNT_ATTR_RDONLY, options.wish.ro || options.wish.spectator);
        options.attributes.set(Attributes::MOUNT_ATTR_NOATIME, options.wish.noatime);
        options.attributes.set(Attributes::MOUNT_ATTR_STRICTATIME, options.wish.strictatime);
        Ok(options)
    }

    /// Those of all file systems.
    fn take_general(&mut self, option: &str) -> bool {
        match option {
            "ro" | "rw" => self.wish.ro = option == "ro",
            "dev" | "nodev" => self.attributes.set(Attributes::MOUNT_ATTR_NODEV, option == "nodev"),
            "suid" | "nosuid" => self.attributes.set(Attributes::MOUNT_ATTR_NOSUID, option == "nosuid"),
            "exec" | "noexec" => self.attributes.set(Attributes::MOUNT_ATTR_NOEXEC, option == "noexec"),
            "nodiratime" => self.attributes.insert(Attributes::MOUNT_ATTR_NODIRATIME),
            "atime" | "noatime" | "relatime" | "strictatime" | "norelatime" | "nostrictatime" => {
                (self.wish.noatime, self.wish.strictatime) = (option == "noatime", option == "strictatime");
            }
            "sync" | "dirsync" => {
                self.wish.dirsync = true;
                self.flags.push(if option == "sync" { "sync" } else { "dirsync" });
            }
            "remount" => self.is_remount = true,
            _ => return false,
        }
        true
    }

    fn take(&mut self, option: &str) -> Result<bool, String> {
        let wish = &mut self.wish;
        self.has_quota |= ["quota", "noquota"].contains(&option) || option.starts_with("quota=");
        match option.split_once('=').map_or((option, None), |(name, value)| (name, Some(value))) {
            ("lockproto", Some(value)) => wish.lockproto = Some(value.into()),
            ("locktable", Some(value)) => wish.locktable = Some(value.into()),
            ("hostdata", Some(value)) => {
                let jid = value.split(':').find_map(|part| part.strip_prefix("jid="));
                wish.jid = jid.map(|jid| number(option, jid)).transpose()?;
            }
            ("spectator" | "norecovery", None) => wish.spectator = true,
            ("localflocks", None) => wish.localflocks = true,
            ("acl" | "noacl", None) => wish.acl = option == "acl",
            ("suiddir" | "nosuiddir", None) => wish.suiddir = option == "suiddir",
            ("discard" | "nodiscard", None) => (wish.discard, self.has_discard) = (option == "discard", true),
            ("quota", None | Some("on" | "quiet")) => wish.quota = Quotas::On,
            ("quota", Some("account")) => wish.quota = Quotas::Account,
            ("quota", Some("off")) | ("noquota", None) => wish.quota = Quotas::Off,
            ("quota", Some(_)) => return Err(format!("{option}: it can be off, account or on")),
            ("minor", Some(value)) => {
                let minor = Some(number(option, value)?).filter(|minor| (1..=MINOR_MAX).contains(minor));
                self.minor = Some(minor.ok_or_else(|| format!("{option}: it can be 1 to {MINOR_MAX}"))?);
            }
            ("commit", Some(value)) => wish.commit = Some(number(option, value)?),
            ("statfs_quantum", Some(value)) => wish.statfs_quantum = Some(number(option, value)?),
            ("quota_quantum", Some(value)) => wish.quota_quantum = Some(number(option, value)?),
            ("meta", None) => {
                return Err(
                    "meta: the file system's own files are not shown; `gfs2_edit -p master` prints them"
                        .into(),
                );
            }
            _ => return Ok(false),
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_fstab_are_read() {
        let read = Options::read(
            "rw,_netdev,noatime,acl,quota=account,hostdata=id=7:jid=2:first=0,x-systemd.requires=a,nodev",
            false,
        );
        let read = read.unwrap();
        assert_eq!(
            read.wish,
            Wish { noatime: true, acl: true, quota: Quotas::Account, jid: Some(2), ..Wish::default() }
        );
        assert_eq!(read.attributes, Attributes::MOUNT_ATTR_NODEV | Attributes::MOUNT_ATTR_NOATIME);
        assert!(read.warnings.is_empty());
        let listed = "rw,relatime,user_id=0,group_id=0,default_permissions,allow_other,remount";
        assert!(Options::read(listed, false).unwrap().is_remount);
        assert_eq!(Options::read("nobarrier,statfs_percent=5,localflocks", false).unwrap().warnings.len(), 3);
    }

    #[test]
    fn what_is_wrong_is_named() {
        assert!(Options::read("acls", false).unwrap_err().contains("\"acls\""));
        assert!(Options::read("acls", true).is_ok());
        assert_eq!(
            Options::read("commit=soon", true).unwrap_err(),
            "commit=soon: \"soon\" is no whole number"
        );
    }
}
