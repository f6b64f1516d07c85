//! rgmanager's resource types as their agents' metadata describe them: their attributes and the order of their children.

/// An rgmanager resource type.
#[derive(Debug, PartialEq, Eq)]
pub struct ResourceType {
    /// The element's tag. Empty for an unknown type.
    pub name: &'static str,
    /// The space-separated attribute names. The first is the primary attribute, which names the resource.
    attributes: &'static str,
    /// Whether the type has further attributes that only its agent knows.
    pub open: bool,
    /// Attributes whose values must be unique among resources of this type.
    pub unique: &'static [&'static str],
    /// Mandatory attributes.
    pub required: &'static [&'static str],
    /// Attributes that are inherited if omitted, each with its source. The source `NAME` is an attribute of the parent, and
    /// `TYPE%NAME` is an attribute of the nearest ancestor of that type.
    pub inherited: &'static [(&'static str, &'static str)],
    /// Whether a resource of this type may be used only once.
    pub is_single_use: bool,
    /// The start and stop levels of child types. Children of other types start last and stop first.
    pub(super) levels: &'static [(&'static str, u8, u8)],
}

impl ResourceType {
    /// Returns the type for an element's tag.
    pub fn of(tag: &str) -> &'static ResourceType {
        RESOURCE_TYPES.iter().find(|kind| kind.name == tag).unwrap_or(&CUSTOM_TYPE)
    }

    /// Returns the names of the type's attributes.
    pub fn attributes(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.attributes.split_whitespace()
    }

    /// Returns the attribute that names a resource.
    pub fn primary(&self) -> &'static str {
        self.attributes().next().unwrap_or_default()
    }

    /// Returns the start and stop levels of a child type.
    pub(super) fn start_stop_levels(&self, child: &str) -> (u8, u8) {
        self.levels
            .iter()
            .find(|(name, ..)| *name == child)
            .map_or((u8::MAX, 0), |&(_, start, stop)| (start, stop))
    }
}

const fn kind(name: &'static str, attributes: &'static str) -> ResourceType {
    ResourceType {
        name,
        attributes,
        open: false,
        unique: &[],
        required: &[],
        inherited: &[],
        is_single_use: false,
        levels: &[],
    }
}

const fn open_type(name: &'static str, attributes: &'static str) -> ResourceType {
    ResourceType { open: true, ..kind(name, attributes) }
}

const fn server(name: &'static str) -> ResourceType {
    ResourceType { inherited: SERVICE_NAME, ..open_type(name, "name service_name") }
}

const SERVICE_NAME: &[(&str, &str)] = &[("service_name", "service%name")];
const NFSLOCK: &[(&str, &str)] = &[("nfslock", "service%nfslock")];
const MOUNT: &[&str] = &["mountpoint", "device"];
const MOUNT_CHILD_LEVELS: &[(&str, u8, u8)] = &[("fs", 1, 3), ("clusterfs", 1, 3), ("nfsexport", 3, 1)];

/// The type of a user-defined agent.
pub(super) static CUSTOM_TYPE: ResourceType = open_type("", "name");

pub(super) static RESOURCE_TYPES: &[ResourceType] = &[
    ResourceType {
        unique: &["name"],
        required: &["name"],
        is_single_use: true,
        levels: &[
            ("lvm", 1, 9),
            ("fs", 2, 8),
            ("clusterfs", 3, 7),
            ("netfs", 4, 6),
            ("nfsexport", 5, 5),
            ("nfsclient", 6, 4),
            ("ip", 7, 2),
            ("smb", 8, 3),
            ("script", 9, 1),
        ],
        ..kind(
            "service",
            "name domain autostart hardrecovery exclusive nfslock nfs_client_cache recovery depend depend_mode \
             max_restarts restart_expire_time priority",
        )
    },
    ResourceType { is_single_use: true, ..open_type("vm", "name") },
    ResourceType {
        unique: &["address"],
        inherited: NFSLOCK,
        is_single_use: true,
        ..kind("ip", "address family monitor_link nfslock sleeptime disable_rdisc prefer_interface")
    },
    ResourceType {
        unique: MOUNT,
        required: MOUNT,
        inherited: &[("nfslock", "nfslock")],
        is_single_use: true,
        levels: MOUNT_CHILD_LEVELS,
        ..kind(
            "fs",
            "name mountpoint device fstype force_unmount quick_status self_fence nfslock nfsrestart fsid force_fsck \
             options use_findmnt",
        )
    },
    ResourceType {
        unique: MOUNT,
        required: MOUNT,
        inherited: NFSLOCK,
        levels: MOUNT_CHILD_LEVELS,
        ..kind(
            "clusterfs",
            "name mountpoint device fstype force_unmount self_fence fsid nfslock nfsrestart options use_findmnt",
        )
    },
    ResourceType {
        unique: &["mountpoint"],
        required: &["mountpoint", "host", "export"],
        ..kind(
            "netfs",
            "name mountpoint host export fstype no_unmount force_unmount self_fence options use_findmnt",
        )
    },
    ResourceType {
        inherited: &[("device", "device"), ("path", "mountpoint"), ("fsid", "fsid")],
        ..kind("nfsexport", "name device path fsid")
    },
    ResourceType {
        unique: &["name"],
        required: &["target"],
        inherited: &[("path", "path"), ("fsid", "fsid")],
        ..kind("nfsclient", "name target path svcname fsid options allow_recover service_name use_cache")
    },
    ResourceType {
        inherited: &[("path", "mountpoint")],
        is_single_use: true,
        levels: &[("nfsclient", 1, 2), ("ip", 2, 1)],
        ..kind("nfsserver", "name path nfspath statdport krbhost")
    },
    ResourceType {
        unique: &["name", "file"],
        required: &["file"],
        inherited: SERVICE_NAME,
        ..kind("script", "name file service_name")
    },
    ResourceType {
        required: &["vg_name"],
        inherited: NFSLOCK,
        is_single_use: true,
        ..kind("lvm", "name vg_name lv_name self_fence nfslock")
    },
    ResourceType { unique: &["name"], inherited: SERVICE_NAME, ..kind("smb", "name workgroup service_name") },
    ResourceType {
        unique: &["name", "resource"],
        required: &["resource"],
        is_single_use: true,
        ..kind("drbd", "name resource")
    },
    ResourceType { required: &["mountpoint", "source"], ..open_type("bind-mount", "name mountpoint source") },
    server("apache"),
    server("mysql"),
    server("named"),
    server("openldap"),
    server("postgres-8"),
    server("samba"),
    server("tomcat-5"),
    server("tomcat-6"),
    ResourceType { is_single_use: true, ..open_type("oracledb", "name") },
    open_type("orainstance", "name"),
    open_type("oralistener", "name"),
    open_type("oradg", "name"),
    open_type("ASEHAagent", "name"),
    open_type("SAPDatabase", "SID"),
    open_type("SAPInstance", "InstanceName"),
];
