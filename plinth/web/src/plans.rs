//! The plans that await confirmation. They are held only in memory, so a restart or a failover ends them.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::time::{Duration, Instant};

use crate::api::{Action, Plan};
use crate::token;

/// The maximum number of unconfirmed plans per session.
const PLANS_MAX: usize = 8;
/// How long a plan can be confirmed.
const PLAN_AGE_MAX: Duration = Duration::from_secs(120);

/// The plans of each session, newest first.
#[derive(Default)]
pub struct PendingPlans(HashMap<String, VecDeque<(Instant, Action, Plan)>>);

impl PendingPlans {
    /// Stores a plan, and returns it with its confirmation token.
    pub fn offer(&mut self, session: &str, action: Action, plan: Plan, now: Instant) -> io::Result<Plan> {
        self.0.retain(|_, plans| {
            plans.front().is_some_and(|(created_at, ..)| now - *created_at < PLAN_AGE_MAX)
        });

        let plan = Plan { token: token()?, valid_s: PLAN_AGE_MAX.as_secs(), ..plan };
        let plans = self.0.entry(session.to_owned()).or_default();
        plans.truncate(PLANS_MAX - 1);
        plans.push_front((now, action, plan.clone()));
        Ok(plan)
    }

    /// Removes and returns the plan that `token` confirms, so that each token works only once.
    pub fn redeem(&mut self, session: &str, token: &str, now: Instant) -> Option<(Action, Plan)> {
        let plans = self.0.get_mut(session)?;
        let (created_at, action, plan) =
            plans.remove(plans.iter().position(|(.., plan)| plan.token == token)?)?;
        (now - created_at < PLAN_AGE_MAX).then_some((action, plan))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_token_expires() {
        let mut plans = PendingPlans::default();
        let now = Instant::now();
        let [one, two] = [(); 2].map(|()| plans.offer("s", Action::Drill, Plan::default(), now).unwrap());

        assert!(plans.redeem("s", &one.token, now + PLAN_AGE_MAX / 2).is_some());
        assert!(plans.redeem("s", &two.token, now + PLAN_AGE_MAX).is_none());
    }
}
