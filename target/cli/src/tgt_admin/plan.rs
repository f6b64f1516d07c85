//! Plans how to bring a daemon in line with the configuration, with one group of steps for each item that can fail independently.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use anyhow::{anyhow, bail};
use base::shell_command;
use target_config::backend::{DEDICATED_SUFFIX, Portal, Secret};
use target_config::config::{AccountConf, LocatedValue, TargetConf, TargetsConf};
use target_config::dry_run::DryRunBackend;
use target_config::{AccountBindings, ControlState, SavedTarget};

use super::backing_stores::BackingStoreChecker;
use super::create_target::{ForcedPaths, KnownAccounts, account, add};
use super::daemon_state::{ApplyMode, DaemonState};
use super::diff;
use super::service_start::ConfiguredAccess;
use super::step::{PlanStep, StepBuilder};

/// Steps that succeed or fail together.
#[derive(Clone, Debug, Default)]
pub(super) struct StepGroup {
    /// The subject of the steps, for messages. Empty if it has no name.
    pub subject: String,
    pub steps: Vec<PlanStep>,
}

/// The steps to run, and the problems that prevented other steps from being planned.
#[derive(Clone, Debug, Default)]
pub(super) struct Plan {
    pub groups: Vec<StepGroup>,
    /// What cannot be done, and why. The affected objects are left unchanged.
    pub problems: Vec<String>,
    /// Targets that targets.conf names.
    pub listed: Vec<String>,
}

/// The targets that an update applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum UpdateScope {
    All,
    Name(String),
    Names(BTreeSet<String>),
}

impl UpdateScope {
    fn has(&self, name: &str) -> bool {
        match self {
            UpdateScope::All => true,
            UpdateScope::Name(one) => one == name,
            UpdateScope::Names(names) => names.contains(name),
        }
    }
}

impl Plan {
    pub fn add(&mut self, subject: impl Into<String>, steps: Vec<PlanStep>) {
        if !steps.is_empty() {
            self.groups.push(StepGroup { subject: subject.into(), steps });
        }
    }

    pub fn add_comment(&mut self, text: impl Into<String>) {
        self.add("", vec![PlanStep::comment(text)]);
    }

    pub fn creates_files(&self) -> bool {
        self.groups.iter().flat_map(|group| &group.steps).any(|step| step.create.is_some())
    }
}

pub(super) struct Planner<'a> {
    pub step_builder: &'a StepBuilder,
    pub conf: &'a TargetsConf,
    pub current: &'a DaemonState,
    pub force: bool,
    /// Whether the access that the configuration excludes must end, even if a target is in use or cannot be updated.
    pub is_reload: bool,
    /// The configuration is /dev/null, which in tgt means "no targets at all".
    pub clears_all_targets: bool,
    /// The in-use paths found so far that --force opens anyway.
    pub forced: &'a ForcedPaths,
}

