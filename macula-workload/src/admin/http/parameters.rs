//! Parameters of the HTTP routes, which follow from the fields of their requests.
//!
//! A field is in the path if the route names it. The others are in the query for `GET` and `DELETE`, and else in the body.

use http::Method;
use schemars::SchemaGenerator;
use serde_json::{Map, Value, json};

use crate::admin::failure::RequestFailure;
use crate::admin::operation::OperationEntry;
use crate::admin::stream::LAST_EVENT_ID;

/// Part of an HTTP request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ParameterLocation {
    Path,
    Query,
    Body,
}

/// Field of a request.
#[derive(Debug)]
pub(super) struct RouteParameter {
    pub(super) name: String,
    pub(super) location: ParameterLocation,
    pub(super) is_required: bool,
    pub(super) schema: Value,
}

/// Operation that HTTP offers.
pub(super) struct ApiRoute {
    pub(super) entry: &'static OperationEntry,
    pub(super) method: &'static Method,
    pub(super) path: &'static str,
    pub(super) description: String,
    pub(super) parameters: Vec<RouteParameter>,
}

impl ApiRoute {
    /// Returns the route of an operation, if it has one. The generator gets the types that its fields refer to.
    pub(super) fn of(
        entry: &'static OperationEntry,
        generator: &mut SchemaGenerator,
    ) -> Option<Self> {
        let (method, path) = entry.route.as_ref()?;
        let schema = (entry.request_schema)(generator);
        let required = schema.get("required").and_then(Value::as_array);
        let mut fields =
            schema.get("properties").and_then(Value::as_object).cloned().unwrap_or_default();
        if entry.event_schema.is_some() {
            let description = "Id of the last event of an earlier connection. The header `Last-Event-ID` overrides it.";
            fields.insert(
                LAST_EVENT_ID.to_owned(),
                json!({ "type": "string", "description": description }),
            );
        }
        let parameters = fields.into_iter().map(|(name, schema)| {
            let location = if path.replace("{*", "{").contains(&format!("{{{name}}}")) {
                ParameterLocation::Path
            } else if matches!(*method, Method::GET | Method::DELETE) {
                ParameterLocation::Query
            } else {
                ParameterLocation::Body
            };
            let is_required =
                required.is_some_and(|required| required.iter().any(|field| *field == name));
            RouteParameter { name, location, is_required, schema }
        });
        let description =
            schema.get("description").and_then(Value::as_str).unwrap_or_default().to_owned();
        Some(Self { entry, method, path, description, parameters: parameters.collect() })
    }

    /// Collects the fields of a request.
    pub(super) fn fields(
        &self,
        path: &[(&str, &str)],
        query: &[(String, String)],
        mut body: Map<String, Value>,
    ) -> Result<Map<String, Value>, RequestFailure> {
        let invalid = |reason: String| Err(RequestFailure::invalid(reason));
        let mut fields = Map::new();
        for parameter in &self.parameters {
            let name = &parameter.name;
            let value = match parameter.location {
                ParameterLocation::Path => {
                    path.iter().find(|(of, _)| of == name).map(|(_, text)| parameter.parse(text))
                }
                ParameterLocation::Query => {
                    let mut values = query.iter().filter(|(of, _)| of == name);
                    let value = values.next().map(|(_, text)| parameter.parse(text));
                    if values.next().is_some() {
                        return invalid(format!("{name} is given more than once"));
                    }
                    value
                }
                ParameterLocation::Body => body.remove(name).map(Ok),
            };
            match value {
                Some(value) => drop(fields.insert(name.clone(), value?)),
                None if parameter.is_required => {
                    return invalid(format!("{name} is missing: {}", parameter.description()));
                }
                None => {}
            }
        }
        let is_in_query = |name: &String| {
            self.parameters
                .iter()
                .any(|of| of.location == ParameterLocation::Query && of.name == *name)
        };
        let unknown = query.iter().map(|(name, _)| name).find(|name| !is_in_query(name));
        match unknown.or_else(|| body.keys().next()) {
            None => Ok(fields),
            Some(name) if self.parameters.iter().any(|of| of.name == *name) => {
                let location = if unknown.is_some() { "query" } else { "body" };
                invalid(format!(
                    "parameter {name:?} does not belong in the {location}: /api/v1/openapi.json shows its place"
                ))
            }
            Some(name) => {
                let names: Vec<_> =
                    self.parameters.iter().map(|parameter| parameter.name.as_str()).collect();
                invalid(format!(
                    "unknown parameter {name:?}; this request has: {}",
                    names.join(", ")
                ))
            }
        }
    }
}

impl RouteParameter {
    pub(super) fn description(&self) -> &str {
        self.schema.get("description").and_then(Value::as_str).unwrap_or_default()
    }

    /// Returns the type in JSON. An optional field has `null` as its second one.
    pub(super) fn json_type(&self) -> Option<&str> {
        let types = self.schema.get("type")?;
        types.get(0).unwrap_or(types).as_str()
    }

    /// Converts the text in a path or a query.
    fn parse(&self, text: &str) -> Result<Value, RequestFailure> {
        let invalid = |expected: &str| {
            RequestFailure::invalid(format!("{}: {text:?} is not {expected}", self.name))
        };
        Ok(match self.json_type() {
            Some("integer") => {
                text.parse::<u64>().map_err(|_error| invalid("a whole number"))?.into()
            }
            Some("boolean") => {
                text.parse::<bool>().map_err(|_error| invalid("`true` or `false`"))?.into()
            }
            _ => text.into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use schemars::SchemaGenerator;
    use serde_json::Map;

    use super::{ApiRoute, ParameterLocation};
    use crate::admin::operation::OperationEntry;
    use crate::admin::table::OPERATIONS;

    #[test]
    fn each_name_in_a_path_is_a_required_field_and_queries_have_simple_types() {
        for route in OPERATIONS
            .iter()
            .filter_map(|entry| ApiRoute::of(entry, &mut SchemaGenerator::default()))
        {
            let at = |location| route.parameters.iter().filter(move |of| of.location == location);
            let in_path = at(ParameterLocation::Path).filter(|of| of.is_required).count();
            assert_eq!(in_path, route.path.matches('{').count(), "{}", route.path);
            for parameter in at(ParameterLocation::Query) {
                assert!(
                    matches!(parameter.json_type(), Some("string" | "integer" | "boolean")),
                    "{parameter:?}"
                );
            }
        }
    }

    #[test]
    fn wrong_parameters_are_named() {
        let route = ApiRoute::of(
            OperationEntry::find("kv_range").unwrap(),
            &mut SchemaGenerator::default(),
        )
        .unwrap();
        let errors = [("max", "many"), ("keys_only", "1"), ("prefx", "a")].map(|(name, value)| {
            route
                .fields(&[], &[(name.to_owned(), value.to_owned())], Map::new())
                .unwrap_err()
                .message
        });
        insta::assert_snapshot!(errors.join("\n"));
    }
}
