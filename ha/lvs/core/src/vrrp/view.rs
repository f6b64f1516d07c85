//! Describes an instance's state, and the reasons for it.

use base::Mono;

use crate::model::vrrp::{MasterView, OWNER_PRIORITY, VrrpInstanceView, VrrpState};
use crate::vrrp::router::{LastAdvert, NoPreemptReason, Router};

const SYNC_PENDING_MESSAGE: &str = "this director is still syncing connections from the other director";

fn master(router: &Router, now: Mono) -> Option<LastAdvert> {
    router.master.filter(|advert| now < advert.at + router.down_interval())
}

/// Explains why a backup whose timer has expired takes over.
pub fn takeover_reason(router: &Router, now: Mono) -> String {
    match (master(router, now), router.master) {
        (Some(LastAdvert { address, priority, .. }), _) => {
            format!(
                "{address} had a lower priority ({priority}) than this router ({})",
                router.tracking.priority
            )
        }
        (None, Some(advert)) => format!("{} stopped sending adverts", advert.address),
        _ if router.instance.priority == OWNER_PRIORITY => "this router is the address owner".into(),
        _ if router.counters.received > 0 => "the previous master stepped down".into(),
        _ => "no other master was advertising".into(),
    }
}

fn backup_reason(router: &Router, members: &[Router], may_take_over: bool, now: Mono) -> String {
    let left = |until: Mono| format!("{:.1} s", until.since(now).as_secs_f64());
    let own_priority = router.tracking.priority;
    let Some(LastAdvert { address, priority, .. }) = master(router, now) else {
        return match members.iter().find(|member| member.down_at > now) {
            _ if router.down_at > now => {
                format!("no master is advertising; listening for another {}", left(router.down_at))
            }
            Some(other) => {
                format!(
                    "no master is advertising, but this instance is waiting for sync group member {}",
                    other.instance.name
                )
            }
            None => format!("no master is advertising, but {SYNC_PENDING_MESSAGE}"),
        };
    };

    let suffix = match router.no_preempt_reason(priority, may_take_over, now) {
        Some(NoPreemptReason::Outranked) => String::new(),
        Some(NoPreemptReason::Nopreempt) => ", but nopreempt prevents a takeover".into(),
        Some(NoPreemptReason::SyncPending) => format!(", but {SYNC_PENDING_MESSAGE}"),
        Some(NoPreemptReason::Delay(until)) => {
            format!(", but preempt_delay runs for another {}", left(until))
        }
        Some(NoPreemptReason::FlapDamping(until)) => format!(
            ", but a tracked object failed recently (failures: {}) and must stay healthy for another {}",
            router.probation.failures,
            left(until)
        ),
        None if router.down_at > now => format!(" and takes over in {}", left(router.down_at)),
        None => ", but is waiting for the rest of its sync group".into(),
    };

    format!("{address} is master with priority {priority}; this router has {own_priority}{suffix}")
}

fn state_reasons(router: &Router, members: &[Router], may_take_over: bool, now: Mono) -> Vec<String> {
    let tracking = &router.tracking;
    let mut reasons: Vec<String> = match router.state {
        VrrpState::Init if now < router.starts_at => vec!["waiting for vrrp_startup_delay to expire".into()],
        VrrpState::Init => {
            let unknown = members.iter().flat_map(|member| &member.tracking.unknown);
            unknown.map(|object| format!("waiting for the first result from {object}")).collect()
        }
        VrrpState::Backup => vec![backup_reason(router, members, may_take_over, now)],
        VrrpState::Master => vec![format!("became master because {}", router.cause)],
        VrrpState::Fault if !tracking.faults.is_empty() => tracking.faults.clone(),
        VrrpState::Fault | VrrpState::Stop => {
            let describe = |member: &Router| Some(format!("{}: {}", member.instance.name, member.fault()?));
            members.iter().filter_map(describe).collect()
        }
    };

    reasons.extend(tracking.weights.iter().cloned());
    if router.state == VrrpState::Master && !tracking.failing.is_empty() {
        reasons.push(match router.instance.preempts {
            true => {
                "a weight causes a failover only if another router preempts and has a higher priority".into()
            }
            false => {
                "with nopreempt, a lower priority never causes a failover; track without a weight instead"
                    .into()
            }
        });
    }

    reasons
}

pub fn of(
    router: &Router,
    group: Option<&str>,
    members: &[Router],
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
        effective_priority: router.tracking.priority,
        master: master(router, now).map(shown),
        counters: router.counters.clone(),
        problems: router.fault().into_iter().chain(router.active_problems(now)).cloned().collect(),
        reasons: state_reasons(router, members, may_take_over, now),
    }
}
