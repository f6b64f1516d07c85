//! An operation of the API, and the parameters of one call.

use std::any::TypeId;
use std::collections::BTreeMap;
use std::sync::Arc;

use axum::routing::MethodFilter;
use base::json_error;
use pool_api::PoolClient;
use pool_api::procedures::Failure;
use pool_catalog::api::{PAGE_ITEMS_MAX, PageRequest};
use pool_catalog::{ErrorKind, PoolError, PoolResult, names};
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::access::Access;
use super::integers;
use crate::app_state::AppState;

/// Why a call has failed.
#[derive(Debug)]
pub enum CallError {
    Failed(Failure),
    /// It was not started, because too many others are running.
    Overloaded,
}

pub type CallResult<T> = Result<T, CallError>;

impl From<PoolError> for CallError {
    fn from(error: PoolError) -> CallError {
        CallError::Failed(error.into())
    }
}

#[derive(Clone, Copy, Debug)]
pub enum Method {
    Get,
    Post,
    Put,
    Patch,
    Delete,
}

impl Method {
    pub fn filter(self) -> MethodFilter {
        match self {
            Method::Get => MethodFilter::GET,
            Method::Post => MethodFilter::POST,
            Method::Put => MethodFilter::PUT,
            Method::Patch => MethodFilter::PATCH,
            Method::Delete => MethodFilter::DELETE,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub enum ParameterKind {
    Name,
    Text,
    Flag,
    PageSize,
}

/// The body of a POST request without fields. A misplaced option is rejected instead of ignored.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EmptyBody {}

/// A query parameter.
#[derive(Clone, Copy, Debug)]
pub struct Parameter {
    pub name: &'static str,
    pub kind: ParameterKind,
    pub description: &'static str,
}

impl Parameter {
    fn check(&self, value: &str) -> PoolResult {
        let expected = match self.kind {
            ParameterKind::Name => return names::check(self.name, value),
            ParameterKind::Flag if value.parse::<bool>().is_err() => "true or false".to_owned(),
            ParameterKind::PageSize
                if !value.parse().is_ok_and(|size: u32| (1..=PAGE_ITEMS_MAX).contains(&size)) =>
            {
                format!("1 to {PAGE_ITEMS_MAX}")
            }
            _ => return Ok(()),
        };
        Err(ErrorKind::Invalid.error(format!("invalid {} {value:?}: expected {expected}", self.name)))
    }
}

type SchemaFn = fn(&mut SchemaGenerator) -> Schema;
/// Returns the reply as JSON text.
type Handler = Box<dyn Fn(&Call, Value) -> CallResult<Vec<u8>> + Send + Sync>;

pub struct Endpoint {
    pub method: Method,
    pub path: &'static str,
    /// The name of the method in generated clients.
    pub id: &'static str,
    /// What the operation does, for the OpenAPI document.
    pub description: &'static str,
    pub access: Access,
    pub parameters: Vec<Parameter>,
    pub body_schema: Option<SchemaFn>,
    pub reply_schema: SchemaFn,
    pub handler: Handler,
}

impl Endpoint {
    /// An operation that each pool authorizes. It derives the schemas from the handler's types. A body of type `()` means none.
    pub fn new<B, R>(
        method: Method,
        path: &'static str,
        id: &'static str,
        handler: fn(&Call, B) -> PoolResult<R>,
    ) -> Endpoint
    where
        B: DeserializeOwned + JsonSchema + 'static,
        R: Serialize + JsonSchema + 'static,
    {
        Endpoint::build(Access::Pool, method, path, id, handler)
    }

    /// An operation that needs `access`. The pools then treat its caller as an admin.
    pub fn privileged<B, R>(
        access: Access,
        method: Method,
        path: &'static str,
        id: &'static str,
        handler: fn(&Call, B) -> CallResult<R>,
    ) -> Endpoint
    where
        B: DeserializeOwned + JsonSchema + 'static,
        R: Serialize + JsonSchema + 'static,
    {
        Endpoint::build(access, method, path, id, handler)
    }

    fn build<B, R, E>(
        access: Access,
        method: Method,
        path: &'static str,
        id: &'static str,
        handler: fn(&Call, B) -> Result<R, E>,
    ) -> Endpoint
    where
        B: DeserializeOwned + JsonSchema + 'static,
        R: Serialize + JsonSchema + 'static,
        E: Into<CallError> + 'static,
    {
        let handler = Box::new(move |call: &Call, mut body| {
            integers::normalize(&mut body);
            let body = serde_json::from_value(body).map_err(|e| {
                ErrorKind::Invalid
                    .error(format!("invalid request body: {}", integers::explain(json_error(&e))))
            })?;
            let reply = handler(call, body).map_err(Into::into)?;

            Ok(serde_json::to_vec(&reply).map_err(|e| ErrorKind::Storage.error(e))?)
        });

        let body_schema = (TypeId::of::<B>() != TypeId::of::<()>())
            .then_some(SchemaGenerator::subschema_for::<B> as SchemaFn);
        Endpoint {
            method,
            path,
            id,
            description: "",
            access,
            parameters: Vec::new(),
            body_schema,
            reply_schema: SchemaGenerator::subschema_for::<R>,
            handler,
        }
    }

    pub fn with(mut self, name: &'static str, kind: ParameterKind, description: &'static str) -> Endpoint {
        self.parameters.push(Parameter { name, kind, description });
        self
    }

    pub fn describe(self, description: &'static str) -> Endpoint {
        Endpoint { description, ..self }
    }

    pub fn confirmed(self) -> Endpoint {
        self.with("confirm", ParameterKind::Flag, "Agree to the questions that the command would ask")
    }

    pub fn paged(self) -> Endpoint {
        self.with("after", ParameterKind::Text, "The `next` value of the previous page")
            .with("limit", ParameterKind::PageSize, "The maximum number of items")
            .with("search", ParameterKind::Text, "Text that an item's name must contain")
    }
}

/// A request whose path and query parameters are valid.
pub struct Call {
    pub app: Arc<AppState>,
    pub client: PoolClient,
    /// The caller's name, for jobs and the timeline.
    pub caller: String,
    /// The account ID of the user on whose behalf the caller acts.
    pub owner: Option<String>,
    /// The endpoint's ID.
    pub operation: &'static str,
    values: BTreeMap<String, String>,
}

impl Call {
    pub fn new(
        app: Arc<AppState>,
        client: PoolClient,
        caller: String,
        endpoint: &Endpoint,
        path: Vec<(String, String)>,
        query: &str,
    ) -> PoolResult<Call> {
        path.iter().try_for_each(|(kind, name)| names::check(kind, name))?;
        let mut values = BTreeMap::from_iter(path);

        for (name, value) in form_urlencoded::parse(query.as_bytes()).into_owned() {
            let known =
                endpoint.parameters.iter().find(|known| known.name == name && !values.contains_key(&name));
            known
                .ok_or_else(|| {
                    ErrorKind::Invalid.error(format!("unknown or repeated query parameter {name:?}"))
                })?
                .check(&value)?;

            values.insert(name, value);
        }

        Ok(Call { app, client, caller, owner: None, operation: endpoint.id, values })
    }

    pub fn flag(&self, name: &str) -> bool {
        self.optional(name) == Some("true")
    }

    pub fn optional(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str)
    }

    /// A parameter of the endpoint's path.
    pub fn get(&self, name: &str) -> String {
        self.values[name].clone()
    }

    pub fn page(&self) -> PageRequest {
        let [after, limit, search] = ["after", "limit", "search"].map(|name| self.values.get(name).cloned());
        PageRequest { after, limit: limit.and_then(|limit| limit.parse().ok()), search }
    }
}
