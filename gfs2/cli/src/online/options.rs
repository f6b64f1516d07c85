//! Mount options. One table says whether each is implemented, ignored or rejected.

use anyhow::{Context, anyhow, bail, ensure};
use gfs2_engine::api::{MountRequest, QuotaOption};
use rustix::mount::MountAttrFlags as Attributes;

use self::OptionEffect::{Flag, Ignored, Rejected, Value, Warning};
use super::device_number::MINOR_MAX;

const DEFAULT_CACHE_MB: u32 = 256;

/// What an option does. In `OPTIONS`, a name that ends with `=` takes a value.
enum OptionEffect {
    Flag(fn(&mut ParsedMountOptions)),
    Value(fn(&mut ParsedMountOptions, &str) -> anyhow::Result<()>),
    /// The option is accepted silently, because programs cannot tell the difference.
    Ignored,
    /// The option has no effect and causes a warning. The actual behaviour is at least as safe as the requested one.
    Warning(&'static str),
    Rejected(&'static str),
}

const NODEV: Attributes = Attributes::MOUNT_ATTR_NODEV;
const NOSUID: Attributes = Attributes::MOUNT_ATTR_NOSUID;
const NOEXEC: Attributes = Attributes::MOUNT_ATTR_NOEXEC;
const NOSYMFOLLOW: Attributes = Attributes::MOUNT_ATTR_NOSYMFOLLOW;

/// The known options. Each entry has one or more names, separated by spaces. The first matching entry applies.
const OPTIONS: &[(&str, OptionEffect)] = &[
    ("remount", Flag(|o| o.is_remount = true)),
    ("ro", Flag(|o| o.request.ro = true)),
    ("rw", Flag(|o| o.request.ro = false)),
    ("nodev", Flag(|o| o.restrictions.insert(NODEV))),
    ("dev", Flag(|o| o.restrictions.remove(NODEV))),
    ("nosuid", Flag(|o| o.restrictions.insert(NOSUID))),
    ("suid", Flag(|o| o.restrictions.remove(NOSUID))),
    ("noexec", Flag(|o| o.restrictions.insert(NOEXEC))),
    ("exec", Flag(|o| o.restrictions.remove(NOEXEC))),
    ("nosymfollow", Flag(|o| o.restrictions.insert(NOSYMFOLLOW))),
    ("symfollow", Flag(|o| o.restrictions.remove(NOSYMFOLLOW))),
    ("user user= users", Flag(|o| o.restrictions.insert(NODEV | NOSUID | NOEXEC))),
    ("owner group", Flag(|o| o.restrictions.insert(NODEV | NOSUID))),
    ("noatime", Flag(|o| (o.request.noatime, o.request.strictatime) = (true, false))),
    ("strictatime", Flag(|o| (o.request.noatime, o.request.strictatime) = (false, true))),
    ("relatime", Flag(|o| (o.request.noatime, o.request.strictatime) = (false, false))),
    ("atime", Flag(|o| o.request.noatime = false)),
    ("nostrictatime", Flag(|o| o.request.strictatime = false)),
    ("nodiratime", Flag(|o| o.request.nodiratime = true)),
    ("diratime", Flag(|o| o.request.nodiratime = false)),
    ("sync", Flag(|o| o.request.sync = true)),
    ("async", Flag(|o| o.request.sync = false)),
    ("dirsync", Flag(|o| o.request.dirsync = true)),
    ("spectator norecovery", Flag(|o| o.request.spectator = true)),
    ("localdirflocks", Flag(|o| o.request.localdirflocks = true)),
    ("localflocks", Flag(|o| o.request.localflocks = true)),
    ("acl", Flag(|o| o.request.acl = true)),
    ("noacl", Flag(|o| o.request.acl = false)),
    ("suiddir", Flag(|o| o.request.suiddir = true)),
    ("nosuiddir", Flag(|o| o.request.suiddir = false)),
    ("discard", Flag(|o| o.request.discard = true)),
    ("nodiscard", Flag(|o| o.request.discard = false)),
    ("pagecache", Flag(|o| o.request.pagecache = true)),
    ("nopagecache", Flag(|o| o.request.pagecache = false)),
    ("quota quota=on quota=quiet", Flag(|o| o.request.quota = QuotaOption::On)),
    ("quota=account", Flag(|o| o.request.quota = QuotaOption::Account)),
    ("noquota quota=off", Flag(|o| o.request.quota = QuotaOption::Off)),
    ("quota=", Rejected("expected off, account or on")),
    ("lockproto=", Value(|o, value| store(&mut o.request.lockproto, value))),
    ("locktable=", Value(|o, value| store(&mut o.request.locktable, value))),
    ("hostdata=", Value(ParsedMountOptions::set_host_data)),
    ("minor=", Value(ParsedMountOptions::set_minor)),
    ("cache_mb=", Value(ParsedMountOptions::set_cache_size)),
    ("commit=0", Warning("the interval is at least one second; use `sync` to commit every change")),
    ("commit=", Value(|o, value| store(&mut o.request.commit, value))),
    ("statfs_quantum=", Value(|o, value| store(&mut o.request.statfs_quantum, value))),
    ("quota_quantum=", Value(|o, value| store(&mut o.request.quota_quantum, value))),
    ("context=", Value(|o, value| o.set_label("context", value))),
    ("fscontext=", Value(|o, value| o.set_label("fscontext", value))),
    ("defcontext=", Value(|o, value| o.set_label("defcontext", value))),
    ("rootcontext=", Value(|o, value| o.set_label("rootcontext", value))),
    // These are for mount(8) and systemd, as are all that begin with `x-`.
    ("defaults auto noauto nofail _netdev nouser comment comment= helper= uhelper=", Ignored),
    // A remount repeats these from /proc/mounts.
    ("default_permissions allow_other user_id= group_id= seclabel", Ignored),
    // These are always in effect.
    ("barrier data=ordered errors=withdraw nomand norelatime", Ignored),
    // These tune or debug the kernel's GFS2, or are obsolete there too.
    ("iversion noiversion lazytime nolazytime silent loud debug nodebug", Ignored),
    ("ignore_local_fs localcaching upgrade rgrplvb norgrplvb loccookie noloccookie", Ignored),
    ("data=writeback", Warning("data is always written before the transaction that references it")),
    ("nobarrier", Warning("the device's cache is always flushed")),
    (
        "errors=panic",
        Warning("an error withdraws this mount, and other nodes continue without fencing this one"),
    ),
    (
        "statfs_percent statfs_percent=",
        Warning("statfs totals are shared with other nodes every statfs_quantum seconds"),
    ),
    ("loop loop=", Warning("image files are mounted directly")),
    (
        "meta",
        Rejected(
            "the metadata file system is not supported; use `gfs2_edit -p master` to inspect system files",
        ),
    ),
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParsedMountOptions {
    pub request: MountRequest,
    /// `nodev` and the like, which the kernel enforces for each mount point.
    restrictions: Attributes,
    /// The requested minor device number of the file system.
    pub minor: Option<u32>,
    pub is_remount: bool,
    pub warnings: Vec<String>,
}

fn store<T: std::str::FromStr>(field: &mut Option<T>, value: &str) -> anyhow::Result<()> {
    *field = Some(value.parse().map_err(|_| anyhow!("{value:?} is not a whole number"))?);
    Ok(())
}

/// Splits at commas outside double quotes.
fn split(text: &str) -> anyhow::Result<Vec<&str>> {
    let mut is_quoted = false;
    let is_separator = |c: char| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    };

    let options = text.split(is_separator).filter(|option| !option.is_empty()).collect();
    ensure!(!is_quoted, "missing closing quote in options {text:?}");
    Ok(options)
}

fn effect(option: &str) -> Option<&'static OptionEffect> {
    let matches = |name: &str| name == option || name.ends_with('=') && option.starts_with(name);
    let found = OPTIONS.iter().find(|(names, _)| names.split(' ').any(matches)).map(|(_, effect)| effect);
    found.or_else(|| option.to_ascii_lowercase().starts_with("x-").then_some(&Ignored))
}

impl ParsedMountOptions {
    /// Applies `text` to `current`, the options of an existing mount or the defaults. With `is_sloppy`, unknown options are warnings.
    pub fn read(text: &str, current: MountRequest, is_sloppy: bool) -> anyhow::Result<ParsedMountOptions> {
        let request = MountRequest { ro: false, ..current };
        let mut options = ParsedMountOptions {
            request,
            restrictions: Attributes::empty(),
            minor: None,
            is_remount: false,
            warnings: Vec::new(),
        };

        for option in split(text)? {
            match effect(option) {
                Some(Flag(set)) => set(&mut options),
                Some(Value(set)) => {
                    let value = option.split_once('=').map_or("", |(_, value)| value);
                    set(&mut options, value.trim_matches('"')).with_context(|| option.to_owned())?;
                }
                Some(Ignored) => {}
                Some(Warning(behavior)) => {
                    options.warnings.push(format!("{option} has no effect: {behavior}"));
                }
                Some(Rejected(reason)) => bail!("{option}: {reason}"),
                None if is_sloppy => options.warnings.push(format!("ignoring unknown option {option:?}")),
                None => bail!("unknown option {option:?}; `mount.gfs2 -h` lists the options"),
            }
        }

        if options.request.localflocks {
            options
                .warnings
                .push("localflocks: file locks taken on this node are not visible to other nodes".into());
        }
        Ok(options)
    }

