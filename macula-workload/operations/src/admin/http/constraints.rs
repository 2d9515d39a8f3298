//! Ranges, values and patterns of the fields of requests, as keywords of JSON Schema.
//!
//! The node accepts the form of each request that meets them. Where JSON Schema cannot state a rule, the keywords are
//! stricter than the node. Patterns have only the syntax that JavaScript, Python, Go and Java share.

use macula_core::path::ID_LEN_MAX as CHILD_LEN_MAX;
use macula_core::topic::{SEGMENTS_MAX, TOPIC_LEN_MAX};
use macula_infra::dht::validation::Limits;
use macula_infra::pubsub::{GROUP_LEN_MAX, PAYLOAD_LEN_MAX};
use macula_platform::crdt::config::BUCKET_LEN_MAX;
use macula_platform::election::limits::NAME_LEN_MAX;
use macula_platform::entity::limits::{ID_LEN_MAX, KIND_LEN_MAX};
use macula_platform::kv::limits::{CLAIMS, KEY_LEN_MAX, LEASE_TTL_MS, OPS_MAX, VALUE_LEN_MAX};
use serde_json::{Value, json};

use crate::admin::{WITHIN_MAX, op};

/// Keyword of a field whose limits only its handler checks, since they depend on settings or on other fields.
pub(super) const SOFT: &str = "x-soft-limits";

const PROGRAM_VALUE: &str = "#/components/schemas/ProgramValue";
const HEX: &str = "^([0-9a-fA-F]{2})*$";
const COUNT: &str = "[1-9][0-9]{0,8}";
const SEGMENT: &str = "[A-Za-z0-9_:#@/-]+";
const JOB_ID: &str = r"[^\x00-\x1f\x7f-\x9f]+-[0-9]{1,19}";
const LABEL_CURSOR: &str = r"[^\x00-\x1f\x7f-\x9f]*~1[^\x00-\x1f\x7f-\x9f]*";
const LOG_DIRECTIVE: &str =
    "(([A-Za-z0-9_:-]+=)?(off|error|warn|info|debug|trace)|(macula|[a-z0-9]+[_:])[a-z0-9_:]*)";

/// Adds the constraints to all fields in the schema of an operation, or of a type in a request.
pub(super) fn add(owner: &str, schema: &mut Value) {
    for (keyword, content) in schema.as_object_mut().into_iter().flatten() {
        match (keyword.as_str(), content) {
            ("properties", Value::Object(fields)) => {
                for (name, field) in fields {
                    add(owner, field);
                    merge(field, of_field(owner, name));
                }
            }
            ("oneOf", Value::Array(all)) => all.iter_mut().for_each(|one| add(owner, one)),
            ("items", items) => add(owner, items),
            _ => {}
        }
    }
}

/// Adds the fields of one object to another one.
pub(super) fn merge(object: &mut Value, more: Value) {
    if let (Value::Object(fields), Value::Object(more)) = (object, more) {
        fields.extend(more);
    }
}

