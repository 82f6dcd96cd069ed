//! Checks the OpenAPI document, and the answers of all these tests against it.

use std::collections::HashSet;
use std::sync::LazyLock;

use axum::extract::MatchedPath;
use axum::middleware::Next;
use boon::{Compiler, SchemaIndex, Schemas};
use serde_json::{Value, json};

use super::*;

/// Paths for browsers, for Prometheus, or of a plugin. They are not in the document.
const UNDOCUMENTED_PATHS: [&str; 5] = ["/", "/docs", "/web", "/metrics", "/plugins/{no}"];

static SPEC: LazyLock<Spec> =
    LazyLock::new(|| Spec::new(super::super::docs::finalize(&super::super::registry::router(|_| true).into_openapi())));

/// The OpenAPI document, with a compiled schema for each location that has one.
struct Spec {
    document: Value,
    schemas: Schemas,
    /// Schemas by their path in the document.
    by_location: HashMap<String, SchemaIndex>,
}

impl Spec {
    fn new(document: Value) -> Self {
        let mut schemas = Schemas::new();
        let mut compiler = Compiler::new();
        let mut by_location = HashMap::new();
        let mut found = Vec::new();
        collect_schemas(&document["paths"], "/paths", &mut found);
        // A member of an answer that is not in the document is an error too.
        let mut strict_spec = json!({"components": document["components"]});
        let mut base_schemas = HashSet::new();
        collect_base_schemas(&strict_spec, &mut base_schemas);
        for (name, schema) in strict_spec["components"]["schemas"].as_object_mut().unwrap() {
            if !base_schemas.contains(name) {
                schema["unevaluatedProperties"] = false.into();
            }
        }
        strict_spec["$defs"] =
            found.iter().enumerate().map(|(index, (_, schema))| (index.to_string(), (*schema).clone())).collect();
        compiler.add_resource("http://wk/description.json", strict_spec).unwrap();
        for (index, (location, _)) in found.into_iter().enumerate() {
            let schema = compiler.compile(&format!("http://wk/description.json#/$defs/{index}"), &mut schemas).unwrap();
            by_location.insert(location, schema);
        }
        Self { document, schemas, by_location }
    }

    /// Returns what is wrong with a value for the schema at this location. `None`: it is valid.
    fn validation_error(&self, location: &str, value: &Value) -> Option<String> {
        let Some(schema) = self.by_location.get(location) else {
            return Some(format!("{location} has no schema, but a value: {value}"));
        };
        self.schemas.validate(value, *schema).err().map(|err| format!("{location}: {err:#}\n{value}"))
    }

    fn operations(&self) -> impl Iterator<Item = (String, String, &Value)> {
        let paths = self.document["paths"].as_object().unwrap().iter();
        paths.flat_map(|(path, item)| {
            item.as_object().unwrap().iter().map(move |(method, operation)| (path.clone(), method.clone(), operation))
        })
    }
}

/// Finds every value with the name `schema`, with its location.
fn collect_schemas<'a>(value: &'a Value, location: &str, found: &mut Vec<(String, &'a Value)>) {
    match value {
        Value::Object(members) => {
            for (name, inner) in members {
                if name == "schema" {
                    found.push((location.to_owned(), inner));
                } else {
                    collect_schemas(inner, &format!("{location} {name}"), found);
                }
            }
        }
        Value::Array(items) => items
            .iter()
            .enumerate()
            .for_each(|(index, item)| collect_schemas(item, &format!("{location} {index}"), found)),
        _ => {}
    }
}

/// Finds the schemas that are part of another one, which has further members.
fn collect_base_schemas(value: &Value, base_schemas: &mut HashSet<String>) {
    match value {
        Value::Object(members) => {
            let all_of = members.get("allOf").and_then(Value::as_array).into_iter().flatten();
            base_schemas.extend(all_of.filter_map(|part| part["$ref"].as_str()?.rsplit('/').next()).map(str::to_owned));
            members.values().for_each(|inner| collect_base_schemas(inner, base_schemas));
        }
        Value::Array(items) => items.iter().for_each(|item| collect_base_schemas(item, base_schemas)),
        _ => {}
    }
}

