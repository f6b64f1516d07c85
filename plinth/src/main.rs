//! The multi-call binary. It selects a command by `argv[0]` (see `plinth links`) or by the first argument.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

// These shadow the `std` macros, which panic on a closed pipe or a full disk. See [`tool::output`].
macro_rules! print {
    ($($text:tt)*) => { ::tool::output::print(format_args!($($text)*)) };
}
macro_rules! println {
    ($($text:tt)*) => { ::tool::output::print(format_args!("{}\n", format_args!($($text)*))) };
}
macro_rules! eprintln {
    ($($text:tt)*) => { ::tool::output::complain(format_args!("{}\n", format_args!($($text)*))) };
}

mod arguments;
mod commands;
mod ha;
mod iscsi;
mod links;
mod lock_daemons;
mod node;
mod tgtd;
mod unit;
mod uring_diagnosis;

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::ExitCode;

/// A command: its name, its one-line summary, and its entry point, which receives the name and the arguments.
struct Command {
    name: &'static str,
    about: &'static str,
    /// Whether it gets its own link, like the stock tool that it replaces.
    linked: bool,
    run: Run,
}

type Run = fn(&[OsString]) -> i32;

/// A command that replaces a stock tool and has its own link.
const fn tool(name: &'static str, about: &'static str, run: Run) -> Command {
    Command { name, about, linked: true, run }
}

/// A command that is only called as `plinth NAME`.
const fn own(name: &'static str, about: &'static str, run: Run) -> Command {
    Command { name, about, linked: false, run }
}

/// The command that `plinth lvs` runs if a load balancer subcommand follows. Otherwise, and through its link, `lvs` is lvm2's
/// command.
const BALANCER: &str = "balancer";

