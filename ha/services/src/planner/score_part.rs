//! One term of a score, with the reason for it.

use ha_conf::rm::Score;

use crate::planner::placement::NodeMask;
use crate::planner::reasons::PlacementReason;

#[derive(Clone, Copy, Debug)]
pub(crate) struct ScorePart {
    pub nodes: NodeMask,
    pub score: Score,
    pub reason: PlacementReason,
}

impl ScorePart {
    pub fn never(nodes: NodeMask, reason: PlacementReason) -> ScorePart {
        ScorePart { nodes, score: Score::NEVER, reason }
    }
}