    fn set_host_data(&mut self, value: &str) -> anyhow::Result<()> {
        value.split(':').filter(|part| !part.is_empty()).try_for_each(|part| match part.split_once('=') {
            Some(("jid", jid)) => store(&mut self.request.jid, jid),
            // The kernel accepts these from old mount helpers, and ignores them.
            Some(("id" | "first" | "nodir", _)) => Ok(()),
            _ => bail!("unknown field {part:?}; expected jid=N"),
        })
    }

    fn set_cache_size(&mut self, value: &str) -> anyhow::Result<()> {
        let mib = value.parse().ok().filter(|mib| (8..=65_536).contains(mib));
        self.request.cache_mb = Some(mib.context("expected a number of MiB from 8 to 65536")?);
        Ok(())
    }

    fn set_minor(&mut self, value: &str) -> anyhow::Result<()> {
        store(&mut self.minor, value)?;
        let is_valid = self.minor.is_some_and(|minor| (1..=MINOR_MAX).contains(&minor));
        ensure!(is_valid, "expected 1 to {MINOR_MAX}");
        Ok(())
    }

    fn set_label(&mut self, name: &str, value: &str) -> anyhow::Result<()> {
        ensure!(!value.is_empty(), "expected an SELinux context");
        self.request.selinux.insert(name.to_owned(), value.to_owned());
        Ok(())
    }

