//! Evaluates location rules and promotion scores against node attributes.

use ha_conf::rm::{Host, LocationRule, PROMOTION_ATTRIBUTE_PREFIX, Rm, RuleScore, Score, Service};

use crate::planner::PlannerState;

/// Returns the value of a node attribute. A transient attribute hides a permanent one with the same name.
fn attribute(state: &PlannerState, host: &Host, name: &str) -> Option<String> {
    match name {
        "#uname" => Some(host.name.clone()),
        "#id" => Some(host.id.to_string()),
        "#kind" => Some("cluster".to_owned()),
        "standby" if host.standby => Some("on".to_owned()),
        "maintenance" if host.maintenance => Some("on".to_owned()),
        _ => state
            .attributes
            .get(&host.id)
            .and_then(|all| all.get(name))
            .or(host.attributes.get(name))
            .cloned(),
    }
}

/// Returns the score that `rule` gives to `host`, or `None` if the host does not match.
pub(crate) fn rule_score(state: &PlannerState, rule: &LocationRule, host: &Host) -> Option<Score> {
    rule.expression.matches(&|name| attribute(state, host, name)).then(|| match &rule.score {
        RuleScore::Fixed(score) => *score,
        RuleScore::Attribute(name) => {
            attribute(state, host, name).map_or(Score::NEVER, |value| Score::of_attribute(&value))
        }
    })
}

/// Describes the values of the attributes that `rule` reads on `host`, such as `pingd is 0, site is not defined`.
pub(crate) fn describe_inputs(state: &PlannerState, rule: &LocationRule, host: &Host) -> String {
    let mut names: Vec<&String> = rule.expression.attributes().iter().collect();
    if let RuleScore::Attribute(name) = &rule.score
        && !names.contains(&name)
    {
        names.push(name);
    }

    let describe = |name: &String| {
        format!("{name} is {}", attribute(state, host, name).as_deref().unwrap_or("not defined"))
    };
    names.into_iter().map(describe).collect::<Vec<_>>().join(", ")
}

/// Returns the promotion score of `service` on `host`: the one that its agent has reported, or else that of a node attribute.
pub(crate) fn promotion_score(
    rm: &Rm,
    state: &PlannerState,
    service: &Service,
    host: &Host,
) -> Option<Score> {
    state.promotion.get(&(service.name.clone(), host.id)).copied().or_else(|| {
        let mut names =
            rm.resources[service.resources.clone()].iter().map(|one| &one.name).chain([&service.name]);
        names.find_map(|name| {
            Score::parse(&attribute(state, host, &format!("{PROMOTION_ATTRIBUTE_PREFIX}{name}"))?)
        })
    })
}