/// Checks every answer of a documented route.
pub(super) async fn validate_response(request: Request, next: Next) -> Response {
    let method = request.method().as_str().to_ascii_lowercase();
    let path = request.extensions().get::<MatchedPath>().map(|path| path.as_str().to_owned());
    let (head, body) = next.run(request).await.into_parts();
    let body = axum::body::to_bytes(body, 16 << 20).await.unwrap();
    let is_undocumented =
        |path: &str| UNDOCUMENTED_PATHS.iter().any(|other| path == *other || path.starts_with(&format!("{other}/")));
    if let Some(path) = path.filter(|path| !is_undocumented(path))
        && let Ok(json_body) = serde_json::from_slice::<Value>(&body)
    {
        let item = &SPEC.document["paths"][&path];
        assert!(item.is_object(), "{path} is not in the description");
        let responses = &item[&method]["responses"];
        let status = if responses.get(head.status.as_str()).is_some() { head.status.as_str() } else { "default" };
        // COMPAT: the 401 of the manager port is not in the document.
        let is_exception = json_body.get("error").is_some();
        let location = format!("/paths {path} {method} responses {status} content application/json");
        // A request with a wrong method has no documented answers.
        if !is_exception && responses.is_object() {
            assert_eq!(SPEC.validation_error(&location, &json_body), None);
        }
    }
    Response::from_parts(head, Body::from(body))
}

