//! The REST API, with its errors as gRPC statuses.

use pool_api::rest::{Method, RestClient};
use pool_catalog::api::StaleLuns;
use pool_catalog::{ErrorKind, PoolError};
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use tonic::{Code, Status};

use crate::CsiResult;

fn status(PoolError { kind, message }: PoolError) -> Status {
    let code = match kind {
        ErrorKind::Invalid | ErrorKind::TooLarge => Code::InvalidArgument,
        ErrorKind::Login => Code::Unauthenticated,
        ErrorKind::Forbidden => Code::PermissionDenied,
        ErrorKind::NotFound => Code::NotFound,
        ErrorKind::Exists => Code::AlreadyExists,
        ErrorKind::InUse | ErrorKind::Refused => Code::FailedPrecondition,
        ErrorKind::Limit | ErrorKind::NoSpace => Code::ResourceExhausted,
        ErrorKind::Unavailable | ErrorKind::Storage => Code::Unavailable,
    };
    Status::new(code, message)
}

/// Turns "not found" into `None`.
pub fn found<T>(result: CsiResult<T>) -> CsiResult<Option<T>> {
    result.map(Some).or_else(|status| if status.code() == Code::NotFound { Ok(None) } else { Err(status) })
}

pub struct PoolApi(pub RestClient);

impl PoolApi {
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> CsiResult<T> {
        self.0.get(path).map_err(status)
    }

    pub fn delete(&self, path: &str) -> CsiResult<()> {
        self.0.delete::<IgnoredAny>(path).map(drop).map_err(status)
    }

    pub fn send<T: DeserializeOwned>(
        &self,
        method: &Method,
        path: &str,
        body: &impl Serialize,
    ) -> CsiResult<T> {
        self.0.send(method, path, body).map_err(status)
    }

    pub fn list<T: DeserializeOwned>(&self, path: &str, search: &str) -> CsiResult<Vec<T>> {
        self.0.list(path, search).map_err(status)
    }

    pub fn stale_luns(&self, pool: &str, initiator: &str) -> CsiResult<Option<StaleLuns>> {
        let matches = self.list::<StaleLuns>(&format!("pools/{pool}/stale-luns"), initiator)?;
        Ok(matches.into_iter().find(|stale| stale.initiator == initiator))
    }
}
