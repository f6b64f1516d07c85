//! LVs that come into use and go out of it: by the node daemon, which makes their devices.

use clvm_engine::api::{self, Activate, Deactivate, Share};
use clvm_metadata::vg::Flags;
use clvm_metadata::{LogicalVolume, VolumeGroup};
use clvm_store::lists::{self, List};

use crate::daemon::Daemon;
use crate::session::{Done, Fail, Session};
use crate::world::World;

/// What `-a` says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted {
    /// `y`, `ey`, `sy`, `ly`
    Active,
    /// `ay`: those that are meant to be activated at boot.
    Automatic,
    /// `n` and the like.
    Inactive,
}

impl Wanted {
    /// That of the options.
    pub fn of(session: &Session<'_, '_>) -> Option<Wanted> {
        Some(match session.given.value("activate")? {
            "n" | "en" | "sn" | "ln" | "0" => Wanted::Inactive,
            "ay" => Wanted::Automatic,
            _ => Wanted::Active,
        })
    }
}

/// Brings LVs of a group into use, or out of it.
///
/// # Errors
/// The daemon refuses, or there is none.
pub fn change(
    session: &mut Session<'_, '_>,
    world: &World,
    group: &VolumeGroup,
    lvs: &[String],
    wanted: Wanted,
) -> Done {
    if wanted == Wanted::Inactive {
        // Only the other nodes know what is active there.
        let is_shared = clvm_engine::is_clustered(group);
        let is_used = |lv| world.states.active(lv).is_some() || world.states.left(group, lv).is_some();
        let active = |name: &&String| is_shared || group.lv(name).is_some_and(is_used);
        let active: Vec<String> = lvs.iter().filter(active).cloned().collect();
        return deactivate(session, world, group, &active);
    }
    let is_meant = |name: &&String| group.lv(name).is_some_and(|lv| is_meant(session, group, lv, wanted));
    let meant: Vec<String> = lvs.iter().filter(is_meant).cloned().collect();
    let is_automatic = wanted == Wanted::Automatic;
    let lists = [lists::VOLUMES, lists::AUTOMATIC];
    let mut listed = meant;
    for list in lists.into_iter().take(1 + usize::from(is_automatic)) {
        let entries = List::of(&session.conf, list);
        let is_listed = |name: &String| group.lv(name).is_some_and(|lv| entries.admits(group, lv));
        let (stay, left): (Vec<_>, Vec<_>) = listed.into_iter().partition(is_listed);
        listed = stay;
        if !left.is_empty() {
            let words =
                format!("{list} leaves out {} of VG {}: it is not activated.", left.join(", "), group.name);
            session.warn(&words);
        }
    }
    activate(session, world, group, &listed)
}

/// Whether an LV is among those that `-a` means.
fn is_meant(session: &Session<'_, '_>, group: &VolumeGroup, lv: &LogicalVolume, wanted: Wanted) -> bool {
    let is_skipped = lv.flags.has(&Flags::ACTIVATION_SKIP) && !session.given.has("ignoreactivationskip");
    let is_automatic = !lv.flags.has(&Flags::NOAUTOACTIVATE) && !group.flags.has(&Flags::NOAUTOACTIVATE);
    // The store of a snapshot that goes back is a part of its origin.
    let is_merging =
        clvm_volume::snapshot::of_store(group, &lv.name).is_some_and(|snapshot| snapshot.is_merging);
    !is_skipped && !is_merging && (wanted != Wanted::Automatic || is_automatic)
}

/// Whether volumes can be activated at all: asked before anything is changed.
///
/// # Errors
/// No daemon runs.
pub fn check(world: &World, what: &str) -> Done {
    match &world.states.daemon {
        Daemon::Absent => Err(Fail::failed(format!(
            "Cannot activate {what}: no node daemon with volumes runs here. `plinthd` starts one; -an goes without."
        ))),
        Daemon::Silent(why) => Err(Fail::failed(format!("Cannot activate {what}: {why}."))),
        Daemon::Unasked | Daemon::Runs(_) => Ok(()),
    }
}

