//! The table of all commands, grouped and ordered as `plinth --help` lists them.

use std::ffi::OsString;

use plinth_http::metrics;
use pool_cli::diagnostics;

use crate::{commands, iscsi, links, lock_daemons, node, tgtd, unit};

/// A section of `plinth --help`.
pub struct Group {
    /// Must start with "Commands " and contain no comma, because packaging/src/help.rs recognizes command lists that way.
    pub heading: &'static str,
    pub commands: &'static [Command],
}

/// A command: its name, its one-line summary, and its entry point, which receives the name and the arguments.
pub struct Command {
    pub name: &'static str,
    pub summary: &'static str,
    /// Whether it gets its own link, like the stock tool that it replaces.
    pub has_link: bool,
    pub run: Run,
}

pub type Run = fn(&[OsString]) -> i32;

/// A command that replaces a stock tool and has its own link.
const fn tool(name: &'static str, summary: &'static str, run: Run) -> Command {
    Command { name, summary, has_link: true, run }
}

/// A command that is only called as `plinth NAME`.
const fn subcommand_only(name: &'static str, summary: &'static str, run: Run) -> Command {
    Command { name, summary, has_link: false, run }
}

/// The command that `plinth lvs` runs if a load balancer subcommand follows. In all other cases, including a call through the
/// `lvs` link, `lvs` is lvm2's command.
pub const BALANCER: &str = "balancer";

