//! The state machine for all instances of a host.

use std::collections::BTreeMap;
use std::time::Duration;

use base::Mono;

use crate::model::vrrp::{
    Instance, OWNER_PRIORITY, SyncGroup, Track, Tracked, VrrpConfig, VrrpInstanceView, VrrpState,
};
use crate::vrrp::router::{Outbox, Router, notify};
use crate::vrrp::tracking::HostState;
use crate::vrrp::{AddressClaim, TrackedLink, TrackerReading, VrrpAction, VrrpPacket, lease, ms, view};

/// How long an instance stays in FAULT after the kernel refused its addresses.
const FAULT_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Instances that change state together: a sync group, or a single instance.
#[derive(Debug)]
struct InstanceGroup {
    group: Option<SyncGroup>,
    /// The state last reported to the group's scripts.
    state: VrrpState,
    routers: Vec<Router>,
}

/// The VRRP state machine for all instances of a host.
#[derive(Debug, Default)]
pub struct VrrpStateMachine {
    config: VrrpConfig,
    host_state: HostState,
    instance_groups: Vec<InstanceGroup>,
    may_take_over: bool,
    /// The host's state has changed since the tracking results were computed.
    is_stale: bool,
    outbox: Outbox,
}

/// Whether other routers see both instances as the same virtual router.
fn is_same_router(a: &Instance, b: &Instance) -> bool {
    (&a.interface, a.id, a.is_v6()) == (&b.interface, b.id, b.is_v6())
}

/// Returns the tracks that apply to an instance. Weights are dropped in two cases: if they could make the instances of a sync group
/// disagree, and if the instance is an address owner, whose priority is fixed.
fn tracks(instance: &Instance, group: Option<&SyncGroup>) -> Vec<Track> {
    let has_weights =
        instance.priority != OWNER_PRIORITY && group.is_none_or(|g| g.tracks_weights || g.members.len() < 2);
    let of_group = group.into_iter().flat_map(|group| &group.tracks);
    let of_group =
        of_group.filter(|track| instance.tracks.iter().all(|existing| existing.object != track.object));

    let counted = |track: &Track| match track.object {
        _ if has_weights || track.weight == 0 => Some(track.clone()),
        Tracked::Interface(_) => Some(Track { weight: 0, ..track.clone() }),
        _ => None,
    };

    instance.tracks.iter().chain(of_group).filter_map(counted).collect()
}

impl VrrpStateMachine {
    /// Applies a configuration that has passed [`VrrpConfig::check`]. An instance with the same interface, ID and address family
    /// as an earlier instance continues in that instance's state.
    pub fn set(&mut self, config: &VrrpConfig, now: Mono) {
        let mut old = Vec::new();
        let mut groups = Vec::new();

        for instance_group in std::mem::take(&mut self.instance_groups) {
            groups.extend(instance_group.group.map(|group| (group, instance_group.state)));
            old.extend(instance_group.routers);
        }

        for instance in &config.instances {
            let group = config.groups.iter().find(|group| group.members.contains(&instance.name));
            let mut router = self.carry_over(&mut old, config, instance, now);
            router.tracks = tracks(instance, group);

            match self
                .instance_groups
                .iter_mut()
                .find(|instance_group| group.is_some() && instance_group.group.as_ref() == group)
            {
                Some(instance_group) => instance_group.routers.push(router),
                None => {
                    let earlier =
                        groups.iter().find(|(old_group, _)| Some(&old_group.name) == group.map(|g| &g.name));
                    let state = earlier.map_or(VrrpState::Init, |(_, state)| *state);
                    self.instance_groups.push(InstanceGroup {
                        group: group.cloned(),
                        state,
                        routers: vec![router],
                    });
                }
            }
        }

        for mut router in old {
            router.enter_state(VrrpState::Stop, "stop", "instance stopped", now, &mut self.outbox);
        }

        for (group, _) in
            groups.iter().filter(|(old_group, _)| config.groups.iter().all(|g| g.name != old_group.name))
        {
            notify(&group.notify, "GROUP", &group.name, VrrpState::Stop, 0, &mut self.outbox);
        }

        self.host_state.set(config);
        self.config = config.clone();
        self.is_stale = true;
    }

