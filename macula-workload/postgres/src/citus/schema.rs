//! Tables and functions of a store on Citus. Both are a stored format.

use std::sync::Arc;
use std::time::Duration;

use macula_core::random::SeededRng;
use tokio_postgres::error::SqlState;

use crate::error::Error;
use crate::pool::DatabasePool;

/// Time limit for the creation of the tables, each of which is many tables on the workers.
const CREATE_TIMEOUT: Duration = Duration::from_mins(2);

/// SQLSTATE with which the guard refuses a statement for a former place.
const MOVED: &str = "MA001";

pub(super) const GUARD_SIGNATURE: &str =
    "macula_entity_guard(text, integer, bigint[], bigint, boolean)";

pub(super) const RELAY_SIGNATURE: &str = "macula_entity_relay(bigint[], integer[], bytea[], bytea[], bigint[], integer[], bytea, bytea, bigint, text)";

/// The constraint on the format makes earlier releases refuse these tables. The token tells the workers of this store from those
/// of another one, which a node might reach at an address such as `localhost`.
///
/// Citus creates functions in the same transaction only in sequential mode. The guard keeps the search path, which must
/// therefore name the schema, and not depend on the role.
const TABLES: &str = "
    SELECT pg_advisory_xact_lock(hashtext('macula_entity_store')), set_config('client_min_messages', 'warning', true),
        set_config('citus.shard_replication_factor', '1', true), set_config('citus.multi_shard_modify_mode', 'sequential', true),
        set_config('search_path', coalesce(quote_ident(current_schema()) || ', pg_temp', ''), true);
    CREATE TABLE macula_entity_store (format integer PRIMARY KEY CHECK (format = 3), id text NOT NULL, token text NOT NULL);
    INSERT INTO macula_entity_store VALUES (3, gen_random_uuid()::text, '$TOKEN');
    CREATE TABLE macula_entity_rows (key bytea, part integer, value bytea NOT NULL, PRIMARY KEY (key, part)) WITH (
        fillfactor = 70, autovacuum_vacuum_scale_factor = 0.02, autovacuum_analyze_scale_factor = 0.05, vacuum_index_cleanup = on);
    CREATE TABLE macula_entity_fences (name bytea, part integer, epoch bigint NOT NULL, PRIMARY KEY (name, part));
    CREATE TABLE macula_entity_central_rows (LIKE macula_entity_rows INCLUDING ALL);
    CREATE TABLE macula_entity_central_fences (LIKE macula_entity_fences INCLUDING ALL);
    SELECT create_distributed_table('macula_entity_rows', 'part', colocate_with => 'none');
    SELECT create_distributed_table('macula_entity_fences', 'part', colocate_with => 'macula_entity_rows');";

/// Keeps some shard tables on this server until the transaction ends, or fails if they are elsewhere.
///
/// A move takes the locks of `lock_shard_metadata` exclusively before it copies the last changes, and keeps them until this server
/// knows the new place. Only the owner of the tables may take them, so the function has that role. The check after the locks
/// needs a new snapshot. `seen` is the result of the same check in the older snapshot of the calling statement, which must not be
/// from before the shard tables were complete.
///
/// A write also locks the distributed table, as a write through Citus does. So `LOCK TABLE` at the coordinator stops the commits
/// on all servers, for a backup. Citus would pass the function's own lock on to all servers, unless its propagation is off.
const GUARD: &str = "
    CREATE OR REPLACE FUNCTION macula_entity_guard(token text, server integer, shards bigint[], seen bigint, is_write boolean)
    RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT SET citus.enable_ddl_propagation = off AS $$
    BEGIN
        IF token <> '$TOKEN' THEN RAISE 'this server belongs to another store of entities'; END IF;
        IF current_setting('transaction_isolation') <> 'read committed' THEN
            RAISE 'entities need `default_transaction_isolation = read committed` on the workers of Citus';
        END IF;

        IF is_write THEN
            LOCK TABLE macula_entity_rows IN ROW EXCLUSIVE MODE;
            PERFORM set_config('client_min_messages', 'warning', true);
            IF current_setting('synchronous_commit') = 'off' THEN PERFORM set_config('synchronous_commit', 'on', true); END IF;
        END IF;

        IF shards <> '{}' THEN PERFORM lock_shard_metadata(5, shards); END IF;
        PERFORM FROM pg_dist_local_group WHERE groupid = server AND seen = cardinality(shards)
            AND seen = (SELECT count(*) FROM pg_dist_placement WHERE shardid = ANY (shards) AND groupid = server);
        IF NOT FOUND THEN RAISE 'the entities are on another server' USING ERRCODE = 'MA001'; END IF;
        RETURN true;
    END $$;";

/// Runs a statement for a node that reaches only the coordinator, with the rights of that node. The values stay parameters on
/// their way through Citus, so that no log gets them.
const RELAY: &str = "
    CREATE OR REPLACE FUNCTION macula_entity_relay(bigint[], integer[], bytea[], bytea[], bigint[], integer[], bytea, bytea, bigint, text)
    RETURNS TABLE (key bytea, value bytea, count bigint) LANGUAGE plpgsql AS $$
    BEGIN
        RETURN QUERY EXECUTE $10 USING $1, $2, $3, $4, $5, $6, $7, $8, $9;
    END $$;";

/// Creates and distributes the tables, unless another node has done so.
pub(crate) async fn create_tables(pool: &Arc<DatabasePool>) -> Result<(), Error> {
    let token = format!("{:016x}", SeededRng::from_process().next_u64());
    let sql = [TABLES, GUARD, RELAY].concat().replace("$TOKEN", &token);

    // The caller has only seconds. If its end cancelled the statements, a slow database would never get its tables.
    let pool = Arc::clone(pool);
    let creation = tokio::spawn(async move {
        pool.run_within(CREATE_TIMEOUT, async |connection| connection.batch(&sql).await).await
    });

    match creation.await.map_err(|error| Error::Unusable(error.to_string()))? {
        Err(error) if error.rollback_code() == Some(&SqlState::DUPLICATE_TABLE) => Ok(()),
        result => result,
    }
}

/// Returns true if a statement was rolled back because its shard tables are elsewhere. Citus drops them soon after a move.
pub(super) fn shows_move(error: &Error) -> bool {
    error.rollback_code().is_some_and(|it| it.code() == MOVED || *it == SqlState::UNDEFINED_TABLE)
}
