//! Describes an instance's state, and the reasons for it.

use base::Mono;
use lvs_model::vrrp::{MasterView, OWNER_PRIORITY, VrrpInstanceView, VrrpState};

use crate::router::{LastAdvert, NoPreemptReason, Router};

const SYNC_PENDING_MESSAGE: &str = "this director is still fetching the connections of the other";

fn master(router: &Router, now: Mono) -> Option<LastAdvert> {
    router.master.filter(|heard| now < heard.at + router.down_interval())
}

/// Explains why a backup whose timer has expired takes over.
pub fn takeover_reason(router: &Router, now: Mono) -> String {
    match (master(router, now), router.master) {
        (Some(LastAdvert { address, priority, .. }), _) => {
            format!("{address} had only priority {priority} against {}", router.standing.priority)
        }
        (None, Some(heard)) => format!("{} has fallen silent", heard.address),
        _ if router.instance.priority == OWNER_PRIORITY => "it is the owner of the addresses".into(),
        _ if router.counters.received > 0 => "the master has given up".into(),
        _ => "no other master was heard".into(),
    }
}

fn backup_reason(router: &Router, team: &[Router], may_take_over: bool, now: Mono) -> String {
    let left = |until: Mono| format!("{:.1} s", until.since(now).as_secs_f64());
    let ours = router.standing.priority;
    let Some(LastAdvert { address, priority, .. }) = master(router, now) else {
        return match team.iter().find(|one| one.down_at > now) {
            _ if router.down_at > now => {
                format!("no master is heard: it listens for {} more", left(router.down_at))
            }
            Some(other) => {
                format!("no master is heard, but it waits for {} of its sync group", other.instance.name)
            }
            None => format!("no master is heard, but {SYNC_PENDING_MESSAGE}"),
        };
    };
    let but = match router.patience(priority, may_take_over, now) {
        Some(NoPreemptReason::Outranked) => String::new(),
        Some(NoPreemptReason::Nopreempt) => ", but nopreempt leaves the addresses there".into(),
        Some(NoPreemptReason::Fetching) => format!(", but {SYNC_PENDING_MESSAGE}"),
        Some(NoPreemptReason::Delay(until)) => format!(", but preempt_delay lasts {} more", left(until)),
        Some(NoPreemptReason::Probation(until)) => format!(
            ", but what it tracks has failed lately (failures: {}), and must hold for {} more",
            router.probation.failures,
            left(until)
        ),
        None if router.down_at > now => format!(": it takes over in {}", left(router.down_at)),
        None => ", but it waits for the rest of its sync group".into(),
    };
    format!("{address} is master with priority {priority}; this router has {ours}{but}")
}

fn why(router: &Router, team: &[Router], may_take_over: bool, now: Mono) -> Vec<String> {
    let standing = &router.standing;
    let mut all: Vec<String> = match router.state {
        VrrpState::Init if now < router.starts_at => vec!["vrrp_startup_delay is not over".into()],
        VrrpState::Init => {
            let unknown = team.iter().flat_map(|one| &one.standing.unknown);
            unknown.map(|what| format!("it waits for the first verdict of the {what}")).collect()
        }
        VrrpState::Backup => vec![backup_reason(router, team, may_take_over, now)],
        VrrpState::Master => vec![format!("it took the addresses because {}", router.cause)],
        VrrpState::Fault if !standing.faults.is_empty() => standing.faults.clone(),
        VrrpState::Fault | VrrpState::Stop => {
            let words = |one: &Router| Some(format!("{}: {}", one.instance.name, one.fault()?));
            team.iter().filter_map(words).collect()
        }
    };
    all.extend(standing.weights.iter().cloned());
    if router.state == VrrpState::Master && !standing.failing.is_empty() {
        all.push(match router.instance.preempts {
            true => {
                "a weight moves the addresses only to a router that preempts, with a higher priority".into()
            }
            false => "with nopreempt no lower priority moves the addresses: track without a weight".into(),
        });
    }
    all
}

pub fn of(
    router: &Router,
    group: Option<&str>,
    team: &[Router],
    may_take_over: bool,
    now: Mono,
) -> VrrpInstanceView {
    let instance = &router.instance;
    let age_ms = |at: Mono| now.since(at).as_millis() as u64;
    let shown = |LastAdvert { address, priority, at }| MasterView { address, priority, age_ms: age_ms(at) };
    VrrpInstanceView {
        name: instance.name.clone(),
        group: group.map(str::to_owned),
        interface: instance.interface.clone(),
        id: instance.id,
        version: instance.advert_version(),
        addresses: instance.addresses.iter().chain(&instance.excluded).map(|address| address.ip).collect(),
        state: router.state,
        since_ms: age_ms(router.since),
        priority: instance.priority,
        effective_priority: router.standing.priority,
        master: master(router, now).map(shown),
        counters: router.counters.clone(),
        problems: router.fault().into_iter().chain(router.complaints(now)).cloned().collect(),
        why: why(router, team, may_take_over, now),
    }
}