pub(super) fn of_field(owner: &str, name: &str) -> Value {
    let dht = Limits::default();
    let dots = SEGMENTS_MAX - 1;

    match (subject_of(owner), name) {
        (_, "within_ms") => json!({ "maximum": WITHIN_MAX.as_millis() }),
        (_, "max") => json!({ "minimum": 1, SOFT: true }),
        ("kv", "last_event_id") => json!({ "pattern": r"^[0-9]{1,18}(\.[0-9]{1,18})?$" }),
        (_, "last_event_id") => json!({ "pattern": "^[0-9]{1,18}$" }),
        ("kv", "key") => text(1, KEY_LEN_MAX),
        ("kv", "prefix") if owner == "kv_delete_prefix" => {
            json!({ "pattern": r"^([ -~]+|[\s\S]{1,1000})$", "maxLength": KEY_LEN_MAX })
        }
        ("kv", "prefix" | "from") => text(0, KEY_LEN_MAX),
        ("kv", "after") if owner == "kv_range" => text(0, KEY_LEN_MAX),
        ("kv", "value") => json!({ "maxLength": VALUE_LEN_MAX }),
        ("kv", "value_hex") => json!({ "pattern": HEX, "maxLength": 2 * VALUE_LEN_MAX }),
        ("kv", "level") => json!({ "enum": ["linearizable", "lease", "stale"] }),
        ("kv", "ttl_ms") => {
            json!({ "minimum": LEASE_TTL_MS.start(), "maximum": LEASE_TTL_MS.end() })
        }
        ("kv", "conditions" | "then" | "otherwise") => json!({ "maxItems": OPS_MAX }),
        ("publish", "value") => json!({ "maxLength": PAYLOAD_LEN_MAX }),
        ("publish", "value_hex") => json!({ "pattern": HEX, "maxLength": 2 * PAYLOAD_LEN_MAX }),
        (_, "topic" | "procedure") => {
            matching(&format!(r"{SEGMENT}(\.{SEGMENT}){{0,{dots}}}"), TOPIC_LEN_MAX)
        }
        (_, "pattern") => {
            matching(&format!(r"(({SEGMENT}|\*)\.){{0,{dots}}}({SEGMENT}|\*|\*\*)"), TOPIC_LEN_MAX)
        }
        (_, "group") => text(1, GROUP_LEN_MAX),
        (_, "user") => soft(text(1, 256)),
        (_, "path" | "service") => actor_path(),
        ("actor", "sort") => json!({ "enum": op::actors::ORDERS }),
        ("entity", "collection") => json!({ "pattern": "^[0-9a-f]{16}$" }),
        ("log", "filter") => {
            json!({ "pattern": format!("^(default|{LOG_DIRECTIVE}(,{LOG_DIRECTIVE})*)$") })
        }
        ("dht", "space") if owner == "dht_put" => json!({ "pattern": "^(any|own)$" }),
        ("dht", "space") => json!({ "pattern": "^(any|name|node|own|relay|sub)$" }),
        ("dht", "name") => text(1, dht.name_len_max),
        ("dht", "value") => json!({ "maxLength": dht.value_len_max }),
        ("dht", "ttl_s") => {
            json!({ "minimum": 1, "maximum": dht.record_ttl_max.as_secs(), SOFT: true })
        }
        ("dht", "quorum") => json!({ "pattern": format!("^(one|majority|all|{COUNT})$") }),
        ("crdt", "level") => json!({ "pattern": format!("^(local|majority|all|{COUNT})$") }),
        ("crdt", "bucket") => text(1, BUCKET_LEN_MAX),
        ("crdt", "key") => json!({
            "pattern": r"^([ -.0-~]{1,256}/[ -~]*|[^/]{1,32}/[\s\S]{0,95})$", "maxLength": 512, SOFT: true,
            "examples": ["site/visits"],
        }),
        (_, "queue") | ("job", "key" | "once" | "unique") => printable(ID_LEN_MAX),
        ("job", "error") => json!({ "minLength": 1 }),
        ("job", "repair" | "state" | "id" | "jobs" | "after") => of_job_field(name),
        ("queue", "prefix") => text(0, ID_LEN_MAX),
        ("election", "name") => printable(NAME_LEN_MAX),
        ("election", "after") => text(0, KEY_LEN_MAX - CLAIMS.len() - 1),
        ("entity", "kind" | "label") => matching("[A-Za-z0-9_-]+", KIND_LEN_MAX),
        ("entity", "id" | "request" | "once") => printable(ID_LEN_MAX),
        ("entity", "after") if owner == "entity_find" => soft(matching(LABEL_CURSOR, 768)),
        ("entity", "prefix") if owner == "entity_find" => soft(printable(ID_LEN_MAX)),
        ("entity", "after" | "equals" | "from" | "before") => soft(printable(ID_LEN_MAX)),
        ("entity", "prefix") if owner.ends_with("_prefix") => printable(ID_LEN_MAX),
        ("entity", "prefix") => soft(text(0, ID_LEN_MAX)),
        (_, "question" | "body" | "state") | ("crdt" | "CrdtUpdate", "value") => {
            json!({ "$ref": PROGRAM_VALUE })
        }
        ("kv", "after_hex") => json!({ "pattern": HEX, "maxLength": 2 * KEY_LEN_MAX }),
        (_, "node" | "old" | "new") => json!({ "minLength": 1 }),
        _ => Value::Null,
    }
}

fn actor_path() -> Value {
    let id = format!("[A-Za-z0-9_.:#@-]{{1,{CHILD_LEN_MAX}}}");
    json!({ "pattern": format!("^{id}(/{id})*$") })
}

/// Returns the subsystem to which an operation or a type belongs, such as `kv`.
fn subject_of(owner: &str) -> &str {
    match owner {
        "KvTransaction" | "KeyCondition" | "KeyOperation" | "KeyPredicate" => "kv",
        _ => owner.split('_').next().unwrap_or_default(),
    }
}

