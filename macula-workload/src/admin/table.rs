//! Table of all admin operations. The socket, the HTTP routes and the OpenAPI document follow from it.
//!
//! A request can be sent only if its type is in the table, and the table takes only types with a handler.

use http::Method;

use super::op;
use super::operation::{Operation, OperationEntry};
use super::scope::AdminScope;

impl OperationEntry {
    /// Finds the operation with a name.
    pub(super) fn find(command: &str) -> Option<&'static Self> {
        OPERATIONS.iter().find(|entry| entry.command == command)
    }
}

macro_rules! operations {
    ($($kind:ident $request:ident $command:literal $scope:ident [$($method:ident $path:literal)?] $($reserve:ident)?;)*) => {
        $(impl Operation for op::$request {
            const COMMAND: &'static str = $command;
        })*

        /// All operations.
        pub(super) static OPERATIONS: &[OperationEntry] = &[$(OperationEntry::$kind::<op::$request>(
            AdminScope::$scope,
            operations!(@route $($method $path)?),
            operations!(@has $($reserve)?),
        )),*];
    };
    (@route) => { None };
    (@route $method:ident $path:literal) => { Some((Method::$method, concat!("/api/v1", $path))) };
    (@has) => { false };
    (@has reserve) => { true };
}

operations! {
    single Status           "status"            Read    [GET "/status"] reserve;
    single Config           "config"            Read    [GET "/config"];
    single Metrics          "metrics"           Read    [] reserve;
    single LogLevel         "log_level"         Operate [PUT "/log-level"];
    stream NodeEvents       "events"            Read    [GET "/events"] reserve;
    single RecentEvents     "recent_events"     Read    [GET "/recent-events"] reserve;
    single NodeAudit        "audit"             Read    [GET "/audit"];

    single Tree             "tree"              Read    [GET "/tree"] reserve;
    single RestartActor     "restart_actor"     Operate [POST "/tree/restart/{*path}"];
    single StopActor        "stop_actor"        Operate [POST "/tree/stop/{*path}"];
    single Drain            "drain"             Operate [POST "/drain"] reserve;
    single CancelDrain      "cancel_drain"      Operate [DELETE "/drain"] reserve;

    single Peers            "peers"             Read    [GET "/peers"] reserve;
    single Connections      "connections"       Read    [GET "/connections"] reserve;

    single DhtTable         "dht_table"         Read    [GET "/dht/table"];
    single DhtGet           "dht_get"           Read    [GET "/dht/records/{space}/{*name}"];
    single DhtPut           "dht_put"           Operate [PUT "/dht/records/{space}/{*name}"];
    single DhtProviders     "dht_providers"     Read    [GET "/dht/providers/{space}/{*name}"];
    single DhtLookup        "dht_lookup"        Read    [GET "/dht/closest/{space}/{*name}"];

    single RpcList          "rpc_list"          Read    [GET "/procedures"];
    single RpcProviders     "rpc_providers"     Read    [GET "/procedures/{procedure}/providers"];
    single RpcCall          "rpc_call"          Data    [POST "/procedures/{procedure}/call"];

    single Topics           "topics"            Read    [GET "/topics"];
    single Publish          "publish"           Data    [POST "/topics/{topic}/messages"];
    stream Subscribe        "subscribe"         Data    [GET "/subscriptions/{pattern}"];

    single KvRange          "kv_range"          Data    [GET "/kv"];
    single KvDeletePrefix   "kv_delete_prefix"  Data    [DELETE "/kv"];
    single KvGet            "kv_get"            Data    [GET "/kv/{*key}"];
    single KvPut            "kv_put"            Data    [PUT "/kv/{*key}"];
    single KvDelete         "kv_delete"         Data    [DELETE "/kv/{*key}"];
    single KvTxn            "kv_txn"            Data    [POST "/transactions"];
    stream KvWatch          "kv_watch"          Data    [GET "/watch/kv"];
    single KvLeases         "kv_leases"         Data    [GET "/leases"];
    single KvGrant          "kv_grant"          Data    [POST "/leases"];
    single KvKeepAlive      "kv_keep_alive"     Data    [POST "/leases/{lease}"];
    single KvRevoke         "kv_revoke"         Data    [DELETE "/leases/{lease}"];
    single KvBackup         "kv_backup"         Operate [];
    single KvRestore        "kv_restore"        Operate [];

    single RaftStatus       "raft_status"       Read    [GET "/raft"] reserve;
    single RaftAddVoter     "raft_add_voter"    Operate [POST "/raft/add-voter"];
    single RaftAddLearner   "raft_add_learner"  Operate [POST "/raft/add-learner"];
    single RaftRemove       "raft_remove"       Operate [POST "/raft/remove"];
    single RaftReplace      "raft_replace"      Operate [POST "/raft/replace"];
    single RaftTransfer     "raft_transfer"     Operate [POST "/raft/transfer"];
    single RaftSnapshot     "raft_snapshot"     Operate [POST "/raft/snapshot"];
    single RaftRebuild      "raft_rebuild"      Operate [POST "/raft/rebuild"];
    single RaftRecover      "raft_recover"      Operate [POST "/raft/recover"] reserve;

    single ElectionList     "election_list"     Read    [GET "/elections"];
    stream ElectionObserve  "election_observe"  Read    [GET "/elections/{*name}"];
    single ElectionResign   "election_resign"   Operate [POST "/elections/{*name}"];
    stream ElectionCampaign "election_campaign" Operate [];

    single CrdtKeys         "crdt_keys"         Data    [GET "/crdt"];
    single CrdtGet          "crdt_get"          Data    [GET "/crdt/{*key}"];
    single CrdtChange       "crdt_update"       Data    [POST "/crdt/{*key}"];
    stream CrdtWatch        "crdt_watch"        Data    [GET "/watch/crdt"];
    single CrdtRelease      "crdt_release"      Operate [POST "/buckets/{bucket}/release"];
    single CrdtRetire       "crdt_retire"       Operate [POST "/buckets/{bucket}/retire"];
    single EntityKinds      "entity_kinds"      Read    [GET "/entities"];
    single EntityWhere      "entity_where"      Read    [GET "/entity-owners/{kind}/{*id}"];
    single EntityList       "entity_list"       Data    [GET "/entities/{kind}"];
    single EntityGet        "entity_get"        Data    [GET "/entities/{kind}/{*id}"];
    single EntityInvoke     "entity_call"       Data    [POST "/entities/{kind}/{*id}"];
    single EntityCopy       "entity_copy"       Operate [];
}
