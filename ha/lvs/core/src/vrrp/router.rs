//! One VRRP instance: its timers, and how adverts affect them (RFC 9568 6.4). [`crate::vrrp::VrrpStateMachine`] makes the state transitions,
//! for all instances of a group at once.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use base::Mono;

use crate::model::vrrp::{Instance, NotifyScripts, OWNER_PRIORITY, Track, VrrpCounters, VrrpState};
use crate::vrrp::advert::{self, Advert};
use crate::vrrp::announcements::AnnouncementSchedule;
use crate::vrrp::tracking::{FlapDamping, TrackingResult};
use crate::vrrp::{AddressClaim, VrrpAction, VrrpPacket, ms};

/// A problem that has not recurred for this long is cleared.
const PROBLEM_EXPIRY: Duration = Duration::from_secs(60);
/// How long a router that has yielded waits for the winner's announcement before it sends a reminder.
const YIELD_REMINDER_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of reminders that a router sends after it has yielded.
const YIELD_REMINDERS_MAX: u8 = 3;
/// Announcements that are closer together than this may have reached a neighbour in the opposite order.
const ANNOUNCEMENT_RACE_WINDOW: Duration = Duration::from_secs(1);

/// Actions, each with the name of its instance or group.
pub type Outbox = Vec<(String, VrrpAction)>;

#[derive(Clone, Copy, Debug)]
pub struct LastAdvert {
    pub address: IpAddr,
    pub priority: u8,
    pub at: Mono,
}

/// Why a backup does not preempt the master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoPreemptReason {
    Outranked,
    Nopreempt,
    SyncPending,
    FlapDamping(Mono),
    Delay(Mono),
}

#[derive(Debug)]
pub struct Router {
    pub instance: Instance,
    /// The objects that this instance tracks, including those that it inherits from its sync group.
    pub tracks: Vec<Track>,
    pub state: VrrpState,
    pub since: Mono,
    /// Why the instance entered its current state.
    pub cause: String,
    pub tracking: TrackingResult,
    pub probation: FlapDamping,
    /// The error of an operation that failed on this host, and the time until which the error counts as a fault.
    pub host_failure: Option<(String, Mono)>,
    pub starts_at: Mono,
    /// When a backup considers the master down and tries to take the addresses.
    pub down_at: Mono,
    pub master: Option<LastAdvert>,
    pub sent_at: Mono,
    pub announcement_schedule: AnnouncementSchedule,
    pub counters: VrrpCounters,
    announced_at: Mono,
    master_interval: Duration,
    preempt_at: Option<Mono>,
    yield_reminders: Option<(Mono, u8)>,
    problems: BTreeMap<&'static str, (String, Mono)>,
}

impl Router {
    pub fn new(instance: Instance, now: Mono) -> Router {
        Router {
            tracks: Vec::new(),
            state: VrrpState::Init,
            since: now,
            cause: String::new(),
            tracking: TrackingResult::default(),
            probation: FlapDamping::default(),
            host_failure: None,
            starts_at: now + ms(instance.startup_delay_ms),
            down_at: Mono::NEVER,
            master: None,
            sent_at: now,
            announcement_schedule: AnnouncementSchedule::default(),
            counters: VrrpCounters::default(),
            announced_at: Mono::ZERO,
            master_interval: ms(instance.advert_ms),
            preempt_at: None,
            yield_reminders: None,
            problems: BTreeMap::new(),
            instance,
        }
    }

    pub fn emit(&self, action: VrrpAction, outbox: &mut Outbox) {
        outbox.push((self.instance.name.clone(), action));
    }

    pub fn fault(&self) -> Option<&String> {
        self.tracking.faults.first().or(self.host_failure.as_ref().map(|(reason, _)| reason))
    }

    /// Records a problem. It is logged once, however often it recurs.
    pub fn record_problem(&mut self, kind: &'static str, message: String, now: Mono, outbox: &mut Outbox) {
        if self.problems.get(kind).is_none_or(|(_, last)| now > *last + PROBLEM_EXPIRY) {
            self.emit(VrrpAction::Warn(message.clone()), outbox);
        }
        self.problems.insert(kind, (message, now));
    }

    pub fn active_problems(&self, now: Mono) -> impl Iterator<Item = &String> {
        self.problems
            .values()
            .filter(move |(_, last)| now <= *last + PROBLEM_EXPIRY)
            .map(|(message, _)| message)
    }

    fn skew(&self) -> Duration {
        let unit = if self.instance.advert_version() == 2 { ms(1000) } else { self.master_interval };
        unit * (256 - u32::from(self.tracking.priority)) / 256
    }

    pub fn down_interval(&self) -> Duration {
        self.master_interval * self.instance.down_adverts.into() + self.skew()
    }

