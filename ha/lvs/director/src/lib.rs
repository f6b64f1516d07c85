//! What files, checks and admins want of the table, and the changes that bring a [`Plane`] there.
//!
//! ```text
//!   files ─┐
//!   hand  ─┼─▶ what each service should be ─▶ the difference to what the plane has ─▶ Plane
//!   checks ┘            └─▶ effects: log lines, scripts, iSCSI sessions to be asked away
//! ```
//!
//! - The hand beats a file until that file changes. Only a service that was deleted whole is back at any reload: who cleared the table
//!   expects a reload to mend that.
//! - Nothing but the hand takes a server away from its connections. One that is down, or that left its file, has weight 0 first.
//! - What the plane has and nobody here ever set is left alone: a kernel's ip_vs may have other users.

mod direct;
mod hand;
mod kept;
mod rates;
mod report;
mod standing;
mod validate;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use base::Mono;
#[cfg(doc)]
use lvs_model::Plane;
use lvs_model::check::{Check, Health};
use lvs_model::wanted::{Script, Wanted, WantedService};
use lvs_model::{ALL_SERVERS_MAX, Counters, SERVICES_MAX, ServiceFigures, ServiceKey, Timeouts};

use crate::kept::Hand;
pub use crate::kept::{Drain, Kept, ServiceRecord};
use crate::rates::Rates;
pub use crate::report::{ServerReport, ServiceReport};
pub use crate::standing::Standing;
use crate::standing::{Memory, Plan};

/// What the director cannot do by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// A line for the log.
    Note(String),
    /// One that an admin should see.
    Warning(String),
    /// A program is to be run.
    Run(Script),
    /// The iSCSI sessions of that server are to be asked to log out.
    AskAway(ServiceKey, SocketAddr),
}

/// A file that was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct File {
    /// Where it is.
    pub path: String,
    /// Another one for another text.
    pub print: u32,
    /// What it says.
    pub wanted: Wanted,
}

/// See the crate.
#[derive(Debug, Default)]
pub struct Director {
    hand: BTreeMap<ServiceKey, Hand>,
    kept: Kept,
    /// With the path of its file.
    wanted: BTreeMap<ServiceKey, (String, WantedService)>,
    file_timeouts: Option<Timeouts>,
    /// The files were not read since the start: these services may be theirs, and stay as they are.
    held: Option<BTreeSet<ServiceKey>>,
    drains: Vec<Drain>,
    health: BTreeMap<Check, Health>,
    memories: BTreeMap<ServiceKey, Memory>,
    plans: BTreeMap<ServiceKey, Plan>,
    /// What the plane has.
    actual: BTreeMap<ServiceKey, ServiceFigures>,
    /// The servers in `actual`.
    server_count: usize,
    actual_timeouts: Option<Timeouts>,
    rates: Rates,
    faults: BTreeMap<Option<ServiceKey>, String>,
    effects: Vec<Effect>,
}

impl Director {
    /// One that goes on where the last one ended. The services of files stay as they are until [`Self::set_files`].
    pub fn new(kept: Kept) -> Director {
        let mut director = Director { held: Some(kept.owned.clone()), ..Director::default() };
        for &(service, server, is_up) in &kept.verdicts {
            director.memories.entry(service).or_default().recall(server, is_up);
        }
        director.restore(kept);
        director
    }

    /// Goes back to what the hand had done then.
    pub fn restore(&mut self, mut kept: Kept) {
        self.hand = std::mem::take(&mut kept.hand).into_iter().collect();
        kept.owned.append(&mut self.kept.owned);
        self.kept = kept;
    }

    /// Like [`Self::restore`], for single services.
    pub fn restore_services(&mut self, records: Vec<ServiceRecord>) {
        for ServiceRecord { key, hand, is_owned } in records {
            self.hand.remove(&key);
            self.hand.extend(hand.map(|hand| (key, hand)));
            self.kept.owned.extend(is_owned.then_some(key));
        }
    }

    /// What the next daemon needs to know about ipvsadm's changes to one service.
    pub fn record(&self, key: &ServiceKey) -> ServiceRecord {
        ServiceRecord {
            key: *key,
            hand: self.hand.get(key).cloned(),
            is_owned: self.kept.owned.contains(key),
        }
    }

    /// What the next daemon needs.
    pub fn kept(&self) -> Kept {
        let verdicts = self
            .memories
            .iter()
            .flat_map(|(key, memory)| memory.verdicts().map(|(server, is_up)| (*key, server, is_up)));
        Kept {
            hand: self.hand.iter().map(|(key, hand)| (*key, hand.clone())).collect(),
            verdicts: verdicts.collect(),
            ..self.kept.clone()
        }
    }

    /// These are all files from now on; an error changes nothing.
    pub fn set_files(&mut self, files: &[File]) -> Result<(), String> {
        self.set_some_files(files)?;
        let wanted = &self.wanted;
        self.hand.retain(|key, hand| hand.over.is_none() || wanted.contains_key(key));
        self.kept.prints.retain(|path, _| files.iter().any(|file| file.path == *path));
        self.held = None;
        Ok(())
    }