/// The public commands. Plinth's own commands come first, followed by the compatible tools, grouped by the package that they replace.
pub static GROUPS: &[Group] = &[
    Group {
        heading: "Commands for everyday use",
        commands: &[
            subcommand_only("status", "show the node's state and problems", commands::status),
            subcommand_only("devices", "list the node's devices", commands::devices),
            subcommand_only(
                "explain",
                "show what backs a device and why its requests are waiting",
                commands::explain,
            ),
            subcommand_only(
                "attach",
                "attach a device, file or remote disk as a block device",
                commands::attach,
            ),
            subcommand_only("detach", "remove an attached block device", commands::detach),
            subcommand_only("cluster", "create, explain, upgrade or shut down a cluster", |args| {
                pool_cli::cluster(args, ha_cli::cluster)
            }),
            subcommand_only("node", "take a cluster node out of service, and back", pool_cli::node),
            subcommand_only(
                "replica",
                "show and explain the state of replicated devices",
                replicator_cli::replica,
            ),
            subcommand_only(
                "config",
                "set, export and apply the settings that all nodes share",
                commands::config,
            ),
            subcommand_only("web", "show the web UI's address and manage its users", web::main),
            subcommand_only(
                "doctor",
                "check a host or a cluster, and name the fixes",
                pool_setup::cluster::doctor_command::main,
            ),
            subcommand_only(
                "disk",
                "list disks with their serial numbers and uses",
                pool_setup::cluster::disk_command::main,
            ),
            subcommand_only("reload", "apply changed configuration files", commands::reload),
            subcommand_only("restart", "restart the node daemon if it is safe to do so", commands::restart),
            subcommand_only(
                "support-bundle",
                "collect status, configuration and logs without secrets",
                diagnostics::bundle::main,
            ),
        ],
    },
    Group {
        heading: "Commands for provisioning",
        commands: &[
            subcommand_only("pool", "create and maintain storage pools", pool_cli::pool),
            subcommand_only("host", "manage the hosts that may use volumes", pool_cli::host),
            subcommand_only("volume", "create, map, resize, clone and import volumes", pool_cli::volume),
            subcommand_only("snapshot", "take, schedule and roll back snapshots", pool_cli::snapshot),
            subcommand_only("protection-group", "protect several volumes as one", pool_cli::group),
            subcommand_only("trash", "list and purge deleted volumes and snapshots", pool_cli::trash),
            subcommand_only("share", "give several hosts one file system", pool_cli::share),
            subcommand_only("mirror", "keep copies of volumes at another site", pool_cli::mirror),
            subcommand_only("token", "manage the tokens of the REST API", pool_cli::token),
            subcommand_only(
                "top",
                "show the busiest volumes and the sources of their latency",
                pool_cli::top,
            ),
            subcommand_only("csi", "run the CSI driver for Kubernetes", pool_csi::main),
        ],
    },
    Group {
        heading: "Commands for setup",
        commands: &[
            subcommand_only("demo", "run a demo pool or a demo cluster on this host", |args| {
                demo::main(args, node::main)
            }),
            tool("plinthd", "run the node daemon", node::main),
            subcommand_only(
                "ha",
                "set up a highly available iSCSI target on two hosts",
                pool_setup::cluster::ha_init::main,
            ),
            subcommand_only(
                "init-script",
                "start or stop a service such as cman or tgtd",
                crate::commands::init_script,
            ),
            subcommand_only("keygen", "generate the cluster key", ha_cli::keygen),
            subcommand_only("rotate-key", "replace the key of a running cluster", ha_pcs::rotate_key),
            subcommand_only(
                "test-alert",
                "send a test alert to the configured destinations",
                diagnostics::alerts::main,
            ),
            subcommand_only(
                "import",
                "convert a LIO, tgt, DRBD, RHCS, heartbeat or Pacemaker configuration",
                import::main,
            ),
            subcommand_only("links", "create links for the compatible commands in a directory", create_links),
        ],
    },
    Group {
        heading: "Commands for storage",
        commands: &[
            subcommand_only("iscsi", "read, write, copy, verify or benchmark an iSCSI LUN", iscsi::main),
            subcommand_only("multipath", "show the initiator's disks and their paths", commands::multipath),
            subcommand_only("remote", "manage Ceph RBD images and NBD exports", commands::remote),
            subcommand_only("unit", "manage clustered LUNs and their stored reservations", unit::main),
            subcommand_only(
                "gfs2",
                "show the journals, glocks and recovery of mounted file systems",
                gfs2_cli::online::status,
            ),
            subcommand_only("backup", "back up a volume while it is in use", commands::backup),
            subcommand_only("restore", "restore a volume from a backup", commands::restore),
            subcommand_only(
                "provide",
                "wait until a device can be mounted, for example at boot",
                commands::provide,
            ),
        ],
    },
    Group {
        heading: "Commands for clusters and load balancing",
        commands: &[
            subcommand_only(
                "service",
                "explain service placement, preview changes, halt or resume services",
                ha_cli::service,
            ),
            subcommand_only("fence", "test all fence devices without fencing a node", ha_cli::fence),
            subcommand_only("lock", "run a command under a cluster-wide lock", ha_cli::lock),
            subcommand_only("dlm", "show lockspaces, lock holders and waiters", ha_cli::dlm),
            subcommand_only(
                BALANCER,
                "manage the load balancer (also as `plinth lvs status` and so on)",
                lvs_cli::lvs,
            ),
        ],
    },
    Group {
        heading: "Commands that replace tgt",
        commands: &[
            tool("tgtd", "run only the iSCSI target daemon", tgtd::main),
            tool("tgtadm", "manage a running iSCSI target", target_cli::tgtadm),
            tool("tgt-admin", "apply targets.conf to a running iSCSI target", target_cli::tgt_admin),
            tool("tgtimg", "create and inspect image files", target_cli::tgtimg),
        ],
    },
    Group {
        heading: "Commands that replace targetcli",
        commands: &[
            tool("targetcli", "export files and block devices with LIO's commands", commands::targetcli),
            tool("targetctl", "save, restore or clear the configuration of targetcli", commands::targetctl),
        ],
    },
    Group {
        heading: "Commands that replace open-iscsi",
        commands: &[
            tool(
                "iscsiadm",
                "discover iSCSI targets, and manage sessions and node records",
                initiator_cli::adm::iscsiadm,
            ),
            tool("iscsi-iname", "generate an iSCSI initiator name", initiator_cli::adm::iscsi_iname),
        ],
    },
    Group {
        heading: "Commands that replace drbd-utils",
        commands: &[
            tool("drbdadm", "manage the replicated devices defined in drbd.conf", replicator_cli::drbdadm),
            tool(
                "drbdsetup",
                "configure replicated devices directly, without drbd.conf",
                replicator_cli::drbdsetup,
            ),
            tool(
                "drbdmeta",
                "create, inspect and modify the metadata of replicated devices",
                replicator_cli::drbdmeta,
            ),
            tool("drbd-overview", "show one line for each replicated device", replicator_cli::drbd_overview),
        ],
    },
    Group {
        heading: "Commands that replace lvm2",
        commands: &[
            tool("pvchange", "change attributes of physical volumes", clvm_cli::pvchange),
            tool("pvck", "check and dump the metadata of physical volumes", clvm_cli::pvck),
            tool("pvcreate", "initialize devices as physical volumes", clvm_cli::pvcreate),
            tool("pvdisplay", "show details of physical volumes", clvm_cli::pvdisplay),
            tool("pvmove", "move extents to other physical volumes while they are in use", clvm_cli::pvmove),
            tool("pvremove", "remove the LVM label from physical volumes", clvm_cli::pvremove),
            tool("pvresize", "resize physical volumes to match their devices", clvm_cli::pvresize),
            tool("pvs", "report information about physical volumes", clvm_cli::pvs),
            tool("pvscan", "list physical volumes", clvm_cli::pvscan),
            tool("vgcfgbackup", "back up volume group metadata to files", clvm_cli::vgcfgbackup),
            tool("vgcfgrestore", "restore volume group metadata from a backup", clvm_cli::vgcfgrestore),
            tool(
                "vgchange",
                "change attributes of volume groups, activate or deactivate them",
                clvm_cli::vgchange,
            ),
            tool("vgck", "check the consistency of volume groups", clvm_cli::vgck),
            tool("vgcreate", "create a volume group", clvm_cli::vgcreate),
            tool("vgdisplay", "show details of volume groups", clvm_cli::vgdisplay),
            tool("vgexport", "export volume groups so that another host can import them", clvm_cli::vgexport),
            tool("vgextend", "add physical volumes to a volume group", clvm_cli::vgextend),
            tool("vgimport", "import exported volume groups", clvm_cli::vgimport),
            tool(
                "vgimportclone",
                "import a volume group from cloned physical volumes",
                clvm_cli::vgimportclone,
            ),
            tool(
                "vgimportdevices",
                "add the devices of volume groups to the devices file",
                clvm_cli::vgimportdevices,
            ),
            tool("vgmerge", "merge volume groups", clvm_cli::vgmerge),
            tool("vgmknodes", "recreate the device nodes of active logical volumes", clvm_cli::vgmknodes),
            tool("vgreduce", "remove physical volumes from a volume group", clvm_cli::vgreduce),
            tool("vgremove", "remove volume groups", clvm_cli::vgremove),
            tool("vgrename", "rename a volume group", clvm_cli::vgrename),
            tool("vgs", "report information about volume groups", clvm_cli::vgs),
            tool("vgscan", "list volume groups", clvm_cli::vgscan),
            tool("vgsplit", "move physical volumes into another volume group", clvm_cli::vgsplit),
            tool(
                "lvchange",
                "change attributes of logical volumes, activate or deactivate them",
                clvm_cli::lvchange,
            ),
            tool("lvconvert", "convert or repair volumes, or merge snapshots", clvm_cli::lvconvert),
            tool("lvcreate", "create a logical volume", clvm_cli::lvcreate),
            tool("lvdisplay", "show details of logical volumes", clvm_cli::lvdisplay),
            tool("lvextend", "increase the size of a logical volume", clvm_cli::lvextend),
            tool("lvreduce", "reduce the size of a logical volume", clvm_cli::lvreduce),
            tool("lvremove", "remove logical volumes", clvm_cli::lvremove),
            tool("lvrename", "rename a logical volume", clvm_cli::lvrename),
            tool("lvresize", "resize a logical volume", clvm_cli::lvresize),
            tool("lvs", "report information about logical volumes", clvm_cli::lvs),
            tool("lvscan", "list logical volumes", clvm_cli::lvscan),
            tool("lvm", "run an LVM command or the LVM shell", clvm_cli::lvm),
            tool("lvmconf", "set the locking type in lvm.conf", clvm_cli::lvmconf),
            tool("lvmconfig", "show the LVM configuration", clvm_cli::lvmconfig),
            tool("lvmdevices", "list, check or edit the devices file", clvm_cli::lvmdevices),
            tool("clvmd", "run a placeholder process for programs that check for clvmd", lock_daemons::clvmd),
            tool(
                "lvmlockd",
                "run a placeholder process for programs that check for lvmlockd",
                lock_daemons::lvmlockd,
            ),
        ],
    },
    Group {
        heading: "Commands that replace gfs2-utils",
        commands: &[
            tool("mkfs.gfs2", "create a GFS2 file system", gfs2_cli::mkfs),
            tool("fsck.gfs2", "check and repair an unmounted GFS2 file system", gfs2_cli::fsck),
            tool(
                "gfs2_fsck",
                "check and repair a GFS2 file system (older name of fsck.gfs2)",
                gfs2_cli::gfs2_fsck,
            ),
            tool("tunegfs2", "show or change the superblock of a GFS2 file system", gfs2_cli::tunegfs2),
            tool("gfs2_edit", "print the on-disk structures of a GFS2 file system", gfs2_cli::gfs2_edit),
            tool(
                "gfs2_tool",
                "inspect or freeze a GFS2 file system, and show glock holders",
                gfs2_cli::online::tool,
            ),
            tool("gfs2_grow", "grow a mounted GFS2 file system to fill its device", gfs2_cli::online::grow),
            tool(
                "gfs2_jadd",
                "add journals so that more nodes can mount a GFS2 file system",
                gfs2_cli::online::jadd,
            ),
            tool("gfs2_quota", "show and set quotas on a mounted GFS2 file system", gfs2_cli::online::quota),
            tool("mount.gfs2", "mount a GFS2 file system (helper for mount)", gfs2_cli::online::mount),
            tool(
                "mount.fuse.gfs2",
                "mount or remount a file system of type fuse.gfs2 (helper for mount)",
                gfs2_cli::online::mount,
            ),
            tool(
                "umount.fuse.gfs2",
                "unmount a GFS2 file system and wait until it closes (helper for umount)",
                gfs2_cli::online::umount,
            ),
        ],
    },
    Group {
        heading: "Commands that replace cman and dlm",
        commands: &[
            tool("cman_tool", "join or leave the cluster, and show its membership", ha_cli::cman_tool),
            tool("ccs", "edit and distribute the cluster configuration, and start nodes", ha_pcs::ccs),
            tool("ccs_tool", "edit the cluster configuration", ha_cli::ccs_tool),
            tool("ccs_config_validate", "validate the cluster configuration", ha_cli::ccs_config_validate),
            tool("mkqdisk", "create and list quorum disks", mkqdisk),
            tool("fence_tool", "show and manage the fence domain", ha_cli::fence_tool),
            tool("fence_node", "fence a node immediately", ha_cli::fence_node),
            tool(
                "fence_ack_manual",
                "confirm that a failed node has been powered off manually",
                ha_cli::fence_ack_manual,
            ),
            tool("dlm_tool", "show the cluster's lockspaces and locks", ha_cli::dlm_tool),
        ],
    },
    Group {
        heading: "Commands that replace rgmanager",
        commands: &[
            tool("clustat", "show the status of cluster members and services", ha_cli::clustat),
            tool("clusvcadm", "enable, disable, relocate or freeze services", ha_cli::clusvcadm),
            tool("rg_test", "check the services in a cluster configuration", ha_cli::rg_test),
        ],
    },
    Group {
        heading: "Commands that replace pcs and crmsh",
        commands: &[
            tool("pcs", "configure and manage cluster resources with pcs syntax", ha_pcs::pcs),
            tool("crm", "configure and manage cluster resources with crmsh syntax", ha_pcs::crm),
            tool("csync2", "copy changed configuration files to the other cluster nodes", ha_pcs::csync2),
        ],
    },
    Group {
        heading: "Commands that replace Pacemaker's tools",
        commands: &[
            tool("cibadmin", "show the configuration and status as a Pacemaker CIB", ha_pcs::cibadmin),
            tool("crm_resource", "locate, change, move and clean up cluster resources", ha_pcs::crm_resource),
            tool("crm_mon", "show the status of cluster nodes and resources", ha_cli::crm_mon),
            tool("crm_simulate", "show placement scores and pending actions", ha_cli::crm_simulate),
            tool("attrd_updater", "get or set a transient node attribute", ha_pcs::attrd_updater),
            tool(
                "crm_attribute",
                "get or set a node attribute, promotion score or cluster property",
                ha_pcs::crm_attribute,
            ),
            tool(
                "crm_master",
                "get or set a promotion score (older form of crm_attribute)",
                ha_pcs::crm_master,
            ),
            tool(
                "stonith_admin",
                "fence nodes, and show fence devices and their history",
                ha_pcs::stonith_admin,
            ),
            tool("crm_verify", "check the cluster configuration for errors", ha_pcs::crm_verify),
            tool("corosync-quorumtool", "show the cluster's votes and members", ha_pcs::quorumtool),
            tool("corosync-cfgtool", "show the links between cluster nodes", ha_pcs::cfgtool),
            tool("corosync-cmapctl", "show cluster nodes and members as Corosync's keys", ha_pcs::cmapctl),
            tool(
                "corosync-keygen",
                "generate a key for a cluster that starts from corosync.conf",
                ha_pcs::corosync_keygen,
            ),
            tool("crm_node", "show the names of cluster nodes (for resource agents)", ha_cli::crm_node),
        ],
    },
    Group {
        heading: "Commands that replace ipvsadm",
        commands: &[
            tool("ipvsadm", "manage and list the load balancer's virtual server table", lvs_cli::ipvsadm),
            tool("ipvsadm-save", "print the virtual server table as rules", lvs_cli::ipvsadm_save),
            tool(
                "ipvsadm-restore",
                "restore the virtual server table from saved rules",
                lvs_cli::ipvsadm_restore,
            ),
        ],
    },
    Group {
        heading: "Commands that replace keepalived",
        commands: &[tool(
            "keepalived",
            "run the virtual routers and virtual servers of a keepalived.conf",
            lvs_cli::keepalived,
        )],
    },
    Group {
        heading: "Commands for use by Pacemaker",
        commands: &[
            subcommand_only(
                "ocf-drbd",
                "run the resource agent ocf:plinth:drbd for replicated devices",
                replicator_cli::agent,
            ),
            subcommand_only(
                "ocf-filesystem",
                "run the resource agent ocf:plinth:Filesystem for file systems",
                gfs2_cli::agent::main,
            ),
            subcommand_only(
                "dmsetup",
                "report active logical volumes to the LVM-activate resource agent",
                clvm_cli::dmsetup,
            ),
        ],
    },
];

