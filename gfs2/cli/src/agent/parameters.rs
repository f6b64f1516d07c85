//! The agent's parameters: their parsing, validation and metadata for Pacemaker.

use std::path::{Path, PathBuf};

use tool::Terminal;
use tool::ocf::{AgentMetadata, AgentParameter, OcfCode, OcfError, is_true, meta};

const USAGE: &str = "usage: Filesystem ACTION

The resource agent ocf:plinth:Filesystem. The cluster manager calls it with its parameters in OCF_RESKEY_... variables.

start mounts the file system. stop terminates the processes that use it, and unmounts it.

monitor reports whether it is mounted, and fails if a GFS2 mount is withdrawn or its daemon has exited. With OCF_CHECK_LEVEL=10 it also
reads from the device, and with 20 it writes a file.

validate-all checks the parameters, and meta-data describes them.
";

pub const DESCRIPTION: AgentMetadata = AgentMetadata {
    name: "Filesystem",
    short: "Mounts a file system",
    long: "Manages a file system of any type, or a bind mount. GFS2 can run as a clone on all nodes. GFS2 requires plinthd to be \
             running, and with lock_dlm the node must have joined its cluster.",
    usage: USAGE,
    parameters: &[
        AgentParameter::required(
            "device",
            "The source to mount: a device listed by `plinth devices`, a block device, a file, -U UUID or UUID=, -L LABEL or LABEL=, a \
             network export, or the source directory of a bind mount.",
        ),
        AgentParameter::required("directory", "The mount point. The start action creates it."),
        AgentParameter::text(
            "fstype",
            "auto",
            "The file system type. With auto, it is detected from the device. gfs2 and fuse.gfs2 are equivalent.",
        ),
        AgentParameter::text("options", "", "Comma-separated mount options."),
        AgentParameter::text(
            "statusfile_prefix",
            ".Filesystem_status/",
            "The path prefix of the status file that a depth 20 monitor writes, relative to the mount point.",
        ),
        AgentParameter::text(
            "run_fsck",
            "auto",
            "Whether to run fsck before mounting: force (always), auto (only for file systems without a journal) or no (never). A \
             clone cannot use force.",
        ),
        AgentParameter::flag(
            "fast_stop",
            false,
            "Give processes six seconds to exit during a stop, instead of the whole timeout.",
        ),
        AgentParameter::flag(
            "force_clones",
            false,
            "Allow a clone to write without cluster locks. Safe only if each node has its own device.",
        ),
        AgentParameter::text(
            "force_unmount",
            "true",
            "How a stop handles processes that use the mount. With true, safe or move, it sends SIGTERM, then SIGKILL, and then \
             unmounts by force. With false, it waits for them.",
        ),
    ],
    actions: &[
        "name=\"start\" timeout=\"60s\"",
        "name=\"stop\" timeout=\"60s\"",
        "name=\"monitor\" timeout=\"40s\" interval=\"20s\" depth=\"0\"",
        "name=\"meta-data\" timeout=\"5s\"",
        "name=\"validate-all\" timeout=\"5s\"",
    ],
};

/// The parameters of one resource.
#[derive(Debug)]
pub struct Parameters {
    pub device: String,
    /// The mount point, as the mount table shows it.
    pub directory: PathBuf,
    pub kind: String,
    pub options: String,
    pub status_file: PathBuf,
    pub depth: String,
    pub run_fsck: String,
    pub uses_fast_stop: bool,
    pub kills_users: bool,
    /// Other nodes mount the same device.
    pub is_shared: bool,
}

pub fn config_error(reason: String) -> OcfError {
    OcfError(OcfCode::Configured, reason)
}

