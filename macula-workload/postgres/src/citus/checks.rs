//! Checks of a Citus cluster, beyond those of its coordinator as a PostgreSQL server.

use macula_platform_entity::StoreFinding;
use tokio_postgres::types::Type;

use super::schema::{GUARD_SIGNATURE, RELAY_SIGNATURE};
use super::server::{CitusServer, ServerRoute};
use crate::connection::{DatabaseConnection, column};
use crate::error::Error;
use crate::layout::TableLayout;
use crate::rules::{DatabaseRule, SERVER_RULES, check_rule};
use crate::vacuum::SERVER_FINDINGS;

const HAS_CITUS: &str = "SELECT EXISTS (SELECT FROM pg_extension WHERE extname = 'citus')";

const COORDINATOR: &str = "
    SELECT citus_is_coordinator(), current_setting('client_min_messages') = 'error'
        OR current_setting('citus.worker_min_messages') IN ('error', 'off')";

/// Returns the statements that make the tables what their creation made them. A restored dump has them as local tables.
const DISTRIBUTION_REPAIRS: &str = "
    SELECT CASE
        WHEN partmethod IS DISTINCT FROM 'h' THEN format(
            'SELECT create_distributed_table(%L, ''part'', colocate_with => %L); SELECT truncate_local_data_after_distributing_table(%1$L);',
            name, partner)
        WHEN column_to_column_name(logicalrelid, partkey) <> 'part' THEN format(
            'SELECT alter_distributed_table(%L, distribution_column => ''part'', colocate_with => %L);', name, partner)
        WHEN colocationid IS DISTINCT FROM (SELECT colocationid FROM pg_dist_partition WHERE logicalrelid = 'macula_entity_rows'::regclass)
            THEN format('SELECT alter_distributed_table(%L, colocate_with => %L);', name, partner) END
    FROM (VALUES ('macula_entity_rows', 'none'), ('macula_entity_fences', 'macula_entity_rows')) AS wanted (name, partner)
        LEFT JOIN pg_dist_partition ON logicalrelid = name::regclass
    ORDER BY name DESC";

/// Returns whether a function exists, and whether Citus gives it to the workers.
const FUNCTION: &str = "
    SELECT to_regprocedure($1) IS NOT NULL,
        EXISTS (SELECT FROM pg_dist_object WHERE classid = 'pg_proc'::regclass AND objid = to_regprocedure($1))";

const ASK_WORKERS: &str = "SELECT nodename || ':' || nodeport, success, result FROM run_command_on_workers($1) ORDER BY 1";

/// Rule for the coordinator, whose moves are two-phase commits that lock their shard tables.
const SLOW_RECOVERY: DatabaseRule = DatabaseRule {
    condition: "SELECT setting::integer NOT BETWEEN 1 AND 5000 FROM pg_settings WHERE name = 'citus.recover_2pc_interval'",
    is_error: false,
    found: "after the crash of a server in a two-phase commit, entities can wait for as long as `citus.recover_2pc_interval`",
    advice: "run `ALTER SYSTEM SET citus.recover_2pc_interval = '2s'` and `SELECT pg_reload_conf()` there",
};

const BLOCKING_MOVES: DatabaseRule = DatabaseRule {
    condition: "SELECT current_setting('wal_level') <> 'logical'",
    is_error: false,
    found: "without `wal_level = logical`, a rebalance has to block entities while it copies their rows",
    advice: "set `wal_level = logical`, and restart the worker",
};

/// Further rules for the workers with the tables of release 0.4.0, which begin two-phase commits themselves.
const EARLIER_WORKER_RULES: [DatabaseRule; 2] = [
    SLOW_RECOVERY,
    DatabaseRule {
        condition: "SELECT current_setting('synchronous_commit') = 'off'",
        is_error: true,
        found: "with `synchronous_commit = off`, a crash loses commits",
        advice: "set `synchronous_commit = on`",
    },
];

const COPY_ADVICE: &str = "name a new schema in `entities.postgres_next_url_file`, and run `macula entity copy --to postgres-next`";

const WORKER_ADVICE: &str = "start the worker, or promote its standby and run `citus_update_node`. If it runs, check the login of the role and `max_connections` there";

const IDLE_WORKER: DatabaseRule = DatabaseRule {
    condition: "SELECT EXISTS (SELECT FROM pg_dist_node WHERE noderole = 'primary' AND isactive AND shouldhaveshards
        AND groupid NOT IN (SELECT groupid FROM pg_dist_placement JOIN pg_dist_shard USING (shardid)
            WHERE logicalrelid = to_regclass('macula_entity_rows')))",
    is_error: false,
    found: "a worker has no entities",
    advice: "run `SELECT citus_rebalance_start()`",
};

