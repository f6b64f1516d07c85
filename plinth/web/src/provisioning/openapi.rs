//! Generates the OpenAPI document.

use pool_api::procedures::Failure;
use pool_catalog::PoolError;
use pool_catalog::api::{PAGE_ITEMS_MAX, patterns};
use pool_catalog::names::NAME_PATTERN;
use schemars::Schema;
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use serde_json::{Value, json};

use super::access::Access;
use super::endpoint::{Endpoint, Method, Parameter, ParameterKind};
use super::integers;
use crate::api::PREFIX;

const ERRORS: [(&str, &str); 7] = [
    ("400", "A name or value is malformed"),
    ("401", "The token is missing, invalid or revoked"),
    ("403", "The token's role or limits do not permit the request"),
    ("404", "An object does not exist"),
    ("409", "The request conflicts with the pool's state or limits"),
    ("413", "The request body is too large"),
    ("503", "The pool is offline or failing over; the request may have taken effect, and can be repeated"),
];

fn parameter_schema(kind: ParameterKind) -> Value {
    match kind {
        ParameterKind::Name => json!({ "type": "string", "pattern": NAME_PATTERN }),
        ParameterKind::Text => json!({ "type": "string" }),
        ParameterKind::Flag => json!({ "type": "boolean" }),
        ParameterKind::PageSize => {
            json!({ "type": "integer", "minimum": 1, "maximum": PAGE_ITEMS_MAX, "default": PAGE_ITEMS_MAX })
        }
    }
}

fn path_schema(method: Method, name: &str) -> Value {
    match (method, name) {
        (_, "pool") => json!({ "type": "string", "pattern": patterns::POOL, "not": { "const": "all" } }),
        // Deleting a schedule with a longer name succeeds, because it does not exist.
        (Method::Put, "schedule") => json!({ "type": "string", "pattern": patterns::SCHEDULE }),
        _ => parameter_schema(ParameterKind::Name),
    }
}

fn parameters(endpoint: &Endpoint) -> Vec<Value> {
    let names = endpoint.path.split('/').filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'));
    let path = names.map(|name| json!({ "name": name, "in": "path", "required": true, "schema": path_schema(endpoint.method, name) }));
    let query = |&Parameter { name, kind, description }| json!({ "name": name, "in": "query", "description": description, "schema": parameter_schema(kind) });
    path.chain(endpoint.parameters.iter().map(query)).collect()
}

fn description(endpoint: &Endpoint) -> String {
    match endpoint.access.holders() {
        Some(holders) => format!("{}\n\nIt needs {holders}.", endpoint.description),
        None => endpoint.description.to_owned(),
    }
}

fn throttled() -> Value {
    let schema = json!({
        "type": "object",
        "required": ["kind", "message"],
        "properties": { "kind": { "const": "throttled" }, "message": { "type": "string" } },
    });

    json!({
        "description": "The server is overloaded; the request was not executed, and can be repeated",
        "headers": { "Retry-After": { "description": "The seconds to wait", "schema": { "type": "integer" } } },
        "content": { "application/json": { "schema": schema } },
    })
}

pub fn document(endpoints: &[Endpoint]) -> Value {
    let mut generator = SchemaSettings::draft2020_12()
        .with(|s| s.definitions_path = "/components/schemas".into())
        .with_transform(RecursiveTransform(integers::add_maximum))
        .into_generator();
    let content = |schema: Schema| json!({ "application/json": { "schema": schema } });
    let mut paths = json!({});
    let error = content(generator.subschema_for::<PoolError>());
    let failure = content(generator.subschema_for::<Failure>());

    for endpoint in endpoints {
        let mut operation = json!({
            "operationId": endpoint.id,
            "summary": endpoint.id.replace('_', " "),
            "description": description(endpoint),
            "parameters": parameters(endpoint),
            "responses": { "200": { "description": "Success", "content": content((endpoint.reply_schema)(&mut generator)) } },
        });

        let error = if endpoint.access == Access::Pool { &error } else { &failure };
        for (status, description) in ERRORS {
            operation["responses"][status] = json!({ "description": description, "content": error });
        }
        operation["responses"]["429"] = json!({ "$ref": "#/components/responses/Throttled" });

        if let Some(schema) = endpoint.body_schema {
            operation["requestBody"] =
                json!({ "required": true, "content": content(schema(&mut generator)) });
        }

        paths[endpoint.path][format!("{:?}", endpoint.method).to_lowercase()] = operation;
    }

    json!({
        "openapi": "3.1.0",
        "info": { "title": "Plinth provisioning API", "version": env!("CARGO_PKG_VERSION") },
        "servers": [{ "url": PREFIX }],
        "security": [{ "token": [] }],
        "paths": paths,
        "components": {
            "schemas": generator.take_definitions(true),
            "responses": { "Throttled": throttled() },
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer", "description": "Create one with `plinth token create`." } },
        },
    })
}