/// Translates the device specifiers of mount(8), such as `UUID=`, into udev's symbolic links.
fn resolve_device_specifier(specifier: &str) -> String {
    const KINDS: [(&str, &str); 9] = [
        ("--uuid", "uuid"),
        ("-U", "uuid"),
        ("UUID=", "uuid"),
        ("--label", "label"),
        ("-L", "label"),
        ("LABEL=", "label"),
        ("PARTUUID=", "partuuid"),
        ("PARTLABEL=", "partlabel"),
        ("ID=", "id"),
    ];

    let escape = |c: char| match c.is_ascii_alphanumeric() || !c.is_ascii() || "#+-.:=@_".contains(c) {
        true => c.to_string(),
        false => format!("\\x{:02x}", u32::from(c)),
    };

    let link = |(option, kind)| {
        let name = specifier.strip_prefix(option)?.trim_start_matches([' ', '=']).trim_matches(['"', '\'']);
        Some(format!("/dev/disk/by-{kind}/{}", name.chars().map(escape).collect::<String>()))
    };

    KINDS.into_iter().find_map(link).unwrap_or_else(|| specifier.to_owned())
}

fn kills_users(force_unmount: &str) -> Option<bool> {
    if ["", "safe", "move"].contains(&force_unmount) { Some(true) } else { base::parse_bool(force_unmount) }
}

/// Resolves symbolic links in the part of the path that exists.
fn resolve_symlinks(path: &Path) -> PathBuf {
    std::fs::canonicalize(path).unwrap_or_else(|_| match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) => resolve_symlinks(parent).join(name),
        _ => path.to_owned(),
    })
}

impl Parameters {
    /// Reads the parameters from the environment. Validates only what a stop needs, because Pacemaker fences a node whose stop
    /// fails.
    pub fn read(t: &Terminal<'_>) -> Result<Parameters, OcfError> {
        let parameter = |name: &str| DESCRIPTION.parameter_value(t, name);
        let directory = parameter("directory");
        if directory.is_empty() {
            return Err(config_error("the directory parameter is required".into()));
        }

        // Remove a trailing slash. With it, path resolution would access the mount to check that it is a directory.
        let directory = resolve_symlinks(&Path::new("/").join(directory).components().collect::<PathBuf>());
        let node = match meta(t, &["on_node"]) {
            Some(node) => node.to_owned(),
            None => std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().into(),
        };

        let instance = t.variable("OCF_RESOURCE_INSTANCE").unwrap_or(DESCRIPTION.name);
        let status_file =
            format!("{}{instance}_{node}", parameter("statusfile_prefix").trim_start_matches('/'));
        let is_clone = meta(t, &["clone_max"]).is_some_and(|max| max != "0");

        Ok(Parameters {
            device: resolve_device_specifier(&parameter("device")),
            status_file: directory.join(status_file),
            directory,
            kind: parameter("fstype"),
            options: parameter("options"),
            depth: t.variable("OCF_CHECK_LEVEL").unwrap_or_default().to_owned(),
            run_fsck: parameter("run_fsck"),
            uses_fast_stop: is_true(&parameter("fast_stop")),
            kills_users: kills_users(&parameter("force_unmount")).unwrap_or(true),
            is_shared: is_clone && !is_true(&parameter("force_clones")),
        })
    }

    /// Reads the parameters and validates them fully, for a start.
    pub fn checked(t: &Terminal<'_>) -> Result<Parameters, OcfError> {
        let p = Parameters::read(t)?;
        let directory = DESCRIPTION.parameter_value(t, "directory");
        if !directory.starts_with('/') {
            return Err(config_error(format!("invalid directory '{directory}': expected an absolute path")));
        }

        let force = DESCRIPTION.parameter_value(t, "force_unmount");
        if kills_users(&force).is_none() {
            return Err(config_error(format!(
                "invalid force_unmount '{force}': expected true, safe, move or false"
            )));
        }

        match p.run_fsck.as_str() {
            "force" if p.is_shared => {
                return Err(config_error("run_fsck=force is not allowed for a clone: it would check a file system that other nodes have mounted".into()));
            }
            "" | "auto" | "no" | "force" => {}
            other => {
                return Err(config_error(format!("invalid run_fsck '{other}': expected auto, force or no")));
            }
        }

        Ok(p)
    }

