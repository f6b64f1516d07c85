//! Converts the engine's errors to failures of the operations that [`ha_cluster_api`] declares.

pub use ha_api::cluster::*;
use ha_cluster::node::ConfRejection;
use ha_conf::UpdateError;
use runtime::control::Failure;

use crate::cluster::NodeUnavailable;

impl From<NodeUnavailable> for Failure {
    fn from(error: NodeUnavailable) -> Failure {
        match error {
            NodeUnavailable::Left | NodeUnavailable::Waiting(_) => Failure::new(NOT_JOINED, error),
            NodeUnavailable::TimedOut => Failure::new(REFUSED, error),
        }
    }
}

/// Returns the reply for a cluster.conf that was not adopted.
pub fn rejection_failure(rejection: &ConfRejection) -> Failure {
    let kind = match rejection {
        ConfRejection::Busy(_) => Failure::BUSY,
        ConfRejection::Text(UpdateError::NotNewer { .. }) => NOT_NEWER,
        ConfRejection::Text(UpdateError::OtherCluster { .. }) => OTHER_CLUSTER,
        ConfRejection::Text(UpdateError::Problems(_)) => Failure::INVALID,
        ConfRejection::Refused(_) | ConfRejection::OutcomeUnknown(_) => REFUSED,
    };
    Failure { current_version: rejection.current_version(), ..Failure::new(kind, rejection) }
}
