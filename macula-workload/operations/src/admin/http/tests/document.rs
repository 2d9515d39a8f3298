//! Agreement of the OpenAPI document with the node. `.ci/schemathesis` checks the same with many more requests.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use proptest::strategy::{Strategy as _, ValueTree as _};
use proptest::test_runner::TestRunner;
use serde_json::{Map, Value, json};

use super::*;

/// Time after which a request counts as accepted. The node checks the form before it waits for anything.
const ACCEPTED_AFTER: Duration = Duration::from_millis(10);

/// Operation in the document.
struct Described {
    /// Method and path.
    line: String,
    /// Schema of an object with all parameters, and with the fields of the body.
    schema: Value,
    in_query: Vec<String>,
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

impl Described {
    fn all(document: &Value) -> Vec<Self> {
        let mut all = Vec::new();
        for (path, methods) in entries(&document["paths"]) {
            for (method, operation) in entries(methods) {
                let body = operation.pointer("/requestBody/content/application~1json/schema");
                let mut schema =
                    body.cloned().unwrap_or_else(|| json!({ "type": "object", "required": [] }));
                let mut in_query = Vec::new();
                for parameter in items(&operation["parameters"]) {
                    let name = parameter["name"].as_str().unwrap();
                    schema["properties"][name] = parameter["schema"].clone();
                    let required = (parameter["required"] == true).then(|| json!(name));
                    schema["required"].as_array_mut().unwrap().extend(required);
                    in_query.extend((parameter["in"] == "query").then(|| name.to_owned()));
                }
                all.push(Self {
                    line: format!("{} {path}", method.to_uppercase()),
                    schema,
                    in_query,
                });
            }
        }
        // A drained node refuses other work.
        all.sort_by_key(|operation| operation.line == "POST /api/v1/drain");
        all
    }

    /// Returns the error of a request that is refused for its form.
    async fn refusal(&self, routes: &Routes, fields: &Value) -> Option<String> {
        let (mut line, mut body) = (format!("{}?", self.line), Map::new());
        for (name, value) in entries(fields) {
            let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            let text = utf8_percent_encode(&text, NON_ALPHANUMERIC);
            if self.in_query.contains(name) {
                line += &format!("{name}={text}&");
            } else if line.contains(&format!("{{{name}}}")) {
                line = line.replace(&format!("{{{name}}}"), &text.to_string());
            } else {
                body.insert(name.clone(), value.clone());
            }
        }
        let response = routes.send(&line, Value::from(body).to_string());
        let (status, text) = timeout(ACCEPTED_AFTER, response).await.ok()?;
        let is_state = include_str!("state_refusals.txt").lines().any(|part| text.contains(part));
        (status / 100 == 4 && !is_state)
            .then(|| text.split_once("\"error\":").unwrap().1.to_owned())
    }
}

/// Source of values that the document allows. The source prefers their limits.
struct Examples {
    document: Value,
    runner: TestRunner,
}

impl Examples {
    fn new() -> Self {
        Self { document: openapi::document(&[]), runner: TestRunner::deterministic() }
    }

    /// Returns some values of a schema, the simplest first.
    fn of(&mut self, schema: &Value) -> Vec<Value> {
        if let Some(path) = schema["$ref"].as_str() {
            return self.of(&self.document.pointer(path.trim_start_matches('#')).unwrap().clone());
        }
        let mut listed: Vec<_> =
            items(&schema["enum"]).chain(schema.get("const")).cloned().collect();
        listed.extend(items(&schema["oneOf"]).flat_map(|variant| self.of(variant)));
        match validation::json_type(schema) {
            _ if !listed.is_empty() => listed,
            Some("boolean") => vec![false.into(), true.into()],
            Some("integer") => vec![schema["maximum"].clone(), schema["minimum"].clone()],
            Some("string") => self.texts(schema),
            Some("array") => {
                let some = self.of(&schema["items"]);
                let most = schema["maxItems"].as_u64().unwrap_or(1_000);
                let longest = (0..most).map(|_| some[0].clone()).collect();
                [json!([]), longest].into_iter().chain(some.iter().map(|it| json!([it]))).collect()
            }
            Some("object") => self.objects(schema),
            _ => vec![true.into(), json!({ "a": [null, 0.5, u64::MAX, i64::MIN] })],
        }
    }