    /// Uses the files that could be read at the start. The last daemon's other services stay as they are until [`Self::set_files`].
    pub fn set_some_files(&mut self, files: &[File]) -> Result<(), String> {
        let wanted = merged(files)?;
        let is_same = |path: &String| {
            files.iter().any(|file| file.path == *path && self.kept.prints.get(path) == Some(&file.print))
        };
        for (key, hand) in std::mem::take(&mut self.hand) {
            let file = wanted.get(&key).map(|(path, _)| path);
            match (&hand.over, file) {
                (_, None) => drop(self.hand.insert(key, hand)),
                (_, Some(path)) if is_same(path) && !hand.is_deleted => drop(self.hand.insert(key, hand)),
                (_, Some(path)) => {
                    self.effects.push(Effect::Note(format!(
                        "{key} is as {path} says, and not as it was set by hand"
                    )));
                }
            }
        }
        for (key, (_, old)) in self.wanted.iter().filter(|(key, _)| !wanted.contains_key(key)) {
            if let Some(memory) = self.memories.get_mut(key) {
                memory.end(old, &mut self.effects);
            }
        }
        let timeouts = files.iter().rev().find_map(|file| file.wanted.timeouts);
        if timeouts.is_some() && !files.iter().all(|file| is_same(&file.path)) {
            self.kept.timeouts = None;
        }
        self.kept.prints.extend(files.iter().map(|file| (file.path.clone(), file.print)));
        (self.wanted, self.file_timeouts) = (wanted, timeouts);
        Ok(())
    }

    /// Whether these files could be used together.
    pub fn check_files(files: &[File]) -> Result<(), String> {
        merged(files).map(drop)
    }

    /// These servers take no new connections.
    pub fn set_drains(&mut self, drains: &[Drain]) {
        self.drains = drains.to_vec();
    }

    /// What is to be checked.
    pub fn checks(&self) -> BTreeSet<Check> {
        let servers = self.wanted.values().flat_map(|(_, service)| &service.servers);
        servers.flat_map(|server| server.checks.iter().cloned()).collect()
    }

    /// What the checks have found.
    pub fn set_health(&mut self, health: BTreeMap<Check, Health>) {
        self.health = health;
    }

    /// Whether it needs a plane.
    pub fn has_services(&self) -> bool {
        !self.kept.owned.is_empty() || !self.wanted.is_empty() || !self.hand.is_empty()
    }

    /// Those that count now.
    pub fn timeouts(&self) -> Timeouts {
        let of_file =
            self.file_timeouts.map_or_else(Timeouts::default, |said| over(said, Timeouts::default()));
        self.kept.timeouts.unwrap_or(of_file)
    }

    /// What went through all services, also those that are gone.
    pub fn total(&self) -> Counters {
        self.rates.total()
    }

    /// What the plane refuses to do.
    pub fn faults(&self) -> impl Iterator<Item = &String> {
        self.faults.values()
    }

    /// What is to be done, since the last call.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// The daemon ends: scripts of services with `omega` are told.
    pub fn end(&mut self) {
        for (key, (_, service)) in &self.wanted {
            if let Some(memory) = self.memories.get_mut(key) {
                memory.end(service, &mut self.effects);
            }
        }
    }

    /// The plane has this; of another plane than before, or of none, an empty list comes first.
    pub fn look(&mut self, figures: Vec<ServiceFigures>, now: Mono) {
        if figures.is_empty() {
            self.actual_timeouts = None;
        }
        self.actual = figures.into_iter().map(|figures| (figures.service.key, figures)).collect();
        self.server_count = self.actual.values().map(|actual| actual.servers.len()).sum();
        self.rates.sample(&self.actual, now);
    }

    /// Like [`Self::look`], for one service.
    pub fn look_at(&mut self, key: &ServiceKey, figures: Option<ServiceFigures>) {
        self.server_count -= self.actual.remove(key).map_or(0, |actual| actual.servers.len());
        if let Some(figures) = figures {
            self.server_count += figures.servers.len();
            self.rates.count(&figures);
            self.actual.insert(*key, figures);
        }
    }
}

/// `said`, where it is not 0.
fn over(said: Timeouts, old: Timeouts) -> Timeouts {
    let pick = |said: u32, old: u32| if said == 0 { old } else { said };
    Timeouts {
        tcp: pick(said.tcp, old.tcp),
        tcp_fin: pick(said.tcp_fin, old.tcp_fin),
        udp: pick(said.udp, old.udp),
    }
}

fn merged(files: &[File]) -> Result<BTreeMap<ServiceKey, (String, WantedService)>, String> {
    let mut all = BTreeMap::new();
    for file in files {
        for wanted in &file.wanted.services {
            let (key, place) = (wanted.service.key, &wanted.place);
            validate::wanted(wanted).map_err(|why| format!("{place}: {key}: {why}"))?;
            if let Some((_, other)) = all.insert(key, (file.path.clone(), wanted.clone())) {
                return Err(format!("{place}: {key} is at {} already; a service stands once", other.place));
            }
        }
    }
    let servers: usize = all.values().map(|(_, service)| service.servers.len()).sum();
    if all.len() > SERVICES_MAX || servers > ALL_SERVERS_MAX {
        let count = all.len();
        return Err(format!(
            "the files have {count} services with {servers} real servers; {SERVICES_MAX} with {ALL_SERVERS_MAX} are the most"
        ));
    }
    Ok(all)
}
