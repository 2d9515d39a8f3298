//! Reads of distributed rows. A read asks one worker if its keys are known to be in one partition, and otherwise all.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use macula_platform_entity::{RowPage, StorePartition};
use tokio_postgres::types::Type;

use super::part;
use crate::connection::{DatabaseConnection, SqlValues, column};
use crate::error::Error;
use crate::ranges::{KeyOrder, PAGE_LEN_MAX, page_of, partition_statement};

const GET: &str = "SELECT value FROM macula_entity_rows WHERE part = $1 AND key = $2";

const GET_IN_PARTITION: &str =
    "SELECT key, value FROM macula_entity_rows WHERE part = $1 AND key = ANY ($2)";

const GET_IN_PARTITIONS: &str =
    "SELECT key, value FROM macula_entity_rows WHERE part = ANY ($1) AND key = ANY ($2)";

/// Each of Citus's shards sends a whole page to the coordinator, which drops most of them. So a long value stays at its worker
/// until its row is known to be in the page.
const SCAN_ASCENDING: &str = "
    SELECT key, length(value), CASE WHEN length(value) <= 256 THEN value END FROM macula_entity_rows
    WHERE key >= $1 AND key < $2 ORDER BY key LIMIT $3";

const SCAN_DESCENDING: &str = "
    SELECT key, length(value), CASE WHEN length(value) <= 256 THEN value END FROM macula_entity_rows
    WHERE key >= $1 AND key < $2 ORDER BY key DESC LIMIT $3";

pub(super) async fn get(
    connection: &DatabaseConnection,
    key: &str,
) -> Result<Option<Bytes>, Error> {
    let partition = part(StorePartition::of_row(key));
    let rows =
        connection.query(GET, &[(&partition, Type::INT4), (&key.as_bytes(), Type::BYTEA)]).await?;
    let value = rows.first().map(|row| column(Some(row), 0)).transpose()?;
    Ok(value.map(Bytes::copy_from_slice))
}

pub(super) async fn get_many(
    connection: &DatabaseConnection,
    keys: &[String],
) -> Result<Vec<Option<Bytes>>, Error> {
    let parts: BTreeSet<_> = keys.iter().map(|key| part(StorePartition::of_row(key))).collect();
    let parts = Vec::from_iter(parts);
    let wanted: Vec<_> = keys.iter().map(String::as_bytes).collect();

    let rows = match parts.as_slice() {
        [] => Vec::new(),
        // Citus plans only this form without asking each shard whether it matches.
        [only] => {
            connection
                .query(GET_IN_PARTITION, &[(only, Type::INT4), (&wanted, Type::BYTEA_ARRAY)])
                .await?
        }
        _ => {
            connection
                .query(
                    GET_IN_PARTITIONS,
                    &[(&parts, Type::INT4_ARRAY), (&wanted, Type::BYTEA_ARRAY)],
                )
                .await?
        }
    };

    let mut found = BTreeMap::<&[u8], Bytes>::new();
    for row in &rows {
        found.insert(row.try_get(0)?, Bytes::copy_from_slice(row.try_get(1)?));
    }
    Ok(wanted.into_iter().map(|key| found.get(key).cloned()).collect())
}

/// Returns at most `max` rows from `from` on and before `to`.
pub(super) async fn page(
    connection: &DatabaseConnection,
    order: KeyOrder,
    from: &str,
    to: &str,
    max: usize,
) -> Result<RowPage, Error> {
    // One row more than wanted tells whether another page follows.
    let limit = i64::try_from(max).unwrap_or(i64::MAX).saturating_add(1);
    let bounds: &SqlValues<'_> =
        &[(&from.as_bytes(), Type::BYTEA), (&to.as_bytes(), Type::BYTEA), (&limit, Type::INT8)];

    if let Some(partition) = StorePartition::of_range(from, to) {
        let further: &SqlValues<'_> =
            &[(&PAGE_LEN_MAX, Type::INT8), (&part(partition), Type::INT4)];
        let rows =
            connection.query(partition_statement(order), &[bounds, further].concat()).await?;
        return page_of(&rows, max);
    }

    // A caller continues after the last row, so a page without one must be the end. Rows may vanish between the two reads of a scan.
    // The time limit of the operation ends the repetitions.
    loop {
        let page = scan(connection, order, bounds, max).await?;
        if !page.rows.is_empty() || !page.has_more {
            return Ok(page);
        }
    }
}

/// Reads a page from all partitions.
async fn scan(
    connection: &DatabaseConnection,
    order: KeyOrder,
    bounds: &SqlValues<'_>,
    max: usize,
) -> Result<RowPage, Error> {
    let sql = match order {
        KeyOrder::Ascending => SCAN_ASCENDING,
        KeyOrder::Descending => SCAN_DESCENDING,
    };
    let rows = connection.query(sql, bounds).await?;

    let mut listed = Vec::new();
    let mut len = 0;
    for row in rows.iter().take(max) {
        if len >= PAGE_LEN_MAX {
            break;
        }
        len += i64::from(row.try_get::<_, i32>(1)?);
        let key = String::from_utf8_lossy(row.try_get(0)?).into_owned();
        listed.push((key, row.try_get::<_, Option<&[u8]>>(2)?.map(Bytes::copy_from_slice)));
    }
    let has_more = max > 0 && rows.len() > listed.len();

    let long = listed.iter().filter(|(_, value)| value.is_none());
    let long: Vec<_> = long.map(|(key, _)| key.clone()).collect();
    let mut long_values = get_many(connection, &long).await?.into_iter();
    let rows = listed.into_iter().filter_map(|(key, value)| {
        let value = value.or_else(|| long_values.next().flatten())?;
        Some((key, value))
    });
    Ok(RowPage { rows: rows.collect(), has_more })
}
