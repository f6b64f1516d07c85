//! `plinth host connect` for NVMe/TCP. It saves the subsystems, and the unit plinth-nvme keeps them connected.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use base::{Root, shell_command};
use initiator_cli::connect::{self, Chap, ConnectReport, ConnectedDisk};
use linux::nvme::{
    Connector, Controllers, Fabrics, HostIdentity, Namespace, NvmeError, SavedSubsystems, Subsystem,
};
use nvme::Key;
use runtime::service::lock::{self, LockError};
use runtime::service::{logging, notify};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use tool::Terminal;

const SAVED_FILE: &str = "/var/lib/plinth/nvme/subsystems.json";
const LOCK_FILE: &str = "/run/plinth/nvme.lock";
const UNIT: &str = "plinth-nvme.service";
/// Stands for the host's name in messages, until a command has given it.
const UNNAMED_HOST: &str = "HOST";
/// The unit holds the lock while it tries each missing portal.
const LOCK_TIMEOUT: Duration = Duration::from_secs(300);
const WATCH_INTERVAL: Duration = Duration::from_secs(5);
/// The kernel does not say when a scan has finished. One counts as finished when nothing has changed for this long.
const SCAN_QUIET_TIME: Duration = Duration::from_secs(1);
const DEVICE_TIMEOUT: Duration = Duration::from_secs(30);

/// A subsystem on the command line.
#[derive(Clone, Debug)]
pub struct NvmeTarget {
    pub nqn: String,
    pub portals: BTreeSet<SocketAddr>,
}

/// What to connect.
pub struct NvmeRequest<'a> {
    /// The host's name in the pools.
    pub host: Option<&'a str>,
    /// The host must have one of these NQNs, unless there are none.
    pub nqns: &'a [String],
    /// If there are none, the saved subsystems are used.
    pub targets: &'a [NvmeTarget],
    pub chap: &'a Chap,
}

pub fn saved(root: &Root) -> Result<SavedSubsystems> {
    Ok(SavedSubsystems::read(&root.join(SAVED_FILE))?)
}

/// Whether a command for `host` applies to a saved subsystem.
pub fn is_for(host: Option<&str>, subsystem: &Subsystem) -> bool {
    host.is_none_or(|host| host == subsystem.host || subsystem.host == UNNAMED_HOST)
}

fn lock(root: &Root) -> Result<File> {
    let acquire = || match lock::acquire(&root.join(LOCK_FILE)) {
        Err(LockError::Busy { .. }) => Ok(None),
        result => result.map(Some),
    };

    tool::wait_for(Some(LOCK_TIMEOUT), acquire)?.context("another `plinth host connect` is still running")
}

fn load_driver(fabrics: &Fabrics) -> Result<(), NvmeError> {
    fabrics.load(&[&fabrics.root().join("/sbin/modprobe").to_string_lossy()])
}

impl NvmeRequest<'_> {
    fn key(&self, nqn: &str, saved: &SavedSubsystems) -> Result<Option<Key>> {
        match self.chap {
            Chap::None => Ok(None),
            Chap::Account(account) => {
                Ok(Some(Key::parse(&account.secret).context("invalid secret for NVMe/TCP")?))
            }
            Chap::Stored(_) => {
                let own = saved.get(nqn).filter(|old| is_for(self.host, old));
                let known = own.or_else(|| saved.0.iter().find(|old| Some(old.host.as_str()) == self.host));

                known.map(|old| old.key.clone()).with_context(|| {
                    format!("this host has no secret for {nqn}; pass it with --secret-stdin, or use --no-chap if the host has none")
                })
            }
        }
    }

    /// Saved portals stay, because a pool does not list a node that is down.
    fn subsystems(&self, saved: &SavedSubsystems) -> Result<SavedSubsystems> {
        let mut targets = self.targets.to_vec();
        if targets.is_empty() {
            let own = saved.0.iter().filter(|old| is_for(self.host, old));
            targets.extend(own.map(|old| NvmeTarget { nqn: old.nqn.clone(), portals: BTreeSet::new() }));
        }
        ensure!(
            !targets.is_empty(),
            "this host has not been connected to a pool through NVMe/TCP yet; run the command that `plinth host show HOST` prints \
             on a storage node"
        );

        let mut wanted = SavedSubsystems::default();
        for NvmeTarget { nqn, mut portals } in targets {
            let old = wanted.get(&nqn).or(saved.get(&nqn));
            portals.extend(old.iter().flat_map(|old| &old.portals));

            let host = self.host.or(old.map(|old| old.host.as_str())).unwrap_or(UNNAMED_HOST).to_owned();
            wanted.insert(Subsystem { key: self.key(&nqn, saved)?, nqn, portals, host });
        }

        Ok(wanted)
    }

    /// A host without an NQN takes the one that the pool expects.
    fn identity(&self, root: &Root) -> Result<HostIdentity> {
        let expected = self.nqns.join(" or ");
        match HostIdentity::read_nqn(root)? {
            Some(nqn) => ensure!(
                self.nqns.is_empty() || self.nqns.iter().any(|name| name.eq_ignore_ascii_case(&nqn)),
                "this host's NQN is {nqn} (see /etc/nvme/hostnqn), but the command is for {expected}; run it on that host, or add \
                 the name with `{}` on a storage node",
                shell_command!("plinth host update {} --add-nqn {}", self.host.unwrap_or(UNNAMED_HOST), nqn)
            ),
            None => {
                ensure!(self.nqns.len() <= 1, "this host has no NQN; write {expected} to /etc/nvme/hostnqn");
            }
        }

        Ok(HostIdentity::read_or_create(
            root,
            self.nqns.first().map(String::as_str),
            &Controllers::read(root)?,
        )?)
    }
}

