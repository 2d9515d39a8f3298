//! Statements for the shard tables of one server.
//!
//! A statement has one set-based part for each of its tables. The *entries* of a request, such as keys, are in common arrays, ordered
//! by their *section* and then by their table, so that each part takes a slice. All statements have these parameters:
//!
//! | parameter | content |
//! |---|---|
//! | `$1` | ids of the shard tables that have entries |
//! | `$2`, `$3`, `$4` | partition, key and value of each entry |
//! | `$5` | epochs of the fences of a commit, which are its first entries |
//! | `$6` | zero, and then the number of entries up to the end of each slice |
//! | `$7`, `$8` | bounds of a range |
//! | `$9` | maximum number of rows, or a new epoch |
//!
//! All results have a key, a value and a number, so that [one function](super::schema) can relay them.

use std::collections::BTreeMap;
use std::sync::Arc;

use macula_platform_entity::{PartitionSet, RowRange, StoreCommit, StorePartition};
use parking_lot::Mutex;
use tokio_postgres::types::{ToSql, Type};

use crate::ranges::{KeyOrder, PAGE_LEN_MAX, page_statement};

/// Partition of a row or fence; `None` for one of the coordinator.
pub(super) type EntryPlace = Option<u8>;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RowEntry<'a> {
    place: EntryPlace,
    key: &'a [u8],
    value: Option<&'a [u8]>,
    /// Epoch of a fence.
    epoch: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum StatementKind {
    Acquire,
    Renew,
    /// A commit has parts only for those of its three sections that have entries, because each part takes time to start.
    Commit {
        has_fences: bool,
        has_puts: bool,
        has_deletions: bool,
    },
    Get,
    Page(KeyOrder),
}

/// Operation on any servers, of which each gets the entries that it has.
#[derive(Debug)]
pub(super) struct ServerRequest<'a> {
    kind: StatementKind,
    sections: Vec<Vec<RowEntry<'a>>>,
    from: &'a [u8],
    to: &'a [u8],
    number: i64,
}

/// Values of the parameters, in their order.
#[derive(Debug, Default)]
pub(super) struct StatementValues<'a> {
    shards: Vec<i64>,
    parts: Vec<i32>,
    keys: Vec<&'a [u8]>,
    values: Vec<Option<&'a [u8]>>,
    epochs: Vec<i64>,
    bounds: Vec<i32>,
    from: &'a [u8],
    to: &'a [u8],
    number: i64,
}

/// Table of rows with its table of fences.
#[derive(Debug, Clone)]
pub(super) struct ShardTables {
    /// Id of the table of rows in Citus; `None` for the coordinator's own tables.
    pub(super) shard: Option<i64>,
    pub(super) rows: String,
    pub(super) fences: String,
    pub(super) partitions: PartitionSet,
}

/// Arguments of the guard that are the same for all statements of a worker.
#[derive(Debug, Clone)]
pub(super) struct WorkerGuard {
    /// Name of the schema, quoted for SQL.
    pub(super) schema: String,
    /// Token of the store, quoted for SQL.
    pub(super) token: String,
    pub(super) group: i32,
}

#[derive(Debug)]
pub(super) struct ServerTables {
    tables: Vec<ShardTables>,
    /// `None` for the coordinator's own tables, which never move.
    guard: Option<WorkerGuard>,
    /// Statements for one table or for all.
    statements: Mutex<BTreeMap<StatementShape, Arc<str>>>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct StatementShape {
    kind: StatementKind,
    /// Positions of the tables.
    positions: Vec<usize>,
}

/// Way in which a server gets a statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StatementUse {
    /// The server keeps the plan, so the statements should be few.
    Prepared,
    /// The server plans the statement each time, so it should be short.
    Once,
}

impl<'a> RowEntry<'a> {
    pub(super) fn of_row(key: &'a str, value: Option<&'a [u8]>) -> Self {
        let place = StorePartition::of_spread_row(key).map(StorePartition::number);
        Self { place, key: key.as_bytes(), value, epoch: None }
    }

