//! rgmanager's types of resources, as their agents' metadata describe them: attributes, and the order of children.

/// A type.
#[derive(Debug, PartialEq, Eq)]
pub struct Kind {
    /// The element's name; empty for a type that is not known here.
    pub name: &'static str,
    /// Its attributes, with spaces between them; the first one names a resource.
    attributes: &'static str,
    /// It has others, too, which only its agent knows.
    pub open: bool,
    /// No two resources of the type have the same value of one of these.
    pub unique: &'static [&'static str],
    /// These have to be there.
    pub required: &'static [&'static str],
    /// Where these are not given, they are that attribute of the parent, or with `TYPE%` of the nearest ancestor of that type.
    pub inherited: &'static [(&'static str, &'static str)],
    /// A resource is used in one place only.
    pub once: bool,
    /// Children of these types have a level at which they start, and one at which they stop. Others start last and stop first.
    pub(super) levels: &'static [(&'static str, u8, u8)],
}

impl Kind {
    /// That of an element.
    pub fn of(tag: &str) -> &'static Kind {
        KINDS.iter().find(|kind| kind.name == tag).unwrap_or(&OTHER)
    }

    /// Its attributes.
    pub fn attributes(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.attributes.split_whitespace()
    }

    /// The one that names a resource.
    pub fn primary(&self) -> &'static str {
        self.attributes().next().unwrap_or_default()
    }

    /// The levels of a child's start and stop.
    pub(super) fn levels_of(&self, child: &str) -> (u8, u8) {
        self.levels
            .iter()
            .find(|(name, ..)| *name == child)
            .map_or((u8::MAX, 0), |&(_, start, stop)| (start, stop))
    }
}

const fn kind(name: &'static str, attributes: &'static str) -> Kind {
    Kind {
        name,
        attributes,
        open: false,
        unique: &[],
        required: &[],
        inherited: &[],
        once: false,
        levels: &[],
    }
}

const fn open(name: &'static str, attributes: &'static str) -> Kind {
    Kind { open: true, ..kind(name, attributes) }
}

const fn server(name: &'static str) -> Kind {
    Kind { inherited: SERVICE_NAME, ..open(name, "name service_name") }
}

const SERVICE_NAME: &[(&str, &str)] = &[("service_name", "service%name")];
const NFSLOCK: &[(&str, &str)] = &[("nfslock", "service%nfslock")];
const MOUNT: &[&str] = &["mountpoint", "device"];
const BELOW_A_MOUNT: &[(&str, u8, u8)] = &[("fs", 1, 3), ("clusterfs", 1, 3), ("nfsexport", 3, 1)];

/// An agent of somebody's own.
pub(super) static OTHER: Kind = open("", "name");

pub(super) static KINDS: &[Kind] = &[
    Kind {
        unique: &["name"],
        required: &["name"],
        once: true,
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
    Kind { once: true, ..open("vm", "name") },
    Kind {
        unique: &["address"],
        inherited: NFSLOCK,
        once: true,
        ..kind("ip", "address family monitor_link nfslock sleeptime disable_rdisc prefer_interface")
    },
    Kind {
        unique: MOUNT,
        required: MOUNT,
        inherited: &[("nfslock", "nfslock")],
        once: true,
        levels: BELOW_A_MOUNT,
        ..kind(
            "fs",
            "name mountpoint device fstype force_unmount quick_status self_fence nfslock nfsrestart fsid force_fsck \
             options use_findmnt",
        )
    },
    Kind {
        unique: MOUNT,
        required: MOUNT,
        inherited: NFSLOCK,
        levels: BELOW_A_MOUNT,
        ..kind(
            "clusterfs",
            "name mountpoint device fstype force_unmount self_fence fsid nfslock nfsrestart options use_findmnt",
        )
    },
    Kind {
        unique: &["mountpoint"],
        required: &["mountpoint", "host", "export"],
        ..kind(
            "netfs",
            "name mountpoint host export fstype no_unmount force_unmount self_fence options use_findmnt",
        )
    },
    Kind {
        inherited: &[("device", "device"), ("path", "mountpoint"), ("fsid", "fsid")],
        ..kind("nfsexport", "name device path fsid")
    },
    Kind {
        unique: &["name"],
        required: &["target"],
        inherited: &[("path", "path"), ("fsid", "fsid")],
        ..kind("nfsclient", "name target path svcname fsid options allow_recover service_name use_cache")
    },
    Kind {
        inherited: &[("path", "mountpoint")],
        once: true,
        levels: &[("nfsclient", 1, 2), ("ip", 2, 1)],
        ..kind("nfsserver", "name path nfspath statdport krbhost")
    },
    Kind {
        unique: &["name", "file"],
        required: &["file"],
        inherited: SERVICE_NAME,
        ..kind("script", "name file service_name")
    },
    Kind {
        required: &["vg_name"],
        inherited: NFSLOCK,
        once: true,
        ..kind("lvm", "name vg_name lv_name self_fence nfslock")
    },
    Kind { unique: &["name"], inherited: SERVICE_NAME, ..kind("smb", "name workgroup service_name") },
    Kind {
        unique: &["name", "resource"],
        required: &["resource"],
        once: true,
        ..kind("drbd", "name resource")
    },
    Kind { required: &["mountpoint", "source"], ..open("bind-mount", "name mountpoint source") },
    server("apache"),
    server("mysql"),
    server("named"),
    server("openldap"),
    server("postgres-8"),
    server("samba"),
    server("tomcat-5"),
    server("tomcat-6"),
    Kind { once: true, ..open("oracledb", "name") },
    open("orainstance", "name"),
    open("oralistener", "name"),
    open("oradg", "name"),
    open("ASEHAagent", "name"),
    open("SAPDatabase", "SID"),
    open("SAPInstance", "InstanceName"),
];
