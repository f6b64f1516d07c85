//! What one host can find out about itself for `plinth doctor`.
use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use base::{Root, shell_command};
use ha_admin::{daemon, names, units};
use linux::disks::{self, Bindings, DiskUser};
use linux::interfaces::RtnetlinkSocket;
use serde::{Deserialize, Serialize};

use crate::cluster::networks::InterfaceAddress;

/// Programs that look for iSCSI sessions in sysfs.
const KERNEL_SESSION_USERS: [(&str, &str); 7] = [
    ("libvirt", "/usr/sbin/libvirtd"),
    ("libvirt's storage daemon", "/usr/sbin/virtstoraged"),
    ("multipathd", "/sbin/multipathd"),
    ("OpenStack Nova", "/usr/bin/nova-compute"),
    ("OpenStack Cinder", "/usr/bin/cinder-volume"),
    ("kubelet", "/usr/bin/kubelet"),
    ("Proxmox VE", "/usr/sbin/pvesm"),
];

/// How long another machine gets to answer for an address.
const NEIGHBOUR_TIMEOUT: Duration = Duration::from_millis(500);
/// How long Ceph gets to open and read an image.
const CEPH_TIMEOUT: Duration = Duration::from_secs(8);
/// The kernel waits 5 s before it checks an old neighbour entry again.
const STALE_NEIGHBOUR_WAITS: u32 = 11;
/// The services that need the same port or socket as one of the daemon's engines.
const CONFLICTING_UNITS: [(&str, &str); 5] = [
    ("plinth-tgtd", "target"),
    ("tgt", "target"),
    ("tgtd", "target"),
    ("corosync", "cluster"),
    ("drbd", "replicator"),
];

/// How much a finding matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Something cannot work. It stops a setup.
    Error,
    /// Something fails later, for example after a reboot.
    Warning,
    /// A limit that matters only to some users.
    Note,
}

/// A problem and its fix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// How much it matters.
    pub severity: Severity,
    /// The host on which to fix it.
    pub host: String,
    /// The name of the check, such as `ports`.
    pub check: String,
    /// What is wrong.
    pub problem: String,
    /// What to do.
    pub fix: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}; {}", self.host, self.problem, self.fix)
    }
}

impl Severity {
    pub(crate) fn finding(self, check: &str, problem: impl fmt::Display, fix: impl fmt::Display) -> Finding {
        Finding {
            severity: self,
            host: String::new(),
            check: check.to_owned(),
            problem: problem.to_string(),
            fix: fix.to_string(),
        }
    }
}

/// What to examine.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SurveyRequest {
    /// Names to resolve.
    pub names: Vec<String>,
    /// Addresses that no other machine should have.
    pub floating: Vec<IpAddr>,
    /// The engines that the host is going to run, in addition to its current ones.
    pub engines: Vec<String>,
    /// Whether to check what a setup does not depend on, or takes care of.
    pub is_complete: bool,
    /// Ceph images that the host must be able to read.
    #[serde(default)]
    pub images: Vec<String>,
}

/// The result of a survey.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct HostSurvey {
    /// The host's own problems.
    pub findings: Vec<Finding>,
    /// Its clock.
    pub unix_time: u64,
    /// Its addresses.
    pub interfaces: Vec<InterfaceAddress>,
    /// The addresses of the requested names.
    pub resolved: BTreeMap<String, Vec<IpAddr>>,
    /// The machines that answer for floating addresses.
    pub neighbours: Vec<(IpAddr, [u8; 6])>,
    /// The daemon's running engines.
    pub engines: Vec<String>,
}

