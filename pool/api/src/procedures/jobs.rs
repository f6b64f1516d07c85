//! The record of an operation that takes long.

use pool_catalog::{ErrorKind, PoolError};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Finding;

/// An operation that continues after its request, and also if the daemon restarts.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Job {
    /// Its ID. It is empty for a dry run, which is not stored.
    pub id: String,
    /// The node that runs it.
    pub node: String,
    /// The `operationId` of the request that has started it.
    pub operation: String,
    /// What it does.
    pub title: String,
    /// Its pool.
    pub pool: Option<String>,
    /// Its mirror.
    pub mirror: Option<String>,
    /// Who has started it.
    pub caller: String,
    /// Whether it has ended, and how.
    pub state: JobState,
    /// When it started, in Unix seconds.
    pub started: u64,
    /// When it was done or failed, in Unix seconds.
    pub finished: Option<u64>,
    /// The phase that it is in, or in which it was interrupted.
    pub progress: Option<JobProgress>,
    /// The steps that it has begun. For a dry run, those that it would take.
    pub steps: Vec<JobStep>,
    /// What the checks of the hosts have found.
    pub findings: Vec<Finding>,
    /// Other problems that have not stopped it.
    pub warnings: Vec<String>,
    /// What `confirm=true` agrees to.
    pub questions: Vec<String>,
    /// Once it is done: the object that the operation's description names.
    pub result: Option<Value>,
    /// Why it has failed or was interrupted.
    pub error: Option<Failure>,
}

impl base::stored::Stored for Job {
    const VERSION: u32 = 1;
}

/// The state of a job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum JobState {
    /// Its process is alive.
    #[default]
    Running,
    /// It has succeeded.
    Done,
    /// It has ended with an error. Completed steps remain in effect.
    Failed,
    /// Its process has ended without a result, for example in a reboot. Repeating the request resumes it.
    Interrupted,
}

/// A phase of a job.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct JobProgress {
    /// What is in progress.
    pub text: String,
    /// The completed part of this phase, from 0 to 1.
    pub ratio: Option<f64>,
}

/// A step of a job.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct JobStep {
    /// Where it happens.
    pub node: String,
    /// What happens.
    pub text: String,
}

/// Why a request or a job has failed.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// The class, for programs.
    pub kind: ErrorKind,
    /// The cause and the next step, for people.
    pub message: String,
    /// Present if nothing was changed because this question needs `confirm=true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub question: Option<String>,
}

impl Failure {
    /// The failure of a request that lacks a confirmation.
    pub fn unconfirmed(question: &str) -> Failure {
        Failure {
            kind: ErrorKind::Refused,
            message: format!("not confirmed, so nothing was changed. {question} To agree, add confirm=true"),
            question: Some(question.to_owned()),
        }
    }
}

impl From<PoolError> for Failure {
    fn from(PoolError { kind, message }: PoolError) -> Failure {
        Failure { kind, message, question: None }
    }
}
