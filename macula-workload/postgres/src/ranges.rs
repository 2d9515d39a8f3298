//! Reads of ranges, which do not pass the same deleted rows again and again.
//!
//! While an old snapshot is open, the primary key keeps all rows that were deleted since, and a scan visits each. So a read that
//! has passed many of them remembers the keys that it found, and its own snapshot. A row that exists at the next read either has
//! one of these keys, or was inserted by a transaction which that snapshot did not see. The server writes that transaction into
//! `inserted_by`, which has an index. So the result is that of a scan, whatever the writer, its clock and the order of commits.

mod known;
mod statements;

use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_platform_entity::RowPage;
use parking_lot::Mutex;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use self::known::{KEYS_MAX, KnownRange, KnownRanges};
pub(crate) use self::known::{KeyOrder, OrderedRange};
use self::statements::RangeStatements;
pub(crate) use self::statements::page_statement;
use crate::connection::{DatabaseConnection, SqlValues, column};
use crate::error::Error;
use crate::vacuum::VacuumHorizon;

/// Length of the values in a page, after which no further row is read.
pub(crate) const PAGE_LEN_MAX: i64 = 1 << 20;

/// Minimum time between two checks for an old snapshot.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Number of dead rows from which a range is remembered.
const DEAD_ROWS_MIN: i64 = 64;

/// Number of transactions whose entries in the index of insertions are taken to cost as much as one dead row.
const TRANSACTIONS_PER_DEAD_ROW: i64 = 8;

/// End of the keys in the index of insertions. The records of entities follow, which are written often and read by key.
const INDEXED_END: &[u8] = b"state/";

#[derive(Default)]
pub(crate) struct RangeReader(Mutex<State>);

#[derive(Default)]
struct State {
    checked_at: Option<Instant>,
    /// Result of the last check.
    horizon: Option<VacuumHorizon>,
    /// True if a snapshot has lasted from one check to the next, and the table has the index of insertions.
    skips: bool,
    known: KnownRanges,
}

impl RangeReader {
    pub(crate) async fn read(
        &self,
        connection: &DatabaseConnection,
        range: &OrderedRange,
        max: usize,
    ) -> Result<RowPage, Error> {
        if self.begin_check() {
            self.check(connection).await?;
        }

        // One row more than wanted tells whether another page follows.
        let limit = i64::try_from(max).unwrap_or(i64::MAX).saturating_add(1);
        let query = PageQuery { connection, range, limit };
        let skips = self.skips() && range.bounds.end.as_slice() <= INDEXED_END;
        if !skips {
            return page_of(&query.run(&RangeStatements::of(range.order).plain, &[]).await?, max);
        }

        let earlier = self.0.lock().known.get(range);
        let skipped = match earlier {
            Some(earlier) => query.skip(&earlier).await?,
            None => None,
        };
        let KnownPage { rows, known } = match skipped {
            Some(page) => page,
            None => query.count().await?,
        };

        if known.dead_rows >= DEAD_ROWS_MIN {
            self.0.lock().known.insert(range, known);
        } else {
            self.0.lock().known.remove(range);
        }
        page_of(&rows, max)
    }

    /// Finds out whether the rows that were deleted before the last check can be removed by now.
    pub(crate) async fn check(&self, connection: &DatabaseConnection) -> Result<(), Error> {
        let horizon = VacuumHorizon::read(connection).await?;

        let mut state = self.0.lock();
        state.skips = horizon.zip(state.horizon).is_some_and(|(now, last)| now.oldest < last.next);
        state.horizon = horizon;
        if !state.skips {
            state.known = KnownRanges::default();
        }
        Ok(())
    }

    /// Returns true if reads should avoid dead rows, at the price of statements that take longer to plan.
    pub(crate) fn skips(&self) -> bool {
        self.0.lock().skips
    }

    fn begin_check(&self) -> bool {
        let now = TokioClock.now();
        let mut state = self.0.lock();
        let is_due = state.checked_at.is_none_or(|at| now >= at + CHECK_INTERVAL);
        if is_due {
            state.checked_at = Some(now);
        }
        is_due
    }
}

/// Rows of a page, and the knowledge that their read leaves.
struct KnownPage {
    rows: Vec<Row>,
    known: KnownRange,
}

struct PageQuery<'a> {
    connection: &'a DatabaseConnection,
    range: &'a OrderedRange,
    limit: i64,
}

