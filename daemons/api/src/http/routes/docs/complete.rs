//! Completes the OpenAPI document with the parts that all routes share: common answers, authentication, and required fields.

use std::collections::BTreeSet;

use axum::http::Method;
use serde_json::{Map, Value, json};
use utoipa::openapi::OpenApi;
use wk_business::operators::rights::changed;

use crate::http::auth::is_probe;

/// Default descriptions of answers, by status.
const ANSWERS: [(&str, &str); 8] = [
    ("200", "Done"),
    ("400", "Refused: `msg` has the reason as the original server words it, and `hint` has it in English"),
    ("401", "The header `token` is missing or wrong"),
    ("404", "Not found"),
    ("409", "The message has changed since the caller read it: read it again"),
    ("422", "The message is a command or an unfinished stream, so it cannot be edited"),
    ("500", "The cluster cannot be used"),
    ("503", "Not ready"),
];

/// Returns the complete document for clients.
pub(in crate::http::routes) fn complete(document: &OpenApi) -> Value {
    let mut document = serde_json::to_value(document).expect("names are texts, and nothing else can fail");
    let mut requests = BTreeSet::new();
    for (path, item) in members(document.get_mut("paths")) {
        for (method, operation) in members(Some(item)) {
            if method == "post" && changed(&Method::POST, path).is_some() {
                // The session of an operator gives the right. On the business port the manager token is needed too.
                operation["security"] = json!([{"operator": []}, {"operator": [], "token": []}]);
            }
            requests.extend(operation.get("requestBody").into_iter().flat_map(references));
            for parameter in operation.get_mut("parameters").and_then(Value::as_array_mut).into_iter().flatten() {
                if parameter["in"] == "query" {
                    parameter["required"] = must_be_there(&parameter["schema"]).into();
                }
            }
            answers(is_probe(path), operation);
        }
    }
    if let Some(schemas) = document.pointer_mut("/components/schemas").and_then(Value::as_object_mut) {
        require(schemas, requests);
        schemas.values_mut().for_each(without_null);
    }
    document["components"]["securitySchemes"] = json!({
        "token": {"type": "apiKey", "in": "header", "name": "token", "description": "`managerToken` of the configuration, if there is one"},
        "operator": {"type": "http", "scheme": "bearer", "description": "`token` of `POST /manager/login`"},
    });
    document["security"] = json!([{}, {"token": []}]);
    document
}

/// Returns the members of an object. Other values have none.
fn members(object: Option<&mut Value>) -> impl Iterator<Item = (&String, &mut Value)> {
    object.and_then(Value::as_object_mut).into_iter().flatten()
}

/// Adds a description to every answer of an operation, and the answers that all routes have.
fn answers(is_probe: bool, operation: &mut Value) {
    let responses = &mut operation["responses"];
    if !is_probe {
        let problem = json!({"application/json": {"schema": {"$ref": "#/components/schemas/Problem"}}});
        responses["401"] = json!({ "content": problem });
        let others = "403: a web page of another machine asks. 413: the body is too large. 502: another node had the request, its outcome is not known. \
                      503: try again soon";
        responses["default"] = json!({"description": others, "content": problem});
    }
    for (status, response) in members(Some(responses)) {
        let said = ANSWERS.iter().find(|(known, _)| known == status).map_or("", |(_, said)| said);
        if response.get("description").is_none() {
            response["description"] = said.into();
        }
    }
}

/// Whether a field is required. A missing field is 0 or empty (`docs/protocol/http.md` §2.2), so a field is required only if such a value is refused.
fn must_be_there(schema: &Value) -> bool {
    ["minimum", "minLength", "minItems"].iter().any(|bound| schema[bound].as_f64().is_some_and(|bound| bound > 0.0))
}

/// Marks the required fields in the schemas of requests, and in all schemas that they refer to.
fn require(schemas: &mut Map<String, Value>, mut requests: BTreeSet<String>) {
    while let Some(name) = requests.pop_first() {
        let Some(schema) = schemas.get_mut(&name) else { continue };
        let Some(fields) = schema.get("properties").and_then(Value::as_object) else { continue };
        let needed: Vec<&String> = fields.iter().filter(|(_, schema)| must_be_there(schema)).map(|(name, _)| name).collect();
        let needed = json!(needed);
        requests.extend(fields.values().flat_map(references));
        schema["required"] = needed;
    }
}

/// Removes null from optional fields: they are left out, and are never null.
fn without_null(schema: &mut Value) {
    let required = schema.get("required").cloned().unwrap_or_default();
    let is_required = |name: &String| required.as_array().is_some_and(|names| names.iter().any(|other| other == name));
    for (_, field) in members(schema.get_mut("properties")).filter(|(name, _)| !is_required(name)) {
        for choices in ["type", "oneOf"] {
            let Some(kinds) = field.get_mut(choices).and_then(Value::as_array_mut) else { continue };
            kinds.retain(|kind| kind != "null" && kind["type"] != "null");
            match (choices, &mut kinds[..]) {
                ("type", [kind]) => field["type"] = kind.take(),
                ("oneOf", [kind]) => *field = kind.take(),
                _ => {}
            }
        }
    }
    match schema {
        Value::Object(members) => members.values_mut().for_each(without_null),
        Value::Array(items) => items.iter_mut().for_each(without_null),
        _ => {}
    }
}

/// Returns the names of the schemas that a value refers to.
fn references(value: &Value) -> Vec<String> {
    match value {
        Value::Object(members) => {
            let own = members.get("$ref").and_then(Value::as_str).and_then(|path| path.rsplit('/').next()).map(str::to_owned);
            own.into_iter().chain(members.values().flat_map(references)).collect()
        }
        Value::Array(items) => items.iter().flat_map(references).collect(),
        _ => Vec::new(),
    }
}
