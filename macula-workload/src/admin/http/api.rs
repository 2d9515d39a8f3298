//! The routes below `/api/v1`, as a table: the router, the checks of parameters and the OpenAPI document
//! follow from it.

mod parts;
mod table;

use serde_json::{Map, Value, json};

use super::super::request::AdminRequest;

pub(super) use table::ROUTES;

/// Parameter of all streams, for clients that cannot send the header `Last-Event-ID`.
pub(super) const LAST_EVENT_ID: &str = "last_event_id";

/// The method of a route. `Get` reads; all others change something.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Method {
    Get,
    Post,
    Put,
    Delete,
}

impl Method {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Get => "GET",
            Self::Post => "POST",
            Self::Put => "PUT",
            Self::Delete => "DELETE",
        }
    }
}

/// The part of a request that has a parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ParameterLocation {
    Path,
    Query,
    Body,
}

/// The type of a parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Type {
    Text,
    Integer,
    Boolean,
    /// Any JSON.
    Any,
}

/// Value of a parameter that a request does not have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ParameterDefault {
    /// The request is wrong.
    Refused,
    /// The parameter is left out.
    Omitted,
    /// The parameter has this value, as JSON.
    Is(&'static str),
}

/// A parameter of a route, with the name of the request's field.
#[derive(Debug, Clone, Copy)]
pub(super) struct Parameter {
    pub(super) name: &'static str,
    pub(super) place: ParameterLocation,
    pub(super) kind: Type,
    pub(super) missing: ParameterDefault,
    pub(super) help: &'static str,
}

/// A route, and the request that it makes.
#[derive(Debug, Clone, Copy)]
pub(super) struct AdminRoute {
    pub(super) method: Method,
    pub(super) path: &'static str,
    /// The `command` of the [`AdminRequest`].
    pub(super) command: &'static str,
    pub(super) summary: &'static str,
    pub(super) parameters: &'static [Parameter],
    /// True if the answer is a stream of events.
    pub(super) is_stream: bool,
}

use ParameterDefault::{Is, Omitted, Refused};
use ParameterLocation::{Body, Path, Query};
use Type::{Any, Boolean, Integer, Text};

impl AdminRoute {
    /// Builds the request from the parameters of the path, the query and the body.
    ///
    /// # Errors
    ///
    /// The error message for the client.
    pub(super) fn request(
        &self,
        path: &[(String, String)],
        query: &[(String, String)],
        mut body: Map<String, Value>,
    ) -> Result<AdminRequest, String> {
        let mut fields = Map::new();
        fields.insert("command".to_owned(), self.command.into());
        for parameter in self.parameters {
            let texts = if parameter.place == Path { path } else { query };
            let found = match parameter.place {
                Body => body.remove(parameter.name),
                Path | Query => {
                    let text = texts.iter().find(|(name, _)| name == parameter.name);
                    text.map(|(_, text)| parameter.read(text)).transpose()?
                }
            };
            let value = match (found, parameter.missing) {
                (Some(value), _) => value,
                (None, Omitted) => continue,
                (None, Is(json)) => {
                    serde_json::from_str(json).map_err(|error| error.to_string())?
                }
                (None, Refused) => {
                    return Err(format!("{} is missing: {}", parameter.name, parameter.help));
                }
            };
            fields.insert(parameter.name.to_owned(), value);
        }
        let is_known =
            |name: &str| self.parameters.iter().any(|of| of.place == Query && of.name == name);
        let unknown = query.iter().map(|(name, _)| name).find(|name| !is_known(name));
        if let Some(name) = unknown.or_else(|| body.keys().next()) {
            let names: Vec<&str> = self.parameters.iter().map(|parameter| parameter.name).collect();
            return Err(format!(
                "unknown parameter {name:?}; this request has: {}",
                names.join(", ")
            ));
        }
        let request = if self.is_stream {
            let last_id = fields.remove(LAST_EVENT_ID);
            json!({ "command": "follow", "request": fields, LAST_EVENT_ID: last_id })
        } else if self.method == Method::Post {
            match fields.remove("force") {
                Some(Value::Bool(true)) => json!({ "command": "forced", "request": fields }),
                Some(Value::Bool(false)) | None => Value::Object(fields),
                Some(other) => return Err(format!("force: {other} is not `true` or `false`")),
            }
        } else {
            Value::Object(fields)
        };
        AdminRequest::parse(request.to_string().as_bytes()).map_err(|error| {
            // The client has not written this text, so positions in it are of no use.
            let position = format!(" at line {} column {}", error.line(), error.column());
            error.to_string().trim_end_matches(&position).to_owned()
        })
    }
}

