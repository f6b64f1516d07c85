//! Requests to resource agents and their results. OCF's operations and result codes are used for every kind of agent.

use ha_conf::rm::{Operation, Score};
use serde::{Deserialize, Serialize};

/// The maximum length of [`AgentOutcome::reason`] in bytes.
pub const REASON_BYTES_MAX: usize = 256;

/// One run of an agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentCall {
    /// The operation. A monitor without an interval is a probe, and the resource may never have run on this node.
    pub operation: Operation,
    /// [`ha_conf::rm::Resource::name`].
    pub resource: String,
    /// [`ha_conf::rm::Resource::agent`].
    pub agent: String,
    /// [`ha_conf::rm::Resource::parameters`].
    pub parameters: Vec<(String, String)>,
    /// The values that Pacemaker passes to agents as `OCF_RESKEY_CRM_meta_NAME`, by NAME, such as `on_node`, `clone`, `clone_max`
    /// and `promoted_max`.
    pub meta: Vec<(String, String)>,
    /// The timeout, after which the agent is killed and the result is [`OcfCode::TimedOut`].
    pub timeout_ms: u64,
    /// The interval of a recurring monitor, or else 0.
    pub interval_ms: u64,
}

/// The result of an agent run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentOutcome {
    /// The result code.
    pub code: OcfCode,
    /// The agent's one-line explanation (`ocf-exit-reason`), which may be empty.
    pub reason: String,
    /// The instance's promotion score, if a built-in agent reports one. [`Score::NEVER`] means that the instance must not be
    /// promoted.
    pub promotion: Option<Score>,
}

impl AgentOutcome {
    /// Creates a result without a reason or score.
    pub fn of(code: OcfCode) -> AgentOutcome {
        AgentOutcome { code, reason: String::new(), promotion: None }
    }

    /// Creates a result with a reason, which is truncated and joined into one line.
    pub fn because(code: OcfCode, reason: &str) -> AgentOutcome {
        let short = reason.trim().char_indices().take_while(|(at, c)| at + c.len_utf8() <= REASON_BYTES_MAX);
        let reason = short.map(|(_, c)| if c.is_control() { ' ' } else { c }).collect();
        AgentOutcome { code, reason, promotion: None }
    }
}

/// OCF's exit codes, and two results that have no exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)]
pub enum OcfCode {
    Ok,
    Error,
    InvalidParameter,
    Unimplemented,
    NoPermission,
    NotInstalled,
    NotConfigured,
    NotRunning,
    Promoted,
    PromotedFailed,
    Degraded,
    PromotedDegraded,
    /// The agent timed out.
    #[serde(rename = "late")]
    TimedOut,
    /// A signal killed the agent.
    Killed,
}

const CODES: [(OcfCode, i32, &str); 14] = [
    (OcfCode::Ok, 0, "ok"),
    (OcfCode::Error, 1, "error"),
    (OcfCode::InvalidParameter, 2, "invalid parameter"),
    (OcfCode::Unimplemented, 3, "unimplemented feature"),
    (OcfCode::NoPermission, 4, "insufficient privileges"),
    (OcfCode::NotInstalled, 5, "not installed"),
    (OcfCode::NotConfigured, 6, "not configured"),
    (OcfCode::NotRunning, 7, "not running"),
    (OcfCode::Promoted, 8, "promoted"),
    (OcfCode::PromotedFailed, 9, "promoted (failed)"),
    (OcfCode::Degraded, 190, "OCF_DEGRADED"),
    (OcfCode::PromotedDegraded, 191, "promoted (degraded)"),
    (OcfCode::TimedOut, 1, "timed out"),
    (OcfCode::Killed, 1, "killed"),
];

impl OcfCode {
    /// Converts an exit code. Codes that OCF does not define are errors.
    pub fn of(exit: i32) -> OcfCode {
        CODES.iter().find(|(_, number, _)| *number == exit).map_or(OcfCode::Error, |(code, ..)| *code)
    }

    /// Returns the exit code.
    pub fn number(self) -> i32 {
        CODES[self as usize].1
    }

    /// Returns the description that Pacemaker's log uses.
    pub fn description(self) -> &'static str {
        CODES[self as usize].2
    }
}

/// A meta attribute of the addresses of pools and highly available targets.
pub const PORTAL_META: &str = "portal";