impl PageQuery<'_> {
    async fn run(&self, sql: &str, further: &SqlValues<'_>) -> Result<Vec<Row>, Error> {
        let common: &SqlValues<'_> = &[
            (&self.range.bounds.start, Type::BYTEA),
            (&self.range.bounds.end, Type::BYTEA),
            (&self.limit, Type::INT8),
            (&PAGE_LEN_MAX, Type::INT8),
        ];
        let values = [common, further].concat();
        self.connection.read(sql, &values).await
    }

    /// Scans the range, and counts its dead rows.
    async fn count(&self) -> Result<KnownPage, Error> {
        let mut rows = self.run(&RangeStatements::of(self.range.order).counting, &[]).await?;
        let last = rows.pop();
        let entries = column::<i64>(last.as_ref(), 2)? - column::<i64>(rows.first(), 2)?;
        rows.remove(0);

        let dead_rows = entries - found_rows(&rows)?;
        self.known_page(rows, column(last.as_ref(), 3)?, dead_rows)
    }

    /// Reads the range without a scan of its known part. Returns `None` if the knowledge is too old.
    async fn skip(&self, earlier: &KnownRange) -> Result<Option<KnownPage>, Error> {
        let Some(part) = self.range.first_part(&earlier.bounds) else { return Ok(None) };
        let edge = match self.range.order {
            KeyOrder::Ascending => &part.end,
            KeyOrder::Descending => &part.start,
        };
        let keys: Vec<_> = earlier.keys.iter().filter(|key| part.contains(*key)).collect();
        let transactions_max = earlier.dead_rows.saturating_mul(TRANSACTIONS_PER_DEAD_ROW);
        let values: &SqlValues<'_> = &[
            (edge, Type::BYTEA),
            (&keys, Type::BYTEA_ARRAY),
            (&earlier.snapshot, Type::TEXT_ARRAY),
            (&transactions_max, Type::INT8),
        ];
        let mut result = self.run(&RangeStatements::of(self.range.order).skipping, values).await?;
        let Some(last) = result.pop() else { return Ok(None) };

        let mut rows = Vec::new();
        let mut candidates: Vec<Vec<u8>> = Vec::new();
        for row in result {
            if row.try_get::<_, Option<&[u8]>>(1)?.is_some() {
                rows.push(row);
            } else {
                candidates.push(row.try_get(0)?);
            }
        }

        // A page can end early in the known part. Without the rest, a later read would pass the dead rows there again.
        let mut page = self.known_page(rows, last.try_get(3)?, earlier.dead_rows)?;
        let covered = match candidates.last() {
            Some(key) if candidates.len() == KEYS_MAX => self.range.through(key),
            _ => part,
        };
        page.known.widen(covered, candidates);
        Ok(Some(page))
    }

    fn known_page(
        &self,
        rows: Vec<Row>,
        snapshot: Vec<String>,
        dead_rows: i64,
    ) -> Result<KnownPage, Error> {
        let keys = rows.iter().map(|row| row.try_get(0)).collect::<Result<Vec<Vec<u8>>, _>>()?;
        let found = found_rows(&rows)?;
        let is_complete = found < self.limit && usize::try_from(found) == Ok(keys.len());
        let bounds = match keys.last() {
            Some(key) if !is_complete => self.range.through(key),
            _ => self.range.bounds.clone(),
        };
        Ok(KnownPage { rows, known: KnownRange { bounds, keys, snapshot, dead_rows } })
    }
}

/// Returns the number of rows of a page, with those that [`PAGE_LEN_MAX`] has cut off.
fn found_rows(rows: &[Row]) -> Result<i64, Error> {
    if rows.is_empty() { Ok(0) } else { column(rows.first(), 2) }
}

/// Returns the statement for a page within the partition `$5` of the tables that release 0.4.0 has created on Citus.
pub(crate) fn partition_statement(order: KeyOrder) -> &'static str {
    &RangeStatements::of(order).in_partition
}

pub(crate) fn page_of(rows: &[Row], max: usize) -> Result<RowPage, Error> {
    let found = found_rows(rows)?;
    let mut page = RowPage::default();
    for (row, number) in rows.iter().take(max).zip(1..) {
        let key = String::from_utf8_lossy(row.try_get(0)?).into_owned();
        page.rows.push((key, Bytes::copy_from_slice(row.try_get(1)?)));
        page.has_more = found > number;
    }
    Ok(page)
}
