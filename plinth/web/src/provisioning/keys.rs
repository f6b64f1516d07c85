//! The API's operations on the keys of encrypted pools. None of them is a job, because a job's record is stored.

use pool_api::procedures::PoolTask;

use super::access::Access::Superuser;
use super::endpoint::Method::Post;
use super::endpoint::{EmptyBody, Endpoint};

pub fn endpoints() -> Vec<Endpoint> {
    vec![
        Endpoint::privileged(Superuser, Post, "/pools/{pool}/key/rewrap", "rewrap_pool_key", |call, source| {
            Ok(call.client.rewrap(&call.get("pool"), source)?)
        })
        .describe("Replaces the key with which the nodes unlock an encrypted pool. The pool stays in use, and its data is not rewritten."),
        Endpoint::privileged(Superuser, Post, "/pools/{pool}/key/new-recovery-key", "create_recovery_key", |call, EmptyBody {}| {
            Ok(call.client.new_recovery_key(&call.get("pool"))?)
        })
        .describe("Returns a new recovery key, which is not shown again. The old one then unlocks only the earlier backups."),
        Endpoint::privileged(Superuser, Post, "/pools/{pool}/key/recover", "recover_pool", |call, key| {
            let outcome = call.client.recover(&call.get("pool"), key)?;
            let is_clustered = call.client.definition(&call.get("pool"))?.is_some_and(|pool| pool.kind.is_clustered());

            if is_clustered { call.run_on_pool(PoolTask::StartAgain) } else { Ok(outcome) }
        })
        .describe("Unlocks a pool whose key the nodes lack. Send it to a node that has failed to open or import the pool, and repeat an import."),
    ]
}
