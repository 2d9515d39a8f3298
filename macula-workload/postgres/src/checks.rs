//! Checks of a database, which change nothing: those of each host, and those of `macula doctor`.

use std::sync::Arc;

use macula_platform_entity::StoreFinding;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::citus::{self, CitusTables};
use crate::connection::{DatabaseConnection, check_primary, column};
use crate::error::Error;
use crate::layout::TableLayout;
use crate::pool::DatabasePool;
use crate::rules::{SERVER_RULES, TABLE_RULES, UNLOGGED_TABLE, WITHOUT_FSYNC, check_rule};
use crate::vacuum::vacuum_findings;

const SERVER: &str = "
    SELECT pg_is_in_recovery(), current_setting('transaction_read_only')::bool, current_setting('synchronous_commit') = 'off',
        to_regclass('macula_entity_store') IS NOT NULL,
        (SELECT min(attname::text) FROM pg_attribute WHERE attrelid = to_regclass('macula_entity_store') AND attname IN ('epoch', 'token')),
        NOT current_setting('fsync')::bool,
        EXISTS (SELECT FROM pg_class WHERE relpersistence = 'u'
            AND oid IN (to_regclass('macula_entity_rows'), to_regclass('macula_entity_fences'), to_regclass('macula_entity_store')))";

/// Returns a row for each object on which the role lacks a right. `$1` is the format. The statement waits for no lock.
const MISSING_RIGHTS: &str = "
    SELECT format('permission denied for %s: run `GRANT %s ON %1$s TO %3$I`', name, string_agg(privilege, ', '), current_user)
    FROM (VALUES ('macula_entity_rows', '{SELECT,INSERT,UPDATE,DELETE}'), ('macula_entity_fences', '{SELECT,INSERT,UPDATE}'),
        ('macula_entity_store', CASE $1 WHEN 2 THEN '{SELECT,UPDATE}' ELSE '{SELECT}' END),
        ('macula_entity_epochs', CASE $1 WHEN 1 THEN '{USAGE}' ELSE '{}' END),
        ('macula_entity_central_rows', CASE $1 WHEN 3 THEN '{SELECT,INSERT,UPDATE,DELETE}' ELSE '{}' END),
        ('macula_entity_central_fences', CASE $1 WHEN 3 THEN '{SELECT,INSERT,UPDATE}' ELSE '{}' END)) AS needed (name, privileges),
        unnest(privileges::text[]) AS privilege
    WHERE NOT CASE privilege
        WHEN 'USAGE' THEN has_sequence_privilege(name, 'USAGE, UPDATE')
        WHEN 'DELETE' THEN has_table_privilege(name, privilege)
        ELSE has_any_column_privilege(name, privilege) END
    GROUP BY name ORDER BY name";

/// Database that has passed its check.
pub(crate) struct UsableDatabase {
    /// `None` if the database has no tables.
    pub(crate) layout: Option<TableLayout>,
    /// Setting with which the server can lose commits. Earlier releases have accepted it, so it fails no check.
    pub(crate) hazard: Option<&'static str>,
}

/// Checks that the database takes and keeps the commits of this role.
pub(crate) async fn check_usable(connection: &DatabaseConnection) -> Result<UsableDatabase, Error> {
    let server = connection.query(SERVER, &[]).await?;
    check_primary(server.first())?;

    let commits_asynchronously: bool = column(server.first(), 2)?;
    if commits_asynchronously {
        return Err(Error::Unusable(
            "with `synchronous_commit = off`, the server can lose commits: set it to `on` for this role".to_owned(),
        ));
    }

    let layout = layout_of(server.first())?;
    if layout != Some(TableLayout::Plain) {
        citus::check_cluster(connection, layout).await?;
    }

    let usable = UsableDatabase { layout, hazard: hazard_of(server.first())? };
    let Some(layout) = layout else { return Ok(usable) };

    let missing = connection.query(MISSING_RIGHTS, &[(&layout.format(), Type::INT4)]).await?;
    let missing = missing.iter().map(|row| row.try_get(0)).collect::<Result<Vec<&str>, _>>()?;
    if missing.is_empty() { Ok(usable) } else { Err(Error::Unusable(missing.join("; "))) }
}

/// Reads the result of [`SERVER`].
fn hazard_of(server: Option<&Row>) -> Result<Option<&'static str>, Error> {
    let lacks_fsync: bool = column(server, 5)?;
    if lacks_fsync {
        return Ok(Some(WITHOUT_FSYNC));
    }
    let has_unlogged_table: bool = column(server, 6)?;
    Ok(has_unlogged_table.then_some(UNLOGGED_TABLE))
}

/// Reads the result of [`SERVER`].
fn layout_of(server: Option<&Row>) -> Result<Option<TableLayout>, Error> {
    let has_tables: bool = column(server, 3)?;
    // The row with the format could be locked, so the last column of its table tells the layout.
    let layout = match column::<Option<&str>>(server, 4)? {
        Some("token") => TableLayout::Citus,
        Some(_) => TableLayout::EarlierCitus,
        None => TableLayout::Plain,
    };
    Ok(has_tables.then_some(layout))
}

/// Returns the problems of the connection, of the rights, of the settings for durability, of vacuum, and of Citus's workers.
pub(crate) async fn diagnose(pool: &Arc<DatabasePool>, citus: &CitusTables) -> Vec<StoreFinding> {
    let mut findings = Vec::new();
    let checked = pool.run(async |connection| {
        for rule in TABLE_RULES.iter().chain(&SERVER_RULES) {
            findings.extend(check_rule(connection, rule).await?);
        }

        let layout = layout_of(connection.query(SERVER, &[]).await?.first())?;
        findings.extend(vacuum_findings(connection, layout).await?);
        check_usable(connection).await?;
        findings.extend(citus::cluster_findings(connection, layout).await?);
        if layout == Some(TableLayout::Citus) {
            citus.update_placement(connection).await?;
        }
        Ok(layout)
    });

    match checked.await {
        Ok(Some(TableLayout::Citus)) => findings.extend(citus.worker_findings().await),
        Ok(_) => {}
        Err(error) => {
            let advice = "correct the database, or the file of `entities.postgres_url_file`";
            findings.push(StoreFinding::new(true, &error.to_string(), advice));
            return findings;
        }
    }

    if pool.dialer.lock().await.accepts_any_name() {
        findings.push(StoreFinding::new(
            false,
            "with `sslmode=verify-ca`, each server with a certificate of the authority passes for the database",
            "write `sslmode=verify-full` if the certificate has the name of the host",
        ));
    }
    findings
}
