//! Brings the daemon and the stored state in line with a changed configuration.

use std::net::SocketAddr;

use base::Root;
use import::saveconfig::{SaveConfig, StorageObject, text};
use target_cli::owned::{OwnedError, OwnedTargets, Ownership};
use target_config::config::TargetsConf;
use target_config::initiator_access::PORTALS_PARAMETER;
use tool::Terminal;

use crate::error::{Error, Result};
use crate::setting_tables::{AUTH, AUTH_PREFIX, DEMO_MODE};
use crate::state::State;
use crate::{disks, portals, tree};

/// How often a change is planned if others keep changing the daemon, as it does itself while it applies targets.conf.
const PLANS_MAX: usize = 10;

/// How the host runs the daemon that has the target.
#[derive(Clone, Copy)]
pub struct DaemonControl {
    /// Starts the target.
    pub start: fn(&Root) -> ha_admin::error::Result,
    /// Makes the target start at boot.
    pub enable: fn(&Root) -> ha_admin::error::Result,
}

/// A configuration in the daemon's terms.
pub struct Served {
    pub conf: TargetsConf,
    pub listeners: Vec<SocketAddr>,
}

impl Served {
    pub fn of(config: &SaveConfig) -> Result<Served> {
        let converted = import::convert_lio(&effective(config), "targetcli");
        let mut conf = converted.map_err(|error| Error::Inexpressible(format!("{error:#}")))?;
        let mut listeners = Vec::new();

        for (at, target) in config.targets.iter().enumerate() {
            let group = tree::group(config, at);
            let addresses: Vec<SocketAddr> =
                group.portals.iter().map(portals::address).collect::<Result<_>>()?;

            // With only the default portal, the target follows the daemon, which may have been told to listen elsewhere.
            let is_default = !addresses.is_empty() && addresses.iter().copied().all(portals::is_default);
            if let Some(converted) = conf.targets.get_mut(&target.wwn).filter(|_| is_default) {
                converted.keys.remove(PORTALS_PARAMETER);
            } else if group.is_enabled() {
                listeners.extend(addresses);
            }
        }

        conf.portals.clear();
        Ok(Served { conf, listeners })
    }
}

/// Makes explicit what the conversion does not derive.
fn effective(config: &SaveConfig) -> SaveConfig {
    let mut config = config.clone();

    for group in config.targets.iter_mut().flat_map(|target| &mut target.tpgs) {
        // An offline target would keep its sessions.
        if !group.is_enabled() {
            group.node_acls.clear();
            group.attributes.remove(DEMO_MODE);
        }

        // In demo mode, an ACL without an account uses that of its portal group.
        let is_demo = group.is_set(DEMO_MODE, false);
        let has_account =
            |fields: &_| text(fields, "chap_userid").and(text(fields, "chap_password")).is_some();
        for acl in group.node_acls.iter_mut().filter(|acl| is_demo && !has_account(&acl.other_fields)) {
            for name in AUTH.iter().map(|setting| format!("{AUTH_PREFIX}{}", setting.name)) {
                let inherited = group.other_fields.get(&name).cloned().unwrap_or_default();
                acl.other_fields.insert(name, inherited);
            }
        }
    }

    config
}

/// Checks each disk that gets a storage object or its first LUN, because time may pass between the two.
pub fn check_new_disks(root: &Root, old: &SaveConfig, new: &SaveConfig) -> Result {
    for object in &new.storage_objects {
        let StorageObject { dev, size, .. } = object;
        let previous = old.storage_objects.iter().find(|previous| previous.dev == *dev);
        let is_checked = previous.is_some_and(|previous| {
            tree::is_exported(old, &previous.path()) || !tree::is_exported(new, &object.path())
        });
        if is_checked {
            continue;
        }

        let disk = disks::examine(root, dev)?;
        let disk = disk.ok_or_else(|| Error::io("find", dev, std::io::ErrorKind::NotFound.into()))?;

        // LIO extends a file as initiators write to it, whereas the target takes the size from the file.
        if let Some(expected) = size.filter(|size| !disk.is_device && disk.size_bytes < *size) {
            return Err(Error::FileTooSmall { path: dev.clone(), actual: disk.size_bytes, expected });
        }
        disks::check_unused(root, dev)?;
    }

    Ok(())
}

/// Starts the target unless it runs.
pub fn ensure_running(daemon: &OwnedTargets<'_>, root: &Root, control: DaemonControl) -> Result {
    if daemon.is_reachable() { Ok(()) } else { (control.start)(root).map_err(Error::Start) }
}

/// Serves and stores `new`. After an error, the daemon and the stored configuration are those of `old`.
pub fn update(old: &State, mut new: State, control: DaemonControl, terminal: &mut Terminal<'_>) -> Result {
    let root = terminal.root.clone();
    let served = Served::of(&new.config)?;
    let daemon = OwnedTargets::new(&root, &terminal.variables, &old.ownership);
    let has_targets = !served.conf.targets.is_empty();

    if !has_targets && old.ownership == Ownership::default() {
        check_new_disks(&root, &old.config, &new.config)?;
        return new.store(&root);
    }

    // A disk may be one of the daemon's devices.
    ensure_running(&daemon, &root, control)?;
    check_new_disks(&root, &old.config, &new.config)?;

    let mut plans = 1;
    let mut warnings = loop {
        match try_update(&daemon, &served, old, &mut new, terminal) {
            Err(Error::Target(OwnedError::Stale)) if plans < PLANS_MAX => plans += 1,
            result => break result?,
        }
    };

    if has_targets
        && old.config.targets.is_empty()
        && let Err(error) = (control.enable)(&root)
    {
        warnings.push(format!("cannot make the target start at boot: {error}"));
    }

    for warning in warnings {
        terminal.print_stderr(&format!("Warning: {}\n", warning.trim_end()));
    }
    Ok(())
}

/// Plans and applies the change once, and returns warnings.
fn try_update(
    daemon: &OwnedTargets<'_>,
    served: &Served,
    old: &State,
    new: &mut State,
    terminal: &mut Terminal<'_>,
) -> Result<Vec<String>> {
    let update = daemon.plan(&served.conf, &served.listeners, terminal)?;
    let root = &terminal.root;

    // The state is written first, so that the next command completes a change that a crash has interrupted.
    new.ownership = old.ownership.union(&update.ownership);
    new.store(root)?;

    let mut warnings = match daemon.apply(&update) {
        Ok(warnings) => warnings,
        Err(error) => {
            // Without a reply, the daemon may have made the change.
            let is_uncertain = matches!(error, OwnedError::Connection(_));
            let ownership = if is_uncertain { &new.ownership } else { &old.ownership };

            State { ownership: ownership.clone(), ..old.clone() }.store(root)?;
            return Err(error.into());
        }
    };

    if update.is_daemon_offline {
        warnings.push(
            "the target refuses all logins because its service was stopped; run `systemctl start tgt`".into(),
        );
    }

    if new.ownership != update.ownership {
        new.ownership = update.ownership;
        warnings.extend(new.store(root).err().map(|error| error.to_string()));
    }
    Ok(warnings)
}
