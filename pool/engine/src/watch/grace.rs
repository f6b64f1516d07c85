//! Keeps short disturbances from raising or clearing a problem.

use std::time::Duration;

use base::Mono;

/// How long a finding must be gone before its problem is cleared.
const RECOVERY_PERIOD: Duration = Duration::from_secs(30);

/// Turns a finding into a problem once it has lasted.
#[derive(Default)]
pub(super) struct GraceTimer {
    problem: Option<String>,
    /// Since when the findings have contradicted `problem`.
    changing_since: Option<Mono>,
}

impl GraceTimer {
    pub fn update(&mut self, now: Mono, grace: Duration, finding: Option<String>) {
        let wait = match (&self.problem, &finding) {
            (None, Some(_)) => grace,
            (Some(_), None) => RECOVERY_PERIOD,
            _ => Duration::ZERO,
        };

        if now >= *self.changing_since.get_or_insert(now) + wait {
            *self = GraceTimer { problem: finding, changing_since: None };
        }
    }

    pub fn problem(&self) -> Option<&String> {
        self.problem.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_changes_count() {
        let mut timer = GraceTimer::default();

        for (second, is_found, is_problem) in [
            (0, true, false),
            (59, false, false),
            (60, true, false),
            (120, true, true),
            (125, false, true),
            (150, true, true),
            (160, false, true),
            (190, false, false),
        ] {
            let now = Mono::ZERO + Duration::from_secs(second);
            timer.update(now, Duration::from_secs(60), is_found.then(String::new));
            assert_eq!(timer.problem().is_some(), is_problem, "after {second} s");
        }
    }
}