/// Internal helpers of the node daemon and the demo. They are never listed or suggested.
static INTERNAL: &[Command] = &[
    subcommand_only(attach::helper::COMMAND, "", attach::run_helper),
    subcommand_only(crate::node::restart::guard::COMMAND, "", crate::node::restart::guard::main),
    subcommand_only(initiator_engine::kernel::RECOVERY_COMMAND, "", initiator_engine::kernel::recovery_main),
    subcommand_only(ha_admin::protocol::COMMAND, "", crate::host_request::main),
    subcommand_only(ha_admin::pcsd::COMMAND, "", ha_admin::pcsd::main),
    subcommand_only(pool_setup::cluster::LISTENER_COMMAND, "", pool_setup::cluster::listener_main),
    subcommand_only(ha_cli::LOCK_GUARD_COMMAND, "", ha_cli::lock_guard),
    subcommand_only(ha_engine::services::guard::process::COMMAND, "", |args| {
        ha_engine::services::guard::process::main(args, clvm_engine::daemon::VOLUME_AGENT)
    }),
    subcommand_only("check-tgtd-upgrade", "", target_cli::check_upgrade),
    subcommand_only(demo::init::COMMAND, "", demo::init::main),
    subcommand_only(clvm_api::helper::COMMAND, "", clvm_cli::admin::helper_main),
    subcommand_only(backup::freeze::COMMAND, "", backup::freeze::main),
    subcommand_only(gfs2_engine::invalidator::COMMAND, "", gfs2_engine::invalidator::main),
    subcommand_only(diagnostics::destinations::POST_COMMAND, "", diagnostics::destinations::post),
    subcommand_only(web::SERVER.command, "", |_| web::SERVER.main()),
    subcommand_only(metrics::SERVER.command, "", |_| metrics::SERVER.main()),
];