/// All commands.
static COMMANDS: &[Command] = &[
    tool("plinthd", "the node daemon: target, initiator, attached devices", node::main),
    own("status", "what the node does, and what is not as it should be", commands::status),
    own("devices", "the node's devices", commands::devices),
    own("attach", "makes a block device of this machine out of one of them", commands::attach),
    own("detach", "takes it away again", commands::detach),
    own("remote", "NBD exports and images of Ceph as devices of the node", commands::remote),
    own("multipath", "disks of the initiator with their paths", commands::multipath),
    own("explain", "what stands behind a device, and why its requests wait", commands::explain),
    own("provide", "waits until a device can be mounted, while the machine starts", commands::provide),
    own("restart", "restarts the node daemon, unless somebody would lose anything", commands::restart),
    tool("iscsiadm", "administers iSCSI sessions and their records", initiator_adm::iscsiadm),
    tool("iscsi-iname", "makes an initiator's name", initiator_adm::iscsi_iname),
    own("iscsi", "reads, writes, copies, verifies and measures units of a target", iscsi::main),
    tool("tgtd", "the iSCSI target daemon alone", tgtd::main),
    tool("tgtadm", "administers a running target", target_ctl::tgtadm),
    tool("tgt-admin", "brings the target to what targets.conf says", target_ctl::tgt_admin),
    tool("tgtimg", "makes and shows image files", target_ctl::tgtimg),
    tool("ccs_tool", "changes the cluster's configuration", ha_ctl::ccs_tool),
    tool("ccs_config_validate", "checks a cluster's configuration", ha_ctl::ccs_config_validate),
    tool("cman_tool", "joins, leaves and shows the cluster", ha_ctl::cman_tool),
    tool("clustat", "the cluster's members and services", ha_ctl::clustat),
    tool("clusvcadm", "enables, disables, moves and freezes services", ha_ctl::clusvcadm),
    tool("crm_mon", "the cluster's nodes and resources, as pacemaker shows them", ha_ctl::crm_mon),
    tool("fence_tool", "the fence domain", ha_ctl::fence_tool),
    tool("fence_node", "fences a node now", ha_ctl::fence_node),
    tool("fence_ack_manual", "says that a node is off", ha_ctl::fence_ack_manual),
    tool("dlm_tool", "lockspaces and locks of the cluster", ha_ctl::dlm_tool),
    tool("mkqdisk", "makes and shows quorum disks", ha_ctl::mkqdisk),
    tool("rg_test", "checks the services of a cluster's configuration", ha_ctl::rg_test),
    tool("pcs", "configures and moves services, in pacemaker's words", ha_pcs::pcs),
    tool("crm", "the same in the words of crmsh", ha_pcs::crm),
    tool("crm_attribute", "for resource agents: how fit a node is to be promoted", ha_ctl::crm_attribute),
    tool("crm_master", "the same by its older name", ha_ctl::crm_master),
    tool("crm_node", "for resource agents: the names of the nodes", ha_ctl::crm_node),
    tool("ipvsadm", "changes and lists the table of the load balancer", lvs_ctl::ipvsadm),
    tool("ipvsadm-save", "prints that table as lines", lvs_ctl::ipvsadm_save),
    tool("ipvsadm-restore", "makes it again from them", lvs_ctl::ipvsadm_restore),
    tool("drbdadm", "administers replicated devices", replicator_ctl::drbdadm),
    tool("drbdsetup", "single calls to the replicator", replicator_ctl::drbdsetup),
    tool("drbdmeta", "the metadata of replicated devices", replicator_ctl::drbdmeta),
    tool("lvm", "the commands of lvm2, one after the other", clvm_ctl::lvm),
    tool("lvchange", "changes what LVs are said to be, and activates them", clvm_ctl::lvchange),
    tool(
        "lvconvert",
        "makes other LVs of LVs: images come and go, snapshots are merged",
        clvm_ctl::lvconvert,
    ),
    tool("lvcreate", "makes an LV", clvm_ctl::lvcreate),
    tool("lvdisplay", "shows LVs in full", clvm_ctl::lvdisplay),
    tool("lvextend", "adds room to an LV", clvm_ctl::lvextend),
    tool("lvmconf", "sets the type of locking in lvm.conf", clvm_ctl::lvmconf),
    tool("lvmconfig", "shows settings", clvm_ctl::lvmconfig),
    tool("lvmdevices", "shows the devices that are looked at", clvm_ctl::lvmdevices),
    tool("lvreduce", "takes room from an LV", clvm_ctl::lvreduce),
    tool("lvremove", "removes LVs", clvm_ctl::lvremove),
    tool("lvrename", "gives an LV another name", clvm_ctl::lvrename),
    tool("lvresize", "gives an LV another size", clvm_ctl::lvresize),
    tool("lvs", "reports LVs", clvm_ctl::lvs),
    tool("lvscan", "lists LVs", clvm_ctl::lvscan),
    tool("pvchange", "changes what PVs are said to be", clvm_ctl::pvchange),
    tool("pvck", "checks and shows what is on a device", clvm_ctl::pvck),
    tool("pvcreate", "makes PVs of devices", clvm_ctl::pvcreate),
    tool("pvdisplay", "shows PVs in full", clvm_ctl::pvdisplay),
    tool("pvmove", "moves extents to other PVs, while they are in use", clvm_ctl::pvmove),
    tool("pvremove", "takes the labels from devices", clvm_ctl::pvremove),
    tool("pvresize", "brings PVs to the size of their devices", clvm_ctl::pvresize),
    tool("pvs", "reports PVs", clvm_ctl::pvs),
    tool("pvscan", "lists PVs", clvm_ctl::pvscan),
    tool("vgcfgbackup", "keeps the texts of groups as files", clvm_ctl::vgcfgbackup),
    tool("vgcfgrestore", "writes such a text back", clvm_ctl::vgcfgrestore),
    tool("vgchange", "changes what groups are said to be, and activates their LVs", clvm_ctl::vgchange),
    tool("vgck", "checks groups", clvm_ctl::vgck),
    tool("vgcreate", "makes a group of PVs", clvm_ctl::vgcreate),
    tool("vgdisplay", "shows groups in full", clvm_ctl::vgdisplay),
    tool("vgexport", "takes groups out of use, so that another machine can import them", clvm_ctl::vgexport),
    tool("vgextend", "adds PVs to a group", clvm_ctl::vgextend),
    tool("vgimport", "takes exported groups into use", clvm_ctl::vgimport),
    tool("vgreduce", "takes PVs out of a group", clvm_ctl::vgreduce),
    tool("vgremove", "removes groups", clvm_ctl::vgremove),
    tool("vgrename", "gives a group another name", clvm_ctl::vgrename),
    tool("vgs", "reports groups", clvm_ctl::vgs),
    tool("vgscan", "lists groups", clvm_ctl::vgscan),
    tool(
        "clvmd",
        "runs while the node's volumes are in the cluster, for who looks for clvmd",
        lock_daemons::clvmd,
    ),
    tool("lvmlockd", "the same for who looks for lvmlockd", lock_daemons::lvmlockd),
    tool("mkfs.gfs2", "makes a GFS2 file system", gfs2_ctl::mkfs),
    tool("fsck.gfs2", "checks and repairs a GFS2 that is not mounted", gfs2_ctl::fsck),
    tool("gfs2_fsck", "fsck.gfs2 by its older name", gfs2_ctl::gfs2_fsck),
    tool("gfs2_edit", "prints the structures of a GFS2", gfs2_ctl::gfs2_edit),
    tool("tunegfs2", "shows and changes the superblock of a GFS2", gfs2_ctl::tunegfs2),
    tool("mount.gfs2", "mounts a GFS2, for mount -t gfs2", gfs2_ctl::online::mount),
    tool("mount.fuse.gfs2", "the same for mount -t fuse.gfs2, and for a remount", gfs2_ctl::online::mount),
    tool(
        "umount.fuse.gfs2",
        "unmounts it and waits until it is closed, for umount",
        gfs2_ctl::online::umount,
    ),
    tool("gfs2_tool", "looks into a GFS2, freezes it, tells who has a glock", gfs2_ctl::online::tool),
    tool("gfs2_grow", "gives a mounted GFS2 what its device has grown by", gfs2_ctl::online::grow),
    tool("gfs2_jadd", "adds journals to a mounted GFS2, for more nodes", gfs2_ctl::online::jadd),
    tool("gfs2_quota", "shows and sets quotas of a mounted GFS2", gfs2_ctl::online::quota),
    own("gfs2", "mounted file systems: journals, glocks, what they wait for", gfs2_ctl::online::status),
    own("dmsetup", "tells Pacemaker's LVM-activate which volumes are active", clvm_ctl::dmsetup),
    own(
        "replica",
        "replicated devices, how far a resync is, and why each state is so",
        replicator_ctl::replica,
    ),
    own("ocf-drbd", "the resource agent for Pacemaker (ocf:plinth:drbd)", replicator_ctl::agent),
    own(
        "ocf-filesystem",
        "the resource agent for file systems (ocf:plinth:Filesystem)",
        gfs2_ctl::agent::main,
    ),
    own("backup", "copies a volume out as it is at one moment, while it is in use", commands::backup),
    own("restore", "writes such a copy back", commands::restore),
    own("keygen", "makes the cluster's key", ha_ctl::keygen),
    own("cluster", "makes a cluster, shows it, and says why it is as it is", ha_ctl::cluster),
    own("ha", "makes a target that survives the death of a machine", ha::main),
    own("lock", "runs a command under a lock of the cluster", ha_ctl::lock),
    own("dlm", "who has a lock of the cluster, and who waits for it", ha_ctl::dlm),
    own("fence", "tries all fence devices, without fencing anybody", ha_ctl::fence),
    own("service", "where a service of the cluster would run, and why", ha_ctl::service),
    own(BALANCER, "the load balancer, also as `plinth lvs status`, `explain` and so on", lvs_ctl::lvs),
    own("web", "where the page that shows the SAN is, and who may see it", web::main),
    own("unit", "logical units whose reservations the cluster remembers", unit::main),
    own("demo", "a target with a disk, or a whole cluster, on this machine", demo::main),
    own(
        "import",
        "takes over the configuration of LIO, tgt, DRBD, RHCS, heartbeat or pacemaker",
        import::main,
    ),
    own("links", "makes a link for each command in a directory", links::main),
    // Internal helpers of the node daemon and the demo. An empty summary hides them from the help.
    own(attach::helper::COMMAND, "", attach::helper::main),
    own(demo::init::COMMAND, "", demo::init::main),
    own(clvm_backup::freeze::COMMAND, "", clvm_backup::freeze::main),
    own(gfs2_fs::invalidator::COMMAND, "", gfs2_fs::invalidator::main),
];

