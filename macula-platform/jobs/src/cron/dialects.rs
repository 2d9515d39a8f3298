//! Cron expressions of other systems.
//!
//! Expressions are stored in the syntax of the parser, and other forms are translated into that syntax. An expression
//! that the parser takes stays as it is, because nodes compare expressions as texts.

/// Advice for an expression that the parser refuses.
pub(super) const SYNTAX: &str = "write an optional second, the minute (0-59), hour (0-23), day (1-31 or L), month (1-12) and \
    weekday (SUN-SAT), as in \"*/5 9-17 * * MON-FRI\", or one of @hourly, @daily, @weekly, @monthly and @yearly";

const WEEKDAYS: [&str; 7] = ["SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"];
const MONTHS: [&str; 12] =
    ["JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC"];

/// Second, minute, hour, day, month and weekday.
const FIELDS: [CronField; 6] = [
    CronField { min: 0, max: 59, names: &[] },
    CronField { min: 0, max: 59, names: &[] },
    CronField { min: 0, max: 23, names: &[] },
    CronField { min: 1, max: 31, names: &[] },
    CronField { min: 1, max: 12, names: &MONTHS },
    CronField { min: 0, max: 6, names: &WEEKDAYS },
];

/// Returns the expression in its stored form, or what to write in its place.
pub(super) fn translate(expression: &str, zone: &str) -> Result<String, String> {
    let mut fields: Vec<_> = expression.split_whitespace().collect();
    if let Some(("CRON_TZ" | "TZ", named)) = fields.first().and_then(|first| first.split_once('='))
    {
        if named != zone {
            return Err(format!(
                "its time zone is not {zone:?}: pass {named:?} as the zone, or remove the prefix"
            ));
        }
        fields.remove(0);
    }
    if let Some(advice) = advice(&fields) {
        return Err(advice.to_owned());
    }

    // A year that has got no advice is `*`.
    if fields.len() == 7 {
        fields.pop();
    }
    if !matches!(fields.len(), 5 | 6) {
        return Ok(fields.join(" "));
    }

    let kinds = FIELDS.iter().skip(FIELDS.len() - fields.len());
    let fields: Vec<_> = kinds.zip(fields).map(|(kind, field)| kind.translate(field)).collect();
    Ok(fields.join(" "))
}

/// Returns the advice for a known form that has no certain translation.
fn advice(fields: &[&str]) -> Option<&'static str> {
    let is_interval =
        |first: &str| first.eq_ignore_ascii_case("@every") || first.starts_with("rate(");
    let has_number =
        |field: &str| field.split([',', '-']).any(|part| part.starts_with(char::is_numeric));
    let is_random = |field: &&str| field.starts_with('H') || field.contains('~');

    Some(match fields {
        [first, ..] if is_interval(first) => {
            "ticks follow the clock, not an interval: write \"*/5 * * * *\" for every 5 minutes, or \"0 */2 * * *\" for every 2 hours"
        }
        [_, _, "?", _, _, _] | [_, _, _, _, "?", _] => {
            "six fields begin with the second: of an expression of AWS, write only the first five fields, with names for weekdays"
        }
        [_, _, _, _, _, _, year] if *year != "*" => {
            "a schedule has no year: remove the last field, or enqueue a single job with `at`"
        }
        [_, _, _, _, _, weekday, _] if has_number(weekday) => {
            "Sunday is 1 in Quartz, and 0 here: write weekdays as names, such as MON-FRI or FRI#L"
        }
        _ if fields.iter().any(is_random) => {
            "a time cannot be random: write a number in place of `H` or `~`, and */15 for H/15"
        }
        _ => return None,
    })
}

struct CronField {
    min: usize,
    max: usize,
    /// Names of the values from `min` on.
    names: &'static [&'static str],
}

impl CronField {
    fn translate(&self, field: &str) -> String {
        let part = |part: &str| {
            self.open_step(part)
                .or_else(|| self.wrapped_range(part))
                .unwrap_or_else(|| part.to_owned())
        };
        field.split(',').map(part).collect::<Vec<_>>().join(",")
    }

    /// Translates a step without an end, such as `5/15`.
    fn open_step(&self, part: &str) -> Option<String> {
        let (first, step) = part.split_once('/')?;
        let first = if first.is_empty() { self.min } else { self.value(first)? };
        Some(if first == self.min {
            format!("*/{step}")
        } else {
            format!("{first}-{}/{step}", self.max)
        })
    }

    /// Translates a range that passes the end of its field, such as `22-2`, into two ranges.
    fn wrapped_range(&self, part: &str) -> Option<String> {
        let (range, suffix) = part.split_at(part.find('/').unwrap_or(part.len()));
        let step: usize = suffix.strip_prefix('/').unwrap_or("1").parse().ok()?;
        let (first, last) = range.split_once('-')?;
        // The parser takes this name for 7 at the end of a range.
        let ends_week = last.eq_ignore_ascii_case("SUN");
        let first = self.value(first)?;
        let last = self.value(last)?;
        if first <= last || ends_week || step == 0 {
            return None;
        }

        // The steps go on across the end.
        let front = format!("{first}-{}{suffix}", self.max);
        let resumed =
            (first..=self.max).chain(self.min..=last).step_by(step).find(|value| *value < first);
        Some(match resumed {
            Some(resumed) => format!("{front},{resumed}-{last}{suffix}"),
            None => front,
        })
    }

    fn value(&self, text: &str) -> Option<usize> {
        let named = self.names.iter().position(|name| name.eq_ignore_ascii_case(text));
        let value = named.map(|index| self.min + index).or_else(|| text.parse().ok())?;
        (self.min..=self.max).contains(&value).then_some(value)
    }
}