fn of_job_field(name: &str) -> Value {
    let cursors = op::job::STATES.map(|state| {
        let table = if state == "running" { "ready" } else { state };
        format!(r"{state}:([0-9]{{1,19}}\.{table}/[^\x00-\x1f\x7f-\x9f]{{1,300}})?")
    });
    match name {
        "repair" => json!({ "enum": ["retry", "cancel", "delete"] }),
        "state" => json!({ "enum": op::job::SELECTORS }),
        "id" => json!({ "pattern": format!("^{JOB_ID}$") }),
        "jobs" => {
            json!({ "pattern": format!("^(all|{}|{JOB_ID})$", op::job::SELECTORS.join("|")) })
        }
        _ => json!({ "pattern": format!("^({})$", cursors.join("|")) }),
    }
}

/// Returns the rules that concern several fields of a body, as `dependentSchemas`. Generators of clients skip that
/// keyword, while they would make a type of each alternative of `oneOf`.
pub(super) fn between_fields(command: &str) -> Option<Value> {
    let without = |name: &str| json!({ "not": { "required": [name] } });
    let ops = |then: usize| json!({ "properties": { "then": { "maxItems": then }, "otherwise": { "maxItems": OPS_MAX - then } } });
    let update = |kinds: &[&str], deed: Value| json!({ "properties": { "kind": { "enum": kinds }, "deed": { "properties": deed } } });
    Some(match command {
        "kv_put" => json!({ "value_hex": without("value"), "ttl_ms": without("lease") }),
        "job_repair" => {
            let names = [&["all"][..], &op::job::SELECTORS[..]].concat();
            let many = json!({ "properties": { "jobs": { "enum": names } } });
            let is_false = json!({ "properties": { "dry_run": { "const": false } } });
            json!({ "key": many, "error": many, "dry_run": { "anyOf": [many, is_false] } })
        }
        "publish" => json!({ "value_hex": without("value") }),
        "kv_txn" => {
            json!({ "txn": { "properties": { "txn": { "anyOf": [ops(0), ops(OPS_MAX / 2), ops(OPS_MAX)] } } } })
        }
        "crdt_update" => json!({ "kind": { "anyOf": [
            update(&["pn-counter"], json!({ "do": { "enum": ["count"] } })),
            update(&["g-counter"], json!({ "do": { "enum": ["count"] }, "by": { "minimum": 0 } })),
            update(&["or-set", "lww-element-set"], json!({ "do": { "enum": ["add", "take"] } })),
            update(&["g-set"], json!({ "do": { "enum": ["add"] } })),
            update(&["lww-register", "mv-register"], json!({ "do": { "enum": ["set"] } })),
            update(&["ew-flag", "dw-flag"], json!({ "do": { "enum": ["set"] }, "value": { "type": "boolean" } })),
        ] } }),
        _ => return None,
    })
}

/// Returns the schema of the values of programs. The schema has no `type`, so that generated clients take any value.
pub(super) fn program_value() -> Value {
    json!({
        "description": "Any JSON whose integers fit into 64 bits. An object whose only field is `$bytes`, `$node`, `$int128`, `$float`, `$map`, `$ext` or `$msgpack` stands for a value that JSON lacks.",
        "if": { "type": "integer" },
        "then": { "minimum": i64::MIN, "maximum": u64::MAX },
        "else": { "items": { "$ref": PROGRAM_VALUE }, "additionalProperties": { "$ref": PROGRAM_VALUE } },
    })
}

fn soft(mut keywords: Value) -> Value {
    merge(&mut keywords, json!({ SOFT: true }));
    keywords
}

fn matching(pattern: &str, len_max: usize) -> Value {
    json!({ "pattern": format!("^({pattern})$"), "minLength": 1, "maxLength": len_max })
}

/// Returns the keywords of any text. The node counts bytes, and JSON Schema counts characters of up to four bytes.
fn text(len_min: usize, len_max: usize) -> Value {
    // Go refuses more than 1,000 repetitions.
    let pattern = format!(r"^([ -~]*|[\s\S]{{0,{}}})$", (len_max / 4).min(1_000));
    json!({ "pattern": pattern, "minLength": len_min, "maxLength": len_max })
}

/// As [`text`], without control characters.
fn printable(len_max: usize) -> Value {
    matching(&format!(r"[ -~]+|[^\x00-\x1f\x7f-\x9f]{{1,{}}}", len_max / 4), len_max)
}