fn main() -> ExitCode {
    let mut arguments: Vec<OsString> = std::env::args_os().collect();
    let own = arguments.first().map(|a| file_name(a)).unwrap_or_default();
    // Resource agents find a `dmsetup` link in their PATH, but `plinth links` must not hide the machine's own.
    let name = match find(&own).filter(|c| c.linked || c.name == "dmsetup") {
        Some(_) => own,
        None if arguments.len() > 1 => {
            arguments.remove(0);
            match arguments.first().map(|a| a.to_string_lossy().into_owned()).unwrap_or_default() {
                name if name == "lvs" && lvs_ctl::is_meant(&arguments) => BALANCER.into(),
                name => name,
            }
        }
        None => "--help".into(),
    };
    let status = match (find(&name), name.as_str()) {
        (Some(command), _) => (command.run)(&arguments),
        (None, "--help" | "-h" | "help") => {
            print!("{}", help());
            0
        }
        (None, "--version" | "-V") => {
            println!("plinth {}", env!("CARGO_PKG_VERSION"));
            0
        }
        (None, unknown) => {
            eprintln!("plinth: there is no command '{unknown}'\n\n{}", help());
            2
        }
    };
    service::logging::flush();
    ExitCode::from(u8::try_from(tool::output::finish(status)).unwrap_or(1))
}

fn find(name: &str) -> Option<&'static Command> {
    COMMANDS.iter().find(|c| c.name == name)
}

fn file_name(path: &OsStr) -> String {
    Path::new(path).file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn help() -> String {
    let mut text = String::from("Usage: plinth COMMAND [ARGUMENT...]\n\nCommands:\n");
    for c in COMMANDS.iter().filter(|c| !c.about.is_empty()) {
        text.push_str(&format!("  {:<16} {}\n", c.name, c.about));
    }
    text.push_str("\nEach takes --help. PLINTH_ROOT=DIR puts DIR before every /etc, /var and /run path.\n");
    text
}
