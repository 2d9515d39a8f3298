//! Text output of the commands, in one style: the verdict first, then details, then tables.
//!
//! ```text
//! 2 of 3 voters respond, leader one
//!   term      7
//!   revision  120
//!
//! NAME  NODE      RESPONDS
//! one   k5x7...   true
//! ```

use std::time::Duration;

use macula_core::escape;
use serde_json::Value;

/// Maximum width of a column in characters. Longer cells overflow.
const COLUMN_WIDTH_MAX: usize = 80;

/// Fields of responses that people know by another word.
const TITLES: [(&str, &str); 15] = [
    ("answers", "responds"),
    ("asked_to_resign", "resigning"),
    ("at_s", "time"),
    ("group", "cluster"),
    ("in_touch", "in_contact"),
    ("leads", "leader"),
    ("life", "incarnation"),
    ("name", "object"),
    ("node_name", "name"),
    ("other_groups", "other_clusters"),
    ("path_reason", "not_direct"),
    ("relayed_circuits", "relayed_connections"),
    ("up_s", "uptime"),
    ("via", "relay"),
    ("why", "reason"),
];

/// Ends of field names that tell the unit, which the text has in the value.
const UNITS: [&str; 5] = ["_ago_ms", "_ago_s", "_at_s", "_ms", "_s"];

/// Returns the title of a field: its name in JSON, unless people know it by another word.
fn title(field: &str) -> &str {
    match TITLES.iter().find(|(name, _)| *name == field) {
        Some((_, title)) => title,
        None => UNITS.iter().find_map(|unit| field.strip_suffix(unit)).unwrap_or(field),
    }
}

/// Formats a time in seconds since the Unix epoch.
pub(in crate::commands) fn time(seconds: u64) -> String {
    macula_core::clock::format_date(seconds).to_string()
}

/// Formats a duration. From a second on, it has no milliseconds.
pub(in crate::commands) fn span(span: Duration) -> String {
    let span = if span.as_secs() > 0 { Duration::from_secs(span.as_secs()) } else { span };
    humantime::format_duration(span).to_string()
}

/// Formats a field of a response: times in ISO 8601, ages and durations with units, and "-" if it is missing.
pub(in crate::commands) fn field(response: &Value, name: &str) -> String {
    let value = response.get(name);
    match value.and_then(Value::as_u64) {
        Some(seconds) if name.ends_with("_ago_s") => {
            format!("{} ago", span(Duration::from_secs(seconds)))
        }
        Some(millis) if name.ends_with("_ago_ms") => {
            format!("{} ago", span(Duration::from_millis(millis)))
        }
        Some(seconds) if name.ends_with("at_s") => time(seconds),
        Some(seconds) if name.ends_with("_s") => span(Duration::from_secs(seconds)),
        Some(millis) if name.ends_with("_ms") => span(Duration::from_millis(millis)),
        _ => format_value(value, " "),
    }
}

/// Returns a text of a response, which is empty if the response does not have it.
pub(in crate::commands) fn string<'a>(response: &'a Value, name: &str) -> &'a str {
    response.get(name).and_then(Value::as_str).unwrap_or_default()
}

/// Returns the name of a node, or the beginning of its id.
pub(in crate::commands) fn node_name(id: &str, name: Option<&str>) -> String {
    name.filter(|name| !name.is_empty()).map_or_else(|| id.chars().take(8).collect(), str::to_owned)
}

/// Returns a number of a response, or 0 if the response does not have it.
pub(in crate::commands) fn number(response: &Value, name: &str) -> u64 {
    response.get(name).and_then(Value::as_u64).unwrap_or_default()
}

/// Formats a value without a unit, with `separator` between the items of a list.
pub(in crate::commands) fn format_value(value: Option<&Value>, separator: &str) -> String {
    match value {
        None | Some(Value::Null) => "-".to_owned(),
        Some(Value::String(text)) => text.clone(),
        Some(Value::Array(items)) => items
            .iter()
            .map(|item| format_value(Some(item), separator))
            .collect::<Vec<_>>()
            .join(separator),
        Some(other) => other.to_string(),
    }
}

/// Formats a number of things, with the right form of the noun.
pub(in crate::commands) fn count(number: impl TryInto<u64>, one: &str, many: &str) -> String {
    match number.try_into().unwrap_or(u64::MAX) {
        0 => format!("no {many}"),
        1 => format!("1 {one}"),
        number => format!("{number} {many}"),
    }
}

