//! Settings and states of a server that `macula doctor` reports.

use macula_platform_entity::StoreFinding;

use crate::connection::{DatabaseConnection, column};
use crate::error::Error;

/// Problems that the checks of each host report too.
pub(crate) const WITHOUT_FSYNC: &str = "with `fsync = off`, a loss of power loses commits";
pub(crate) const UNLOGGED_TABLE: &str =
    "a table of the entities is unlogged, so a crash empties it";

/// Problem that a condition in SQL finds.
pub(crate) struct DatabaseRule {
    pub(crate) condition: &'static str,
    pub(crate) is_error: bool,
    pub(crate) found: &'static str,
    pub(crate) advice: &'static str,
}

/// Rules for each server that has rows.
pub(crate) const SERVER_RULES: [DatabaseRule; 5] = [
    DatabaseRule {
        condition: "SELECT NOT current_setting('fsync')::bool",
        is_error: true,
        found: WITHOUT_FSYNC,
        advice: "set `fsync = on`",
    },
    DatabaseRule {
        condition: "SELECT NOT current_setting('full_page_writes')::bool",
        is_error: false,
        found: "with `full_page_writes = off`, a loss of power can damage tables",
        advice: "set `full_page_writes = on`, unless the storage writes pages atomically",
    },
    DatabaseRule {
        condition: "SELECT CASE current_setting('synchronous_standby_names') WHEN '' THEN EXISTS (SELECT FROM pg_stat_replication)
            ELSE current_setting('synchronous_commit') = 'local' END",
        is_error: false,
        found: "commits wait for no standby, so a failover can lose them",
        advice: "set `synchronous_standby_names`, and `synchronous_commit = on`",
    },
    DatabaseRule {
        condition: "SELECT current_setting('synchronous_standby_names') <> '' AND current_setting('synchronous_commit') NOT IN ('local', 'off')
            AND NOT EXISTS (SELECT FROM pg_stat_replication WHERE sync_state IS DISTINCT FROM 'async')",
        is_error: true,
        found: "commits wait for a synchronous standby, and none is connected",
        advice: "start the standby, or change `synchronous_standby_names`",
    },
    DatabaseRule {
        condition: "SELECT current_setting('default_transaction_isolation') IN ('repeatable read', 'serializable')",
        is_error: false,
        found: "the level of isolation makes concurrent commits fail",
        advice: "run `ALTER ROLE … SET default_transaction_isolation = 'read committed'`, and restart the hosts",
    },
];

/// Rules for the server to which nodes connect.
pub(crate) const TABLE_RULES: [DatabaseRule; 3] = [
    DatabaseRule {
        condition: "SELECT to_regclass('macula_entity_store') IS NULL AND has_schema_privilege(current_schema(), 'CREATE') IS NOT TRUE",
        is_error: true,
        found: "the role finds no tables of entities, and may not create them",
        advice: "run `GRANT USAGE, CREATE ON SCHEMA public TO` the role, or give it a schema of its own",
    },
    DatabaseRule {
        condition: "SELECT EXISTS (SELECT FROM pg_class WHERE relname LIKE 'macula_entity_%' AND relpersistence = 'u' AND pg_table_is_visible(oid))",
        is_error: true,
        found: UNLOGGED_TABLE,
        advice: "run `ALTER TABLE … SET LOGGED`",
    },
    DatabaseRule {
        condition: "SELECT EXISTS (SELECT FROM pg_locks JOIN pg_database ON oid = database WHERE datname = current_database()
            AND relation IN (to_regclass('macula_entity_rows'), to_regclass('macula_entity_fences'), to_regclass('macula_entity_store'))
            AND mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock') AND locktype = 'relation')",
        is_error: true,
        found: "another session locks a table of the entities",
        advice: "find it in `pg_locks`, and end it or wait for it",
    },
];

pub(crate) async fn check_rule(
    connection: &DatabaseConnection,
    rule: &DatabaseRule,
) -> Result<Option<StoreFinding>, Error> {
    match connection.query(rule.condition, &[]).await {
        Ok(rows) if column(rows.first(), 0)? => {
            Ok(Some(StoreFinding::new(rule.is_error, rule.found, rule.advice)))
        }
        Ok(_) => Ok(None),
        // Only after a rollback does the session continue, so that the other rules can be checked.
        Err(error) if error.rollback_code().is_none() => Err(error),
        Err(error) => {
            let found = format!("cannot check whether {}: {error}", rule.found);
            Ok(Some(StoreFinding::new(false, &found, "check it as another role")))
        }
    }
}
