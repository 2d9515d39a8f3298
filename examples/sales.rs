//! Orders are entities, and a projection keeps an SQL table of them for reports.
//!
//! `cargo run -p macula-examples --example sales -- postgresql://USER@HOST/DATABASE` creates the table `orders` there, places and
//! cancels some orders, and prints the sales of each customer by SQL.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use macula_workload::entity::{EntityContext, StateChange};
use macula_workload::supervision::with_state;
use macula_workload::{Node, entity};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio_postgres::{Client, NoTls};

/// A deleted order keeps a row without a customer, whose version keeps a late write from bringing the order back.
const SCHEMA: &str = "CREATE TABLE IF NOT EXISTS orders (id text PRIMARY KEY, version bigint NOT NULL, customer text, cents bigint)";

const UPSERT: &str = "
    INSERT INTO orders SELECT * FROM unnest($1::text[], $2::bigint[], $3::text[], $4::bigint[])
    ON CONFLICT (id) DO UPDATE SET version = excluded.version, customer = excluded.customer, cents = excluded.cents
    WHERE orders.version < excluded.version";

const REPORT: &str = "SELECT customer, sum(cents)::bigint FROM orders WHERE customer IS NOT NULL GROUP BY 1 ORDER BY 1";

#[derive(Default, Serialize, Deserialize)]
struct Order {
    customer: String,
    cents: i64,
}

#[entity(kind = "order")]
impl Order {
    async fn add_item(&mut self, customer: String, cents: i64) {
        self.customer = customer;
        self.cents += cents;
    }

    async fn cancel(&self, cx: &EntityContext<Self>) {
        cx.delete();
    }
}

/// Connection that is made again after its loss. A program with more queries would have a pool.
struct Database {
    url: String,
    client: Mutex<Option<Arc<Client>>>,
}

impl Database {
    async fn client(&self) -> anyhow::Result<Arc<Client>> {
        let mut current = self.client.lock().await;
        if let Some(client) = current.as_ref().filter(|client| !client.is_closed()) {
            return Ok(Arc::clone(client));
        }

        let (client, connection) = tokio_postgres::connect(&self.url, NoTls).await?;
        tokio::spawn(connection);
        Ok(Arc::clone(current.insert(client.into())))
    }
}

/// Writes a batch with one statement. After an error, the projection tries again.
async fn write_orders(
    database: Arc<Database>,
    changes: Vec<StateChange<Order>>,
) -> anyhow::Result<()> {
    let ids = Vec::from_iter(changes.iter().map(|change| change.entity.id()));
    let versions = Vec::from_iter(changes.iter().map(|change| change.version));
    let orders = || changes.iter().map(|change| change.state.as_ref());
    let customers = Vec::from_iter(orders().map(|order| order.map(|order| &order.customer)));
    let cents = Vec::from_iter(orders().map(|order| order.map(|order| order.cents)));

    database.client().await?.execute(UPSERT, &[&ids, &versions, &customers, &cents]).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let _log = macula_workload::telemetry::start_log("warn")?;
    let url = std::env::args().nth(1).context("usage: sales postgresql://USER@HOST/DATABASE")?;
    let database = Arc::new(Database { url, client: Mutex::default() });
    database.client().await?.batch_execute(SCHEMA).await?;

    let node = Node::start().await?;
    let orders = Order::entities().project("sales", with_state(&database, write_orders));
    node.spawn_entities(orders).await?;

    for (id, customer, cents) in [("1", "ada", 500), ("2", "bob", 300), ("3", "ada", 900)] {
        node.entity::<Order>(id).add_item(customer.to_owned(), cents).await?;
    }
    until_sales(&database, "ada 1400, bob 300").await?;

    node.entity::<Order>("2").add_item("bob".to_owned(), 150).await?;
    node.entity::<Order>("3").cancel().await?;
    until_sales(&database, "ada 500, bob 450").await?;
    node.shutdown().await?;
    Ok(())
}

/// Prints the report once it has the latest changes. The table follows the entities with a short delay.
async fn until_sales(database: &Database, expected: &str) -> anyhow::Result<()> {
    for _ in 0..300 {
        let rows = database.client().await?.query(REPORT, &[]).await?;
        let lines =
            rows.iter().map(|row| format!("{} {}", row.get::<_, &str>(0), row.get::<_, i64>(1)));
        let report = Vec::from_iter(lines).join(", ");
        if report == expected {
            macula_examples::say(&report);
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    anyhow::bail!("the table has not come to show {expected}")
}