    fn texts(&mut self, schema: &Value) -> Vec<Value> {
        let len = |keyword: &str, default| {
            usize::try_from(schema[keyword].as_u64().unwrap_or(default)).unwrap()
        };
        let (min, max) = (len("minLength", 0), len("maxLength", 5_000));
        let Some(pattern) = schema["pattern"].as_str() else {
            return vec!["a".repeat(min).into(), "é *\n".into(), "a".repeat(max).into()];
        };
        let strategy = proptest::string::string_regex(pattern.trim_matches(['^', '$'])).unwrap();
        let texts = (0..100).map(|_| strategy.new_tree(&mut self.runner).unwrap().current());
        let texts = texts.filter(|text| (min..=max).contains(&text.chars().count())).take(3);
        let limits = [min.max(usize::from(pattern.starts_with("^([ -~]+"))), max]
            .map(|len| "a".repeat(len))
            .into_iter();
        texts.chain(limits.filter(|_| pattern.starts_with("^([ -~]"))).map(Value::from).collect()
    }

    /// Returns the object with the required fields, and one more for each value of each field.
    fn objects(&mut self, schema: &Value) -> Vec<Value> {
        let fields: Vec<_> =
            entries(&schema["properties"]).map(|(name, it)| (name, self.of(it))).collect();
        let required =
            fields.iter().filter(|(name, _)| items(&schema["required"]).any(|it| it == *name));
        let mut all: Vec<Value> =
            vec![required.map(|(name, values)| (*name, values[0].clone())).collect()];
        for (name, values) in fields {
            // Only `.ci/schemathesis` solves the rules between fields.
            if schema["dependentSchemas"][name].get("anyOf").is_none() {
                for value in values {
                    let mut object = all[0].clone();
                    object[name] = value;
                    all.extend((object != all[0]).then_some(object));
                }
            }
        }
        all
    }
}

#[test]
fn node_accepts_the_form_of_requests_that_the_document_allows() {
    in_own_process(&[], async || {
        let (node, mut examples) = (Node::start().await.unwrap(), Examples::new());
        let (routes, mut refused) = (Routes::of(&node), Vec::new());
        for operation in Described::all(&examples.document) {
            for fields in examples.of(&operation.schema) {
                if let Some(error) = operation.refusal(&routes, &fields).await {
                    refused.push(format!(
                        "{} {:.80}: {error:.160}",
                        operation.line,
                        fields.to_string()
                    ));
                }
            }
        }
        assert!(refused.is_empty(), "{}", refused.join("\n"));
    });
}

#[tokio::test]
async fn error_names_the_invalid_field() {
    let (node, mut examples) = (Node::start().await.unwrap(), Examples::new());
    let (routes, mut unnamed) = (Routes::of(&node), Vec::new());
    for operation in Described::all(&examples.document) {
        let valid = examples.of(&operation.schema).remove(0);
        for (name, _) in entries(&operation.schema["properties"]) {
            for value in
                [json!("\n"), json!("a".repeat(5_000)), json!(u64::MAX), json!({ "$bytes": 1 })]
            {
                let mut fields = valid.clone();
                fields[name] = value;
                let error = operation.refusal(&routes, &fields).await;
                let is_named = |error: &str| {
                    error.split(|c: char| !c.is_alphabetic() && c != '_').any(|it| it == name)
                };
                let error = error.filter(|error| !is_named(error));
                unnamed
                    .extend(error.map(|error| format!("{} {name}: {error:.160}", operation.line)));
            }
        }
    }
    assert!(unnamed.is_empty(), "{}", unnamed.join("\n"));
}

#[test]
fn document_says_what_each_missing_field_means() {
    for Described { line, schema, .. } in Described::all(&openapi::document(&[])) {
        for (name, field) in entries(&schema["properties"]) {
            let has_default = !field["default"].is_null()
                || field["description"].to_string().contains("by default");
            assert!(
                has_default || items(&schema["required"]).any(|it| it == name),
                "{line} {name}"
            );
        }
    }
}

#[test]
fn document_has_only_formats_that_generators_know() {
    for rest in openapi::document(&[]).to_string().split(r#""format":""#).skip(1) {
        assert!(rest.starts_with("int64") || rest.starts_with("double"), "{rest:.20}");
    }
}

/// Generators call the type of a body `OperationRequest`, and replace a schema that has this name.
#[test]
fn no_schema_has_the_name_of_a_generated_type() {
    for (name, _) in entries(&openapi::document(&[])["components"]["schemas"]) {
        assert!(!name.ends_with("Request"), "{name}");
    }
}
