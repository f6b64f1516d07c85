//! The reasons for placement decisions. They are cheap to record, and are formatted only on request.

use ha_conf::rm::{LocationRule, NoQuorum, Operation, Rm, Role, Score};

/// A reason for a decision. Unnamed numbers are indexes into the configuration's lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PlacementReason {
    NotMember,
    NodeFailed,
    Leaving,
    Standby,
    /// A failure of this resource put the node in standby.
    StandbyAfter(usize),
    /// The node is fenced because this operation failed there.
    FencedAfter(Operation),
    NodeMaintenance,
    Maintenance,
    NoQuorum,
    Unmanaged,
    Frozen,
    Blocked,
    /// The given resource depends on this one, and must be left unchanged.
    BlockedBy(usize),
    Stopped,
    Unpromoted,
    Disabled,
    NoAutostart,
    TemporarilyStopped,
    Locked,
    MovedTo,
    MovedFrom,
    Outdated,
    HardError,
    NotConfigured,
    StartFailed,
    Threshold {
        failures: usize,
    },
    DisabledByFailure,
    NonCriticalFailed,
    Failed,
    MultipleActive,
    OptIn,
    Location(usize),
    Rule(usize),
    Member {
        domain: usize,
        priority: Option<u32>,
    },
    Restricted(usize),
    NoFailback(usize),
    Stickiness,
    StorageLink,
    Colocation(usize),
    /// A preference of the dependent service in this colocation.
    Dependent(usize),
    /// The dependent in this colocation must be left unchanged, and must not share a node with this resource.
    Avoided(usize),
    /// The `first` side of this order does not run.
    Order(usize),
    /// The `first` side of this order starts or stops.
    RestartsAfter(usize),
    /// The given resource, which this one depends on, starts.
    RestartsWith(usize),
    /// The given resource, which this one depends on, has failed and is not being recovered.
    NeedsFailed(usize),
    Occupied,
    Exclusive,
    PromotionScore,
    NoPromotionScore,
    Partial,
    RoleBlocked,
}

impl PlacementReason {
    pub fn text(self, rm: &Rm) -> String {
        let name = |resource: usize| &rm.resources[resource].name;
        let domain = |domain: usize| &rm.domains[domain].name;

        match self {
            PlacementReason::NotMember => "the node is not a cluster member".into(),
            PlacementReason::NodeFailed => "the node has failed or is unreachable".into(),
            PlacementReason::Leaving => "the node is leaving or halted".into(),
            PlacementReason::Standby => "the node is in standby".into(),
            PlacementReason::StandbyAfter(resource) => {
                format!("the node is in standby because {} failed there (on-fail)", name(resource))
            }
            PlacementReason::FencedAfter(operation) => {
                format!("the node is being fenced because a {} operation failed there", operation.as_str())
            }
            PlacementReason::NodeMaintenance => "the node is in maintenance".into(),
            PlacementReason::Maintenance => "the cluster is in maintenance".into(),
            PlacementReason::NoQuorum => {
                format!("there is no quorum, and no-quorum-policy is {}", policy(rm.policy.no_quorum))
            }
            PlacementReason::Unmanaged => "it is unmanaged".into(),
            PlacementReason::Frozen => "it is frozen".into(),
            PlacementReason::Blocked => "it has failed, and on-fail is block".into(),
            PlacementReason::BlockedBy(resource) => {
                format!("{} depends on it and must be left unchanged", name(resource))
            }
            PlacementReason::Stopped => "target-role is Stopped".into(),
            PlacementReason::Unpromoted => "target-role is Unpromoted".into(),
            PlacementReason::Disabled => "it is disabled".into(),
            PlacementReason::NoAutostart => "autostart is 0, and it has not been enabled".into(),
            PlacementReason::TemporarilyStopped => "it is stopped until a node joins or leaves".into(),
            PlacementReason::Locked => "services are locked".into(),
            PlacementReason::MovedTo => "an administrator moved it there".into(),
            PlacementReason::MovedFrom => "an administrator is moving it away from there".into(),
            PlacementReason::Outdated => {
                "its parameters have changed, or an administrator requested a restart".into()
            }
            PlacementReason::HardError => "its agent reports that it cannot run there".into(),
            PlacementReason::NotConfigured => "its agent reports a configuration error".into(),
            PlacementReason::StartFailed => "it failed to start there".into(),
            PlacementReason::Threshold { failures } => {
                format!("it has failed there {failures} times (migration-threshold)")
            }
            PlacementReason::DisabledByFailure => {
                "it has failed, and its policy rules out recovery (on-fail, recovery)".into()
            }
            PlacementReason::NonCriticalFailed => {
                "it is non-critical, and has exceeded its failure limit there".into()
            }
            PlacementReason::Failed => "it has failed".into(),
            PlacementReason::MultipleActive => "it was found running on more than one node".into(),
            PlacementReason::OptIn => {
                "symmetric-cluster is 0, and no location constraint names the node".into()
            }
            PlacementReason::Location(location) => format!("location (line {})", rm.locations[location].line),
            PlacementReason::Rule(rule) => describe_rule(&rm.rules[rule]),
            PlacementReason::Member { domain: d, priority: Some(p) } => {
                format!("priority {p} in failover domain {}", domain(d))
            }
            PlacementReason::Member { domain: d, priority: None } => {
                format!("member of failover domain {}", domain(d))
            }
            PlacementReason::Restricted(d) => {
                format!("not a member of restricted failover domain {}", domain(d))
            }
            PlacementReason::NoFailback(d) => {
                format!("it runs there, and failover domain {} has nofailback", domain(d))
            }
            PlacementReason::Stickiness => "it runs there (stickiness)".into(),
            PlacementReason::StorageLink => "another node has lost all of its storage links".into(),
            PlacementReason::Colocation(index)
            | PlacementReason::Dependent(index)
            | PlacementReason::Avoided(index) => self.describe_colocation(rm, index),
            PlacementReason::Order(index) | PlacementReason::RestartsAfter(index) => {
                self.describe_order(rm, index)
            }
            PlacementReason::RestartsWith(resource) => {
                format!("it depends on {}, which is being started", name(resource))
            }
            PlacementReason::NeedsFailed(resource) => {
                format!("it depends on {}, which has failed", name(resource))
            }
            PlacementReason::Occupied => "it is exclusive, and another service occupies the node".into(),
            PlacementReason::Exclusive => "an exclusive service occupies the node".into(),
            PlacementReason::Partial => "not all of its members run there".into(),
            PlacementReason::RoleBlocked => "it must be left unchanged there, and keeps its role".into(),
            PlacementReason::PromotionScore => "promotion score from its agent".into(),
            PlacementReason::NoPromotionScore => "its agent has not set a promotion score".into(),
        }
    }

