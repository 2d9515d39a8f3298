//! Errors that a caller gets as values, and that roll their requests back.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::entity::{EntityContext, EntityLog, Error, Request};
use crate::tests::{assert_contains, until};
use crate::{Node, Result, entity, job};

#[derive(Default, Serialize, Deserialize)]
struct Wallet {
    balance: i64,
    history: EntityLog<i64>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Overdrawn {
    missing: i64,
}

#[entity(kind = "wallet", crate = crate)]
impl Wallet {
    #[request(typed_error)]
    async fn add(&mut self, amount: i64) -> Result<i64, Overdrawn> {
        self.balance += amount;
        self.history.push(amount);
        if self.balance < 0 { Err(Overdrawn { missing: -self.balance }) } else { Ok(self.balance) }
    }

    #[request(typed_error)]
    async fn pay(
        &mut self,
        to: String,
        amount: i64,
        cx: &EntityContext<Self>,
    ) -> Result<Result<i64, Overdrawn>> {
        cx.tell(&to, &WalletAdd { amount })?;
        cx.remind("receipt", Duration::from_secs(3_600), &WalletAdd { amount: 0 })?;
        Ok(self.add(-amount).await)
    }

    async fn charge(&self, other: String, amount: i64, cx: &EntityContext<Self>) -> Result<()> {
        Ok(cx.tell(&other, &WalletAdd { amount: -amount })?)
    }

    async fn history(&self) -> Result<Vec<i64>> {
        let page = self.history.range(..).first(10).await?;
        Ok(page.into_iter().map(|(_, amount)| amount).collect())
    }
}

async fn host() -> Node {
    let node = Node::start().await.unwrap();
    node.spawn_entities(Wallet::entities()).await.unwrap();
    node
}

#[tokio::test]
async fn typed_error_reaches_the_caller_and_commits_nothing() {
    let node = host().await;
    let ada = node.entity::<Wallet>("ada");
    let bob = node.entity::<Wallet>("bob");
    assert_eq!(ada.add(5).await, Ok(Ok(5)));
    let before =
        node.entities().stored(&"wallet/ada".to_owned().try_into().unwrap()).await.unwrap();

    assert_eq!(ada.add(-7).await, Ok(Err(Overdrawn { missing: 2 })));
    assert_eq!(ada.pay("bob".to_owned(), 100).await, Ok(Err(Overdrawn { missing: 95 })));
    let after = node.entities().stored(&"wallet/ada".to_owned().try_into().unwrap()).await.unwrap();
    assert_eq!(after, before);

    // Messages keep their order, so the first one would have arrived before this one.
    assert_eq!(ada.pay("bob".to_owned(), 1).await, Ok(Ok(4)));
    until(async || bob.state().await.unwrap().balance > 0).await;
    assert_eq!(bob.history().await.unwrap(), [1]);
    assert_eq!(ada.history().await.unwrap(), [5, -1]);

    // A failure stays a failure.
    assert!(matches!(ada.pay(String::new(), 1).await, Err(Error::Failed(_))));
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn typed_error_is_the_stored_reply_of_its_key() {
    let node = host().await;
    let ada = node.entity::<Wallet>("ada");
    assert_eq!(ada.add(-7).once("first").await, Ok(Err(Overdrawn { missing: 7 })));
    assert_eq!(ada.add(10).await, Ok(Ok(10)));

    assert_eq!(ada.add(-7).once("first").await, Ok(Err(Overdrawn { missing: 7 })));
    assert_eq!(ada.add(-7).once("second").await, Ok(Ok(3)));
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn message_with_a_typed_error_fails_visibly_and_is_repeated() {
    let node = host().await;
    let ada = node.entity::<Wallet>("ada");
    node.entity::<Wallet>("shop").charge("ada".to_owned(), 7).await.unwrap();

    let failure = async || {
        let stored = node.entities().stored(&"wallet/ada".to_owned().try_into().unwrap()).await;
        stored.unwrap()?.inbox.pop()?.failure
    };
    until(async || failure().await.is_some()).await;
    assert_contains(format!("{:?}", failure().await), "Overdrawn { missing: 7 }");

    assert_eq!(ada.add(10).await, Ok(Ok(10)));
    until(async || ada.history().await.unwrap() == [10, -7]).await;
    node.shutdown().await.unwrap();
}

/// Callers of release 0.4.0 and the clients of gateways know a reply that is a `Result`, and need nothing else.
#[tokio::test]
async fn typed_error_is_an_ordinary_result_to_a_caller_without_the_option() {
    #[derive(Serialize, Deserialize)]
    struct Add {
        amount: i64,
    }

    impl Request<Wallet> for Add {
        type Reply = serde_json::Value;

        async fn handle(
            self,
            _: &mut Wallet,
            _: &mut EntityContext<Wallet>,
        ) -> Result<Self::Reply> {
            Err(crate::Error::other("no host has this handler"))
        }
    }

    let node = host().await;
    let reply = node.entity::<Wallet>("ada").call(&Add { amount: -1 }).await.unwrap();
    assert_eq!(reply, serde_json::json!({ "Err": { "missing": 1 } }));
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn error_of_jobs_has_both_names() {
    let node = host().await;
    let error: job::Error = node.jobs().queue("").status().await.unwrap_err();
    assert!(matches!(error, job::Error::Invalid(_)), "{error:?}");
    assert!(matches!(error, Error::Invalid(_)), "{error:?}");
    node.shutdown().await.unwrap();
}