    fn carry_over(
        &mut self,
        old: &mut Vec<Router>,
        config: &VrrpConfig,
        instance: &Instance,
        now: Mono,
    ) -> Router {
        let is_reusable =
            |name: &str| name == instance.name || config.instances.iter().all(|other| other.name != name);
        let is_match = |router: &Router| {
            is_same_router(&router.instance, instance) && is_reusable(&router.instance.name)
        };
        let Some(at) = old.iter().position(is_match) else { return Router::new(instance.clone(), now) };
        let mut router = old.swap_remove(at);
        let before = std::mem::replace(&mut router.instance, instance.clone());

        if before != *instance {
            router.host_failure = None;
        }

        let addresses_of = |i: &Instance| (i.addresses.clone(), i.excluded.clone(), i.vmac.clone());
        if router.state == VrrpState::Master && addresses_of(&before) != addresses_of(instance) {
            router.announcement_schedule.restart(&instance.announcements, now);
        }

        if router.state == VrrpState::Master && before.advert_ms != instance.advert_ms {
            router.advertise(now, &mut self.outbox);
        }
        router
    }

    /// Sets the state of all interfaces, by name.
    pub fn set_links(&mut self, links: BTreeMap<String, TrackedLink>) {
        self.is_stale |= self.host_state.links != links;
        self.host_state.links = links;
    }

    /// While this is false, no instance becomes master.
    pub fn set_may_become_master(&mut self, may_take_over: bool) {
        self.may_take_over = may_take_over;
    }

    /// Reports a reading. Call this after each run of a script, and after each poll of a file or process.
    pub fn read(&mut self, object: &Tracked, reading: TrackerReading, now: Mono) {
        if self.host_state.read(&self.config, object, reading, now) {
            self.reevaluate_tracking(now);
        }
    }

    /// Processes a received packet.
    pub fn handle_packet(&mut self, packet: &VrrpPacket, now: Mono) {
        let is_addressed = |instance: &Instance| {
            let is_family = instance.is_v6() == packet.source.is_ipv6();
            packet.bytes.get(1) == Some(&instance.id) && instance.interface == packet.interface && is_family
        };

        let matches_transport = |instance: &Instance| match packet.destination.is_multicast() {
            true => instance.peers.is_empty() && instance.multicast_group() == packet.destination,
            false => instance.peers.contains(&packet.source),
        };

        let all = self.instance_groups.iter().enumerate().flat_map(|(group_index, group)| {
            group.routers.iter().enumerate().map(move |(at, router)| (group_index, at, &router.instance))
        });
        if let Some((group_index, at, _)) =
            all.filter(|entry| is_addressed(entry.2)).min_by_key(|entry| !matches_transport(entry.2))
        {
            self.instance_groups[group_index].handle_packet(
                at,
                packet,
                self.may_take_over,
                now,
                &mut self.outbox,
            );
        }
    }

    /// Reports that another host has claimed an address.
    pub fn claimed(&mut self, interface: &str, claim: AddressClaim, now: Mono) {
        for router in self.instance_groups.iter_mut().flat_map(|instance_group| &mut instance_group.routers) {
            router.handle_claim(interface, claim, now, &mut self.outbox);
        }
    }

    /// Reports that a master's addresses could not be configured. The instance enters FAULT for a while, and its pending actions
    /// are cancelled.
    pub fn report_address_failure(&mut self, name: &str, reason: String, now: Mono) {
        let is_match = |router: &Router| router.instance.name == name;
        let Some(instance_group) = self
            .instance_groups
            .iter_mut()
            .find(|instance_group| instance_group.routers.iter().any(is_match))
        else {
            return;
        };

        let group = instance_group.group.iter().map(|group| &group.name);
        let names: Vec<&String> =
            instance_group.routers.iter().map(|router| &router.instance.name).chain(group).collect();

        if instance_group.state == VrrpState::Master {
            self.outbox
                .retain(|(owner, action)| matches!(action, VrrpAction::Warn(_)) || !names.contains(&owner));
        }

        if let Some(router) = instance_group.routers.iter_mut().find(|router| is_match(router)) {
            router.host_failure = Some((reason, now + FAULT_RETRY_DELAY));
        }

        instance_group.update_state(self.may_take_over, now, &mut self.outbox);
    }