    /// The flags of the mount point.
    pub fn attributes(&self) -> Attributes {
        let mut attributes = self.restrictions;
        attributes.set(Attributes::MOUNT_ATTR_RDONLY, self.request.ro || self.request.spectator);
        attributes.set(Attributes::MOUNT_ATTR_NOATIME, self.request.noatime);
        attributes.set(Attributes::MOUNT_ATTR_STRICTATIME, self.request.strictatime);
        attributes.set(Attributes::MOUNT_ATTR_NODIRATIME, self.request.nodiratime);
        attributes
    }

    /// The options of the kernel's FUSE file system. A kernel without SELinux rejects labels.
    ///
    /// Only the daemon applies `sync`. With the kernel's flag, no inode stays dirty, and the daemon could not detect syncfs(2).
    pub fn kernel_options(&self, has_selinux: bool) -> Vec<String> {
        let flags = [("default_permissions", true), ("allow_other", true), ("dirsync", self.request.dirsync)];

        let labels = self
            .request
            .selinux
            .iter()
            .filter(|_| has_selinux)
            .map(|(name, label)| format!("{name}={label}"));

        flags.iter().filter(|(_, is_set)| *is_set).map(|(name, _)| (*name).to_owned()).chain(labels).collect()
    }

    /// The first option that differs from `old` but cannot change while the file system is mounted. `minor` is the mount's current
    /// minor device number.
    pub fn changed_immutable_option(&self, old: &MountRequest, minor: u32) -> Option<&'static str> {
        // This pattern has no `..`, so that a new option does not compile until it is listed here. Also add the new option to
        // `differences`, unless a remount may change it.
        let MountRequest {
            device: _,
            path: _,
            pid_namespace: _,
            noatime: _,
            strictatime: _,
            nodiratime: _,
            quota: _,
            ro: _,
            lockproto,
            locktable,
            jid,
            spectator,
            localflocks,
            localdirflocks,
            acl,
            suiddir,
            sync,
            dirsync,
            discard,
            pagecache,
            commit,
            statfs_quantum,
            quota_quantum,
            cache_mb,
            selinux,
        } = &self.request;

        let differences = [
            ("spectator", *spectator != old.spectator),
            ("lockproto", *lockproto != old.lockproto),
            ("locktable", *locktable != old.locktable),
            ("hostdata", *jid != old.jid),
            ("localflocks", *localflocks != old.localflocks),
            ("localdirflocks", *localdirflocks != old.localdirflocks),
            ("acl", *acl != old.acl),
            ("suiddir", *suiddir != old.suiddir),
            ("sync", *sync != old.sync),
            ("dirsync", *dirsync != old.dirsync),
            ("discard", *discard != old.discard),
            ("pagecache", *pagecache != old.pagecache),
            ("commit", *commit != old.commit),
            ("statfs_quantum", *statfs_quantum != old.statfs_quantum),
            ("quota_quantum", *quota_quantum != old.quota_quantum),
            ("cache_mb", cache_mb.unwrap_or(DEFAULT_CACHE_MB) != old.cache_mb.unwrap_or(DEFAULT_CACHE_MB)),
            ("context", *selinux != old.selinux),
            ("minor", self.minor.is_some_and(|wanted| wanted != minor)),
        ];

