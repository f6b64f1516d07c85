//! Who may use the operations that no single pool can authorize.

use pool_api::PoolClient;
use pool_catalog::api::{Caller, Credential, Identity, typed};
use pool_catalog::{ErrorKind, PoolError, PoolResult, Role};

/// What a caller may do in the whole cluster, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// Whatever each pool permits.
    Pool,
    Viewer,
    Admin,
    /// Also erase disks and reach other hosts as root.
    Superuser,
}

impl Access {
    /// Who has at least this access.
    pub fn holders(self) -> Option<&'static str> {
        match self {
            Access::Pool => None,
            Access::Viewer => Some("a login, or a token that is not limited to a pool or prefix"),
            Access::Admin => {
                Some("an admin's login, or an admin token that is not limited to a pool or prefix")
            }
            Access::Superuser => {
                Some("a superuser's login, or a token from `plinth token create --superuser`")
            }
        }
    }
}

/// What a request has presented.
pub struct Requester {
    pub caller: Caller,
    /// The access of a login. That of a token comes from the pools.
    pub session: Option<Access>,
    /// The user who has logged in, or to whom the token belongs.
    pub owner: Option<Owner>,
}

/// A user of the web UI.
pub struct Owner {
    pub account: String,
    /// The user's present access, which the user's tokens cannot exceed.
    pub access: Access,
}

impl Requester {
    /// Checks that the requester has the access `required`, also to `pool`, and returns a caller that all pools accept.
    pub fn authorize(&self, client: &PoolClient, required: Access, pool: Option<&str>) -> PoolResult<Caller> {
        let (name, access) = match self.session {
            Some(access) => (self.caller.name.clone(), access),
            None => token_access(client, required, pool)?,
        };

        let access = self.owner.as_ref().map_or(access, |owner| access.min(owner.access));

        match required.holders() {
            Some(holders) if access < required => {
                Err(ErrorKind::Forbidden.error(format!("this request needs {holders}")))
            }
            _ => Ok(Caller { name, credential: Credential::Role(Role::Admin) }),
        }
    }
}

/// A token's name and access.
fn token_access(client: &PoolClient, required: Access, pool: Option<&str>) -> PoolResult<(String, Access)> {
    // A pool that is offline or does not exist cannot tell, and may need this request for its repair.
    if let Some(Err(error)) = pool.map(|pool| client.without_retries().send(pool, typed::Identity))
        && error.kind == ErrorKind::Login
    {
        return Err(error);
    }

    // The caller is not authenticated yet, so the error must not name a pool.
    let anonymize = |error: PoolError| match error.kind {
        ErrorKind::Login => error,
        kind => kind.error("cannot check the token while a pool is offline or this node has no quorum"),
    };

    let Identity { name, role, is_unrestricted, is_superuser } = client.identify().map_err(anonymize)?;
    let access = match role {
        _ if !is_unrestricted => Access::Pool,
        Role::Admin if is_superuser => Access::Superuser,
        Role::Admin => Access::Admin,
        _ => Access::Viewer,
    };

    // Reading is exempt, so that a token can follow the job that creates the first clustered pool.
    if required > Access::Viewer && access >= required {
        client.confirm_token().map_err(anonymize)?;
    }

    Ok((name, access))
}