    /// Reports an error that does not put the instance into FAULT. Each `kind` is logged once, and is shown in the status for as
    /// long as it recurs.
    pub fn record_problem(&mut self, name: &str, kind: &'static str, message: String, now: Mono) {
        let mut all = self.instance_groups.iter_mut().flat_map(|instance_group| &mut instance_group.routers);
        if let Some(router) = all.find(|router| router.instance.name == name) {
            router.record_problem(kind, message, now, &mut self.outbox);
        }
    }

    fn reevaluate_tracking(&mut self, now: Mono) {
        self.is_stale = false;
        for router in self.instance_groups.iter_mut().flat_map(|instance_group| &mut instance_group.routers) {
            let tracking = self.host_state.evaluate_tracking(&router.instance, &router.tracks);
            router.probation.update(&self.config, &router.tracking, &tracking, now);

            let before = std::mem::replace(&mut router.tracking, tracking);
            if router.state == VrrpState::Master && before.link_changes != router.tracking.link_changes {
                router.announcement_schedule.restart(&router.instance.announcements, now);
            }

            if router.state != VrrpState::Init && before.priority != router.tracking.priority {
                let reason =
                    router.tracking.weights.iter().flat_map(|message| ["; ", message]).collect::<String>();
                let message =
                    format!("priority is now {} (was {}){reason}", router.tracking.priority, before.priority);

                router.emit(VrrpAction::LogInfo(message), &mut self.outbox);
            }
        }
    }

    /// Acts on all input so far and on due timers. Returns the time of the next tick.
    pub fn tick(&mut self, now: Mono) -> Mono {
        if self.is_stale {
            self.reevaluate_tracking(now);
        }

        let mut deadline = Mono::NEVER;
        for instance_group in &mut self.instance_groups {
            instance_group.update_state(self.may_take_over, now, &mut self.outbox);
            for router in &mut instance_group.routers {
                router.send_due(now, &mut self.outbox);
                deadline = deadline.min(router.deadline(now));
            }
        }

        deadline
    }

    /// The instances whose addresses belong on this host.
    pub fn masters(&self) -> impl Iterator<Item = &Instance> {
        let all = self.instance_groups.iter().flat_map(|instance_group| &instance_group.routers);
        all.filter(|router| router.state == VrrpState::Master).map(|router| &router.instance)
    }

    /// Takes the pending actions, in order, each with the name of its instance or group.
    pub fn actions(&mut self) -> Vec<(String, VrrpAction)> {
        std::mem::take(&mut self.outbox)
    }

    /// The status of each instance.
    pub fn views(&self, now: Mono) -> Vec<VrrpInstanceView> {
        let of_group = |instance_group: &InstanceGroup| -> Vec<VrrpInstanceView> {
            let group = instance_group.group.as_ref().map(|group| group.name.as_str());
            instance_group
                .routers
                .iter()
                .map(|router| view::of(router, group, &instance_group.routers, self.may_take_over, now))
                .collect()
        };
        self.instance_groups.iter().flat_map(of_group).collect()
    }
}

