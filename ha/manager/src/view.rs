//! What the planner is given: the agreed state, by this node's configuration and by what it sees of nodes outside of the group.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Mono, NodeId};
use ha_conf::rm::Rm;
use ha_services::{Action, Flaw, Instance, Plan, Presence, Run, State, plan};

use crate::agreed::{Absence, Agreed};
use crate::catalog::Catalog;
use crate::course::Course;

/// For a node of the cluster to join the group. One of an earlier release never does.
pub const PATIENCE: Duration = Duration::from_secs(15);

/// What the cluster knows of a node, whether it is in the group or not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sign {
    /// It is a member: it is about to say what runs on it.
    Member,
    /// It was evicted, knows it, and stops its services.
    Stale,
    /// It is being fenced.
    Victim,
    /// Fencing switched it off when the cluster started, and it has not been a member since.
    PoweredOff,
}

/// [`Sign`]s, and since when.
#[derive(Default)]
pub(crate) struct Signs(BTreeMap<NodeId, (Sign, Mono)>);

impl Signs {
    /// Whether they are others than before.
    pub fn set(&mut self, now: Mono, signs: &BTreeMap<NodeId, Sign>) -> bool {
        let since =
            |node, sign| self.0.get(&node).filter(|(old, _)| *old == sign).map_or(now, |(_, since)| *since);
        let new = signs.iter().map(|(&node, &sign)| (node, (sign, since(node, sign)))).collect();
        std::mem::replace(&mut self.0, new) != self.0
    }

    pub fn is_powered_off(&self, node: NodeId) -> bool {
        matches!(self.0.get(&node), Some((Sign::PoweredOff, _)))
    }

    /// Until when a member of the cluster is waited for that has no state yet.
    pub fn awaited(&self, agreed: &Agreed, now: Mono) -> Option<Mono> {
        let is_new = |node| !agreed.member(node).is_some_and(|member| member.is_informed);
        let new = self.0.iter().filter(|(node, (sign, _))| *sign == Sign::Member && is_new(**node));
        new.map(|(_, (_, since))| *since + PATIENCE).filter(|&ends| ends > now).max()
    }
}

/// When it is.
#[derive(Clone, Copy)]
pub(crate) struct Moment {
    pub mono: Mono,
    pub unix_ms: u64,
    /// By [`State::now_ms`].
    pub agreed_ms: u64,
}

pub(crate) struct View<'a> {
    pub rm: Cow<'a, Rm>,
    pub state: State,
    /// Fenced nodes of which nothing more is to be heard.
    pub vacant: Vec<NodeId>,
    /// It changes by itself then.
    pub until: Mono,
}

