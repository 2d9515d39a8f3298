//! Orders and stock. Each step of an order is one commit, together with the job, message or reminder that leads to the next.

use std::time::{Duration, SystemTime};

use macula_workload::entity::EntityContext;
use macula_workload::job::{Finished, Job};
use macula_workload::{Error, Result, entity};
use serde::{Deserialize, Serialize};

#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Step {
    #[default]
    New,
    Reserving,
    Unpaid {
        cents: u32,
    },
    Paying,
    Packing,
    Shipped {
        label: String,
    },
    Cancelled {
        reason: String,
    },
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Charge {
    pub(crate) card: u64,
    pub(crate) cents: u32,
}

impl Job for Charge {
    const QUEUE: &str = "charge";
    /// False if the bank has declined the card.
    type Output = bool;
}

#[derive(Serialize, Deserialize)]
pub(crate) struct RenderLabel {
    pub(crate) order: String,
    pub(crate) item: String,
}

impl Job for RenderLabel {
    const QUEUE: &str = "label";
    type Output = String;
}

/// Order of one item.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Order {
    item: String,
    pay_within_s: u64,
    pub(crate) step: Step,
    pub(crate) since: Option<SystemTime>,
}

#[entity(kind = "order")]
impl Order {
    pub(crate) async fn status(&self) -> Step {
        self.step.clone()
    }

    pub(crate) async fn place(
        &mut self,
        item: String,
        pay_within_s: u64,
        cx: &EntityContext<Self>,
    ) -> Result<()> {
        if self.step != Step::New {
            return Err(Error::other("the order exists already"));
        }
        (self.item, self.pay_within_s) = (item, pay_within_s);
        self.enter(Step::Reserving, cx);
        Ok(cx.tell(&self.item, &StockReserve { order: cx.id().into() })?)
    }

    #[request(private)]
    async fn reserved(&mut self, cents: u32, cx: &EntityContext<Self>) -> Result<()> {
        self.enter(Step::Unpaid { cents }, cx);
        let cancel = OrderCancel { reason: "unpaid".into() };
        Ok(cx.remind("unpaid", Duration::from_secs(self.pay_within_s), &cancel)?)
    }

    /// Returns false if the order does not wait for a payment.
    pub(crate) async fn pay(&mut self, card: u64, cx: &EntityContext<Self>) -> Result<bool> {
        let Step::Unpaid { cents } = self.step else { return Ok(false) };
        self.enter(Step::Paying, cx);
        cx.forget("unpaid");
        cx.enqueue(&Charge { card, cents })?.report::<OrderCharged>();
        Ok(true)
    }

    #[request(report)]
    async fn charged(&mut self, done: Finished<Charge>, cx: &EntityContext<Self>) -> Result<()> {
        match done.result {
            Ok(true) => {
                self.enter(Step::Packing, cx);
                let label = RenderLabel { order: cx.id().into(), item: self.item.clone() };
                cx.enqueue(&label)?.report::<OrderLabelled>();
            }
            Ok(false) => self.cancel("declined".into(), cx).await?,
            // Any of the failed attempts may have charged the card. So the order stays among the stuck ones, for the staff.
            Err(_) => {}
        }
        Ok(())
    }

    #[request(report)]
    async fn labelled(&mut self, done: Finished<RenderLabel>, cx: &EntityContext<Self>) {
        if let Ok(label) = done.result {
            self.enter(Step::Shipped { label }, cx);
        }
    }

    #[request(private)]
    async fn cancel(&mut self, reason: String, cx: &EntityContext<Self>) -> Result<()> {
        if self.step != Step::Reserving {
            cx.tell(&self.item, &StockRelease)?;
        }
        self.enter(Step::Cancelled { reason }, cx);
        Ok(())
    }

    fn enter(&mut self, step: Step, cx: &EntityContext<Self>) {
        (self.step, self.since) = (step, Some(cx.wall_clock()));
    }
}

/// Stock of the item that its id names. An entity handles one request at a time, so no piece is sold twice.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Stock {
    pub(crate) count: u64,
    cents: u32,
}

#[entity(kind = "stock")]
impl Stock {
    pub(crate) async fn supply(&mut self, count: u32, cents: u32) {
        (self.count, self.cents) = (self.count + u64::from(count), cents);
    }

    #[request(private)]
    async fn reserve(&mut self, order: String, cx: &EntityContext<Self>) -> Result<()> {
        if self.count == 0 {
            return Ok(cx.tell(&order, &OrderCancel { reason: "sold out".into() })?);
        }
        self.count -= 1;
        Ok(cx.tell(&order, &OrderReserved { cents: self.cents })?)
    }

    #[request(private)]
    async fn release(&mut self) {
        self.count += 1;
    }
}
