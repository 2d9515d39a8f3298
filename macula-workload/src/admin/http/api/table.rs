//! All routes below `/api/v1`.

use super::Method::{Delete, Get, Post, Put};
use super::ParameterDefault::{Is, Omitted, Refused};
use super::ParameterLocation::{Body, Path, Query};
use super::Type::{Any, Boolean, Integer, Text};
use super::{
    AdminRoute, LAST_EVENT_ID, Method, Parameter, ParameterDefault, ParameterLocation, Type,
};

const fn of(
    name: &'static str,
    place: ParameterLocation,
    kind: Type,
    missing: ParameterDefault,
    help: &'static str,
) -> Parameter {
    Parameter { name, place, kind, missing, help }
}

const fn route(
    method: Method,
    path: &'static str,
    command: &'static str,
    summary: &'static str,
    parameters: &'static [Parameter],
) -> AdminRoute {
    AdminRoute { method, path, command, summary, parameters, is_stream: false }
}

const fn stream(
    path: &'static str,
    command: &'static str,
    summary: &'static str,
    parameters: &'static [Parameter],
) -> AdminRoute {
    AdminRoute { method: Get, path, command, summary, parameters, is_stream: true }
}

const WITHIN: Parameter =
    of("within_ms", Query, Integer, Omitted, "Timeout in milliseconds, at most 50000.");
const WITHIN_IN_BODY: Parameter = Parameter { place: Body, ..WITHIN };
const RESUME: Parameter = of(
    LAST_EVENT_ID,
    Query,
    Text,
    Omitted,
    "Id of the last event of an earlier connection. The header `Last-Event-ID` overrides it.",
);
const KEY: Parameter = of("key", Path, Text, Refused, "The key.");
const NAME: Parameter = of("name", Path, Text, Refused, "The name in the space.");
const SPACE: Parameter = of("space", Path, Text, Refused, "The space, such as `user`.");
const PREFIX: Parameter = of("prefix", Query, Text, Is("\"\""), "The prefix of the keys.");
const NODE: Parameter =
    of("node", Body, Text, Refused, "Node id, a unique prefix of one, or a node name.");
const FORCE: Parameter = of(
    "force",
    Body,
    Boolean,
    Omitted,
    "Continue even if that costs the quorum, or favours a drained node.",
);
const PROCEDURE: Parameter = of("procedure", Path, Text, Refused, "The name of the procedure.");
const ACTOR: Parameter = of("path", Path, Text, Refused, "The actor's path in the tree.");
const EXPECTED: Parameter = of(
    "expected",
    Body,
    Integer,
    Omitted,
    "Required revision of the key's last change; 0 if the key must not exist.",
);
const LEVEL: Parameter = of(
    "level",
    Query,
    Text,
    Is("\"linearizable\""),
    "Read consistency: `linearizable`, `lease` or `stale`.",
);
const REPLICAS: Parameter = of(
    "level",
    Query,
    Text,
    Is("\"local\""),
    "Members that take part: `local`, `majority`, `all` or a number.",
);