    pub fn check_gfs2(&self) -> Result<(), OcfError> {
        if !self.device.starts_with('/') {
            return Err(config_error(format!("invalid device '{}': expected an absolute path", self.device)));
        }

        let result = super::run_subcommand(
            &["mount.gfs2", "-f", "-o", &self.options, &self.device],
            &self.directory,
            1,
        );

        result.map(drop).map_err(|OcfError(_, reason)| config_error(reason))
    }

    /// The monitor depth from `OCF_CHECK_LEVEL`.
    pub fn depth(&self) -> Result<u8, OcfError> {
        match self.depth.as_str() {
            "" | "0" => Ok(0),
            "10" => Ok(10),
            "20" => Ok(20),
            other => Err(config_error(format!("invalid OCF_CHECK_LEVEL {other}: expected 0, 10 or 20"))),
        }
    }

    pub fn is_bind(&self) -> bool {
        self.options.split(',').any(|option| ["bind", "rbind"].contains(&option))
    }

    pub fn is_read_only_mount(&self) -> bool {
        let options = || self.options.rsplit(',');
        options().find(|option| ["ro", "rw"].contains(option)) == Some("ro")
            || options().any(|option| option == "spectator")
    }

    /// Refuses a clone whose nodes would write without cluster locks. `lockproto` is the value in the superblock.
    pub fn check_lock_protocol(&self, lockproto: &str) -> Result<(), OcfError> {
        let from_options = self.options.rsplit(',').find_map(|option| option.strip_prefix("lockproto="));
        let lockproto = from_options.unwrap_or(lockproto);
        if self.is_shared && lockproto != "lock_dlm" && !self.is_read_only_mount() {
            return Err(config_error(format!(
                "running as a clone with {lockproto} would corrupt {}; use lock_dlm",
                self.device
            )));
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(pairs: &[(&str, &str)]) -> Parameters {
        let mut read = None;
        Terminal::capture(&base::Root::new("/nonexistent"), "", |t| {
            let all = [("directory", "/nonexistent//a/")].iter().chain(pairs);
            t.variables = all.map(|(name, value)| (format!("OCF_RESKEY_{name}"), (*value).into())).collect();
            read = Parameters::read(t).ok();
            0
        });

        read.unwrap()
    }

    #[test]
    fn stock_agent_parameters_are_parsed() {
        let p = read(&[("device", "-U 12-34"), ("force_unmount", "safe"), ("CRM_meta_on_node", "web1")]);
        assert_eq!((p.device.as_str(), p.kills_users), ("/dev/disk/by-uuid/12-34", true));
        assert_eq!(p.status_file.to_str(), Some("/nonexistent/a/.Filesystem_status/Filesystem_web1"));
        assert_eq!(read(&[("device", "--label=c:home")]).device, "/dev/disk/by-label/c:home");
        assert_eq!(read(&[("device", "UUID=12-34")]).device, "/dev/disk/by-uuid/12-34");
        assert_eq!(read(&[("device", "LABEL=\"/my data\"")]).device, "/dev/disk/by-label/\\x2fmy\\x20data");
        assert!(
            !read(&[("force_unmount", "no")]).kills_users && read(&[("force_unmount", "move")]).kills_users
        );
    }

    #[test]
    fn clone_requires_cluster_locking_for_read_write_mount() {
        let check_lock_protocol =
            |on_disk, more| read(&[("CRM_meta_clone_max", "2"), more]).check_lock_protocol(on_disk).is_ok();
        assert!(check_lock_protocol("lock_dlm", ("options", "noatime")));
        assert!(!check_lock_protocol("lock_dlm", ("options", "lockproto=lock_nolock")));
        assert!(!check_lock_protocol("lock_nolock", ("options", "ro,rw")));
        assert!(check_lock_protocol("lock_nolock", ("options", "lockproto=lock_dlm")));
        assert!(check_lock_protocol("lock_nolock", ("options", "ro")));
        assert!(check_lock_protocol("lock_nolock", ("force_clones", "true")));
        assert!(read(&[]).check_lock_protocol("lock_nolock").is_ok());
    }
}
