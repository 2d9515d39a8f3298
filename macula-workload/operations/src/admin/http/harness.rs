//! Body of the fuzz target `admin`: the parsers of requests, and the JSON forms of the values of programs.

#![expect(clippy::unwrap_used, reason = "a violated property is a panic")]

use std::sync::LazyLock;

use macula_core::{json_scan, wire};
use schemars::generate::SchemaSettings;
use serde_json::Value;

use super::parameters::{ApiRoute, ParameterLocation, QueryPairs};
use crate::admin::json_value::{AnyValue, ExactValue};
use crate::admin::table::OPERATIONS;

/// Length of JSON that one byte of a value may become.
const JSON_LEN_FACTOR: usize = 32;

static ROUTES: LazyLock<Vec<ApiRoute>> = LazyLock::new(|| {
    let settings = SchemaSettings::default().with(|settings| settings.inline_subschemas = true);
    let mut schemas = settings.into_generator();
    OPERATIONS.iter().filter_map(|entry| ApiRoute::of(entry, &mut schemas)).collect()
});

/// Reads the input as a line of the admin socket, as an HTTP request, and as a stored value.
///
/// # Panics
///
/// If a parser panics, or the JSON of a value is too long, unreadable, or stands for another value.
pub fn fuzz(data: &[u8]) {
    drop(crate::admin::actor::parse(data));
    parse_http_request(&String::from_utf8_lossy(data));

    if let Ok(AnyValue(shown)) = wire::decode(data) {
        print_and_parse(&shown, data.len());
    }
    if let Ok(ExactValue(exported)) = wire::decode(data) {
        let imported = print_and_parse(&exported, data.len());
        let stored = wire::encode(&ExactValue(imported)).unwrap();
        assert_eq!(wire::decode(&stored), Ok(ExactValue(exported)));
    }
}

/// Parses a request whose lines are the command, the text of each part of the path, the query and the body.
fn parse_http_request(request: &str) {
    let lines: Vec<&str> = request.splitn(4, '\n').collect();
    let &[command, part, query, body] = lines.as_slice() else { return };
    let Some(route) = ROUTES.iter().find(|route| route.entry.command == command) else { return };
    let Ok(query) = QueryPairs::parse(query) else { return };

    let in_path = route.parameters.iter().filter(|field| field.location == ParameterLocation::Path);
    let path: Vec<_> = in_path.map(|field| (field.name.as_str(), part)).collect();
    if let Ok(fields) = route.fields(&path, query, body.as_bytes()) {
        drop((route.entry.parse)(fields.into()));
    }
}

fn print_and_parse(value: &Value, stored_len: usize) -> Value {
    let text = value.to_string();
    assert!(text.len() <= JSON_LEN_FACTOR * stored_len, "{stored_len} bytes became {}", text.len());
    json_scan::parse(text.as_bytes()).unwrap()
}
