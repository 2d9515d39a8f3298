//! Statements that read a range of rows.
//!
//! All take the bounds `$1` and `$2`, the maximum number of rows `$3`, and the maximum length of the values `$4`. A row of the
//! page has its key, its value, and the number of rows before `$4` was applied.

use std::sync::LazyLock;

use super::known::{KEYS_MAX, KeyOrder};

/// Number of entries that this session has read in the primary key, with those of deleted rows.
const ENTRIES: &str =
    "coalesce(pg_stat_get_xact_tuples_returned(to_regclass('macula_entity_rows_pkey')), 0)";

/// Snapshot of the statement, with the start of its server, and its time.
const SNAPSHOT: &str = "ARRAY[txid_current_snapshot()::text,
    extract(epoch FROM pg_postmaster_start_time())::text, extract(epoch FROM now())::text]";

/// Returns the snapshot `$7`, unless more than `$8` transactions have followed it.
///
/// After a crash or a failover, a server can use the ids of lost transactions again. A crash ends all sessions, so a session of
/// the same server that is older than the snapshot proves that there was none.
const EARLIER: &str = "
    SELECT $7[1]::txid_snapshot AS snapshot FROM pg_stat_get_activity(pg_backend_pid())
    WHERE extract(epoch FROM pg_postmaster_start_time())::text = $7[2] AND extract(epoch FROM backend_start) < $7[3]::numeric
        AND txid_snapshot_xmax(txid_current_snapshot()) - txid_snapshot_xmax($7[1]::txid_snapshot) BETWEEN 0 AND $8";

/// Returns the statement that makes a page of some ordered rows. `len_max` is the maximum length of the values.
pub(crate) fn page_statement(rows: &str, order: &str, len_max: &str) -> String {
    format!(
        "SELECT key, value, count FROM (
            SELECT key, value, count(*) OVER () AS count,
                sum(length(value)) OVER (ORDER BY key {order}) - length(value) AS before
            FROM ({rows}) AS page) AS sums
        WHERE before < {len_max} ORDER BY sums.key {order}"
    )
}

pub(super) struct RangeStatements {
    /// Returns the page.
    pub(super) plain: String,
    /// Returns the page within the partition `$5` of distributed tables.
    pub(super) in_partition: String,
    /// Returns the page between two rows without a key, which have [`ENTRIES`]. The last row also has the snapshot.
    pub(super) counting: String,
    /// Returns the page, given that the range up to `$5` had no keys but `$6` in the snapshot `$7`.
    ///
    /// The first keys that this part can have now follow without values, and then a row with the new snapshot. The statement
    /// returns no row at all if [`EARLIER`] has none.
    pub(super) skipping: String,
}

impl RangeStatements {
    pub(super) fn of(order: KeyOrder) -> &'static Self {
        static ASCENDING: LazyLock<RangeStatements> = LazyLock::new(|| {
            RangeStatements::new(
                KeyOrder::Ascending.sql(),
                "key || '' >= $1 AND key || '' < $5",
                "key >= $5 AND key < $2",
            )
        });
        static DESCENDING: LazyLock<RangeStatements> = LazyLock::new(|| {
            RangeStatements::new(
                KeyOrder::Descending.sql(),
                "key || '' >= $5 AND key || '' < $2",
                "key >= $1 AND key < $5",
            )
        });
        match order {
            KeyOrder::Ascending => &ASCENDING,
            KeyOrder::Descending => &DESCENDING,
        }
    }

    /// Only the index of insertions has the expression in `known`, so the planner cannot choose the primary key for that part.
    fn new(order: &str, known: &str, unknown: &str) -> Self {
        let page_of = |rows: &str| page_statement(rows, order, "$4");
        let scan = |keys: &str| {
            format!(
                "SELECT key, value FROM macula_entity_rows WHERE {keys} ORDER BY key {order} LIMIT $3"
            )
        };

        let plain = page_of(&scan("key >= $1 AND key < $2"));
        let in_partition = page_of(&scan("part = $5 AND key >= $1 AND key < $2"));
        let counting = format!(
            "SELECT NULL::bytea, NULL::bytea, {ENTRIES}, NULL::text[]
            UNION ALL SELECT *, NULL FROM ({plain}) AS page
            UNION ALL SELECT NULL, NULL, {ENTRIES}, {SNAPSHOT}"
        );

        let rest = scan(unknown);
        let page = page_of("TABLE found UNION ALL TABLE rest");
        let skipping = format!(
            "SELECT * FROM (
                WITH earlier AS MATERIALIZED ({EARLIER}),
                candidates AS MATERIALIZED (
                    SELECT unnest($6) AS key
                    UNION SELECT key FROM macula_entity_rows WHERE key || '' < 'state/' AND {known}
                        AND inserted_by >= (SELECT txid_snapshot_xmax(snapshot) FROM earlier)
                        AND inserted_by < (SELECT txid_snapshot_xmax(txid_current_snapshot()))
                    UNION SELECT key FROM macula_entity_rows WHERE key || '' < 'state/' AND {known}
                        AND inserted_by = ANY (ARRAY(SELECT txid_snapshot_xip(snapshot) FROM earlier))),
                found AS MATERIALIZED (
                    SELECT key, value FROM (TABLE candidates ORDER BY key {order}) AS wanted, LATERAL (
                        SELECT value FROM macula_entity_rows WHERE key >= wanted.key AND key <= wanted.key
                        ORDER BY key DESC LIMIT 1) AS latest
                    ORDER BY key {order} LIMIT $3),
                rest AS (SELECT * FROM ({rest}) AS rest LIMIT $3 - (SELECT count(*) FROM found))
                SELECT * FROM (
                    SELECT *, NULL::text[] FROM ({page}) AS page
                    UNION ALL (SELECT key, NULL, 0, NULL FROM candidates ORDER BY key {order} LIMIT {KEYS_MAX})
                    UNION ALL SELECT NULL, NULL, 0, {SNAPSHOT}) AS parts
                WHERE EXISTS (TABLE earlier)) AS result"
        );
        Self { plain, in_partition, counting, skipping }
    }
}
