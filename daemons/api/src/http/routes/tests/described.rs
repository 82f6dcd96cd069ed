//! Checks the OpenAPI document, and the answers of all these tests against it.

use std::collections::HashSet;
use std::sync::LazyLock;

use axum::extract::MatchedPath;
use axum::middleware::Next;
use boon::{Compiler, SchemaIndex, Schemas};
use serde_json::{Value, json};

use super::*;

/// Paths for browsers, for Prometheus, or of a plugin. They are not in the document.
const FOR_OTHERS: [&str; 5] = ["/", "/docs", "/web", "/metrics", "/plugins/{no}"];

static DESCRIPTION: LazyLock<Description> = LazyLock::new(|| Description::new(docs::complete(&super::super::described().into_openapi())));

/// The OpenAPI document, with a compiled schema for each place that has one.
struct Description {
    document: Value,
    schemas: Schemas,
    /// Schemas by their path in the document.
    places: HashMap<String, SchemaIndex>,
}

impl Description {
    fn new(document: Value) -> Self {
        let mut schemas = Schemas::new();
        let mut compiler = Compiler::new();
        let mut places = HashMap::new();
        let mut found = Vec::new();
        find(&document["paths"], "/paths", &mut found);
        // A member of an answer that is not in the document is an error too.
        let mut closed = json!({"components": document["components"]});
        let mut parts = HashSet::new();
        parts_of_others(&closed, &mut parts);
        for (name, schema) in closed["components"]["schemas"].as_object_mut().unwrap() {
            if !parts.contains(name) {
                schema["unevaluatedProperties"] = false.into();
            }
        }
        closed["$defs"] = found.iter().enumerate().map(|(at, (_, schema))| (at.to_string(), (*schema).clone())).collect();
        compiler.add_resource("http://wk/description.json", closed).unwrap();
        for (at, (place, _)) in found.into_iter().enumerate() {
            let schema = compiler.compile(&format!("http://wk/description.json#/$defs/{at}"), &mut schemas).unwrap();
            places.insert(place, schema);
        }
        Self { document, schemas, places }
    }

    /// Returns what is wrong with a value for the schema at this place. `None`: it is valid.
    fn fault(&self, place: &str, value: &Value) -> Option<String> {
        let Some(schema) = self.places.get(place) else { return Some(format!("{place} has no schema, but a value: {value}")) };
        self.schemas.validate(value, *schema).err().map(|err| format!("{place}: {err:#}\n{value}"))
    }

    fn operations(&self) -> impl Iterator<Item = (String, String, &Value)> {
        let paths = self.document["paths"].as_object().unwrap().iter();
        paths.flat_map(|(path, item)| {
            item.as_object().unwrap().iter().map(move |(method, operation)| (path.clone(), method.clone(), operation))
        })
    }
}

/// Finds every value with the name `schema`, with its place.
fn find<'a>(value: &'a Value, place: &str, found: &mut Vec<(String, &'a Value)>) {
    match value {
        Value::Object(members) => {
            for (name, inner) in members {
                if name == "schema" {
                    found.push((place.to_owned(), inner));
                } else {
                    find(inner, &format!("{place} {name}"), found);
                }
            }
        }
        Value::Array(items) => items.iter().enumerate().for_each(|(at, item)| find(item, &format!("{place} {at}"), found)),
        _ => {}
    }
}

/// Finds the schemas that are part of another one, which has further members.
fn parts_of_others(value: &Value, parts: &mut HashSet<String>) {
    match value {
        Value::Object(members) => {
            let all_of = members.get("allOf").and_then(Value::as_array).into_iter().flatten();
            parts.extend(all_of.filter_map(|part| part["$ref"].as_str()?.rsplit('/').next()).map(str::to_owned));
            members.values().for_each(|inner| parts_of_others(inner, parts));
        }
        Value::Array(items) => items.iter().for_each(|item| parts_of_others(item, parts)),
        _ => {}
    }
}

/// Checks every answer of a documented route.
pub(super) async fn check(request: Request, next: Next) -> Response {
    let method = request.method().as_str().to_ascii_lowercase();
    let path = request.extensions().get::<MatchedPath>().map(|path| path.as_str().to_owned());
    let (head, body) = next.run(request).await.into_parts();
    let body = axum::body::to_bytes(body, 16 << 20).await.unwrap();
    let is_for_others = |path: &str| FOR_OTHERS.iter().any(|other| path == *other || path.starts_with(&format!("{other}/")));
    if let Some(path) = path.filter(|path| !is_for_others(path))
        && let Ok(answer) = serde_json::from_slice::<Value>(&body)
    {
        let item = &DESCRIPTION.document["paths"][&path];
        assert!(item.is_object(), "{path} is not in the description");
        let responses = &item[&method]["responses"];
        let status = if responses.get(head.status.as_str()).is_some() { head.status.as_str() } else { "default" };
        // COMPAT: two answers are not in the document: the answer to an empty `/user/onlinestatus`, and the 401 of the manager port.
        let is_odd = path == "/user/onlinestatus" && answer == json!({"status": 200}) || answer.get("error").is_some();
        let place = format!("/paths {path} {method} responses {status} content application/json");
        // A request with a wrong method has no documented answers.
        if !is_odd && responses.is_object() {
            assert_eq!(DESCRIPTION.fault(&place, &answer), None);
        }
    }
    Response::from_parts(head, Body::from(body))
}