impl Parameter {
    fn read(&self, text: &str) -> Result<Value, String> {
        let wrong = |wanted: &str| format!("{}: {text:?} is not {wanted}", self.name);
        Ok(match self.kind {
            Text => text.into(),
            Integer => text.parse::<u64>().map_err(|_error| wrong("a whole number"))?.into(),
            Boolean => text.parse::<bool>().map_err(|_error| wrong("`true` or `false`"))?.into(),
            Any => serde_json::from_str(text).map_err(|_error| wrong("JSON"))?,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Map, Value, json};

    use super::{AdminRequest, AdminRoute, ParameterDefault, ParameterLocation, ROUTES, Type};

    /// An example of a parameter that is needed.
    fn example(route: &AdminRoute, name: &str, kind: Type) -> Value {
        match (kind, name, route.command) {
            (_, "txn", _) => json!({ "conditions": [], "then": [], "otherwise": [] }),
            (_, "deed", _) => json!({ "do": "remove" }),
            (Type::Integer, ..) => json!(1),
            (Type::Boolean, ..) => json!(true),
            _ => json!("example"),
        }
    }

    fn with_all(route: &AdminRoute, wants_optional: bool) -> AdminRequest {
        let (mut path, mut query, mut body) = (Vec::new(), Vec::new(), Map::new());
        for parameter in route.parameters {
            if parameter.missing != ParameterDefault::Refused && !wants_optional {
                continue;
            }
            let value = example(route, parameter.name, parameter.kind);
            let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            match parameter.place {
                ParameterLocation::Path => path.push((parameter.name.to_owned(), text)),
                ParameterLocation::Query => query.push((parameter.name.to_owned(), text)),
                ParameterLocation::Body => drop(body.insert(parameter.name.to_owned(), value)),
            }
        }
        let request = route.request(&path, &query, body);
        request.unwrap_or_else(|error| panic!("{} {}: {error}", route.command, route.path))
    }

    #[test]
    fn every_route_builds_its_request() {
        for route in ROUTES {
            for request in [with_all(route, false), with_all(route, true)] {
                assert_eq!(request.is_followed(), route.is_stream, "{}", route.path);
                let json = serde_json::to_value(&request).unwrap();
                let json = json.get("request").unwrap_or(&json);
                assert_eq!(json["command"], route.command);
                assert!(request.action().is_none_or(|action| action == route.command));
            }
            for parameter in
                route.parameters.iter().filter(|of| of.place == ParameterLocation::Path)
            {
                let name = parameter.name;
                let is_there = [format!("{{{name}}}"), format!("{{*{name}}}")];
                assert!(
                    is_there.iter().any(|part| route.path.contains(part)),
                    "{}: {name}",
                    route.path
                );
            }
        }
    }

    #[test]
    fn wrong_parameters_are_named() {
        let route = ROUTES.iter().find(|route| route.command == "kv_range").unwrap();
        let query = |name: &str, value: &str| vec![(name.to_owned(), value.to_owned())];
        let error = |query: Vec<_>| route.request(&[], &query, Map::new()).unwrap_err();
        insta::assert_snapshot!(
            [
                error(query("max", "many")),
                error(query("keys_only", "1")),
                error(query("prefx", "a")),
            ]
            .join("\n")
        );
    }
}
