//! What an agent is asked, and what it answers, in OCF's terms for all kinds of agents.

use ha_conf::rm::{Operation, Score};
use serde::{Deserialize, Serialize};

/// Bytes of [`Outcome::reason`] that are kept.
pub const REASON_BYTES_MAX: usize = 256;

/// One run of an agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// What for. A monitor without an interval is a probe: the resource may never have run here.
    pub operation: Operation,
    /// [`ha_conf::rm::Resource::name`].
    pub resource: String,
    /// [`ha_conf::rm::Resource::agent`].
    pub agent: String,
    /// [`ha_conf::rm::Resource::parameters`].
    pub parameters: Vec<(String, String)>,
    /// What pacemaker tells agents as `OCF_RESKEY_CRM_meta_NAME`, by NAME: `on_node`, `clone`, `clone_max`, `promoted_max` ...
    pub meta: Vec<(String, String)>,
    /// After so long it is ended, and is [`Code::Late`].
    pub timeout_ms: u64,
    /// Of a monitor that is repeated; otherwise 0.
    pub interval_ms: u64,
}

/// How a run ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// As a number.
    pub code: Code,
    /// In the agent's words (`ocf-exit-reason`), on one line; may be empty.
    pub reason: String,
    /// How fit the instance is to be promoted, where an agent of the daemon says so; [`Score::NEVER`]: not at all.
    pub promotion: Option<Score>,
}

impl Outcome {
    /// With nothing else to say.
    pub fn of(code: Code) -> Outcome {
        Outcome { code, reason: String::new(), promotion: None }
    }

    /// With a reason, which is made one short line.
    pub fn because(code: Code, reason: &str) -> Outcome {
        let short = reason.trim().char_indices().take_while(|(at, c)| at + c.len_utf8() <= REASON_BYTES_MAX);
        let reason = short.map(|(_, c)| if c.is_control() { ' ' } else { c }).collect();
        Outcome { code, reason, promotion: None }
    }
}

/// OCF's exit codes, and two ends that have none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)]
pub enum Code {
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
    /// No answer in time.
    Late,
    /// A signal ended the agent.
    Killed,
}

const CODES: [(Code, i32, &str); 14] = [
    (Code::Ok, 0, "ok"),
    (Code::Error, 1, "error"),
    (Code::InvalidParameter, 2, "invalid parameter"),
    (Code::Unimplemented, 3, "unimplemented feature"),
    (Code::NoPermission, 4, "insufficient privileges"),
    (Code::NotInstalled, 5, "not installed"),
    (Code::NotConfigured, 6, "not configured"),
    (Code::NotRunning, 7, "not running"),
    (Code::Promoted, 8, "promoted"),
    (Code::PromotedFailed, 9, "promoted (failed)"),
    (Code::Degraded, 190, "OCF_DEGRADED"),
    (Code::PromotedDegraded, 191, "promoted (degraded)"),
    (Code::Late, 1, "timed out"),
    (Code::Killed, 1, "killed"),
];

impl Code {
    /// Of an exit code; what OCF does not know is an error.
    pub fn of(exit: i32) -> Code {
        CODES.iter().find(|(_, number, _)| *number == exit).map_or(Code::Error, |(code, ..)| *code)
    }

    /// As an exit code.
    pub fn number(self) -> i32 {
        CODES[self as usize].1
    }

    /// As pacemaker's log has it.
    pub fn words(self) -> &'static str {
        CODES[self as usize].2
    }
}
