//! Constructors of routes, and the parameters that several routes have.

use super::Method::Get;
use super::ParameterDefault::{Is, Omitted, Refused};
use super::ParameterLocation::{Body, Path, Query};
use super::Type::{Boolean, Integer, Text};
use super::{
    AdminRoute, LAST_EVENT_ID, Method, Parameter, ParameterDefault, ParameterLocation, Type,
};

pub(super) const fn of(
    name: &'static str,
    place: ParameterLocation,
    kind: Type,
    missing: ParameterDefault,
    help: &'static str,
) -> Parameter {
    Parameter { name, place, kind, missing, help }
}

pub(super) const fn route(
    method: Method,
    path: &'static str,
    command: &'static str,
    summary: &'static str,
    parameters: &'static [Parameter],
) -> AdminRoute {
    AdminRoute { method, path, command, summary, parameters, is_stream: false }
}

pub(super) const fn stream(
    path: &'static str,
    command: &'static str,
    summary: &'static str,
    parameters: &'static [Parameter],
) -> AdminRoute {
    AdminRoute { method: Get, path, command, summary, parameters, is_stream: true }
}

pub(super) const WITHIN: Parameter =
    of("within_ms", Query, Integer, Omitted, "Timeout in milliseconds, at most 50000.");
pub(super) const WITHIN_IN_BODY: Parameter = Parameter { place: Body, ..WITHIN };
pub(super) const RESUME: Parameter = of(
    LAST_EVENT_ID,
    Query,
    Text,
    Omitted,
    "Id of the last event of an earlier connection. The header `Last-Event-ID` overrides it.",
);
pub(super) const KEY: Parameter = of("key", Path, Text, Refused, "The key.");
pub(super) const NAME: Parameter = of("name", Path, Text, Refused, "The name in the space.");
pub(super) const SPACE: Parameter = of("space", Path, Text, Refused, "The space, such as `user`.");
pub(super) const PREFIX: Parameter =
    of("prefix", Query, Text, Is("\"\""), "The prefix of the keys.");
pub(super) const NODE: Parameter =
    of("node", Body, Text, Refused, "Node id, a unique prefix of one, or a node name.");
pub(super) const FORCE: Parameter = of(
    "force",
    Body,
    Boolean,
    Omitted,
    "Continue even if that costs the quorum, or favours a drained node.",
);
pub(super) const PROCEDURE: Parameter =
    of("procedure", Path, Text, Refused, "The name of the procedure.");
pub(super) const ACTOR: Parameter =
    of("path", Path, Text, Refused, "The actor's path in the tree.");
pub(super) const EXPECTED: Parameter = of(
    "expected",
    Body,
    Integer,
    Omitted,
    "Required revision of the key's last change; 0 if the key must not exist.",
);
pub(super) const LEVEL: Parameter = of(
    "level",
    Query,
    Text,
    Is("\"linearizable\""),
    "Read consistency: `linearizable`, `lease` or `stale`.",
);
pub(super) const REPLICAS: Parameter = of(
    "level",
    Query,
    Text,
    Is("\"local\""),
    "Members that take part: `local`, `majority`, `all` or a number.",
);
