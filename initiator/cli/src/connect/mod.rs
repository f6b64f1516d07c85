//! Connects this host to targets through the initiator that it already uses. `plinth host connect` calls it.
//!
//! Every step can be repeated. Nothing changes until a test login has shown that the target accepts the secret.

mod host_initiator;
mod multipath;
mod programs;
mod records;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use base::Root;
use initiator_core::records::{InitiatorName, NodeRecord};
use initiator_core::session::LoginFailure;
pub use initiator_engine::api::Account;
use initiator_engine::api::SessionView;
use initiator_engine::local::db::Database;
use initiator_engine::local::session_params;
use serde::Serialize;
use tool::Terminal;

use self::host_initiator::HostInitiator;
use self::multipath::Multipath;
use self::programs::Programs;
pub use self::records::{Chap, Portal, Target};

/// How long the kernel, udev and multipathd may take to create the devices.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(30);

/// What to connect.
#[derive(Debug)]
pub struct ConnectRequest {
    /// The host must have one of these initiator names, unless there are none.
    pub initiator_names: Vec<String>,
    /// If there are none, the targets of earlier requests are used.
    pub targets: Vec<Target>,
    /// How the host authenticates.
    pub chap: Chap,
    /// Use Plinth's initiator even if open-iscsi is installed. The request fails if open-iscsi is in use.
    pub needs_own_initiator: bool,
}

/// The host's disks, and what could not be set up.
#[derive(Debug, Default, Serialize)]
pub struct ConnectReport {
    /// `open-iscsi` or `plinth`, or `nvme` for the kernel's NVMe host.
    pub initiator: &'static str,
    /// The disks of the targets.
    pub disks: Vec<ConnectedDisk>,
    /// What is still wrong, such as an unreachable portal.
    pub problems: Vec<String>,
}

/// A LUN, with all of its paths.
#[derive(Debug, Serialize)]
pub struct ConnectedDisk {
    /// A name that stays the same across reboots and failovers.
    pub device: String,
    /// Its NAA identifier.
    pub wwn: String,
    /// Its target.
    pub target: String,
    /// Its LUN on this host.
    pub lun: u32,
    /// Its size.
    pub size_bytes: u64,
    /// The number of sessions that reach it.
    pub paths: usize,
}

/// Writes the node records, logs in to every portal, and finds the disks. `progress` is told each long step.
pub fn connect(
    t: &Terminal<'_>,
    request: &ConnectRequest,
    progress: &dyn Fn(String),
) -> Result<ConnectReport> {
    let db = Database::new(&t.root);
    let programs = Programs::new(t);
    let initiator = match request.needs_own_initiator {
        true => HostInitiator::own(&t.root, &programs)?,
        false => HostInitiator::detect(&t.root, &programs)?,
    };
    let names = initiator_name(&db, &request.initiator_names)?;
    let plan = records::Plan::read(&db, request, &initiator.sessions()?)?;

    let multipath = Multipath::find(&t.root, &programs);
    let uses_kernel = plan.logins().any(|record| initiator.uses_kernel(record));
    ensure!(
        !uses_kernel || multipath.is_some() || !plan.has_several_paths(),
        "several portals need multipathd, which is not installed; install multipath-tools (device-mapper-multipath \
         on RHEL), and repeat the command"
    );

    let mut report = ConnectReport { initiator: initiator.name(), ..ConnectReport::default() };
    let reachable = test_logins(&plan, &names, progress, &mut report.problems)?;

    plan.write(&db)?;
    report.problems.extend(initiator.enable(&programs)?);

    let multipath = multipath.filter(|_| uses_kernel);
    if let Some(multipath) = &multipath {
        multipath.start(&programs)?;
    }

    for record in reachable {
        progress(format!("logging in to {}", describe(record)));
        if let Err(error) = initiator.establish(record, &names) {
            report.problems.push(format!("{}: {error:#}", describe(record)));
        }
    }

    progress("waiting for the devices".to_owned());
    let mut sessions = initiator.sessions()?;
    sessions.retain(|session| plan.logins().any(|record| records::is_same_path(record, session)));
    report.disks = find_disks(&initiator, &sessions)?;

    if let Some(multipath) = &multipath {
        multipath.adopt(&mut report.disks)?;
    }

    report.problems.extend(missing_devices(&t.root, &report.disks));
    Ok(report)
}

/// Checks that Plinth's initiator can be used without taking anything from open-iscsi. Returns the host's initiator name, which it
/// generates if there is none.
pub fn check_own_initiator(root: &Root) -> Result<String> {
    host_initiator::check_open_iscsi_is_unused(root)?;

    let db = Database::new(root);
    db.initiator_or_generated()?;
    Ok(initiator_name(&db, &[])?.name.to_string())
}