fn find_neighbours(addresses: &[IpAddr]) -> Result<Vec<(IpAddr, [u8; 6])>> {
    let kernel = RtnetlinkSocket::open()?;
    let mut asked = Vec::new();

    for &ip in addresses {
        if let Some(route) = kernel.route(ip).ok().filter(|route| !route.is_local && route.gateway.is_none())
        {
            kernel.solicit(route.link, ip)?;
            asked.push((route.link, ip));
        }
    }
    if !asked.is_empty() {
        std::thread::sleep(NEIGHBOUR_TIMEOUT);
    }

    let lookup = || -> Result<Vec<_>> {
        Ok(kernel
            .neighbours()?
            .into_iter()
            .filter(|entry| entry.mac.is_some() && asked.contains(&(entry.link, entry.ip)))
            .collect())
    };
    for _ in 0..STALE_NEIGHBOUR_WAITS {
        if lookup()?.iter().all(|entry| entry.is_confirmed) {
            break;
        }
        std::thread::sleep(NEIGHBOUR_TIMEOUT);
    }
    Ok(lookup()?
        .into_iter()
        .filter(|entry| entry.is_confirmed)
        .filter_map(|entry| Some((entry.ip, entry.mac?)))
        .collect())
}

fn check_kernel(findings: &mut Vec<Finding>) {
    if let Err(error) = reactor::Ring::new() {
        let problem = format!("io_uring is unavailable: {:#}", tool::uring_diagnosis::explain(error));
        findings.push(Severity::Error.finding("io_uring", problem, "see the manual's requirements"));
    }

    for (device, module, feature) in [
        ("/dev/fuse", "fuse", "GFS2 and attached devices"),
        ("/dev/loop-control", "loop", "attached devices"),
        ("/dev/net/tun", "tun", "load balancers"),
    ] {
        if !Path::new(device).exists() {
            findings.push(Severity::Note.finding(
                "kernel",
                format!("{feature} need {device}"),
                format!("if you use them, run `{}`", shell_command!("modprobe {}", module)),
            ));
        }
    }

    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    let version: Vec<u32> = release.split(['.', '-']).map_while(|part| part.parse().ok()).collect();
    if version < vec![6, 6] {
        let problem = format!(
            "on Linux {release}, a clustered GFS2 can return zeros while another node changes a file's size"
        );
        findings.push(Severity::Note.finding(
            "kernel",
            problem,
            "if you use GFS2, install Linux 6.6 or later",
        ));
    }
}

fn check_conflicts(root: &Root, running: &[String], wanted: &[String], findings: &mut Vec<Finding>) {
    for (unit, engine) in CONFLICTING_UNITS {
        let has_engine = |engines: &[String]| engines.iter().any(|name| name == engine);
        if !(has_engine(running) || has_engine(wanted)) || units::is_ours(unit) {
            continue;
        }

        let (severity, state) = match units::is_active(root, unit) {
            true if engine != "replicator" && !has_engine(running) => (Severity::Error, "is running"),
            _ if units::is_enabled(root, unit) => (Severity::Warning, "starts at boot"),
            _ => continue,
        };
        let problem = format!("{unit} {state}, and conflicts with the {engine} engine of plinthd");
        findings.push(severity.finding(
            "conflicts",
            problem,
            format!(
                "once nothing depends on it, run `{}`",
                shell_command!("systemctl disable --now {}", unit)
            ),
        ));
    }
}

/// Recommends the kernel data path if a program needs it, and Plinth is the host's initiator.
fn check_data_path(root: &Root, findings: &mut Vec<Finding>) {
    let is_installed = |path: &str| root.join(path).exists();
    let programs = Vec::from_iter(
        KERNEL_SESSION_USERS.iter().filter(|(_, path)| is_installed(path)).map(|(name, _)| *name),
    );
    let is_initiator = is_installed("/etc/iscsi/initiatorname.iscsi") && !is_installed("/sbin/iscsid");

    if is_initiator && !programs.is_empty() && !initiator_engine::local::startup::prefers_kernel(root) {
        findings.push(Severity::Note.finding(
            "initiator",
            format!("iSCSI sessions in user space are invisible to {}", programs.join(", ")),
            "to use iSCSI disks there, add `node.plinth.data_path = kernel` to /etc/iscsi/iscsid.conf, and discover the targets again",
        ));
    }
}