    pub(super) fn of_fence(name: &'a str, epoch: u64) -> Self {
        let place = StorePartition::of_spread_fence(name).map(StorePartition::number);
        Self { place, key: name.as_bytes(), value: None, epoch: Some(epoch) }
    }

    /// Returns an entry that only names a place.
    fn at(place: EntryPlace) -> Self {
        Self { place, ..Self::default() }
    }
}

impl<'a> ServerRequest<'a> {
    const fn new(kind: StatementKind, sections: Vec<Vec<RowEntry<'a>>>) -> Self {
        Self { kind, sections, from: &[], to: &[], number: 0 }
    }

    pub(super) fn acquire(fences: Vec<RowEntry<'a>>, epoch: u64) -> Self {
        Self { number: epoch.cast_signed(), ..Self::new(StatementKind::Acquire, vec![fences]) }
    }

    pub(super) fn renew(epoch: u64) -> Self {
        let places = PartitionSet::ALL.numbers().map(Some).chain([None]);
        let entries = places.map(RowEntry::at).collect();
        Self { number: epoch.cast_signed(), ..Self::new(StatementKind::Renew, vec![entries]) }
    }

    pub(super) fn commit(commit: &'a StoreCommit) -> Self {
        let fences = commit.fences.iter().map(|(name, epoch)| RowEntry::of_fence(name, *epoch));
        let fences: Vec<_> = fences.collect();
        let writes =
            commit.writes.iter().map(|(key, value)| RowEntry::of_row(key, value.as_deref()));
        let (puts, deletions): (Vec<_>, Vec<_>) = writes.partition(|entry| entry.value.is_some());

        let kind = StatementKind::Commit {
            has_fences: !fences.is_empty(),
            has_puts: !puts.is_empty(),
            has_deletions: !deletions.is_empty(),
        };
        Self::new(kind, vec![fences, puts, deletions])
    }

    pub(super) fn get(keys: Vec<RowEntry<'a>>) -> Self {
        Self::new(StatementKind::Get, vec![keys])
    }

    pub(super) fn page(places: Vec<EntryPlace>, range: &'a RowRange) -> Self {
        let entries = places.into_iter().map(RowEntry::at).collect();
        Self {
            from: range.from.as_bytes(),
            to: range.to.as_bytes(),
            // One row more than wanted tells whether another page follows.
            number: i64::try_from(range.rows_max).unwrap_or(i64::MAX).saturating_add(1),
            ..Self::new(StatementKind::Page(KeyOrder::of(range)), vec![entries])
        }
    }

    pub(super) const fn is_write(&self) -> bool {
        self.kind.is_write()
    }

    fn entries(&self) -> impl Iterator<Item = &RowEntry<'a>> {
        self.sections.iter().flatten()
    }
}

impl StatementKind {
    const fn is_write(self) -> bool {
        !matches!(self, Self::Get | Self::Page(_))
    }
}

impl StatementValues<'_> {
    pub(super) fn typed(&self) -> Vec<(&(dyn ToSql + Sync), Type)> {
        vec![
            (&self.shards, Type::INT8_ARRAY),
            (&self.parts, Type::INT4_ARRAY),
            (&self.keys, Type::BYTEA_ARRAY),
            (&self.values, Type::BYTEA_ARRAY),
            (&self.epochs, Type::INT8_ARRAY),
            (&self.bounds, Type::INT4_ARRAY),
            (&self.from, Type::BYTEA),
            (&self.to, Type::BYTEA),
            (&self.number, Type::INT8),
        ]
    }
}

impl ShardTables {
    fn has(&self, entry: &RowEntry<'_>) -> bool {
        entry.place.map_or_else(|| self.shard.is_none(), |number| self.partitions.contains(number))
    }
}

impl WorkerGuard {
    /// Returns a statement that only checks that the server is this worker of this store.
    pub(super) fn probe(&self) -> String {
        format!("SELECT NULL::bytea, NULL::bytea, 0::bigint WHERE {}", self.condition(false))
    }

    /// Returns a condition that is true, or else fails the statement. The server evaluates it once, before it reads a row.
    fn condition(&self, is_write: bool) -> String {
        let Self { schema, token, group } = self;
        format!(
            "(SELECT {schema}.macula_entity_guard({token}, {group}, $1, count(*), {is_write})
            FROM pg_catalog.pg_dist_placement WHERE shardid = ANY ($1) AND groupid = {group})"
        )
    }
}