    fn describe_colocation(self, rm: &Rm, index: usize) -> String {
        let c = &rm.colocations[index];
        let dependent = &rm.service_of(c.resource).name;
        let primary = &rm.service_of(c.with).name;

        let state = match c.with_role {
            Role::Promoted => "is promoted",
            Role::Started if c.with_unpromoted => "runs unpromoted",
            Role::Started => "runs",
        };

        let text = match self {
            PlacementReason::Dependent(_) if c.score < Score::ZERO => {
                format!("preference of {dependent}, which avoids {primary}")
            }
            PlacementReason::Dependent(_) => format!("preference of {dependent}, which follows {primary}"),
            PlacementReason::Avoided(_) => format!("{dependent} runs there and must be left unchanged"),
            _ if c.score == Score::ALWAYS => format!("it must be placed where {primary} {state}"),
            _ => format!("{primary} {state} there"),
        };

        format!("{text} (colocation, line {})", c.line)
    }

    fn describe_order(self, rm: &Rm, index: usize) -> String {
        let order = &rm.orders[index];
        let service = rm.service_of(order.needed);
        let first =
            if order.first == service.resources { &service.name } else { &rm.resources[order.needed].name };
        let state = if order.first_role == Role::Promoted { "promoted" } else { "running" };
        let line = order.line;

        let is_between_clones = service.clone.is_some() && rm.service_of(order.then.start).clone.is_some();
        match (self, rm.is_interleaved(order)) {
            (PlacementReason::Order(_), true) => {
                format!("it is ordered after {first}, which would not be {state} there (line {line})")
            }
            (PlacementReason::Order(_), false) => {
                format!("it is ordered after {first}, which would not be {state} (line {line})")
            }
            (_, false) if is_between_clones => {
                format!(
                    "it is ordered after {first}, which starts or stops an instance, and it lacks interleave=\"1\" (line {line})"
                )
            }
            _ => format!("it is ordered after {first}, which will be {state} again (line {line})"),
        }
    }
}

fn describe_rule(rule: &LocationRule) -> String {
    format!("location rule `{}` (line {})", rule.expression.text(), rule.line)
}

fn policy(policy: NoQuorum) -> &'static str {
    match policy {
        NoQuorum::Stop => "stop",
        NoQuorum::Freeze => "freeze",
        NoQuorum::Ignore => "ignore",
        NoQuorum::Demote => "demote",
        NoQuorum::Suicide => "suicide",
    }
}
