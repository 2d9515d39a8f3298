//! `macula kv txn`: several operations as one atomic step, in a subset of the syntax of `etcdctl txn`.

use anyhow::{anyhow, bail};
use macula_workload::admin::op;
use macula_workload::admin::txn::{KeyCondition, KeyOperation, KeyPredicate, KvTxnRequest};
use macula_workload::kv::limits::TXN_LEN_MAX;
use serde_json::Value;

use super::super::client::{ensure, list, print_response, send, text};
use super::super::report::{field, string};
use super::super::typed::add_json;
use super::super::{CommandFailure, argument};
use super::TimedTargetArgs;

/// Help text on the syntax of standard input.
pub(super) const SYNTAX: &str = "\
Example:
  printf 'mod(a) = 0\\n\\nput a 1\\n' | macula kv txn

Standard input has three parts with an empty line between them: conditions, operations if all of them \
hold, and operations if not. Each part may be empty.

    macula kv txn <<'END'
    mod(\"config/limit\") = \"0\"
    value(\"config/mode\") = \"open\"

    put config/limit 10
    get config/mode

    get config/limit
    END

Conditions: value(KEY) = TEXT, mod(KEY) = REVISION of the last change, create(KEY) = REVISION of the creation; \
revision 0 is a key that does not exist, and create(KEY) > 0 one that does.
Operations: put KEY VALUE, get KEY, del KEY.
A word with spaces stands in quotation marks, with \\\" \\\\ and \\n inside.

Exit code: 0 if the conditions held, 1 if not.";

pub(super) fn run(timed: &TimedTargetArgs) -> Result<(), CommandFailure> {
    let script = argument::stdin_text(TXN_LEN_MAX)?;
    let txn = parse(&script)
        .map_err(|reason| CommandFailure::Usage(anyhow!("standard input, {reason}")))?;

    let mut response = send(&timed.target, op::KvTxn { txn, within_ms: timed.within_ms() })?;
    add_json(&mut response);

    let has_held = response.get("held").and_then(Value::as_bool) == Some(true);
    print_response(&timed.target, &response, |response| {
        let lines = list(response, "results").iter().map(line);
        let held = if has_held { "the conditions held" } else { "a condition did not hold" };
        let first = format!("{held}, revision {}", field(response, "revision"));
        std::iter::once(first).chain(lines).collect::<Vec<_>>().join("\n")
    })?;
    ensure(has_held, "a condition does not hold")
}

/// Formats an operation with its result.
fn line(result: &Value) -> String {
    let word = |name: &str| string(result, name);
    let found = result.get("found").filter(|found| !found.is_null());
    let found = match (word("do"), found) {
        ("get", Some(item)) => format!(" {}", text(item, "value")),
        ("get" | "delete", None) => " (no such key)".to_owned(),
        _ => String::new(),
    };
    format!("  {} {}{found}", word("do"), word("key"))
}

/// Parses a transaction. An error names the line.
fn parse(text: &str) -> anyhow::Result<KvTxnRequest> {
    let mut txn = KvTxnRequest::default();
    let mut part = 0;
    for (number, line) in (1..).zip(text.lines()) {
        let at = |reason: anyhow::Error| anyhow!("line {number}: {reason}");
        match (line.trim(), part) {
            ("", _) => part += 1,
            (line, 0) => txn.conditions.push(condition(line).map_err(at)?),
            (line, 1) => txn.then.push(operation(line).map_err(at)?),
            (line, 2) => txn.otherwise.push(operation(line).map_err(at)?),
            _ => return Err(at(anyhow!("a transaction has only three parts"))),
        }
    }

    if txn.then.is_empty() && txn.otherwise.is_empty() {
        bail!("there is no operation; `macula kv txn --help` shows an example");
    }
    Ok(txn)
}

fn condition(line: &str) -> anyhow::Result<KeyCondition> {
    let invalid = || {
        anyhow!(
            "{line:?} is not a condition: write value(KEY) = TEXT, mod(KEY) = REVISION or create(KEY) = REVISION"
        )
    };
    let (of, rest) = line.split_once('(').ok_or_else(invalid)?;
    let (key, rest) = match rest.starts_with('"') {
        true => word(rest)?,
        false => {
            let end = rest.find(')').ok_or_else(invalid)?;
            let (key, rest) = rest.split_at(end);
            (key.trim().to_owned(), rest)
        }
    };

    let rest = rest.trim_start().strip_prefix(')').ok_or_else(invalid)?.trim_start();
    let (sign, rest) = rest.split_at_checked(1).ok_or_else(invalid)?;
    let (value, rest) = word(rest.trim_start())?;
    if !rest.is_empty() {
        return Err(invalid());
    }

    let revision =
        || value.parse::<u64>().map_err(|_no_number| anyhow!("{value:?} is not a revision"));
    let holds = match (of.trim(), sign) {
        ("value" | "val", "=") => KeyPredicate::Value(value),
        ("mod" | "create" | "version" | "ver", "=") if revision()? == 0 => {
            KeyPredicate::Exists(false)
        }
        ("mod" | "create" | "version" | "ver", ">") if revision()? == 0 => {
            KeyPredicate::Exists(true)
        }
        ("mod", "=") => KeyPredicate::Modified(revision()?),
        ("create", "=") => KeyPredicate::Created(revision()?),
        _ => return Err(invalid()),
    };
    Ok(KeyCondition { key, holds })
}

fn operation(line: &str) -> anyhow::Result<KeyOperation> {
    let mut words = Vec::new();
    let mut rest = line;
    while !rest.is_empty() {
        let (next, after) = word(rest)?;
        words.push(next);
        rest = after;
    }

    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    match words[..] {
        ["get", key] => Ok(KeyOperation::Get { key: key.to_owned() }),
        ["put", key, value] => {
            Ok(KeyOperation::Put { key: key.to_owned(), value: value.to_owned() })
        }
        ["del" | "delete", key] => Ok(KeyOperation::Delete { key: key.to_owned() }),
        _ => bail!("{line:?} is not an operation: write put KEY VALUE, get KEY or del KEY"),
    }
}

/// Returns the first word of a text, and the rest after the space.
fn word(text: &str) -> anyhow::Result<(String, &str)> {
    let Some(quoted) = text.strip_prefix('"') else {
        let end = text.find(char::is_whitespace).unwrap_or(text.len());
        let (word, rest) = text.split_at(end);
        return Ok((word.to_owned(), rest.trim_start()));
    };

    let mut word = String::new();
    let mut characters = quoted.char_indices();
    while let Some((at, next)) = characters.next() {
        match next {
            '"' => return Ok((word, quoted.get(at + 1..).unwrap_or_default().trim_start())),
            '\\' => match characters.next() {
                Some((_, 'n')) => word.push('\n'),
                Some((_, 't')) => word.push('\t'),
                Some((_, other)) => word.push(other),
                None => break,
            },
            other => word.push(other),
        }
    }
    bail!("{text:?} has no closing quotation mark")
}

#[cfg(test)]
mod tests {
    use super::{KeyCondition, KeyOperation, KeyPredicate, parse};

    #[test]
    fn txn_parses_conditions_and_both_lists_of_operations() {
        let script = "mod(\" a b\") = \"0\"\nvalue( c ) = open\ncreate(c) > 0\nmod(c) = 7\n\nput \"a b\" \"1\\n\"\nget c\n\ndel c\n";
        let txn = parse(script).unwrap();
        let holds: Vec<(&str, &KeyPredicate)> = txn
            .conditions
            .iter()
            .map(|KeyCondition { key, holds }| (key.as_str(), holds))
            .collect();
        let value = KeyPredicate::Value("open".to_owned());
        let expected = [
            (" a b", &KeyPredicate::Exists(false)),
            ("c", &value),
            ("c", &KeyPredicate::Exists(true)),
            ("c", &KeyPredicate::Modified(7)),
        ];
        assert_eq!(holds, expected);
        let put = KeyOperation::Put { key: "a b".to_owned(), value: "1\n".to_owned() };
        assert_eq!(txn.then, [put, KeyOperation::Get { key: "c".to_owned() }]);
        assert_eq!(txn.otherwise, [KeyOperation::Delete { key: "c".to_owned() }]);
    }

    #[test]
    fn txn_parses_creation_revision_of_key_with_escapes() {
        let txn = parse(concat!(r#"create("a\t\"\\") = 7"#, "\n\nget a")).unwrap();
        let KeyCondition { key, holds } = &txn.conditions[0];
        assert_eq!((key.as_str(), holds), ("a\t\"\\", &KeyPredicate::Created(7)));
    }

    #[test]
    fn txn_error_names_invalid_line() {
        for (script, reason) in [
            ("", "no operation"),
            ("mod(a) ~ 1\n\nget a", "line 1"),
            ("mod(a) = x\n\nget a", "is not a revision"),
            ("mod(a) = 1 2\n\nget a", "is not a condition"),
            ("\nput a", "line 2"),
            ("\nget \"a\\", "no closing"),
            ("\nget \"a", "no closing"),
            ("\nget a\n\nget a\n\nget a", "three parts"),
        ] {
            let response = parse(script).unwrap_err().to_string();
            assert!(response.contains(reason), "{script:?}: {response}");
        }
    }
}