impl InstanceGroup {
    fn handle_packet(
        &mut self,
        at: usize,
        packet: &VrrpPacket,
        may_take_over: bool,
        now: Mono,
        outbox: &mut Outbox,
    ) {
        self.detect_stall(now, outbox);
        let router = &mut self.routers[at];
        let from = packet.source;
        let Some(advert) = router.decode_advert(packet, now, outbox) else { return };

        if router.state != VrrpState::Master {
            router.handle_advert_as_backup(from, &advert, may_take_over, now);
        } else if router.is_outranked(from, advert.priority) {
            if router.instance.replies_to_higher_prio {
                router.advertise(now, outbox);
            }

            router.handle_advert_as_backup(from, &advert, may_take_over, now);
            let peer_priority = advert.priority;
            let own_priority = router.tracking.priority;
            let tie =
                if peer_priority == own_priority { " and wins the tie with its higher address" } else { "" };
            let cause = format!("{from} has priority {peer_priority} (this router has {own_priority}){tie}");

            self.enter_state(VrrpState::Backup, Some(at), "outranked", &cause, now, outbox);
        } else {
            router.defend_mastership(from, advert.priority, now, outbox);
            // Announce even if the other master is stepping down, because it has held the addresses.
            for router in self.routers.iter_mut().filter(|router| router.state == VrrpState::Master) {
                router.announcement_schedule.defend_mastership(&router.instance.announcements, now);
            }
        }
    }

    /// Demotes the group to backup if the address leases of one of its masters have expired. Like a starting router, the group then
    /// listens for adverts before it takes over again.
    fn detect_stall(&mut self, now: Mono, outbox: &mut Outbox) {
        let is_lease_expired =
            |router: &Router| now > router.sent_at + ms(router.instance.advert_ms) + lease(&router.instance);
        if self.routers.iter().any(|router| router.state == VrrpState::Master && is_lease_expired(router)) {
            let cause = "this daemon stalled, and another router may have taken over";
            self.enter_state(VrrpState::Backup, None, "stalled", cause, now, outbox);
        }
    }

    fn update_state(&mut self, may_take_over: bool, now: Mono, outbox: &mut Outbox) {
        self.detect_stall(now, outbox);
        for router in &mut self.routers {
            router.host_failure.take_if(|(_, until)| *until <= now);
        }

        let any = |instance_group: &InstanceGroup, state| {
            instance_group.routers.iter().any(|router| router.state == state)
        };
        let is_waiting = |router: &Router| {
            router.state == VrrpState::Init && (now < router.starts_at || !router.tracking.unknown.is_empty())
        };

        let fault = self.routers.iter().enumerate().find_map(|(at, router)| Some((at, router.fault()?)));
        if let Some((at, cause)) = fault {
            if self.state != VrrpState::Fault
                || self.routers.iter().any(|router| router.state != VrrpState::Fault)
            {
                self.enter_state(VrrpState::Fault, Some(at), "fault", &cause.clone(), now, outbox);
            }
        } else if any(self, VrrpState::Master) {
            self.enter_state(VrrpState::Master, None, "", "its sync group is master", now, outbox);
        } else if !self.routers.iter().any(is_waiting) {
            let cause = if any(self, VrrpState::Fault) { "fault cleared" } else { "instance started" };
            self.enter_state(VrrpState::Backup, None, "", cause, now, outbox);

            if may_take_over && self.routers.iter().all(|router| router.down_at <= now) {
                self.enter_state(
                    VrrpState::Master,
                    None,
                    "",
                    &view::takeover_reason(&self.routers[0], now),
                    now,
                    outbox,
                );
            }
        }
    }

    /// Moves all instances that are not in `state` into it. `because_of` is the instance that `cause` refers to.
    fn enter_state(
        &mut self,
        state: VrrpState,
        because_of: Option<usize>,
        kind: &str,
        cause: &str,
        now: Mono,
        outbox: &mut Outbox,
    ) {
        let blamed = because_of
            .map(|at| (at, format!("sync group member {}: {cause}", self.routers[at].instance.name)));

        for (at, router) in self.routers.iter_mut().enumerate().filter(|(_, router)| router.state != state) {
            let of_other = blamed.as_ref().filter(|(blamed, _)| *blamed != at);
            router.enter_state(state, kind, of_other.map_or(cause, |(_, message)| message), now, outbox);
        }

        if let (Some(group), true) = (&self.group, std::mem::replace(&mut self.state, state) != state) {
            notify(&group.notify, "GROUP", &group.name, state, 0, outbox);
        }
    }
}
