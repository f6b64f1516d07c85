//! Starts and follows jobs through the REST API.

use std::time::{Duration, Instant};

use pool_catalog::{ErrorKind, PoolResult};
use serde_json::json;

use super::{Job, JobProgress, JobState, PoolProcedure, TaskFlags};
use crate::rest::{Method, RestClient};
use crate::routes::object_path;
use crate::{PoolClient, Transport};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A job may move the API's address, or pause the pool that checks the token.
const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(60);

impl PoolClient {
    fn api(&self) -> PoolResult<&RestClient> {
        match &self.transport {
            Transport::Rest(api) => Ok(api),
            Transport::Daemon(..) => Err(ErrorKind::Invalid.error("jobs need the REST API")),
        }
    }

    /// Starts a procedure as a job, or performs its dry run.
    pub fn start_procedure(
        &self,
        pool: &str,
        procedure: &PoolProcedure,
        flags: TaskFlags,
    ) -> PoolResult<Job> {
        let TaskFlags { confirm, dry_run, ignore_checks } = flags;
        let query = format!("?confirm={confirm}&dry_run={dry_run}&ignore_checks={ignore_checks}");
        let pool = object_path("pool", pool)?;
        let api = self.api()?;

        let (action, body) = match procedure {
            PoolProcedure::Create(new) => return api.send(&Method::POST, &format!("pools{query}"), new),
            PoolProcedure::Delete => return api.delete(&format!("{pool}{query}")),
            PoolProcedure::AddPeer(body) => ("add-peer", json!(body)),
            PoolProcedure::AddDisk(body) => ("add-disk", json!(body)),
            PoolProcedure::Grow => ("grow", json!({})),
            PoolProcedure::Move(body) => ("move", json!(body)),
            PoolProcedure::ReplaceDisk(body) => ("replace-disk", json!(body)),
            PoolProcedure::RemoveDisk(body) => ("remove-disk", json!(body)),
            PoolProcedure::ReplaceNode(body) => ("replace-node", json!(body)),
            PoolProcedure::Upgrade => ("upgrade", json!({})),
            PoolProcedure::AddAddress(body) => ("add-address", json!(body)),
            PoolProcedure::RemoveAddress(body) => ("remove-address", json!(body)),
        };
        api.send(&Method::POST, &format!("{pool}/{action}{query}"), &body)
    }

    /// Waits until a job has ended, and returns its final record.
    pub fn follow_job(&self, mut job: Job, show: impl Fn(&JobProgress)) -> PoolResult<Job> {
        let mut last_reply = Instant::now();

        while job.state == JobState::Running {
            if let Some(progress) = &job.progress {
                show(progress);
            }
            std::thread::sleep(POLL_INTERVAL);

            match self.api()?.get(&object_path("job", &job.id)?) {
                Ok(current) => (job, last_reply) = (current, Instant::now()),
                Err(error)
                    if error.kind == ErrorKind::Unavailable && last_reply.elapsed() < UNAVAILABLE_TIMEOUT => {
                }
                Err(error) => {
                    let message = format!(
                        "job {} was started on {}, but its result is unknown: {error}",
                        job.id, job.node
                    );
                    return Err(error.kind.error(message));
                }
            }
        }
        Ok(job)
    }
}