/// Tests the secret, and connects the missing portals. Returns whether the subsystem has accepted the host.
fn reach(connector: &Connector<'_>, problems: &mut Vec<String>) -> Result<bool> {
    let (is_tested, failures) = match connector.test_key() {
        Ok(()) => (true, connector.connect_missing()?),
        Err(error) => (false, vec![error]),
    };

    for error in failures {
        match error {
            NvmeError::Rejected { .. } => bail!(
                "{error}; nothing was saved. Check the host with `plinth host show` on a storage node, and pass its current secret \
                 with --secret-stdin"
            ),
            _ if error.is_temporary() => problems.push(error.to_string()),
            _ => return Err(error.into()),
        }
    }

    Ok(is_tested && connector.is_live()?)
}

/// Connects every portal, saves the subsystems, and finds the disks. `progress` is told each long step.
pub fn connect(
    t: &Terminal<'_>,
    request: &NvmeRequest<'_>,
    progress: &dyn Fn(String),
) -> Result<ConnectReport> {
    let root = &t.root;
    let lock = lock(root)?;
    let mut saved = saved(root)?;
    let SavedSubsystems(wanted) = request.subsystems(&saved)?;

    let identity = request.identity(root)?;
    let fabrics = Fabrics::new(root, None);
    load_driver(&fabrics)?;
    let connectors: Vec<_> = wanted
        .iter()
        .map(|subsystem| Connector::new(&fabrics, &identity, subsystem))
        .collect::<Result<_, _>>()?;

    let mut problems = Vec::new();
    let mut is_accepted = false;
    for (connector, subsystem) in connectors.iter().zip(&wanted) {
        progress(format!("connecting to {}", subsystem.nqn));
        is_accepted |= reach(connector, &mut problems)?;

        let controllers = Controllers::of(root, &subsystem.nqn)?;
        let down = controllers.iter().filter(|controller| !controller.is_live);
        problems.extend(down.map(|down| format!("{} at {} is reconnecting", down.subsystem, down.portal)));
    }
    ensure!(
        is_accepted,
        "no portal has accepted {}, so nothing was saved: {}",
        identity.nqn,
        problems.join("; ")
    );

    for subsystem in &wanted {
        saved.insert(subsystem.clone());
    }
    saved.write(&root.join(SAVED_FILE))?;

    // A host has one secret in all pools, so a pool that is down gets the one that another has accepted.
    for connector in &connectors {
        problems.extend(connector.update_key()?.iter().map(NvmeError::to_string));
    }
    drop(lock);

    if let Err(error) = connect::enable_and_start(t, UNIT) {
        problems.push(format!(
            "the host will not connect at boot unless it runs `plinth host connect --watch`: {error:#}"
        ));
    }

    progress("waiting for the devices".to_owned());
    let disks = find_disks(root, &wanted, &mut problems)?;
    Ok(ConnectReport { initiator: "nvme", disks, problems })
}

fn scan(root: &Root, subsystems: &[Subsystem]) -> Result<Vec<Namespace>> {
    for subsystem in subsystems {
        Controllers::of(root, &subsystem.nqn)?.rescan()?;
    }

    let mut found = Vec::new();
    let mut changed_at = Instant::now();
    tool::wait_until(Some(DEVICE_TIMEOUT), || {
        let mut current = Controllers::read(root)?.namespaces();
        current.retain(|namespace| subsystems.iter().any(|subsystem| subsystem.nqn == namespace.subsystem));

        if current != found {
            (found, changed_at) = (current, Instant::now());
        }
        Ok::<_, NvmeError>(changed_at.elapsed() >= SCAN_QUIET_TIME)
    })?;

    Ok(found)
}

fn find_disks(
    root: &Root,
    subsystems: &[Subsystem],
    problems: &mut Vec<String>,
) -> Result<Vec<ConnectedDisk>> {
    let mut disks = Vec::new();
    let deadline = Instant::now() + DEVICE_TIMEOUT;

    for Namespace { subsystem, path, live_paths, is_reachable, .. } in scan(root, subsystems)? {
        let device = path.stable_name();
        let exists = || Ok::<_, NvmeError>(root.join(&device).is_symlink());

        if !is_reachable {
            problems.push(format!("{device} has no path to the node that serves its pool"));
        } else if !tool::wait_until(Some(deadline.saturating_duration_since(Instant::now())), exists)? {
            problems.push(format!("{device} has not appeared; check that udev is running"));
        }

        let wwn = path.wwn().to_owned();
        disks.push(ConnectedDisk {
            device,
            wwn,
            target: subsystem,
            lun: path.id,
            size_bytes: path.size_bytes,
            paths: live_paths,
        });
    }

    Ok(disks)
}