impl Planner<'_> {
    /// `--execute`: creates what is missing, removes what is no longer configured, and leaves existing targets unchanged.
    pub fn execute(&self) -> Plan {
        let mut plan = self.initial_plan(&UpdateScope::All);
        let mut known = KnownAccounts::of(self.current);
        self.plan_password_changes(&UpdateScope::All, &mut plan);
        self.plan_global_settings(&mut known, &mut plan);

        if !self.conf.default_driver_given {
            plan.add_comment("# default-driver not defined, defaulting to iscsi.\n");
        }

        let mut stores = BackingStoreChecker::new(self.current, self.force, self.forced);
        let mut tids = TidAllocator::new(self);

        for target in self.conf.targets.values() {
            if self.current.saved.target(&target.name).is_some() {
                plan.add_comment(format!("# Target {} already exists!", target.name));
                continue;
            }

            let created = self.create_target_steps(target, &mut tids, &mut stores, &mut known);
            self.add_steps(&target.name, created, &mut plan);
        }

        plan.add_comment("");

        // As in tgt, a file without any target leaves the existing targets alone.
        if !(self.conf.targets.is_empty() && self.conf.refused.is_empty()) {
            self.remove_unlisted_targets(&UpdateScope::All, &mut plan);
        }
        plan
    }

    /// `--update`: changes only what differs.
    pub fn update(&self, scope: &UpdateScope) -> Plan {
        let mut plan = self.initial_plan(scope);

        let mut known = KnownAccounts::of(self.current);
        self.plan_password_changes(scope, &mut plan);
        self.remove_unlisted_targets(scope, &mut plan);
        self.plan_global_settings(&mut known, &mut plan);

        let mut stores = BackingStoreChecker::new(self.current, self.force, self.forced);
        let mut tids = TidAllocator::new(self);
        let mut moved = Vec::new();

        for target in self.conf.targets.values().filter(|t| scope.has(&t.name)) {
            let old = self.current.saved.target(&target.name);
            let steps = match old {
                None => self.create_target_steps(target, &mut tids, &mut stores, &mut known),
                Some(old) if self.current.apply_mode == ApplyMode::Stock => {
                    self.replace(old, target, &mut tids, &mut stores, &mut known)
                }
                Some(old) if target.tid.is_some_and(|tid| tid != old.tid) => {
                    match self.replace(old, target, &mut tids, &mut stores, &mut known) {
                        Ok(steps) => moved.extend(steps),
                        Err(problems) => plan.problems.extend(problems),
                    }
                    continue;
                }
                Some(old) => self.change(old, target, &mut stores, &mut known),
            };

            if self.is_reload && steps.is_err() {
                plan.add(&target.name, self.restriction_steps(&target.name, &mut known));
            }
            self.add_steps(&target.name, steps, &mut plan);
        }

        // Targets whose IDs change may each need the other's ID, so delete them all first.
        let (first, then): (Vec<PlanStep>, Vec<PlanStep>) =
            moved.into_iter().partition(PlanStep::removes_target);
        plan.add("targets whose controller_tid changes", first.into_iter().chain(then).collect());

        if plan.groups.is_empty() && plan.problems.is_empty() {
            plan.add_comment("# Nothing to change.");
        }
        plan
    }

    /// Takes from a running target the access that the configuration excludes, and changes nothing else.
    pub fn restrict(&self, name: &str) -> Plan {
        let mut plan = self.initial_plan(&UpdateScope::Name(name.to_owned()));

        plan.add(name, self.restriction_steps(name, &mut KnownAccounts::of(self.current)));
        plan
    }

    fn restriction_steps(&self, name: &str, known: &mut KnownAccounts) -> Vec<PlanStep> {
        let Some(old) = self.current.saved.target(name) else { return Vec::new() };
        let Some(new) = ConfiguredAccess::of(self.conf).restricted(old) else { return Vec::new() };

        let logins = self
            .conf
            .targets
            .values()
            .filter(|target| target.name == name)
            .flat_map(|target| &target.incoming);
        let mut steps =
            Vec::from_iter(logins.filter_map(|login| known.create_step(self.step_builder, login)));
        steps.extend(diff::target(self.step_builder, old, &new).access_steps);
        steps
    }

    fn initial_plan(&self, scope: &UpdateScope) -> Plan {
        let refused = self.conf.refused.iter().filter(|(name, _)| scope.has(name));
        Plan {
            problems: refused.map(|(_, error)| error.to_string()).collect(),
            listed: self.conf.targets.keys().filter(|name| scope.has(name)).cloned().collect(),
            ..Plan::default()
        }
    }

    fn add_steps(&self, name: &str, steps: Result<Vec<PlanStep>, Vec<String>>, plan: &mut Plan) {
        match steps {
            Ok(steps) => plan.add(name, steps),
            Err(problems) => plan.problems.extend(problems),
        }
    }

    /// The steps that create a target, or the reasons why it cannot be created.
    fn create_target_steps(
        &self,
        target: &TargetConf,
        tids: &mut TidAllocator,
        stores: &mut BackingStoreChecker<'_>,
        known: &mut KnownAccounts,
    ) -> Result<Vec<PlanStep>, Vec<String>> {
        let mut problems = self.password_conflicts(target);
        problems.extend(target.stores.iter().filter_map(|store| stores.problem(store)));

        let tid = tids.next(target).map_err(|error| problems.push(format!("{error:#}"))).unwrap_or_default();
        if !problems.is_empty() {
            return Err(problems);
        }

        Ok(add(self.step_builder, target, tid, known, &stores.forced))
    }

    /// Deletes and recreates a target, because its ID changes or the daemon does not report its full state.
    fn replace(
        &self,
        old: &SavedTarget,
        target: &TargetConf,
        tids: &mut TidAllocator,
        stores: &mut BackingStoreChecker<'_>,
        known: &mut KnownAccounts,
    ) -> Result<Vec<PlanStep>, Vec<String>> {
        let number = target.tid.unwrap_or(old.tid);
        let with_tid = TargetConf { tid: Some(number), ..target.clone() };
        stores.mark_releasing(old);

        let created = self.create_target_steps(&with_tid, tids, stores, known);
        let mut problems = created.as_ref().err().cloned().unwrap_or_default();
        problems.extend(self.in_use_message(old, "updated"));

        match created {
            Ok(created) if problems.is_empty() => {
                let mut steps = vec![
                    PlanStep::comment(format!("# Removing target: {}", old.name)),
                    self.step_builder.delete_target(old.tid, self.force),
                    PlanStep::comment(""),
                ];

                if self.current.apply_mode == ApplyMode::Stock {
                    steps.extend(self.recreate_exclusive_accounts(old, target));
                }

                steps.extend(created);
                Ok(steps)
            }
            _ => Err(problems),
        }
    }

    /// A stock daemon does not report passwords, so the accounts that only this target uses are recreated after the target is
    /// deleted.
    fn recreate_exclusive_accounts(&self, old: &SavedTarget, target: &TargetConf) -> Vec<PlanStep> {
        let saved = &self.current.saved;
        let others = saved.targets.iter().filter(|t| t.tid != old.tid).map(|t| &t.bindings);
        let others: Vec<_> = others.chain([&saved.discovery]).collect();
        let has = |b: &AccountBindings, user: &String| {
            b.incoming.contains(user) || b.outgoing.as_ref() == Some(user)
        };
        let is_exclusive =
            |l: &&AccountConf| has(&old.bindings, &l.user) && !others.iter().any(|b| has(b, &l.user));
        let logins = target.incoming.iter().chain(&target.outgoing).filter(is_exclusive);

        let recreate = |l: &AccountConf| {
            let created = self.step_builder.new_account(&l.user, &Secret(l.password.clone()));
            [self.step_builder.delete_account(&l.user).at(&l.at), created.at(&l.at)]
        };

        logins.flat_map(recreate).collect()
    }

    /// The steps that change an existing target to match the configuration.
    fn change(
        &self,
        old: &SavedTarget,
        target: &TargetConf,
        stores: &mut BackingStoreChecker<'_>,
        known: &mut KnownAccounts,
    ) -> Result<Vec<PlanStep>, Vec<String>> {
        if self.current.apply_mode == ApplyMode::Stock {
            stores.mark_releasing(old);
        }

        let mut problems = self.password_conflicts(target);
        if !problems.is_empty() {
            return Err(problems);
        }

        let new = self.desired(target, old).map_err(|error| vec![format!("{error:#}")])?;
        let diff = diff::target(self.step_builder, old, &new);
        let opened = |lun: &u64| target.stores.iter().find(|s| s.lun == *lun);
        let opened: Vec<_> = diff.created_luns.iter().filter_map(opened).collect();

        problems.extend(opened.iter().filter_map(|store| stores.problem(store)));
        if diff.is_disruptive {
            problems.extend(self.in_use_message(old, "updated"));
        }

        if !problems.is_empty() {
            return Err(problems);
        }

        let mut steps = diff.lun_steps;
        for store in opened {
            steps.extend(super::create_target::create_lun_steps(
                self.step_builder,
                store,
                old.tid,
                &stores.forced,
            ));
        }

        let logins = target.incoming.iter().chain(&target.outgoing);
        steps.extend(logins.filter_map(|l| known.create_step(self.step_builder, l)));
        steps.extend(diff.access_steps);
        Ok(steps)
    }

    fn in_use_message(&self, target: &SavedTarget, action: &str) -> Option<String> {
        let SavedTarget { tid, name, .. } = target;
        let in_use = self.current.in_use(*tid) && !self.force;
        in_use.then(|| match action {
            "updated" => format!(
                "Target with tid {tid} ({name}) is in use, it won't be updated: the update would remove one of its LUNs or the target \
                 itself. Use `{}` to update it anyway.", shell_command!("tgt-admin --update {} --force", name)),
            _ => format!("Target with tid {tid} ({name}) is in use, it won't be {action}."),
        })
    }

    /// Removes the targets that the configuration no longer lists. Targets that tgtadm created are kept by `--update ALL` and
    /// `--execute`.
    fn remove_unlisted_targets(&self, scope: &UpdateScope, plan: &mut Plan) {
        let named = |name: &str| self.conf.targets.contains_key(name) || self.conf.refused.contains_key(name);
        let is_unlisted = |t: &&SavedTarget| scope.has(&t.name) && !named(&t.name);
        for target in self.current.saved.targets.iter().filter(is_unlisted) {
            if self.clears_all_targets || self.is_from_config(target) || *scope != UpdateScope::All {
                self.remove(target, plan);
            } else {
                plan.add_comment(format!("# Keeping target {}, which was created with tgtadm.", target.name));
            }
        }
    }

    /// Whether the target came from a configuration file. This is assumed for a stock daemon, which does not track it.
    fn is_from_config(&self, target: &SavedTarget) -> bool {
        target.from_file || self.current.apply_mode == ApplyMode::Stock
    }

    /// The steps that remove a target. One that is in use needs `--force` or a reload.
    pub fn remove(&self, target: &SavedTarget, plan: &mut Plan) {
        if let Some(problem) = self.in_use_message(target, "deleted").filter(|_| !self.is_reload) {
            plan.add_comment(format!("# {problem}"));
            plan.problems.push(problem);
            return;
        }

        let steps = vec![
            PlanStep::comment(format!("# Removing target: {}", target.name)),
            self.step_builder.delete_target(target.tid, self.current.in_use(target.tid)),
            PlanStep::comment(""),
        ];

        plan.add(target.name.clone(), steps);
    }

    /// Plans system parameters, portals, unbound accounts and discovery accounts.
    fn plan_global_settings(&self, known: &mut KnownAccounts, plan: &mut Plan) {
        let saved = &self.current.saved;
        for (name, v) in self.conf.isns.iter().filter(|(name, v)| self.isns_differs(name, &v.text)) {
            plan.add(name.clone(), vec![self.step_builder.system(name, &v.text).at(&v.at)]);
        }

        for v in &self.conf.portals {
            let Some(wanted) = portal(v) else {
                let text =
                    format!("{}: invalid portal {}: expected an address or address:port", v.at, v.text);
                plan.problems.push(text);
                continue;
            };

            let old = saved.portals.iter().find(|old| old.address == wanted.address);
            if old.is_none_or(|old| old.is_dedicated != wanted.is_dedicated) {
                let close = old.map(|old| self.step_builder.portal(false, &old.address.to_string()));
                let steps = close.into_iter().chain([self.step_builder.portal(true, &v.text)]);

                plan.add(format!("portal {}", v.text), steps.map(|step| step.at(&v.at)).collect());
            }
        }

        for login in &self.conf.accounts {
            plan.add(
                format!("account {}", login.user),
                known.create_step(self.step_builder, login).into_iter().collect(),
            );
        }

        let mut steps = Vec::new();
        for login in &self.conf.incoming_discovery {
            if !saved.discovery.incoming.contains(&login.user) {
                steps.extend(account(self.step_builder, login, None, false, known));
            }
        }

        // Configured discovery users replace the existing ones. If none are configured, the existing ones stay.
        for user in saved.discovery.incoming.iter().filter(|_| !self.conf.incoming_discovery.is_empty()) {
            if !self.conf.incoming_discovery.iter().any(|l| l.user == *user) {
                steps.push(self.step_builder.account(false, None, user, false));
            }
        }

        if let Some(login) = &self.conf.outgoing_discovery
            && saved.discovery.outgoing.as_ref() != Some(&login.user)
        {
            steps.extend(
                saved.discovery.outgoing.iter().map(|u| self.step_builder.account(false, None, u, true)),
            );
            steps.extend(account(self.step_builder, login, None, true, known));
        }

        plan.add("discovery accounts", steps);
    }

    fn isns_differs(&self, name: &str, value: &str) -> bool {
        let system = &self.current.saved.system;
        match name {
            _ if self.current.apply_mode == ApplyMode::Stock => true,
            "iSNS" => value != "Off",
            "iSNSServerIP" => system.isns_server != value,
            "iSNSServerPort" => system.isns_port.to_string() != value,
            _ => system.isns_access_control != (value == "On"),
        }
    }

    fn logins(&self) -> impl Iterator<Item = &AccountConf> {
        let conf = self.conf;
        let of_targets = conf.targets.values().flat_map(|t| t.incoming.iter().chain(&t.outgoing));
        conf.accounts.iter().chain(&conf.incoming_discovery).chain(&conf.outgoing_discovery).chain(of_targets)
    }

    /// Reports each user of this target for whom an earlier line of the configuration gives a different password.
    fn password_conflicts(&self, target: &TargetConf) -> Vec<String> {
        let mut problems = Vec::new();
        for login in target.incoming.iter().chain(&target.outgoing) {
            let first = self.logins().find(|l| l.user == login.user).filter(|l| l.password != login.password);
            problems.extend(
                first.map(|l| format!("{}: {} has a different password at {}", login.at, login.user, l.at)),
            );
        }

        problems
    }

    /// Changes the password of existing accounts, by deleting, recreating and rebinding each in one group.
    fn plan_password_changes(&self, scope: &UpdateScope, plan: &mut Plan) {
        let conf = self.conf;
        let of_targets = conf.targets.values().filter(|t| scope.has(&t.name));
        let of_targets = of_targets.flat_map(|t| t.incoming.iter().chain(&t.outgoing));
        let global = conf.accounts.iter().chain(&conf.incoming_discovery).chain(&conf.outgoing_discovery);
        let first: BTreeMap<&str, &AccountConf> =
            self.logins().collect::<Vec<_>>().into_iter().rev().map(|l| (l.user.as_str(), l)).collect();

        let users: BTreeSet<&str> = global.chain(of_targets).map(|l| l.user.as_str()).collect();
        for login in users.iter().filter_map(|user| first.get(user)) {
            let old = self.current.saved.accounts.iter().find(|a| a.user == login.user);
            if old.is_some_and(|a| a.password.0 != login.password)
                && self.current.apply_mode != ApplyMode::Stock
            {
                plan.add(format!("password of {}", login.user), self.change_password_steps(login));
            }
        }
    }

    fn change_password_steps(&self, login: &AccountConf) -> Vec<PlanStep> {
        let builder = self.step_builder;
        let user = &login.user;
        let saved = &self.current.saved;
        let bound = saved.targets.iter().map(|t| (Some(t.tid), &t.bindings));

        let mut steps = vec![
            builder.delete_account(user).at(&login.at),
            builder.new_account(user, &Secret(login.password.clone())).at(&login.at),
        ];

        for (tid, bindings) in std::iter::once((None, &saved.discovery)).chain(bound) {
            if bindings.incoming.contains(user) {
                steps.push(builder.account(true, tid, user, false));
            }

            if bindings.outgoing.as_ref() == Some(user) {
                steps.push(builder.account(true, tid, user, true));
            }
        }

        steps
    }

    /// The target as a daemon would store it. Settings that the configuration does not or cannot express keep their old values.
    fn desired(&self, target: &TargetConf, old: &SavedTarget) -> anyhow::Result<SavedTarget> {
        let mut control = ControlState::new([0; 16]);
        let steps =
            add(self.step_builder, target, old.tid, &mut KnownAccounts::default(), &Default::default());
        let mut backend = DryRunBackend::default();

        for step in &steps {
            let Some(request) = &step.request else { continue };
            if let Err(refusal) = control.apply(request, &mut backend).response {
                let location = step.at.as_ref().map_or(String::new(), |at| format!("{at}: "));
                bail!("{location}{refusal}\n\t{}", step.line_without_password());
            }
        }

        let created = control.saved().targets.into_iter().next();
        let mut new =
            created.ok_or_else(|| anyhow!("{}: the dry run did not create {}", target.at, target.name))?;

        if !target.keys.contains_key("nop_interval") {
            new.nop_interval = old.nop_interval;
        }

        if !target.keys.contains_key("nop_count") {
            new.nop_count = old.nop_count;
        }

        new.luns.retain(|l| l.0.lun != 0);
        new.luns.extend(old.luns.iter().find(|l| l.0.lun == 0).cloned());
        Ok(new)
    }
}

