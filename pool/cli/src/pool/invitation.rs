//! Invites a host for the REST API.

use base::Root;
use ha_admin::invitations::Role;
use ha_admin::invite::{self, DEFAULT_LIFETIME_SECONDS, InviteRequest, Invited, NewClusterOptions};
use ha_admin::new_cluster::NodeSpec;
use pool_api::procedures::{Invitation, NewInvitation};
use pool_catalog::{ErrorKind, PoolResult};

pub fn create(root: &Root, new: NewInvitation) -> PoolResult<Invitation> {
    let request = InviteRequest {
        host: NodeSpec { name: new.host, addresses: new.altnames },
        role: if new.witness { Role::Witness } else { Role::Node },
        is_dedicated: new.dedicated,
        lifetime_seconds: DEFAULT_LIFETIME_SECONDS,
        new_cluster: NewClusterOptions { token_timeout: new.token_ms, ..NewClusterOptions::default() },
    };
    request.host.check().map_err(|error| ErrorKind::Invalid.error(error))?;

    let Invited { id, cluster, command, expires_unix, .. } =
        invite::invite(root, &request).map_err(|error| ErrorKind::Refused.error(error))?;
    Ok(Invitation { id, cluster, command, expires: expires_unix })
}