impl ServerTables {
    pub(super) fn new(tables: Vec<ShardTables>, guard: Option<WorkerGuard>) -> Self {
        Self { tables, guard, statements: Mutex::default() }
    }

    pub(super) fn partitions(&self) -> PartitionSet {
        self.tables.iter().flat_map(|tables| tables.partitions.numbers()).collect()
    }

    pub(super) fn is_concerned_by(&self, request: &ServerRequest<'_>) -> bool {
        request.entries().any(|entry| self.tables.iter().any(|tables| tables.has(entry)))
    }

    /// Returns the statement for this server's part of a request, and its values.
    pub(super) fn bind<'a>(
        &self,
        request: &ServerRequest<'a>,
        usage: StatementUse,
    ) -> (Arc<str>, StatementValues<'a>) {
        let is_used = |tables: &ShardTables| request.entries().any(|entry| tables.has(entry));
        let mut chosen: Vec<_> =
            self.tables.iter().enumerate().filter(|(_, it)| is_used(it)).collect();
        let shards = chosen.iter().filter_map(|(_, tables)| tables.shard).collect();

        // The subsets of the tables are too many to prepare.
        let is_kept = usage == StatementUse::Prepared || chosen.len() == 1;
        if is_kept && chosen.len() > 1 {
            chosen = self.tables.iter().enumerate().collect();
        }
        let (positions, tables): (Vec<_>, Vec<_>) = chosen.into_iter().unzip();

        let write = || Arc::from(self.statement(request.kind, &tables));
        let statement = if is_kept {
            let shape = StatementShape { kind: request.kind, positions };
            Arc::clone(self.statements.lock().entry(shape).or_insert_with(write))
        } else {
            write()
        };
        (statement, StatementValues { shards, ..values_of(request, &tables) })
    }

    fn statement(&self, kind: StatementKind, tables: &[&ShardTables]) -> String {
        let guard = match &self.guard {
            Some(guard) => guard.condition(kind.is_write()),
            // Only a warning says that no standby has a commit.
            None if kind.is_write() => {
                "(SELECT set_config('client_min_messages', 'warning', true) <> '')".to_owned()
            }
            None => "true".to_owned(),
        };

        let parts = StatementParts { tables, guard };
        match kind {
            StatementKind::Acquire => parts.change_fences(|fences, at| {
                format!(
                    "INSERT INTO {fences} SELECT unnest($3{at}), unnest($2{at}), $9 WHERE (TABLE guarded)
                    ON CONFLICT (name, part) DO UPDATE SET epoch = excluded.epoch"
                )
            }),
            StatementKind::Renew => parts
                .change_fences(|fences, _| format!("UPDATE {fences} SET epoch = $9 WHERE (TABLE guarded)")),
            StatementKind::Commit { has_fences, has_puts, has_deletions } => {
                let mut queries = vec![parts.check(has_fences)];
                if has_puts {
                    queries.extend(parts.puts());
                }
                if has_deletions {
                    queries.extend(parts.deletions());
                }
                let queries = queries.join(", ");
                format!("WITH {queries} SELECT NULL::bytea, NULL::bytea, holds::integer::bigint FROM checked")
            }
            StatementKind::Get => parts.get(),
            StatementKind::Page(order) => parts.page(order),
        }
    }
}

/// Returns the values of all parameters but the first, for a statement with these tables.
fn values_of<'a>(request: &ServerRequest<'a>, tables: &[&ShardTables]) -> StatementValues<'a> {
    let ServerRequest { from, to, number, .. } = *request;
    let mut values = StatementValues { from, to, number, bounds: vec![0], ..Default::default() };
    for section in &request.sections {
        for table in tables {
            for entry in section.iter().filter(|entry| table.has(entry)) {
                values.parts.push(entry.place.unwrap_or(0).into());
                values.keys.push(entry.key);
                values.values.push(entry.value);
                values.epochs.extend(entry.epoch.map(u64::cast_signed));
            }
            values.bounds.push(i32::try_from(values.keys.len()).unwrap_or(i32::MAX));
        }
    }
    values
}