/// Formats these fields of a response, one a line. Fields that the response does not have are left out.
pub(in crate::commands) fn details(response: &Value, fields: &[&str]) -> String {
    let known = fields.iter().filter(|name| {
        response.get(**name).is_some_and(|value| !value.is_null() && *value != Value::Array(vec![]))
    });
    let lines: Vec<_> = known.map(|name| (title(name), field(response, name))).collect();
    aligned(&lines)
}

/// Formats a verdict, and names with their values below it. The verdict and the values are escaped.
pub(in crate::commands) fn listing(verdict: &str, lines: &[(&str, impl AsRef<str>)]) -> String {
    let lines = lines.iter().map(|(name, text)| (*name, escape::line(text.as_ref()).into_owned()));
    report(&escape::line(verdict), &aligned(&lines.collect::<Vec<_>>()), "")
}

/// Formats names with their values, one a line, below a verdict.
fn aligned(lines: &[(&str, String)]) -> String {
    let width = lines.iter().map(|(name, _)| name.chars().count()).max().unwrap_or(0);
    let lines = lines.iter().map(|(name, value)| format!("  {name:<width$}  {value}"));
    lines.collect::<Vec<_>>().join("\n")
}

/// Joins a verdict, its details and a table. Empty parts are left out.
pub(in crate::commands) fn report(verdict: &str, details: &str, table: &str) -> String {
    let mut text = verdict.to_owned();
    if !details.is_empty() {
        text.push('\n');
        text.push_str(details);
    }
    if !table.is_empty() {
        text.push_str("\n\n");
        text.push_str(table);
    }
    text
}

/// Pads a cell to the width of its column, at most to [`COLUMN_WIDTH_MAX`].
fn padded(cell: &str, width: usize) -> String {
    format!("{cell:<width$}", width = width.min(COLUMN_WIDTH_MAX))
}

/// Formats rows as a table with column headers. Nodes that have names are shown with them. Without rows there is no
/// table.
pub(in crate::commands) fn table(columns: &[&str], rows: &[Value]) -> String {
    if rows.is_empty() {
        return String::new();
    }

    let has_names = rows.iter().any(|row| row.get("node_name").is_some());
    let names = |column: &str| (has_names && column == "node").then_some("node_name");
    let columns: Vec<&str> =
        columns.iter().flat_map(|column| names(column).into_iter().chain([*column])).collect();

    let heads = columns.iter().map(|column| title(column).to_uppercase()).collect();
    let cells = rows.iter().map(|row| columns.iter().map(|column| field(row, column)).collect());
    let lines: Vec<Vec<String>> = std::iter::once(heads).chain(cells).collect();

    let len = |cell: &String| cell.chars().count();
    let width = |at: usize| lines.iter().filter_map(|line| line.get(at)).map(len).max();
    let widths: Vec<usize> = (0..columns.len()).map(|at| width(at).unwrap_or(0)).collect();

    let line = |line: &Vec<String>| {
        let cells = line.iter().zip(&widths).map(|(cell, width)| padded(cell, *width));
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    lines.iter().map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{count, details, report, table};

    #[test]
    fn report_shows_verdict_then_details_then_table() {
        let response = json!({
            "up_s": 61, "seen_ago_ms": 1_500, "expires_at_s": 1_800_000_000_u64, "ttl_ms": 250,
            "leader": null, "relays": [], "group": "a/1",
        });
        let fields =
            ["group", "leader", "relays", "up_s", "seen_ago_ms", "expires_at_s", "ttl_ms", "other"];
        let rows = [
            json!({ "node": "k5", "node_name": "one", "answers": true }),
            json!({ "node": "x7ab", "answers": null }),
        ];
        let text =
            report("ready", &details(&response, &fields), &table(&["node", "answers"], &rows));
        let expected = "\
ready
  cluster  a/1
  uptime   1m 1s
  seen     1s ago
  expires  2027-01-15T08:00:00Z
  ttl      250ms

NAME  NODE  RESPONDS
one   k5    true
-     x7ab  -";
        assert_eq!(text, expected);
    }

    #[test]
    fn report_without_rows_is_the_verdict_alone() {
        let verdict = count(0, "other node", "other nodes");
        assert_eq!(report(&verdict, "", &table(&["node"], &[])), "no other nodes");
        assert_eq!(count(1, "key", "keys"), "1 key");
        assert_eq!(count(2, "key", "keys"), "2 keys");
    }

    #[test]
    fn details_name_circuits_as_people_do() {
        let text = details(&json!({ "relayed_circuits": 3 }), &["relayed_circuits"]);
        assert_eq!(text, "  relayed_connections  3");
    }

    #[test]
    fn time_beyond_the_year_9999_is_its_last_second() {
        assert_eq!(super::time(u64::MAX / 1_000), "9999-12-31T23:59:59Z");
    }
}
