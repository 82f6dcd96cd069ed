//! Completes the OpenAPI document with the parts that all routes share: common answers, authentication, and required
//! fields.

use std::collections::BTreeSet;

use axum::http::Method;
use serde_json::{Map, Value, json};
use utoipa::openapi::OpenApi;
use wk_business::operators::rights::written_resource;

use crate::http::auth::is_probe;

/// Default descriptions of answers, by status.
const STATUS_DESCRIPTIONS: [(&str, &str); 9] = [
    ("200", "Done"),
    ("400", "Refused: `msg` has the reason as the original server words it, and `hint` has it in English"),
    ("401", "The header `token` is missing or wrong"),
    ("403", "The user is banned, or may not read this channel"),
    ("404", "Not found"),
    ("409", "The message has changed since the caller read it: read it again"),
    ("422", "The message is a command or an unfinished stream, so it cannot be edited"),
    ("500", "The cluster is unavailable"),
    ("503", "Not ready"),
];

/// Returns the complete document for clients.
pub(in crate::http::routes) fn finalize(document: &OpenApi) -> Value {
    let mut document = serde_json::to_value(document).expect("the OpenAPI document has only string keys");
    let mut request_schemas = BTreeSet::new();
    for (path, item) in entries_mut(document.get_mut("paths")) {
        for (method, operation) in entries_mut(Some(item)) {
            if method == "post" && written_resource(&Method::POST, path).is_some() {
                // The session of an operator gives the right. On the business port the manager token is needed too.
                operation["security"] = json!([{"operator": []}, {"operator": [], "token": []}]);
            }
            request_schemas.extend(operation.get("requestBody").into_iter().flat_map(schema_refs));
            for parameter in operation.get_mut("parameters").and_then(Value::as_array_mut).into_iter().flatten() {
                if parameter["in"] == "query" {
                    parameter["required"] = rejects_empty(&parameter["schema"]).into();
                }
            }
            if path == "/health" {
                // A follower passes on the 500 of the serving node as 503, with its body.
                let bodies = ["Problem", "Health"].map(|name| json!({"$ref": format!("#/components/schemas/{name}")}));
                operation["responses"]["503"] = json!({"content": {"application/json": {"schema": {"oneOf": bodies}}}});
            }
            add_common_responses(is_probe(path), operation);
        }
    }
    if let Some(schemas) = document.pointer_mut("/components/schemas").and_then(Value::as_object_mut) {
        mark_required(schemas, request_schemas);
        schemas.values_mut().for_each(strip_null_types);
    }
    document["components"]["securitySchemes"] = json!({
        "token": {"type": "apiKey", "in": "header", "name": "token",
            "description": "`managerToken` of the configuration, if there is one"},
        "operator": {"type": "http", "scheme": "bearer", "description": "`token` of `POST /manager/login`"},
    });
    document["security"] = json!([{}, {"token": []}]);
    document
}

/// Returns the members of an object. Other values have none.
fn entries_mut(object: Option<&mut Value>) -> impl Iterator<Item = (&String, &mut Value)> {
    object.and_then(Value::as_object_mut).into_iter().flatten()
}

/// Adds a description to every answer of an operation, and the answers that all routes have.
fn add_common_responses(is_probe: bool, operation: &mut Value) {
    let responses = &mut operation["responses"];
    if !is_probe {
        let problem = json!({"application/json": {"schema": {"$ref": "#/components/schemas/Problem"}}});
        responses["401"] = json!({ "content": problem });
        let default_description = "403: no `managerToken` is set, and the request comes from a web page whose origin \
         is not allowed. 413: the body is too large. 502: the request was forwarded to another node, and its outcome \
         is unknown. 503: the server is temporarily unavailable, so retry the request";
        responses["default"] = json!({"description": default_description, "content": problem});
    }
    for (status, response) in entries_mut(Some(responses)) {
        let description =
            STATUS_DESCRIPTIONS.iter().find(|(code, _)| code == status).map_or("", |(_, description)| description);
        if response.get("description").is_none() {
            response["description"] = description.into();
        }
    }
}

/// Whether a field is required. A missing field is 0 or empty (`docs/reference/http.md` §2.2), so a field is required
/// only if such a value is refused.
fn rejects_empty(schema: &Value) -> bool {
    ["minimum", "minLength", "minItems"].iter().any(|bound| schema[bound].as_f64().is_some_and(|bound| bound > 0.0))
}

/// Marks the required fields in the schemas of requests, and in all schemas that they refer to.
fn mark_required(schemas: &mut Map<String, Value>, mut request_schemas: BTreeSet<String>) {
    while let Some(name) = request_schemas.pop_first() {
        let Some(schema) = schemas.get_mut(&name) else { continue };
        let Some(fields) = schema.get("properties").and_then(Value::as_object) else { continue };
        let required: Vec<&String> =
            fields.iter().filter(|(_, schema)| rejects_empty(schema)).map(|(name, _)| name).collect();
        let required = json!(required);
        request_schemas.extend(fields.values().flat_map(schema_refs));
        schema["required"] = required;
    }
}

/// Removes null from optional fields: they are left out, and are never null.
fn strip_null_types(schema: &mut Value) {
    let required = schema.get("required").cloned().unwrap_or_default();
    let is_required = |name: &String| required.as_array().is_some_and(|names| names.iter().any(|other| other == name));
    for (_, field) in entries_mut(schema.get_mut("properties")).filter(|(name, _)| !is_required(name)) {
        for keyword in ["type", "oneOf"] {
            let Some(variants) = field.get_mut(keyword).and_then(Value::as_array_mut) else { continue };
            variants.retain(|variant| variant != "null" && variant["type"] != "null");
            match (keyword, &mut variants[..]) {
                ("type", [variant]) => field["type"] = variant.take(),
                ("oneOf", [variant]) => *field = variant.take(),
                _ => {}
            }
        }
    }
    match schema {
        Value::Object(members) => members.values_mut().for_each(strip_null_types),
        Value::Array(items) => items.iter_mut().for_each(strip_null_types),
        _ => {}
    }
}

/// Returns the names of the schemas that a value refers to.
fn schema_refs(value: &Value) -> Vec<String> {
    match value {
        Value::Object(members) => {
            let direct_ref =
                members.get("$ref").and_then(Value::as_str).and_then(|path| path.rsplit('/').next()).map(str::to_owned);
            direct_ref.into_iter().chain(members.values().flat_map(schema_refs)).collect()
        }
        Value::Array(items) => items.iter().flat_map(schema_refs).collect(),
        _ => Vec::new(),
    }
}
