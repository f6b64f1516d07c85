//! Builds the steps that create a configured target, in tgt-admin's order, which sets access rules last.

use std::collections::BTreeSet;

use target_config::backend::Secret;
use target_config::config::{AccountConf, LocatedValue, StoreConf, TargetConf};

use super::daemon_state::DaemonState;
use super::devices::DirectStore;
use super::step::{LunOptions, PlanStep, StepBuilder};

/// The users that have an account, or will have one after the steps planned so far.
#[derive(Debug, Default)]
pub(super) struct KnownAccounts {
    existing: BTreeSet<String>,
    planned: BTreeSet<String>,
}

impl KnownAccounts {
    pub fn of(current: &DaemonState) -> KnownAccounts {
        let existing = current.saved.accounts.iter().map(|a| a.user.clone()).collect();
        KnownAccounts { existing, planned: BTreeSet::new() }
    }

    pub fn exists(&self, user: &str) -> bool {
        self.existing.contains(user)
    }

    /// The step that creates the account, unless the account exists. The step is returned even if an earlier step creates the same
    /// account, because the earlier step may fail.
    pub fn create_step(&mut self, builder: &StepBuilder, login: &AccountConf) -> Option<PlanStep> {
        if self.exists(&login.user) {
            return None;
        }

        let mut step = builder.new_account(&login.user, &Secret(login.password.clone())).at(&login.at);
        step.is_repeat = !self.planned.insert(login.user.clone());
        Some(step)
    }
}

/// Paths that are in use but are opened anyway because of --force.
pub(super) type ForcedPaths = BTreeSet<String>;

/// The steps that create `target` with the ID `tid`.
pub(super) fn add(
    builder: &StepBuilder,
    target: &TargetConf,
    tid: i32,
    known: &mut KnownAccounts,
    forced: &ForcedPaths,
) -> Vec<PlanStep> {
    let mut steps = vec![
        PlanStep::comment(format!("# Adding target: {}", target.name)),
        builder.new_target(tid, &target.name).at(&target.at),
    ];

    // The names are in ASCII order, like Perl's sort, so capitals come first.
    let (protocol, others): (Vec<_>, Vec<_>) =
        target.keys.iter().partition(|(name, _)| name.starts_with(|c: char| c.is_ascii_uppercase()));
    let set = |name: &str, v: &LocatedValue| builder.target_parameter(tid, name, &v.text).at(&v.at);
    steps.extend(protocol.into_iter().map(|(name, v)| set(name, v)));

    for store in &target.stores {
        steps.extend(create_lun_steps(builder, store, tid, forced));
    }

    for login in &target.incoming {
        steps.extend(account(builder, login, Some(tid), false, known));
    }

    let rule = |by_name: bool| move |v: &LocatedValue| builder.rule(true, by_name, tid, &v.text).at(&v.at);
    steps.extend(target.addresses.iter().map(rule(false)));
    steps.extend(target.names.iter().map(rule(true)));

    let (state, before): (Vec<_>, Vec<_>) = others.into_iter().partition(|(name, _)| *name == "state");
    steps.extend(before.into_iter().map(|(name, v)| set(name, v)));

    if let Some(login) = &target.outgoing {
        steps.extend(account(builder, login, Some(tid), true, known));
    }

    steps.extend(state.into_iter().map(|(name, v)| set(name, v)));
    if target.addresses.is_empty() && target.names.is_empty() && !target.closed {
        steps.push(builder.rule(true, false, tid, "ALL").at(&target.at));
    }
    steps
}

/// The steps that create the account if necessary, and bind it.
pub(super) fn account(
    builder: &StepBuilder,
    login: &AccountConf,
    tid: Option<i32>,
    outgoing: bool,
    known: &mut KnownAccounts,
) -> Vec<PlanStep> {
    let mut steps: Vec<PlanStep> = known.create_step(builder, login).into_iter().collect();
    if tid.is_none() {
        for step in steps.iter_mut() {
            step.line = step.line.replacen("--lld iscsi ", "", 1);
        }
    }

    steps.push(builder.account(true, tid, &login.user, outgoing).at(&login.at));
    steps
}

pub(super) fn create_lun_steps(
    builder: &StepBuilder,
    store: &StoreConf,
    tid: i32,
    forced: &ForcedPaths,
) -> Vec<PlanStep> {
    let forced = forced.contains(&store.path);
    let text = |v: &'_ Option<LocatedValue>| v.as_ref().map(|v| v.text.clone());
    let direct = if store.direct { DirectStore::probe(store.current_path()) } else { DirectStore::default() };
    let lun = store.lun;
    let device_type = text(&store.device_type);
    let bs_type = text(&store.bs_type);

    let bsopts = store.backing_options(forced);
    let bsoflags = text(&store.bsoflags);
    let block_size = text(&store.block_size).or(direct.block_size);

    let options = LunOptions {
        path: (!store.path.is_empty()).then_some(&store.path),
        device_type: device_type.as_deref(),
        bs_type: bs_type.as_deref(),
        bsopts: bsopts.as_deref(),
        bsoflags: bsoflags.as_deref(),
        block_size: block_size.as_deref(),
    };

    let mut create_step = builder.new_lun(tid, lun, &options);
    create_step.create = store.create.map(|bytes| (store.path.clone(), bytes));

    let mut steps = vec![create_step];
    steps.extend(
        store.mode_pages.iter().map(|v| builder.lun_parameter(tid, lun, "mode_page", &v.text).at(&v.at)),
    );

    let cache = store.write_cache.as_ref().map_or("on", |v| v.text.as_str());
    if cache == "off" {
        steps.push(builder.write_cache_off(tid, lun));
    }

    steps.extend(
        store.parameters.iter().map(|(name, v)| builder.lun_parameter(tid, lun, name, &v.text).at(&v.at)),
    );

    for (name, value) in &direct.parameters {
        if store.parameter(name).is_none() {
            steps.push(builder.lun_parameter(tid, lun, name, value));
        }
    }

    if cache == "on" {
        steps.push(PlanStep::comment(format!("# Write cache is enabled (default) for lun {lun}.")));
    }

    steps.extend(store.raw.iter().map(|v| builder.lun_parameters(tid, lun, &v.text).at(&v.at)));
    for step in &mut steps {
        step.at.get_or_insert_with(|| store.at.clone());
    }
    steps
}
