//! A node's heuristic score, from programs that test whether it is fit to continue, such as a ping of the router.

use ha_conf::Heuristic;

#[derive(Clone, Debug)]
struct HeuristicState {
    program: String,
    score: u32,
    tko: u32,
    /// The number of consecutive failures.
    missed: u32,
    up: bool,
}

/// The states of all of a node's heuristics.
#[derive(Clone, Debug)]
pub struct Heuristics(Vec<HeuristicState>);

impl Heuristics {
    /// Creates the state before any heuristic has reported.
    pub fn new(heuristics: &[Heuristic]) -> Heuristics {
        let initial_state = |h: &Heuristic| HeuristicState {
            program: h.program.clone(),
            score: h.score,
            tko: h.tko.max(1),
            missed: 0,
            up: false,
        };
        Heuristics(heuristics.iter().map(initial_state).collect())
    }

    /// Records the result of the heuristic at `index`. Returns a log line if its state has changed.
    pub fn ended(&mut self, index: usize, success: bool) -> Option<String> {
        let state = self.0.get_mut(index)?;
        if success {
            state.missed = 0;
            let was_up = std::mem::replace(&mut state.up, true);
            return (!was_up).then(|| format!("Heuristic: '{}' UP", state.program));
        }

        state.missed = state.missed.saturating_add(1);
        if !state.up {
            return None;
        }

        if state.missed >= state.tko {
            state.up = false;
            return Some(format!("Heuristic: '{}' DOWN ({}/{})", state.program, state.missed, state.tko));
        }

        Some(format!("Heuristic: '{}' missed ({}/{})", state.program, state.missed, state.tko))
    }

    /// Returns the total score of the heuristics that are up. Without any heuristics, every node scores 1 out of 1.
    pub fn score(&self) -> u32 {
        if self.0.is_empty() {
            return 1;
        }
        self.0.iter().filter(|r| r.up).fold(0, |sum, r| sum.saturating_add(r.score))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heuristic_loses_its_score_after_tko_consecutive_failures() {
        let ping = |score, tko| Heuristic { program: "ping".into(), score, interval: 2, tko };
        let mut heuristics = Heuristics::new(&[ping(2, 3), ping(1, 1)]);
        assert_eq!(heuristics.score(), 0);
        assert_eq!(heuristics.ended(0, false), None, "it was never up");
        assert_eq!(heuristics.ended(0, true).unwrap(), "Heuristic: 'ping' UP");
        assert_eq!((heuristics.ended(1, true).is_some(), heuristics.score()), (true, 3));
        assert_eq!(heuristics.ended(0, false).unwrap(), "Heuristic: 'ping' missed (1/3)");

        heuristics.ended(0, true);
        heuristics.ended(0, false);
        heuristics.ended(0, false);
        assert_eq!(heuristics.score(), 3);
        assert_eq!(heuristics.ended(0, false).unwrap(), "Heuristic: 'ping' DOWN (3/3)");
        assert_eq!((heuristics.score(), heuristics.ended(2, true)), (1, None));
        assert_eq!(Heuristics::new(&[]).score(), 1);
    }
}