#[test]
fn spec_has_unique_ids_descriptions_and_valid_examples() {
    let mut ids = HashSet::new();
    let mut errors = Vec::new();
    for (path, method, operation) in SPEC.operations() {
        let id = operation["operationId"].as_str().unwrap();
        if !ids.insert(id) {
            errors.push(format!("{method} {path}: another operation is called {id} too"));
        }
        for (status, response) in operation["responses"].as_object().unwrap() {
            if response["description"].as_str().is_none_or(str::is_empty) {
                errors.push(format!("{method} {path}: {status} has no description"));
            }
        }
        let location = format!("/paths {path} {method}");
        for (index, parameter) in operation["parameters"].as_array().into_iter().flatten().enumerate() {
            let example = parameter.get("example").or_else(|| parameter["schema"].get("example"));
            errors.extend(
                SPEC.validation_error(&format!("{location} parameters {index}"), example.unwrap_or(&Value::Null)),
            );
        }
        if operation.get("requestBody").is_some() {
            errors.extend(SPEC.validation_error(
                &format!("{location} requestBody content application/json"),
                &example_body(operation),
            ));
        }
    }
    assert!(ids.len() > 100, "{}", errors.join("\n"));
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

/// Returns the example body of a request.
fn example_body(operation: &Value) -> Value {
    let content = &operation["requestBody"]["content"]["application/json"];
    let schema =
        content["schema"]["$ref"].as_str().and_then(|name| SPEC.document.pointer(name.trim_start_matches('#')));
    content.get("example").or_else(|| schema?.get("example")).cloned().unwrap_or_default()
}

/// Fields that are usually needed, but are not marked as required. Either another field can replace them, or their
/// schema is shared with a route that does not need them.
const CONDITIONALLY_REQUIRED: [&str; 6] = [
    "/message/send channel_id",
    "/cluster/logs slot",
    "/channel/blacklist_add uids",
    "/channel/blacklist_remove uids",
    "/channel/whitelist_add uids",
    "/channel/whitelist_remove uids",
];
/// Fields that identify a user, channel or plugin. COMPAT: without them some routes answer 200 and do nothing.
const ID_FIELDS: [&str; 5] = ["uid", "uids", "channel_id", "channel_type", "plugin_no"];

#[tokio::test]
async fn required_fields_match_validation() {
    let (server, _) = admin::server_with_admin("");
    let mut checked = 0;
    let mut errors = Vec::new();
    for (path, method, operation) in SPEC.operations() {
        let request = ExampleRequest::new(&path, &method, operation);
        if request.send_without(&server, "").await != 200 {
            continue;
        }
        checked += 1;
        for (name, is_required) in &request.fields {
            let is_refused = request.send_without(&server, name).await != 200;
            let field = format!("{path} {name}");
            let is_exception =
                if is_refused { CONDITIONALLY_REQUIRED.contains(&&*field) } else { ID_FIELDS.contains(&&**name) };
            if is_refused != *is_required && !is_exception {
                errors.push(format!("{field}: refused when it is missing: {is_refused}"));
            }
        }
    }
    assert!(checked > 60, "{checked}\n{}", errors.join("\n"));
    assert!(errors.is_empty(), "{checked}\n{}", errors.join("\n"));
}

/// [`validate_response`] checks the responses.
#[tokio::test]
async fn responses_to_empty_requests_are_documented() {
    let (server, _) = admin::server_with_admin("");
    for (path, method, operation) in SPEC.operations() {
        for body in [json!([]), json!([""]), json!({}), Value::Null] {
            let request = ExampleRequest { body, query: Vec::new(), ..ExampleRequest::new(&path, &method, operation) };
            request.send_without(&server, "").await;
        }
    }
}

#[test]
fn both_503_bodies_of_health_are_documented() {
    let location = "/paths /health get responses 503 content application/json";
    for body in [json!({"status": "error", "message": "slot not ready"}), json!({"status": 503, "msg": "stopping"})] {
        assert_eq!(SPEC.validation_error(location, &body), None);
    }
}

/// The example request of a route.
struct ExampleRequest {
    method: Method,
    path: String,
    query: Vec<(String, String)>,
    body: Value,
    /// Its fields, each with whether the document marks it as required.
    fields: Vec<(String, bool)>,
}

impl ExampleRequest {
    fn new(path: &str, method: &str, operation: &Value) -> Self {
        let mut path = path.to_owned();
        let mut query = Vec::new();
        let body = example_body(operation);
        let mut fields = Vec::new();
        for parameter in operation["parameters"].as_array().into_iter().flatten() {
            let name = parameter["name"].as_str().unwrap();
            let example = &parameter["example"];
            let text = example.as_str().map_or_else(|| example.to_string(), str::to_owned);
            if parameter["in"] == "path" {
                path = path.replace(&format!("{{{name}}}"), &text);
            } else {
                query.push((name.to_owned(), text));
                fields.push((name.to_owned(), parameter["required"] == true));
            }
        }
        let schema = &operation["requestBody"]["content"]["application/json"]["schema"]["$ref"];
        let schema = schema
            .as_str()
            .and_then(|name| SPEC.document.pointer(name.trim_start_matches('#')))
            .unwrap_or(&Value::Null);
        let is_required = |name: &String| schema["required"].as_array().unwrap().contains(&json!(name));
        fields.extend(body.as_object().into_iter().flatten().map(|(name, _)| (name.clone(), is_required(name))));
        Self { method: method.to_uppercase().parse().unwrap(), path, query, body, fields }
    }

    /// Sends the request without one field. Returns the status of the answer.
    async fn send_without(&self, server: &TestServer, omitted: &str) -> u16 {
        let query =
            self.query.iter().filter(|(name, _)| name != omitted).map(|(name, value)| format!("{name}={value}"));
        let path = format!("{}?{}", self.path, query.collect::<Vec<_>>().join("&"));
        let mut body = self.body.clone();
        if let Some(fields) = body.as_object_mut() {
            fields.remove(omitted);
        }
        server.request(self.method.clone(), path.trim_end_matches('?'), &body.to_string()).await.0
    }
}