impl<'a> View<'a> {
    pub fn of(agreed: &Agreed, catalog: &'a Catalog, signs: &Signs, at: Moment) -> View<'a> {
        let kept = agreed.kept.clone();
        let state = State {
            now_ms: at.agreed_ms,
            quorate: true,
            stays_put: true,
            enabled: kept.enabled,
            frozen: kept.frozen,
            locked: kept.locked,
            ..agreed.state.clone()
        };
        let mut view = View { rm: Cow::Borrowed(&catalog.rm), state, vacant: Vec::new(), until: Mono::NEVER };
        for member in &agreed.members {
            let presence = match member {
                _ if member.probed != Some(catalog.version) => Presence::Joining,
                _ if member.is_leaving || member.is_halted => Presence::Leaving,
                _ => Presence::Online,
            };
            view.state.nodes.insert(member.node, presence);
        }
        let others: BTreeSet<&NodeId> = agreed.absent.keys().chain(signs.0.keys()).collect();
        for &node in others.into_iter().filter(|node| agreed.member(**node).is_none()) {
            view.outsider(agreed, node, signs.0.get(&node).copied(), at.mono);
        }
        view.flaws(agreed, catalog);
        view.expire(at);
        view
    }

    fn outsider(&mut self, agreed: &Agreed, node: NodeId, sign: Option<(Sign, Mono)>, now: Mono) {
        let ends = sign.map(|(_, since)| since + PATIENCE).filter(|&ends| ends > now);
        self.until = self.until.min(ends.unwrap_or(Mono::NEVER));
        let (is_awaited, runs_something) = (ends.is_some(), agreed.runs_something(node));
        let presence = match (agreed.absent.get(&node), sign.map(|(sign, _)| sign)) {
            (None, _) if agreed.excused.contains(&node) => return,
            (Some(Absence::Lost), _) | (_, Some(Sign::Victim)) => Presence::Lost,
            (Some(Absence::Detached { is_known: false }), _) => Presence::Joining,
            (Some(Absence::Detached { is_known: true }), _) => {
                let host = self.rm.to_mut().hosts.iter_mut().find(|host| host.id == node);
                host.into_iter().for_each(|host| host.maintenance = true);
                Presence::Online
            }
            (_, Some(Sign::Member)) if is_awaited || runs_something => Presence::Joining,
            (_, Some(Sign::Stale)) if is_awaited && runs_something => Presence::Joining,
            (Some(Absence::Fenced), _) => {
                self.vacant.push(node);
                Presence::Lost
            }
            (None, _) => return,
        };
        self.state.nodes.insert(node, presence);
    }

    fn flaws(&mut self, agreed: &Agreed, catalog: &Catalog) {
        for (instance, run) in &mut self.state.running {
            // A probe that fails is no reason to restart what runs well elsewhere.
            let is_doubtful = |run: &Run| run.flaw == Some(Flaw::LeftOver) || run.failed.is_some();
            if is_doubtful(run) {
                let on = |node| Instance { node: NodeId(node), ..instance.clone() };
                let mut all = agreed.state.running.range(on(0)..=on(u32::MAX));
                let has_other = catalog.is_single(&instance.resource)
                    && all.any(|(other, run)| !is_doubtful(run) && agreed.member(other.node).is_some());
                run.flaw = if has_other {
                    Some(Flaw::LeftOver)
                } else {
                    run.flaw.filter(|&flaw| flaw != Flaw::LeftOver)
                };
            }
            let digest = agreed.notes.get(instance).map(|note| note.digest);
            if run.flaw.is_none() && digest.is_some() && digest != catalog.digest(&instance.resource) {
                run.flaw = Some(Flaw::Outdated);
            }
        }
    }

    fn expire(&mut self, at: Moment) {
        let left_ms = |unix: u64| unix.saturating_mul(1000).saturating_sub(at.unix_ms);
        let ends: Vec<u64> =
            self.rm.locations.iter().filter_map(|one| one.expires_unix).map(left_ms).collect();
        if ends.contains(&0) {
            self.rm.to_mut().locations.retain(|one| one.expires_unix.is_none_or(|unix| left_ms(unix) > 0));
        }
        if let Some(ms) = ends.into_iter().filter(|&ms| ms > 0).min() {
            self.until = self.until.min(after(at.mono, ms));
        }
    }
}

/// `ms` after `now`; a time that is far off is looked at again after a day.
pub(crate) fn after(now: Mono, ms: u64) -> Mono {
    now + Duration::from_millis(ms.min(24 * 3600 * 1000))
}

/// What is to be done.
pub(crate) struct Outlook {
    /// For the time after all that is under way has succeeded.
    pub plan: Plan,
    /// Families in which something is under way. Their part of the plan is a guess, and is not begun. None: all.
    pub busy: BTreeSet<Option<usize>>,
    /// The same, with those that have steps.
    pub restless: BTreeSet<Option<usize>>,
    pub vacant: Vec<NodeId>,
    pub nodes: BTreeMap<NodeId, Presence>,
    /// It changes by itself then.
    pub until: Mono,
}

impl Outlook {
    pub fn of(agreed: &Agreed, catalog: &Catalog, signs: &Signs, at: Moment) -> Outlook {
        let View { rm, mut state, vacant, until } = View::of(agreed, catalog, signs, at);
        // All steps wait for the end of what is in no family.
        let family = |state: &State, instance: &Instance| {
            let is_left_over =
                state.running.get(instance).is_some_and(|run| run.flaw == Some(Flaw::LeftOver));
            catalog.family_of(&instance.resource).filter(|_| !is_left_over)
        };
        let busy: BTreeSet<_> = agreed.under_way.keys().map(|instance| family(&state, instance)).collect();
        for (instance, operation) in &agreed.under_way {
            state.done(&Action::Agent(*operation, instance.clone()));
        }
        let plan = plan(&rm, &state);
        let steps = plan.steps.iter().filter_map(|step| match &step.action {
            Action::Agent(_, instance) => Some(family(&state, instance)),
            Action::Probe(_) | Action::Fence(_) => Some(None),
            Action::Barrier => None,
        });
        let recheck =
            plan.recheck_ms.map_or(Mono::NEVER, |ms| after(at.mono, ms.saturating_sub(at.agreed_ms)));
        Outlook {
            restless: steps.chain(busy.clone()).collect(),
            busy,
            plan,
            vacant,
            nodes: state.nodes,
            until: until.min(recheck),
        }
    }

    /// Whether nothing is left to do for a family, or for all.
    pub fn is_settled(&self, family: Option<usize>) -> bool {
        match family {
            Some(_) => !self.restless.contains(&None) && !self.restless.contains(&family),
            None => self.restless.is_empty(),
        }
    }

    /// Whether a step of that family, or of any, waits for nothing.
    pub fn can_go_on(&self, catalog: &Catalog, family: Option<usize>) -> bool {
        let mut course = Course::new(&self.plan, |_, _| true);
        std::iter::from_fn(|| course.next())
            .any(|(_, one)| family.is_none() || catalog.family_of(&one.resource) == family)
    }

    pub fn may_begin(&self, catalog: &Catalog, instance: &Instance) -> bool {
        let family = catalog.family_of(&instance.resource);
        // The stop of what the configuration has lost may bear on anything.
        !self.busy.contains(&None) && family.map_or(self.busy.is_empty(), |_| !self.busy.contains(&family))
    }
}