/// Disconnects some portals of a subsystem, or all if the target names none, and removes them from the saved ones.
pub fn forget(root: &Root, NvmeTarget { nqn, portals }: &NvmeTarget) -> Result<()> {
    let _lock = lock(root)?;
    let mut saved = saved(root)?;
    let mut subsystem =
        saved.get(nqn).with_context(|| format!("{nqn} is not one of this host's subsystems"))?.clone();
    if let Some(unknown) = portals.difference(&subsystem.portals).next() {
        bail!("{unknown} is not one of the saved portals of {nqn}");
    }

    let is_forgotten = |portal: &SocketAddr| portals.is_empty() || portals.contains(portal);
    let controllers = Controllers::of(root, nqn)?;
    let (removed, kept): (Vec<_>, Vec<_>) =
        controllers.iter().partition(|controller| is_forgotten(&controller.portal));

    // A standby's path is not enough, because I/O would wait until the pool moves.
    let usable = kept.iter().filter(|kept| kept.is_live).flat_map(|kept| &kept.namespaces);
    let reachable = BTreeSet::from_iter(usable.filter(|path| path.is_accessible).map(|path| &path.device));
    for path in removed.iter().flat_map(|controller| &controller.namespaces) {
        let flags = OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC;
        let is_in_use = || {
            rustix::fs::open(root.join("/dev").join(&path.device), flags, Mode::empty()).err()
                == Some(Errno::BUSY)
        };

        ensure!(
            reachable.contains(&path.device) || !is_in_use(),
            "{} is in use, and would have no working path; unmount it first",
            path.stable_name()
        );
    }

    subsystem.portals.retain(|portal| !is_forgotten(portal));
    saved.insert(subsystem);
    saved.0.retain(|subsystem| !subsystem.portals.is_empty());
    saved.write(&root.join(SAVED_FILE))?;

    Ok(removed.iter().try_for_each(|controller| controller.disconnect())?)
}

/// Tries each missing portal once, and returns the failures.
fn connect_saved(fabrics: &Fabrics) -> Result<BTreeSet<String>> {
    let root = fabrics.root();
    let _lock = lock(root)?;
    let mut failures = BTreeSet::new();

    for subsystem in &saved(root)?.0 {
        load_driver(fabrics)?;
        let identity = HostIdentity::read_or_create(root, None, &Controllers::read(root)?)?;

        let result = Connector::new(fabrics, &identity, subsystem)
            .and_then(|connector| connector.without_retries().connect_missing());
        failures.extend(result.unwrap_or_else(|error| vec![error]).iter().map(NvmeError::to_string));
    }

    Ok(failures)
}

/// Keeps the saved portals connected. The connections outlive this process.
pub fn watch(root: &Root) -> ! {
    logging::start(false);
    let fabrics = Fabrics::new(root, None);
    let mut reported = None;

    loop {
        let failures = connect_saved(&fabrics).unwrap_or_else(|error| [format!("{error:#}")].into());

        // The boot continues after the first attempt, even if the storage is down.
        if reported.is_none() {
            notify::ready();
        }

        if reported.as_ref() != Some(&failures) {
            for error in &failures {
                tracing::warn!(%error, "cannot connect; trying again");
            }
            if failures.is_empty() {
                tracing::info!("all saved NVMe portals have a controller");
            }
        }

        reported = Some(failures);
        std::thread::sleep(WATCH_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(nqn: &str, portal: &str) -> NvmeTarget {
        NvmeTarget { nqn: nqn.to_owned(), portals: [portal.parse().unwrap()].into() }
    }

    #[test]
    fn saved_portals_stay_and_a_secret_is_reused_only_for_its_host() {
        let NvmeTarget { nqn, portals } = target("nqn.a", "192.0.2.1:4420");
        let key = Some(Key::new([1; 32]));
        let saved =
            SavedSubsystems(vec![Subsystem { nqn, portals, host: "web1".to_owned(), key: key.clone() }]);

        let plan = |host, targets: &[NvmeTarget]| {
            NvmeRequest { host, nqns: &[], targets, chap: &Chap::Stored(None) }.subsystems(&saved)
        };
        assert_eq!(plan(None, &[]).unwrap(), saved);

        let targets = [target("nqn.a", "192.0.2.2:4420"), target("nqn.b", "192.0.2.2:4420")];
        let SavedSubsystems(both) = plan(Some("web1"), &targets).unwrap();
        assert_eq!((both[0].portals.len(), &both[1].key), (2, &key));

        assert!(plan(Some("web2"), &targets[1..]).is_err());
        assert!(plan(None, &targets[1..]).is_err());
    }
}