/// All routes. Paths with `{*name}` take names with slashes.
pub(crate) const ROUTES: &[AdminRoute] = &[
    route(
        Get,
        "/api/v1/status",
        "status",
        "Readiness of the node, with the reasons if not ready",
        &[],
    ),
    route(Get, "/api/v1/tree", "tree", "The supervision tree with the state of each actor", &[]),
    route(
        Post,
        "/api/v1/tree/restart/{*path}",
        "restart_actor",
        "Stop an actor gracefully and start it again",
        &[ACTOR],
    ),
    route(
        Post,
        "/api/v1/tree/stop/{*path}",
        "stop_actor",
        "Stop an actor until a restart is requested",
        &[ACTOR],
    ),
    route(
        Post,
        "/api/v1/drain",
        "drain",
        "Drain the node: resign leaderships, refuse new calls, finish open ones",
        &[
            of(
                "within_ms",
                Body,
                Integer,
                Is("10000"),
                "Timeout for open calls, in milliseconds, at most 50000.",
            ),
            FORCE,
        ],
    ),
    route(Get, "/api/v1/config", "config", "Keys of the configuration that are set", &[]),
    route(
        Put,
        "/api/v1/log-level",
        "log_level",
        "Change what the node logs",
        &[of(
            "filter",
            Body,
            Text,
            Refused,
            "Levels, with or without modules, such as `info,macula_infra=debug`.",
        )],
    ),
    stream(
        "/api/v1/events",
        "events",
        "Events of the node",
        &[
            of(
                "after",
                Query,
                Integer,
                Omitted,
                "Number of the last event that the client has; by default the latest.",
            ),
            RESUME,
        ],
    ),
    route(Get, "/api/v1/recent-events", "recent_events", "The latest events of the node", &[]),
    route(Get, "/api/v1/peers", "peers", "Members of the mesh", &[]),
    route(Get, "/api/v1/connections", "connections", "Connections to other nodes", &[]),
    route(Get, "/api/v1/audit", "audit", "Latest denied requests of other nodes", &[]),
    route(Get, "/api/v1/dht/table", "dht_table", "Routing table", &[]),
    route(Get, "/api/v1/dht/records/{space}/{*name}", "dht_get", "Read a record", &[SPACE, NAME]),
    route(
        Put,
        "/api/v1/dht/records/{space}/{*name}",
        "dht_put",
        "Store a record",
        &[
            SPACE,
            NAME,
            of("value", Body, Text, Refused, "The value."),
            of("ttl_s", Body, Integer, Is("3600"), "Time to live in seconds."),
            of(
                "expected",
                Body,
                Integer,
                Omitted,
                "Required sequence number of the stored record; 0 if no record may exist.",
            ),
            of(
                "quorum",
                Body,
                Text,
                Is("\"majority\""),
                "Nodes that must store the record: `one`, `majority`, `all` or a number.",
            ),
        ],
    ),
    route(
        Get,
        "/api/v1/dht/providers/{space}/{*name}",
        "dht_providers",
        "Providers of a name",
        &[SPACE, NAME, of("max", Query, Integer, Is("20"), "Maximum number of providers.")],
    ),
    route(
        Get,
        "/api/v1/dht/closest/{space}/{*name}",
        "dht_lookup",
        "Nodes closest to the key of a name",
        &[SPACE, NAME],
    ),
    route(Get, "/api/v1/procedures", "rpc_list", "Procedures that this node provides", &[]),
    route(
        Get,
        "/api/v1/procedures/{procedure}/providers",
        "rpc_providers",
        "Nodes that provide a procedure",
        &[PROCEDURE],
    ),
    route(
        Post,
        "/api/v1/procedures/{procedure}/call",
        "rpc_call",
        "Call a procedure",
        &[
            PROCEDURE,
            of("question", Body, Any, Is("null"), "The argument of the call."),
            of("within_ms", Body, Integer, Is("10000"), "Timeout in milliseconds, at most 50000."),
        ],
    ),
    route(
        Get,
        "/api/v1/topics",
        "topics",
        "Topics that this node publishes to, and its subscriptions",
        &[],
    ),
    route(
        Post,
        "/api/v1/topics/{topic}/messages",
        "publish",
        "Publish a message",
        &[
            of("topic", Path, Text, Refused, "The topic."),
            of("value", Body, Text, Refused, "The message."),
            of(
                "at_least_once",
                Body,
                Boolean,
                Is("false"),
                "Wait until all subscribers have the message.",
            ),
            of(
                "retain",
                Body,
                Boolean,
                Is("false"),
                "Retain the message as the topic's value for later subscribers.",
            ),
            of("keep", Body, Boolean, Is("false"), "Store the message for later subscribers."),
        ],
    ),
    stream(
        "/api/v1/subscriptions/{pattern}",
        "subscribe",
        "Messages of the topics that a pattern matches",
        &[
            of("pattern", Path, Text, Refused, "The pattern, such as `game.*`."),
            of(
                "group",
                Query,
                Text,
                Omitted,
                "Queue group: each message goes to one of its subscribers.",
            ),
            of("last", Query, Integer, Omitted, "Stored messages of each topic to send first."),
            of(
                "retained",
                Query,
                Boolean,
                Is("false"),
                "Send the retained message of each topic first.",
            ),
            RESUME,
        ],
    ),
    route(
        Get,
        "/api/v1/raft",
        "raft_status",
        "State of the voters",
        &[of("node", Query, Text, Omitted, "The voter to query; by default the leader.")],
    ),
    route(Post, "/api/v1/raft/add-voter", "raft_add_voter", "Add a voter", &[NODE, FORCE]),
    route(Post, "/api/v1/raft/add-learner", "raft_add_learner", "Add a learner", &[NODE]),
    route(
        Post,
        "/api/v1/raft/remove",
        "raft_remove",
        "Remove a voter or a learner",
        &[NODE, FORCE],
    ),
    route(
        Post,
        "/api/v1/raft/replace",
        "raft_replace",
        "Replace a voter",
        &[
            of("old", Body, Text, Refused, "The voter that leaves."),
            of("new", Body, Text, Refused, "The node that replaces the old voter."),
            FORCE,
        ],
    ),
    route(
        Post,
        "/api/v1/raft/transfer",
        "raft_transfer",
        "Transfer the leadership of the voters",
        &[NODE, FORCE],
    ),
    route(
        Post,
        "/api/v1/raft/snapshot",
        "raft_snapshot",
        "Write a snapshot",
        &[of("node", Body, Text, Omitted, "The voter; by default this node.")],
    ),
    route(
        Post,
        "/api/v1/raft/rebuild",
        "raft_rebuild",
        "Rebuild the damaged files of this voter from the other voters",
        &[],
    ),
    route(
        Post,
        "/api/v1/raft/recover",
        "raft_recover",
        "Continue with this voter alone after the quorum is lost for good",
        &[of(
            "confirmed",
            Body,
            Boolean,
            Is("false"),
            "Apply the change; otherwise only report what would be lost.",
        )],
    ),
    route(
        Get,
        "/api/v1/elections",
        "election_list",
        "Elections and their leaders",
        &[of("after", Query, Text, Omitted, "Last name of the previous page.")],
    ),
    stream(
        "/api/v1/elections/{*name}",
        "election_observe",
        "Leaders of an election as they change",
        &[of("name", Path, Text, Refused, "The election."), RESUME],
    ),
    route(
        Post,
        "/api/v1/elections/{*name}",
        "election_resign",
        "Ask the leader of an election to resign",
        &[of("name", Path, Text, Refused, "The election."), WITHIN_IN_BODY],
    ),
    route(
        Get,
        "/api/v1/kv",
        "kv_range",
        "Keys and values",
        &[
            PREFIX,
            of("from", Query, Text, Omitted, "First key."),
            of("after", Query, Text, Omitted, "Last key of the previous page."),
            of("keys_only", Query, Boolean, Is("false"), "Leave out the values."),
            of("max", Query, Integer, Is("100"), "Maximum number of keys."),
            LEVEL,
            WITHIN,
        ],
    ),
    route(
        Delete,
        "/api/v1/kv",
        "kv_delete_prefix",
        "Delete all keys with a prefix",
        &[
            Parameter { missing: Refused, ..PREFIX },
            of(
                "force",
                Query,
                Boolean,
                Is("false"),
                "Allow the empty prefix, which all keys have.",
            ),
            WITHIN,
        ],
    ),
    route(Get, "/api/v1/kv/{*key}", "kv_get", "Read a key", &[KEY, LEVEL, WITHIN]),
    route(
        Put,
        "/api/v1/kv/{*key}",
        "kv_put",
        "Write a key",
        &[
            KEY,
            of("value", Body, Text, Is("\"\""), "The value."),
            of("value_hex", Body, Text, Omitted, "The value in hexadecimal, in place of `value`."),
            EXPECTED,
            of("lease", Body, Integer, Omitted, "The lease that the key is attached to."),
            of(
                "ttl_ms",
                Body,
                Integer,
                Omitted,
                "Time to live in milliseconds, by a lease of the key's own.",
            ),
            WITHIN_IN_BODY,
        ],
    ),
    route(
        Delete,
        "/api/v1/kv/{*key}",
        "kv_delete",
        "Delete a key",
        &[KEY, Parameter { place: Query, ..EXPECTED }, WITHIN],
    ),
    route(
        Post,
        "/api/v1/transactions",
        "kv_txn",
        "Run a transaction",
        &[
            of(
                "txn",
                Body,
                Any,
                Refused,
                "Conditions, and the operations for success and for failure.",
            ),
            WITHIN_IN_BODY,
        ],
    ),
    stream(
        "/api/v1/watch/kv",
        "kv_watch",
        "Changes of keys",
        &[
            PREFIX,
            of(
                "after",
                Query,
                Integer,
                Omitted,
                "Revision after which changes are sent; by default the current one.",
            ),
            RESUME,
        ],
    ),
    route(
        Get,
        "/api/v1/leases",
        "kv_leases",
        "Leases and their keys",
        &[
            of("after", Query, Integer, Omitted, "Last lease of the previous page."),
            of(
                "max",
                Query,
                Integer,
                Omitted,
                "Maximum number of leases on a page; by default all are sent.",
            ),
        ],
    ),
    route(
        Post,
        "/api/v1/leases",
        "kv_grant",
        "Grant a lease",
        &[of("ttl_ms", Body, Integer, Refused, "Time to live in milliseconds.")],
    ),
    route(
        Post,
        "/api/v1/leases/{lease}",
        "kv_keep_alive",
        "Renew a lease",
        &[of("lease", Path, Integer, Refused, "The lease.")],
    ),
    route(
        Delete,
        "/api/v1/leases/{lease}",
        "kv_revoke",
        "Revoke a lease and delete its keys",
        &[of("lease", Path, Integer, Refused, "The lease.")],
    ),
    route(
        Get,
        "/api/v1/crdt",
        "crdt_keys",
        "Buckets of this node, or the keys of one bucket",
        &[of("bucket", Query, Text, Omitted, "The bucket."), PREFIX],
    ),
    route(
        Get,
        "/api/v1/crdt/{*key}",
        "crdt_get",
        "Read a replicated key",
        &[KEY, REPLICAS, WITHIN],
    ),
    route(
        Post,
        "/api/v1/crdt/{*key}",
        "crdt_update",
        "Change a replicated key",
        &[
            KEY,
            of("kind", Body, Text, Omitted, "Type of a new key, such as `or-set`."),
            of(
                "deed",
                Body,
                Any,
                Refused,
                "The change, such as {\"do\": \"add\", \"value\": \"ada\"}.",
            ),
            Parameter { place: Body, ..REPLICAS },
            WITHIN_IN_BODY,
        ],
    ),
    stream(
        "/api/v1/watch/crdt",
        "crdt_watch",
        "Changes of replicated keys",
        &[of("bucket", Query, Text, Refused, "The bucket."), PREFIX, RESUME],
    ),
    route(
        Post,
        "/api/v1/buckets/{bucket}/release",
        "crdt_release",
        "Release a bucket",
        &[
            of("bucket", Path, Text, Refused, "The bucket."),
            of(
                "level",
                Body,
                Text,
                Is("\"majority\""),
                "Members that must have all data first: `local`, `majority`, `all` or a number.",
            ),
            WITHIN_IN_BODY,
        ],
    ),
    route(
        Post,
        "/api/v1/buckets/{bucket}/retire",
        "crdt_retire",
        "Evict a member that is lost for good",
        &[
            of("bucket", Path, Text, Refused, "The bucket."),
            NODE,
            of(
                "even_if_alive",
                Body,
                Boolean,
                Is("false"),
                "Evict the member even if the node is alive.",
            ),
        ],
    ),
];