fn create_links(arguments: &[OsString]) -> i32 {
    links::main(arguments, public().filter(|command| command.has_link).map(|command| command.name))
}

/// Returns the commands that `plinth --help` lists.
pub fn public() -> impl Iterator<Item = &'static Command> {
    GROUPS.iter().flat_map(|group| group.commands)
}

/// Looks up a public or internal command.
pub fn find(name: &str) -> Option<&'static Command> {
    public().chain(INTERNAL).find(|command| command.name == name)
}

/// The cluster's commands know nothing about replicas, so the check for their disks is added here.
fn mkqdisk(args: &[OsString]) -> i32 {
    tool::Terminal::run("mkqdisk", args, |args, t| {
        ha_cli::mkqdisk(args, |root, path| Ok(replicator_api::guard::check_writable(root, path)?), t)
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_command_is_defined_once_and_can_be_found() {
        let mut seen = BTreeSet::new();
        for command in public().chain(INTERNAL) {
            assert!(seen.insert(command.name), "{} is defined twice", command.name);
            assert!(find(command.name).is_some(), "{}", command.name);
        }
    }

    #[test]
    fn compatible_tools_are_grouped_by_package() {
        for group in GROUPS {
            let replaces_package = group.heading.starts_with("Commands that replace ");
            // The node daemon has a link although it replaces no stock tool.
            for command in group.commands.iter().filter(|command| command.name != "plinthd") {
                assert_eq!(command.has_link, replaces_package, "{}", command.name);
            }
        }
    }

    #[test]
    fn internal_commands_are_not_listed_or_suggested() {
        let help = crate::help::text();
        for command in INTERNAL {
            assert!(!help.contains(&format!("\n  {} ", command.name)), "{}", command.name);
            let error = crate::help::unknown_command(&format!("{}x", command.name));
            assert!(!error.contains(&format!("'{}'", command.name)), "{error}");
        }
    }
}