/// Has the daemon make devices of LVs.
///
/// # Errors
/// It refuses, or there is none.
pub fn activate(session: &mut Session<'_, '_>, world: &World, group: &VolumeGroup, lvs: &[String]) -> Done {
    let share = match (session.given.value("activate"), is_by_node(group)) {
        (Some("ey"), _) => Share::Exclusive,
        (Some("sy"), true) => {
            if let Some(name) = lvs.iter().find(|name| !clvm_engine::can_be_shared(group, name)) {
                let why = "only linear and striped volumes without snapshots can be";
                return Err(Fail::failed(format!("LV {}/{name} cannot be shared: {why}.", group.name)));
            }
            Share::Local
        }
        (_, true) => Share::Exclusive,
        (Some("sy"), _) => Share::Shared,
        (Some("ly"), _) => Share::Local,
        _ => Share::Usual,
    };
    activate_as(session, world, group, lvs, share)
}

/// As with lvmlockd: each node activates and deactivates for itself, and alone unless it says `-asy`.
pub fn is_by_node(group: &VolumeGroup) -> bool {
    group.is_shared() && !group.flags.has(&Flags::CLUSTERED)
}

/// `--refresh`: those of them that are active become what the disks say, and stay with the nodes that have them.
///
/// # Errors
/// The daemon refuses.
pub fn refresh(session: &mut Session<'_, '_>, world: &World, group: &VolumeGroup, lvs: &[String]) -> Done {
    let is_active = |lv: &&String| group.lv(lv).is_some_and(|lv| world.states.active(lv).is_some());
    let active: Vec<String> = lvs.iter().filter(is_active).cloned().collect();
    activate_as(session, world, group, &active, Share::Same)
}

/// The same, for those nodes.
///
/// # Errors
/// As above.
pub fn activate_as(
    session: &mut Session<'_, '_>,
    world: &World,
    group: &VolumeGroup,
    lvs: &[String],
    share: Share,
) -> Done {
    if lvs.is_empty() || session.is_test() || matches!(world.states.daemon, Daemon::Unasked) {
        return Ok(());
    }
    check(world, &format!("{}/{}", group.name, lvs.join(", ")))?;
    let mode = session
        .given
        .value("activationmode")
        .map_or_else(|| session.conf.text("activation/activation_mode"), str::to_owned);
    let body = Activate {
        group: group.name.clone(),
        volumes: lvs.to_vec(),
        devices: crate::change::devices(&world.looked, std::iter::once(group)),
        partial: mode == "partial" || session.given.has("partial"),
        degraded: mode != "complete",
        share,
    };
    let ask = |body: &Activate| {
        world.states.daemon.ask::<serde_json::Value>(api::ACTIVATE, body).map(drop).map_err(Fail::from)
    };
    let Err(refused) = ask(&body) else { return Ok(()) };
    if lvs.len() == 1 {
        return Err(refused);
    }
    // One that cannot be used is in nobody's way.
    let mut done = Ok(());
    for lv in lvs {
        if let Err(fail) = ask(&Activate { volumes: vec![lv.clone()], ..body.clone() }) {
            done = Err(session.say_fail(fail));
        }
    }
    done
}

/// Has the daemon take them away.
///
/// # Errors
/// Somebody has one of them open.
pub fn deactivate(session: &Session<'_, '_>, world: &World, group: &VolumeGroup, lvs: &[String]) -> Done {
    let mut named = group.lvs.iter().filter_map(|lv| Some((lv, world.states.left(group, lv)?)));
    if let Some((lv, left)) = named.find(|(lv, _)| lvs.contains(&lv.name)) {
        return Err(crate::change::is_left(group, &lv.name, &left.path));
    }
    if lvs.is_empty() || session.is_test() || !world.states.daemon.runs() {
        return Ok(());
    }
    let is_local = session.given.value("activate") == Some("ln") || is_by_node(group);
    let body = Deactivate { group: group.name.clone(), volumes: lvs.to_vec(), is_local, is_lost: false };
    let _: serde_json::Value = world.states.daemon.ask(api::DEACTIVATE, &body)?;
    Ok(())
}