fn check_disks(root: &Root, findings: &mut Vec<Finding>) -> Result<()> {
    let present = disks::Disk::all();
    let bindings = Bindings::load(root).map_err(disks::ResolveError::Bindings)?;

    for binding in bindings
        .disks
        .iter()
        .filter(|binding| binding.is_exclusive || matches!(binding.user, DiskUser::Cluster(_)))
    {
        let disks::Binding { user, path, identity, .. } = binding;

        if !identity.is_unique() {
            if let Err(error @ disks::ResolveError::Swapped { .. }) = disks::resolve(root, user, path, None) {
                findings.push(Severity::Warning.finding(
                    "disks",
                    error.to_string(),
                    "give the virtual disks serial numbers",
                ));
            }

            let problem = format!(
                "{path}, the disk of {user}, has no serial number, so the host's lvm2 is not kept off it"
            );
            findings.push(Severity::Note.finding("disks", problem, "give the virtual disk a serial number"));
        } else if !present.iter().any(|disk| bindings.on(disk).any(|found| found == binding)) {
            let problem = format!("the disk of {user} is missing ({identity})");
            findings.push(Severity::Warning.finding(
                "disks",
                problem,
                format!(
                    "reconnect or replace it; if it is obsolete, run `{}`",
                    shell_command!("plinth disk forget {}", path)
                ),
            ));
        }
    }
    Ok(())
}

/// Reports the images that this host cannot read or take over.
fn check_images(images: &[String]) -> Vec<Finding> {
    const FIX: &str = "check the image's name, Ceph's health and the network to it, and that librbd1, ceph.conf and the client's keyring are installed";
    const GRANT: &str = "give the client `mon 'profile rbd'` with `ceph auth caps`";

    let check = |image: &String| {
        if let Err(error) = remote::probe_image(image, 0, CEPH_TIMEOUT) {
            return Some(Severity::Error.finding("ceph", format!("it cannot read {image}: {error}"), FIX));
        }

        let error = remote::probe_blocklisting(image, CEPH_TIMEOUT).err()?;
        let fix = if error.kind() == std::io::ErrorKind::PermissionDenied { GRANT } else { FIX };
        Some(Severity::Error.finding(
            "ceph",
            format!("it cannot take {image} over from a failed node: {error}"),
            fix,
        ))
    };

    crate::cluster::ports::concurrently(images, check).into_iter().flatten().collect()
}

/// Examines this host. It changes nothing.
pub(crate) fn survey(root: &Root, request: &SurveyRequest) -> Result<HostSurvey> {
    let status = daemon::status(root)?;
    let engines = status.as_ref().map(daemon::DaemonStatus::running_engines).unwrap_or_default();
    let mut findings = Vec::new();

    check_kernel(&mut findings);
    check_conflicts(root, &engines, &request.engines, &mut findings);
    findings.extend(check_images(&request.images));

    if request.is_complete {
        check_disks(root, &mut findings)?;
        check_data_path(root, &mut findings);

        let is_needed = !request.engines.is_empty() || root.join("/var/lib/plinth/pools").exists();
        if is_needed && status.is_none() {
            findings.push(Severity::Error.finding(
                "units",
                "plinthd is not running",
                "run `systemctl start plinthd`",
            ));
        }
        if (is_needed || status.is_some())
            && units::has_daemon_unit(root)
            && !units::is_enabled(root, "plinthd")
        {
            findings.push(Severity::Warning.finding(
                "units",
                "plinthd does not start at boot",
                "run `systemctl enable plinthd`",
            ));
        }
    }

    let resolved =
        crate::cluster::ports::concurrently(&request.names, |name| (name.clone(), names::resolve(name)));
    Ok(HostSurvey {
        findings,
        interfaces: InterfaceAddress::all()?,
        resolved: resolved.into_iter().collect(),
        neighbours: find_neighbours(&request.floating)?,
        engines,
        unix_time: tool::time::now(),
    })
}