    /// Enters `state`. If the instance was master, the transition is counted in `counters.released` under the reason `kind`.
    pub fn enter_state(&mut self, state: VrrpState, kind: &str, cause: &str, now: Mono, outbox: &mut Outbox) {
        let before = std::mem::replace(&mut self.state, state);
        self.since = now;
        self.cause = cause.to_owned();
        self.preempt_at = None;
        self.yield_reminders = None;
        self.announcement_schedule = AnnouncementSchedule::default();
        self.down_at = now + self.down_interval();

        if before == VrrpState::Master {
            *self.counters.released.entry(kind.to_owned()).or_default() += 1;
            match state {
                VrrpState::Backup => {
                    self.yield_reminders = Some((now + YIELD_REMINDER_INTERVAL, YIELD_REMINDERS_MAX));
                }
                _ => self.send(0, outbox),
            }
        }

        match state {
            VrrpState::Master => {
                self.counters.became_master += 1;
                (self.master, self.master_interval) = (None, ms(self.instance.advert_ms));
                self.advertise(now, outbox);
                self.announcement_schedule.restart(&self.instance.announcements, now);
            }
            VrrpState::Backup if before != VrrpState::Master && self.instance.priority == OWNER_PRIORITY => {
                self.down_at = now;
            }
            VrrpState::Backup if before == VrrpState::Init && self.instance.starts_as_master => {
                self.down_at = now + self.master_interval + self.master_interval / 256;
            }
            _ => {}
        }

        let message = format!("{}: {cause}", state.as_str());
        self.emit(
            if state == VrrpState::Fault { VrrpAction::Warn(message) } else { VrrpAction::LogInfo(message) },
            outbox,
        );

        notify(&self.instance.notify, "INSTANCE", &self.instance.name, state, self.tracking.priority, outbox);
    }

    fn send(&mut self, priority: u8, outbox: &mut Outbox) {
        let Some(source) = self.tracking.source else { return };
        let group = self.instance.peers.is_empty().then(|| self.instance.multicast_group());

        // Skip this router's own address, because all routers may share the same peer list.
        for to in self.instance.peers.iter().copied().filter(|peer| *peer != source).chain(group) {
            self.emit(VrrpAction::Send(advert::write(&self.instance, priority, source, to)), outbox);
        }

        self.counters.sent += 1;
    }

    pub fn advertise(&mut self, now: Mono, outbox: &mut Outbox) {
        self.send(self.tracking.priority, outbox);
        self.sent_at = now;
    }

    /// Sends the adverts and announcements that are due.
    pub fn send_due(&mut self, now: Mono, outbox: &mut Outbox) {
        if self.state == VrrpState::Master {
            if now >= self.sent_at + ms(self.instance.advert_ms) {
                self.advertise(now, outbox);
            }

            let repeat = self.announcement_schedule.take_due(&self.instance.announcements, now);
            if repeat > 0 {
                self.counters.announced += 1;
                self.announced_at = now;
                self.emit(VrrpAction::Announce(repeat), outbox);
            }
        }
        // After a partition heals, the neighbours may still cache this router's MAC address. The new master may never have received
        // this router's adverts, so send a reminder: an advert with the lowest priority. It makes the master announce its addresses,
        // and cannot depose any master.
        if let Some((_, left)) = self.yield_reminders.take_if(|(at, _)| *at <= now)
            && self.instance.vmac.is_none()
            && self.master.is_some_and(|master| master.priority > 1)
        {
            self.send(1, outbox);
            self.yield_reminders = (left > 1).then_some((now + YIELD_REMINDER_INTERVAL, left - 1));
        }
    }

    pub fn deadline(&self, now: Mono) -> Mono {
        let if_future = |at: Mono| if at > now { at } else { Mono::NEVER };
        match self.state {
            VrrpState::Init => if_future(self.starts_at),
            VrrpState::Backup => {
                if_future(self.down_at).min(self.yield_reminders.map_or(Mono::NEVER, |(at, _)| at))
            }
            VrrpState::Master => {
                (self.sent_at + ms(self.instance.advert_ms)).min(self.announcement_schedule.deadline())
            }
            VrrpState::Fault | VrrpState::Stop => {
                self.host_failure.as_ref().map_or(Mono::NEVER, |(_, until)| *until)
            }
        }
    }

    /// Decodes a packet. Returns `None` if it is rejected.
    pub fn decode_advert(&mut self, packet: &VrrpPacket, now: Mono, outbox: &mut Outbox) -> Option<Advert> {
        let from = packet.source;
        let decoded = advert::read(&self.instance, packet).and_then(|advert| match self.tracking.source {
            Some(local_ip) if local_ip == from => Err(advert::AdvertError {
                kind: "own",
                reason: "its source is this router's own address".into(),
            }),
            _ => Ok(advert),
        });

        match decoded {
            Ok(advert) => {
                self.counters.received += 1;
                let configured = &self.instance.addresses;
                let are_same = configured.len() == advert.addresses.len()
                    && configured.iter().all(|address| advert.addresses.contains(&address.ip));

                // Only warn, because rejecting the advert would create two masters while the routers are reconfigured one after
                // the other.
                if self.instance.checks_addresses && !are_same && advert.priority > 0 {
                    let message = format!(
                        "{from} advertises different addresses for virtual_router_id {}",
                        self.instance.id
                    );
                    self.record_problem("addresses", message, now, outbox);
                }

                Some(advert)
            }
            Err(advert::AdvertError { kind, reason }) => {
                *self.counters.refused.entry(kind.to_owned()).or_default() += 1;
                self.record_problem(kind, format!("rejected an advert from {from}: {reason}"), now, outbox);
                None
            }
        }
    }