#[test]
fn generators_can_read_the_description() {
    let (mut ids, mut wrong) = (HashSet::new(), Vec::new());
    for (path, method, operation) in DESCRIPTION.operations() {
        let id = operation["operationId"].as_str().unwrap();
        if !ids.insert(id) {
            wrong.push(format!("{method} {path}: another operation is called {id} too"));
        }
        for (status, response) in operation["responses"].as_object().unwrap() {
            if response["description"].as_str().is_none_or(str::is_empty) {
                wrong.push(format!("{method} {path}: {status} has no description"));
            }
        }
        let place = format!("/paths {path} {method}");
        for (at, parameter) in operation["parameters"].as_array().into_iter().flatten().enumerate() {
            let example = parameter.get("example").or_else(|| parameter["schema"].get("example"));
            wrong.extend(DESCRIPTION.fault(&format!("{place} parameters {at}"), example.unwrap_or(&Value::Null)));
        }
        if operation.get("requestBody").is_some() {
            wrong.extend(DESCRIPTION.fault(&format!("{place} requestBody content application/json"), &example(operation)));
        }
    }
    assert!(ids.len() > 100 && wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Returns the example body of a request.
fn example(operation: &Value) -> Value {
    let content = &operation["requestBody"]["content"]["application/json"];
    let schema = content["schema"]["$ref"].as_str().and_then(|name| DESCRIPTION.document.pointer(name.trim_start_matches('#')));
    content.get("example").or_else(|| schema?.get("example")).cloned().unwrap_or_default()
}

/// Fields that are usually needed, but are not marked as required. Either another field can replace them, or their schema is shared with a route that
/// does not need them.
const REQUIRED_MOSTLY: [&str; 6] = [
    "/message/send channel_id",
    "/cluster/logs slot",
    "/channel/blacklist_add uids",
    "/channel/blacklist_remove uids",
    "/channel/whitelist_add uids",
    "/channel/whitelist_remove uids",
];
/// Fields that identify a user, channel or plugin. COMPAT: without them some routes answer 200 and do nothing.
const NAMES: [&str; 5] = ["uid", "uids", "channel_id", "channel_type", "plugin_no"];

#[tokio::test]
async fn only_what_must_be_there_is_required() {
    let (server, _) = monitor::watched("");
    let (mut asked, mut wrong) = (0, Vec::new());
    for (path, method, operation) in DESCRIPTION.operations() {
        let whole = Asked::new(&path, &method, operation);
        if whole.send(&server, "").await != 200 {
            continue;
        }
        asked += 1;
        for (name, is_required) in &whole.fields {
            let (is_refused, field) = (whole.send(&server, name).await != 200, format!("{path} {name}"));
            let is_known = if is_refused { REQUIRED_MOSTLY.contains(&&*field) } else { NAMES.contains(&&**name) };
            if is_refused != *is_required && !is_known {
                wrong.push(format!("{field}: refused when it is missing: {is_refused}"));
            }
        }
    }
    assert!(asked > 60 && wrong.is_empty(), "{asked}\n{}", wrong.join("\n"));
}

/// The example request of a route.
struct Asked {
    method: Method,
    path: String,
    query: Vec<(String, String)>,
    body: Value,
    /// Its fields, each with whether the document marks it as required.
    fields: Vec<(String, bool)>,
}

impl Asked {
    fn new(path: &str, method: &str, operation: &Value) -> Self {
        let mut path = path.to_owned();
        let mut query = Vec::new();
        let body = example(operation);
        let mut fields = Vec::new();
        for parameter in operation["parameters"].as_array().into_iter().flatten() {
            let (name, example) = (parameter["name"].as_str().unwrap(), &parameter["example"]);
            let text = example.as_str().map_or_else(|| example.to_string(), str::to_owned);
            if parameter["in"] == "path" {
                path = path.replace(&format!("{{{name}}}"), &text);
            } else {
                query.push((name.to_owned(), text));
                fields.push((name.to_owned(), parameter["required"] == true));
            }
        }
        let schema = &operation["requestBody"]["content"]["application/json"]["schema"]["$ref"];
        let schema = schema.as_str().and_then(|name| DESCRIPTION.document.pointer(name.trim_start_matches('#'))).unwrap_or(&Value::Null);
        let is_required = |name: &String| schema["required"].as_array().unwrap().contains(&json!(name));
        fields.extend(body.as_object().into_iter().flatten().map(|(name, _)| (name.clone(), is_required(name))));
        Self { method: method.to_uppercase().parse().unwrap(), path, query, body, fields }
    }

    /// Sends the request without one field. Returns the status of the answer.
    async fn send(&self, server: &Server, missing: &str) -> u16 {
        let query = self.query.iter().filter(|(name, _)| name != missing).map(|(name, value)| format!("{name}={value}"));
        let path = format!("{}?{}", self.path, query.collect::<Vec<_>>().join("&"));
        let mut body = self.body.clone();
        if let Some(fields) = body.as_object_mut() {
            fields.remove(missing);
        }
        server.ask(self.method.clone(), path.trim_end_matches('?'), &body.to_string()).await.0
    }
}