fn portal(v: &LocatedValue) -> Option<Portal> {
    let is_dedicated = v.text.ends_with(DEDICATED_SUFFIX);
    let text = v.text.strip_suffix(DEDICATED_SUFFIX).unwrap_or(&v.text);
    let (text, tag) = text.split_once(',').unwrap_or((text, "1"));
    let address = text.parse::<SocketAddr>().ok().or_else(|| {
        let ip: IpAddr = text.trim_start_matches('[').trim_end_matches(']').parse().ok()?;
        Some(SocketAddr::new(ip, 3260))
    })?;

    Some(Portal { address, tag: tag.parse().ok()?, is_dedicated })
}

/// Allocates target IDs.
struct TidAllocator {
    /// The IDs that stay in use, with their targets' names.
    reserved: BTreeMap<i32, String>,
    used: BTreeSet<i32>,
    last: i32,
}

impl TidAllocator {
    fn new(planner: &Planner<'_>) -> Self {
        let existing = &planner.current.saved.targets;
        let conf = planner.conf;

        // A target keeps its ID unless the plan deletes it or assigns it a different one.
        let stays = |t: &&SavedTarget| match conf.targets.get(&t.name) {
            Some(target) => target.tid.is_none_or(|tid| tid == t.tid),
            None => !planner.is_from_config(t),
        };

        let taken = existing.iter().filter(stays).map(|t| (t.tid, t.name.clone())).collect();
        let reserved = conf.targets.values().filter_map(|t| t.tid);
        let used = existing.iter().map(|t| t.tid).chain(reserved).collect();
        TidAllocator { reserved: taken, used, last: existing.iter().map(|t| t.tid).max().unwrap_or(0) }
    }

    /// Returns the target's configured ID. Otherwise, as in tgt-admin, returns the next unused ID after the last one assigned.
    fn next(&mut self, target: &TargetConf) -> anyhow::Result<i32> {
        if let Some(tid) = target.tid {
            self.last = tid;
            return match self.reserved.get(&tid).filter(|owner| **owner != target.name) {
                None => Ok(tid),
                Some(owner) => Err(anyhow!(
                    "{}: controller_tid {tid} is already used by the running target {owner}; choose another one for {}",
                    target.at,
                    target.name
                )),
            };
        }
        loop {
            self.last = self.last.checked_add(1).unwrap_or(1);
            if self.used.insert(self.last) {
                return Ok(self.last);
            }
        }
    }
}