const UNCONNECTED_WORKERS: DatabaseRule = DatabaseRule {
    condition: "SELECT EXISTS (SELECT FROM citus_check_cluster_node_health() WHERE result IS NOT TRUE)",
    is_error: true,
    found: "a server of Citus cannot connect to another, so commits with messages or jobs fail",
    advice: "`SELECT * FROM citus_check_cluster_node_health()` names both. Each server needs the password of the role",
};

/// Result of a query with one value on one worker.
pub(super) struct WorkerResponse {
    /// Host and port.
    pub(super) worker: String,
    pub(super) result: Result<String, String>,
}

pub(super) async fn ask_workers(
    connection: &DatabaseConnection,
    query: &str,
) -> Result<Vec<WorkerResponse>, Error> {
    let mut responses = Vec::new();
    for row in connection.query(ASK_WORKERS, &[(&query, Type::TEXT)]).await? {
        let has_succeeded: bool = row.try_get(1)?;
        let text: String = row.try_get(2)?;
        let result = if has_succeeded { Ok(text) } else { Err(text) };
        responses.push(WorkerResponse { worker: row.try_get(0)?, result });
    }
    Ok(responses)
}

pub(crate) async fn has_citus(connection: &DatabaseConnection) -> Result<bool, Error> {
    column(connection.query(HAS_CITUS, &[]).await?.first(), 0)
}

/// Checks a database whose tables are for Citus, or are yet to be created.
pub(crate) async fn check_cluster(
    connection: &DatabaseConnection,
    layout: Option<TableLayout>,
) -> Result<(), Error> {
    match (has_citus(connection).await?, layout) {
        (false, None) => return Ok(()),
        (false, Some(_)) => {
            return Err(Error::Unusable(
                "the tables of the entities are those for Citus, and the database lacks that extension: restore the dump into Citus"
                    .to_owned(),
            ));
        }
        (true, _) => check_coordinator(connection).await?,
    }

    let mut repairs = Vec::new();
    if layout.is_some() {
        for row in connection.query(DISTRIBUTION_REPAIRS, &[]).await? {
            repairs.extend(row.try_get::<_, Option<String>>(0)?);
        }
    }
    if layout == Some(TableLayout::Citus) {
        for signature in [GUARD_SIGNATURE, RELAY_SIGNATURE] {
            repairs.extend(function_repair(connection, signature).await?);
        }
    }

    if repairs.is_empty() {
        return Ok(());
    }
    Err(Error::Unusable(format!(
        "Citus does not distribute the tables of the entities as they need it, as after the restore of a dump: as their owner, run `{}`",
        repairs.join(" ")
    )))
}

/// Returns the statement that gives a function to the workers, if they lack it.
async fn function_repair(
    connection: &DatabaseConnection,
    signature: &str,
) -> Result<Option<String>, Error> {
    let rows = connection.query(FUNCTION, &[(&signature, Type::TEXT)]).await?;
    let exists: bool = column(rows.first(), 0)?;
    let is_distributed: bool = column(rows.first(), 1)?;

    if !exists {
        return Err(Error::Unusable(format!(
            "the function {signature} is missing: restore it from a dump of the whole schema, which `pg_dump --table` does not make"
        )));
    }
    Ok((!is_distributed).then(|| format!("SELECT create_distributed_function('{signature}');")))
}

/// Checks that the server is the coordinator, and that it passes on the warnings of its workers.
async fn check_coordinator(connection: &DatabaseConnection) -> Result<(), Error> {
    let rows = connection.query(COORDINATOR, &[]).await?;
    let is_coordinator: bool = column(rows.first(), 0)?;
    let hides_warnings: bool = column(rows.first(), 1)?;

    let problem = if !is_coordinator {
        "the server is a worker of Citus: name the coordinator in the URL"
    } else if hides_warnings {
        "only a warning says that a worker has missed a commit: set `client_min_messages` and `citus.worker_min_messages` to \
         `warning` for this role"
    } else {
        return Ok(());
    };
    Err(Error::Unusable(problem.to_owned()))
}