/// Writer of the parts of a statement.
struct StatementParts<'a> {
    tables: &'a [&'a ShardTables],
    guard: String,
}

impl StatementParts<'_> {
    /// Writes a part for each table. `write` gets the tables, their position, and the subscript of their slice of a section.
    fn each(
        &self,
        section: usize,
        write: impl Fn(&ShardTables, usize, &str) -> String,
    ) -> Vec<String> {
        let parts = self.tables.iter().enumerate().map(|(position, tables)| {
            // Arrays begin at 1.
            let start = section * self.tables.len() + position + 1;
            write(tables, position, &format!("[$6[{start}] + 1 : $6[{}]]", start + 1))
        });
        parts.collect()
    }

    /// Returns the query `checked`, which takes shared locks on the fences of a commit. A new owner waits for those.
    fn check(&self, has_fences: bool) -> String {
        let guard = &self.guard;
        if !has_fences {
            return format!("checked AS MATERIALIZED (SELECT {guard} AS holds)");
        }

        let held = self.each(0, |ShardTables { fences, .. }, _, at| {
            format!(
                "SELECT FROM (SELECT FROM {fences} WHERE name = ANY ($3{at}) AND epoch = $5[array_position($3, name)]
                ORDER BY name FOR SHARE) AS locked"
            )
        });
        let held = held.join(" UNION ALL ");
        format!(
            "checked AS MATERIALIZED (SELECT count(*) = cardinality($5) AS holds FROM ({held}) AS held WHERE {guard})"
        )
    }

    fn puts(&self) -> Vec<String> {
        self.each(1, |ShardTables { rows, .. }, position, at| {
            format!(
                "put{position} AS (INSERT INTO {rows} SELECT unnest($3{at}), unnest($2{at}), unnest($4{at}) WHERE (TABLE checked)
                ON CONFLICT (key, part) DO UPDATE SET value = excluded.value)"
            )
        })
    }

    fn deletions(&self) -> Vec<String> {
        self.each(2, |ShardTables { rows, .. }, position, at| {
            format!("deleted{position} AS (DELETE FROM {rows} WHERE key = ANY ($3{at}) AND (TABLE checked))")
        })
    }

    /// Returns a statement that changes each table of fences. It reads their results, so that they run in the order of a commit's locks.
    fn change_fences(&self, change: impl Fn(&str, &str) -> String) -> String {
        let changes = self.each(0, |tables, position, at| {
            format!("changed{position} AS ({} RETURNING 1)", change(&tables.fences, at))
        });
        let results = self.each(0, |_, position, _| format!("TABLE changed{position}"));
        format!(
            "WITH guarded AS MATERIALIZED (SELECT {}), {} SELECT NULL::bytea, NULL::bytea, count(*) FROM ({}) AS changed",
            self.guard,
            changes.join(", "),
            results.join(" UNION ALL ")
        )
    }

    fn get(&self) -> String {
        let found = self.each(0, |ShardTables { rows, .. }, _, at| {
            format!("SELECT key, value FROM {rows} WHERE key = ANY ($3{at})")
        });
        let found = found.join(" UNION ALL ");
        format!("SELECT key, value, 0::bigint FROM ({found}) AS found WHERE {}", self.guard)
    }

    /// The sum keeps the partitions from being a condition of the index, which would then not give the order of the keys.
    fn page(&self, order: KeyOrder) -> String {
        let order = order.sql();
        let pages = self.each(0, |ShardTables { rows, .. }, _, _| {
            format!(
                "(SELECT key, value FROM {rows} WHERE key >= $7 AND key < $8 AND part + 0 = ANY ($2) ORDER BY key {order} LIMIT $9)"
            )
        });
        let pages = pages.join(" UNION ALL ");
        let rows = format!(
            "SELECT key, value FROM ({pages}) AS pages WHERE {} ORDER BY key {order} LIMIT $9",
            self.guard
        );
        page_statement(&rows, order, &PAGE_LEN_MAX.to_string())
    }
}