/// Whether an earlier request has connected this host to a target.
pub fn has_targets(root: &Root) -> Result<bool> {
    Ok(!records::known_targets(&Database::new(root).nodes(None)?.readable).is_empty())
}

/// Makes systemd start a unit now and at boot. It does not wait for the start.
pub fn enable_and_start(t: &Terminal<'_>, unit: &str) -> Result<()> {
    let systemctl = Programs::new(t).systemctl().context("systemd is not running")?;
    programs::run(&systemctl, &["enable", "--now", "--no-block", unit])
}

fn describe(record: &NodeRecord) -> String {
    format!("{} at {}", record.name, Portal::of(record))
}

fn initiator_name(db: &Database, expected: &[String]) -> Result<InitiatorName> {
    const FILE: &str = "/etc/iscsi/initiatorname.iscsi";

    let names = db.initiator()?.filter(|names| !names.name.is_empty()).with_context(|| {
        let example = expected.first().map_or("IQN", String::as_str);
        format!("this host has no initiator name; write the line InitiatorName={example} to {FILE}")
    })?;

    ensure!(
        expected.is_empty() || expected.iter().any(|name| name.eq_ignore_ascii_case(&names.name)),
        "this host's initiator name is {} (see {FILE}), but the command is for {}; run it on that host, or add the \
         name with `{}` on a storage node",
        names.name,
        expected.join(" or "),
        base::shell_command!("plinth host update HOST --add-initiator {}", &*names.name)
    );
    Ok(names)
}

/// Returns the records whose portals accept the host. Fails if one refuses it, or if none is reachable.
fn test_logins<'a>(
    plan: &'a records::Plan,
    names: &InitiatorName,
    progress: &dyn Fn(String),
    problems: &mut Vec<String>,
) -> Result<Vec<&'a NodeRecord>> {
    let mut reachable = Vec::new();

    for record in plan.logins() {
        progress(format!("testing {}", describe(record)));
        let mut connect = session_params::session(record, names, 0)?;
        connect.keys.clear();

        match initiator_engine::probe_login(&connect) {
            Ok(()) => reachable.push(record),
            Err(error) if error.is_retryable() => problems.push(format!("{}: {error}", describe(record))),
            Err(error @ (LoginFailure::Refused(_) | LoginFailure::Auth(_))) => bail!(
                "{}: {error}; nothing was changed. Check the host with `plinth host show` on a storage node, and pass \
                 its current secret with --secret-stdin",
                describe(record)
            ),
            Err(error) => bail!("{}: {error}; nothing was changed", describe(record)),
        }
    }

    ensure!(!reachable.is_empty(), "no portal is reachable, so nothing was changed: {}", problems.join("; "));
    Ok(reachable)
}

fn find_disks(initiator: &HostInitiator, sessions: &[SessionView]) -> Result<Vec<ConnectedDisk>> {
    let wwids = initiator.wwids(sessions)?;
    let mut disks = BTreeMap::new();

    for session in sessions {
        for unit in session.luns.iter().filter(|unit| unit.device.is_some()) {
            // Type 3 is an NAA identifier, which every volume has.
            let wwid = wwids.get(&(session.sid, unit.lun));
            let Some(wwn) = wwid.and_then(|wwid| wwid.strip_prefix('3')) else { continue };

            let target = session.connect.target.clone().unwrap_or_default();
            let disk = disks.entry((target.clone(), unit.lun, wwn)).or_insert_with(|| ConnectedDisk {
                device: format!("/dev/disk/by-id/wwn-0x{wwn}"),
                wwn: wwn.to_owned(),
                target,
                lun: unit.lun,
                size_bytes: unit.size_bytes,
                paths: 0,
            });
            disk.paths += usize::from(session.is_logged_in());
        }
    }

    Ok(disks.into_values().collect())
}

fn missing_devices(root: &Root, disks: &[ConnectedDisk]) -> Vec<String> {
    let missing = || disks.iter().filter(|disk| !root.join(&disk.device).is_symlink());
    let Ok(_) = tool::wait_until(Some(DEVICE_TIMEOUT), || {
        Ok::<_, std::convert::Infallible>(missing().next().is_none())
    });

    let problem = |disk: &ConnectedDisk| {
        format!(
            "{} has not appeared; if its name has mpath, check that multipath.conf does not blacklist the disk, and \
             that no path is mounted directly",
            disk.device
        )
    };
    missing().map(problem).collect()
}