/// Returns the problems of the distribution, and those of the workers that only the coordinator can ask. A database without Citus has none.
pub(crate) async fn cluster_findings(
    connection: &DatabaseConnection,
    layout: Option<TableLayout>,
) -> Result<Vec<StoreFinding>, Error> {
    if !has_citus(connection).await? {
        return Ok(Vec::new());
    }
    if layout == Some(TableLayout::Plain) {
        let found = "the database is Citus, but the tables are older than that, so the coordinator has all entities";
        return Ok(vec![StoreFinding::new(false, found, COPY_ADVICE)]);
    }

    let mut findings = Vec::from_iter(check_rule(connection, &SLOW_RECOVERY).await?);
    if layout.is_some() {
        findings.extend(check_rule(connection, &IDLE_WORKER).await?);
    }

    match layout {
        Some(TableLayout::EarlierCitus) => findings.extend(earlier_findings(connection).await?),
        None => findings.extend(findings_of(ask_workers(connection, &worker_query(&[])).await?)),
        Some(_) => {}
    }
    Ok(findings)
}

async fn earlier_findings(connection: &DatabaseConnection) -> Result<Vec<StoreFinding>, Error> {
    let found = "the tables are those of release 0.4.0, so all commits pass the coordinator, and one worker can stop all entities";
    let mut findings = vec![StoreFinding::new(false, found, COPY_ADVICE)];

    let responses = ask_workers(connection, &worker_query(&EARLIER_WORKER_RULES)).await?;
    // A worker that fails is a finding of its own.
    if responses.iter().all(|response| response.result.is_ok()) {
        findings.extend(check_rule(connection, &UNCONNECTED_WORKERS).await?);
    }
    findings.extend(findings_of(responses));
    Ok(findings)
}

fn findings_of(responses: Vec<WorkerResponse>) -> Vec<StoreFinding> {
    let mut findings = Vec::new();
    for WorkerResponse { worker, result } in responses {
        let name = format!("the worker {worker}");
        match result {
            Ok(lines) => findings.extend(parse_findings(&name, &lines)),
            Err(error) => {
                findings.push(StoreFinding::new(
                    true,
                    &format!("{name} fails: {error}"),
                    WORKER_ADVICE,
                ));
            }
        }
    }
    findings
}

/// Returns the problems of a worker, and of this node's way to it.
pub(super) async fn diagnose_worker(server: &CitusServer) -> Vec<StoreFinding> {
    let name = server.name();
    let statement =
        format!("SELECT convert_to(({}), 'UTF8'), NULL::bytea, 0::bigint", worker_query(&[]));
    let lines = server
        .query(&statement)
        .await
        .and_then(|rows| Ok(String::from_utf8_lossy(column(rows.first(), 0)?).into_owned()));

    let mut findings: Vec<_> = match lines {
        Ok(lines) => parse_findings(name, &lines).collect(),
        Err(error) => {
            let failure = server.failure().unwrap_or_else(|| format!("{name} fails: {error}"));
            let found = format!("{failure}. Its entities wait, and so do the messages to them");
            return vec![StoreFinding::new(true, &found, WORKER_ADVICE)];
        }
    };

    if let Ok(ServerRoute::Relayed(why)) = server.route().await {
        findings.push(StoreFinding::new(
            false,
            &format!("this node cannot connect to {name}, so its statements go through the coordinator, which limits their rate: {why}"),
            "let the nodes reach that address, with the role, password and authority of the URL",
        ));
    }
    findings
}

/// Returns one query for all checks of a worker, and some further ones. A line of its result is a finding.
fn worker_query(further: &[DatabaseRule]) -> String {
    let mut selects = vec![format!("SELECT false, * FROM ({}) AS vacuum", *SERVER_FINDINGS)];
    for DatabaseRule { condition, is_error, found, advice } in
        SERVER_RULES.iter().chain([&BLOCKING_MOVES]).chain(further)
    {
        selects.push(format!(
            "SELECT {is_error}, $text${found}$text$, $text${advice}$text$ WHERE ({condition})"
        ));
    }

    format!(
        "SELECT coalesce(string_agg(concat_ws(chr(9), is_error, found, advice), chr(10)), '')
        FROM ({}) AS findings (is_error, found, advice)",
        selects.join(" UNION ALL ")
    )
}

fn parse_findings<'a>(server: &'a str, lines: &'a str) -> impl Iterator<Item = StoreFinding> + 'a {
    lines.lines().filter_map(move |line| {
        let (is_error, texts) = line.split_once('\t')?;
        let (found, advice) = texts.rsplit_once('\t')?;
        Some(StoreFinding::new(is_error == "t", &format!("at {server}: {found}"), advice))
    })
}