    pub fn is_outranked(&self, from: IpAddr, priority: u8) -> bool {
        (priority, Some(from)) > (self.tracking.priority, self.tracking.source)
    }

    /// Why this router does not preempt a master with `priority`, or `None` if it does.
    pub fn no_preempt_reason(&self, priority: u8, may_take_over: bool, now: Mono) -> Option<NoPreemptReason> {
        let preempts_immediately = self.instance.starts_as_master || self.instance.priority == OWNER_PRIORITY;
        if priority >= self.tracking.priority {
            Some(NoPreemptReason::Outranked)
        } else if !self.instance.preempts && !preempts_immediately {
            Some(NoPreemptReason::Nopreempt)
        } else if !may_take_over {
            Some(NoPreemptReason::SyncPending)
        } else if now < self.probation.until {
            Some(NoPreemptReason::FlapDamping(self.probation.until))
        } else {
            self.preempt_at.filter(|at| now < *at && !preempts_immediately).map(NoPreemptReason::Delay)
        }
    }

    /// Handles an advert for a router that is not master, or is about to yield.
    pub fn handle_advert_as_backup(&mut self, from: IpAddr, advert: &Advert, may_take_over: bool, now: Mono) {
        if advert.priority == 0 {
            (self.master, self.down_at) = (None, now + self.skew());
            return;
        }

        let is_outranked =
            |last: LastAdvert| last.priority > advert.priority && now < last.at + self.master_interval;
        if self.master.is_some_and(|master| master.address != from && is_outranked(master)) {
            return;
        }

        self.master = Some(LastAdvert { address: from, priority: advert.priority, at: now });
        self.preempt_at = match advert.priority < self.tracking.priority && self.state == VrrpState::Backup {
            true => self.preempt_at.or(Some(now + ms(self.instance.preempt_delay_ms))),
            false => None,
        };

        if self.no_preempt_reason(advert.priority, may_take_over, now).is_some() {
            self.master_interval = ms(advert.interval_ms);
            self.down_at = now + self.down_interval();
        }
    }

    /// Handles an advert for a master that remains master.
    pub fn defend_mastership(&mut self, from: IpAddr, priority: u8, now: Mono, outbox: &mut Outbox) {
        if priority == 0 || self.instance.replies_to_lower_prio {
            self.advertise(now, outbox);
        }

        if priority == 0 {
            return;
        }

        let message = format!(
            "lower-ranked router {from} was also master; it may not be receiving this router's adverts"
        );
        let is_new =
            self.problems.get("rival").is_none_or(|(_, last)| now > *last + YIELD_REMINDER_INTERVAL * 2);

        self.record_problem("rival", message, now, outbox);
        if let Some(script) = self.instance.notify.lower_prio_received.clone().filter(|_| is_new) {
            self.emit(VrrpAction::Run(script), outbox);
        }
    }

    pub fn handle_claim(&mut self, interface: &str, claim: AddressClaim, now: Mono, outbox: &mut Outbox) {
        let mut addresses = self.instance.addresses.iter().chain(&self.instance.excluded);
        let default_interface = &self.instance.interface;
        if !addresses.any(|address| {
            address.ip == claim.ip && address.interface.as_ref().unwrap_or(default_interface) == interface
        }) {
            return;
        }

        self.yield_reminders = self
            .yield_reminders
            .filter(|_| now < self.announced_at + ANNOUNCEMENT_RACE_WINDOW)
            .map(|(at, _)| (at, 1));

        if self.state == VrrpState::Master {
            self.counters.address_conflicts += 1;
            self.announcement_schedule.defend_address(now);

            let mac = claim.mac.map(|byte| format!("{byte:02x}")).join(":");
            let message = format!(
                "{} is also claimed by {mac} on {interface}; check that adverts (IP protocol 112) pass in both directions",
                claim.ip
            );

            self.record_problem("owner", message, now, outbox);
        }
    }
}

/// Queues the notify scripts for a state, with keepalived's arguments.
pub fn notify(
    scripts: &NotifyScripts,
    kind: &str,
    name: &str,
    state: VrrpState,
    priority: u8,
    outbox: &mut Outbox,
) {
    let state_script = match state {
        VrrpState::Master => &scripts.master,
        VrrpState::Backup => &scripts.backup,
        VrrpState::Fault => &scripts.fault,
        VrrpState::Stop => &scripts.stop,
        VrrpState::Init => return,
    };

    let any = scripts.any.clone().map(|mut script| {
        script.args.extend([kind, name, state.as_str(), &priority.to_string()].map(str::to_owned));
        script
    });

    outbox.extend(
        state_script.clone().into_iter().chain(any).map(|script| (name.to_owned(), VrrpAction::Run(script))),
    );
}