        differences.into_iter().find(|(_, differs)| *differs).map(|(name, _)| name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> anyhow::Result<ParsedMountOptions> {
        ParsedMountOptions::read(text, MountRequest::default(), false)
    }

    #[test]
    fn cache_size_is_range_checked_and_fixed_while_mounted() {
        let options = read("cache_mb=32").unwrap();
        assert_eq!(options.request.cache_mb, Some(32));
        assert_eq!(options.changed_immutable_option(&MountRequest::default(), 0), Some("cache_mb"));
        assert_eq!(read("cache_mb=256").unwrap().changed_immutable_option(&MountRequest::default(), 0), None);
        assert!(["cache_mb=7", "cache_mb=1G", "cache_mb=65537"].iter().all(|text| read(text).is_err()));
    }

    #[test]
    fn fstab_options_are_parsed() {
        let options = read(
            "rw,_netdev,noatime,acl,quota=account,hostdata=id=7:jid=2:first=0,x-systemd.requires=a,nodev",
        )
        .unwrap();

        assert_eq!(
            options.request,
            MountRequest {
                noatime: true,
                acl: true,
                quota: QuotaOption::Account,
                jid: Some(2),
                ..MountRequest::default()
            }
        );
        assert_eq!(options.attributes(), NODEV | Attributes::MOUNT_ATTR_NOATIME);
        assert!(options.warnings.is_empty());
        assert!(
            read("rw,relatime,user_id=0,group_id=0,default_permissions,allow_other,remount")
                .unwrap()
                .is_remount
        );
        assert_eq!(read("nobarrier,statfs_percent=5,localflocks").unwrap().warnings.len(), 3);
        assert_eq!(read("users,exec").unwrap().attributes(), NODEV | NOSUID);
    }

    #[test]
    fn selinux_context_may_contain_commas() {
        let options = read("context=\"u:r:t:s0:c1,c2\",sync,dirsync").unwrap();
        assert_eq!(options.kernel_options(true)[2..], ["dirsync", "context=u:r:t:s0:c1,c2"]);
        assert_eq!(options.kernel_options(false)[2..], ["dirsync"]);

        let options = read("fscontext=u:r:a:s0,defcontext=\"u:r:b:s0:c1,c2\",rootcontext=\"u:r:c:s0:c3,c4\"");
        assert_eq!(
            options.unwrap().kernel_options(true)[2..],
            ["defcontext=u:r:b:s0:c1,c2", "fscontext=u:r:a:s0", "rootcontext=u:r:c:s0:c3,c4"]
        );
    }

    #[test]
    fn invalid_options_are_reported() {
        assert!(read("acls").unwrap_err().to_string().contains("\"acls\""));
        assert_eq!(
            ParsedMountOptions::read("acls", MountRequest::default(), true).unwrap().warnings.len(),
            1
        );
        assert_eq!(
            format!("{:#}", read("commit=soon").unwrap_err()),
            "commit=soon: \"soon\" is not a whole number"
        );

        for text in
            ["hostdata=jd=1", "quota=yes", "context=\"a,ro", "data=journal", "acl=0", "minor=0", "meta"]
        {
            assert!(read(text).is_err(), "{text}");
        }
    }

    #[test]
    fn every_implemented_option_changes_something() {
        let all_on = "ro,users,nosymfollow,noatime,nodiratime,sync,acl,suiddir,discard,pagecache,quota";
        let implemented = OPTIONS.iter().filter(|(_, effect)| matches!(effect, Flag(_) | Value(_)));
        for name in implemented.flat_map(|(names, _)| names.split(' ')) {
            let value = if name == "hostdata=" {
                "jid=7"
            } else if name.ends_with('=') {
                "9"
            } else {
                ""
            };

            let changes =
                |before: &&str| read(&format!("{before},{name}{value}")).unwrap() != read(before).unwrap();
            assert!(["", all_on, "strictatime"].iter().any(changes), "{name} has no effect");
        }
    }

    #[test]
    fn remount_refuses_fixed_options_in_both_directions() {
        let difference = |mounted: &str, text: &str| {
            let old = read(mounted).unwrap().request;
            ParsedMountOptions::read(text, old.clone(), false).unwrap().changed_immutable_option(&old, 1)
        };

        let pairs = [
            ("acl", "noacl"),
            ("suiddir", "nosuiddir"),
            ("sync", "async"),
            ("discard", "nodiscard"),
            ("pagecache", "nopagecache"),
            ("hostdata=jid=0", "hostdata=jid=1"),
            ("context=a", "context=b"),
        ];

        for (on, off) in pairs {
            assert!(difference(on, off).is_some() && difference(off, on).is_some(), "{on}");
            assert_eq!((difference(on, on), difference(on, "ro,noatime,quota")), (None, None), "{on}");
        }

        assert_eq!((difference("ro", "rw"), difference("rw", "spectator")), (None, Some("spectator")));
    }
}
