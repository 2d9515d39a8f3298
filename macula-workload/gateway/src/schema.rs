//! JSON Schema of the listed routes, from which clients make their types.

use schemars::generate::SchemaSettings;
use schemars::{Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

/// Function that returns the schema of a type, and adds its definitions to the generator.
pub(crate) type SchemaOfType = fn(&mut SchemaGenerator) -> Schema;

/// End of the names of the types that clients send.
const INPUT_SUFFIX: &str = "Input";

/// Types of one route.
#[derive(Debug)]
pub(crate) struct RouteTypes {
    pub(crate) path: Vec<String>,
    pub(crate) body: Option<SchemaOfType>,
    pub(crate) value: SchemaOfType,
}

pub(crate) fn document(routes: &[RouteTypes]) -> String {
    let mut root = object();
    for group in ["entities", "procedures", "queues", "views", "topics", "work"] {
        property(&mut root, group);
    }

    let mut values = SchemaSettings::draft07().for_serialize().into_generator();
    for RouteTypes { path, value, .. } in routes {
        *leaf(&mut root, path, "value") = generate(&mut values, *value);
    }
    let mut definitions = values.take_definitions(true);

    // A type can have another schema when it is read, for example with optional fields. So bodies have their own definitions.
    let mut bodies = SchemaSettings::draft07().for_deserialize().into_generator();
    let mut inputs = Vec::new();
    for route in routes {
        if let Some(body) = route.body {
            inputs.push((&route.path, generate(&mut bodies, body)));
        }
    }

    // A suffix tells these definitions apart. A type of the program may end with it too, so it grows until no name is taken.
    let taken: Vec<_> = definitions.keys().cloned().collect();
    let mut suffix = INPUT_SUFFIX.to_owned();
    while bodies.definitions().keys().any(|name| taken.contains(&format!("{name}{suffix}"))) {
        suffix.push_str(INPUT_SUFFIX);
    }

    for (path, body) in inputs {
        *leaf(&mut root, path, "body") = with_suffix(body, &suffix);
    }
    let inputs = bodies.take_definitions(true).into_iter();
    definitions.extend(inputs.map(|(name, schema)| (name + &suffix, with_suffix(schema, &suffix))));

    *field(&mut root, "$schema") = json!(values.settings().meta_schema);
    *field(&mut root, "title") = json!("Api");
    *field(&mut root, "definitions") = definitions.into();
    format!("{root:#}")
}

/// Returns the schema of a type in the generator's draft.
fn generate(generator: &mut SchemaGenerator, of_type: SchemaOfType) -> Value {
    let mut schema = of_type(generator);
    generator.transforms_mut().for_each(|transform| transform.transform(&mut schema));
    schema.into()
}

/// Appends a suffix to all references.
fn with_suffix(schema: Value, suffix: &str) -> Value {
    let rename = |(key, value): (String, Value)| match value {
        Value::String(target) if key == "$ref" => (key, Value::String(target + suffix)),
        value => (key, with_suffix(value, suffix)),
    };
    match schema {
        Value::Object(fields) => fields.into_iter().map(rename).collect::<Map<_, _>>().into(),
        Value::Array(items) => items.into_iter().map(|item| with_suffix(item, suffix)).collect(),
        other => other,
    }
}

fn object() -> Value {
    json!({"type": "object", "properties": {}, "required": [], "additionalProperties": false})
}

fn leaf<'a>(root: &'a mut Value, path: &[String], name: &str) -> &'a mut Value {
    path.iter().map(String::as_str).chain([name]).fold(root, property)
}

/// Returns the schema of a required property, which is an empty object at first.
fn property<'a>(parent: &'a mut Value, name: &str) -> &'a mut Value {
    if let Some(required) = field(parent, "required").as_array_mut()
        && !required.iter().any(|known| known == name)
    {
        required.push(name.into());
        *field(field(parent, "properties"), name) = object();
    }
    field(field(parent, "properties"), name)
}

/// Returns a field of an object, and adds it if necessary.
fn field<'a>(object: &'a mut Value, name: &str) -> &'a mut Value {
    &mut object[name]
}
