//! Calls, errors, starts and the policies of the mailbox.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use futures_util::FutureExt as _;
use tokio::time::sleep;
use tracing::Instrument as _;

use crate::actor::{ActorContext, ActorProbe, Responder, Result};
use crate::{
    ActorCallError, Availability, ExitReason, Mailbox, Overflow, PartitionSupervisor, SendError,
    Supervisor, TreeOptions, WhileRestarting, actor,
};

use super::{Journal, JournalNote, JournalWrite, SECOND, STEP, Setup, Written, start};

#[derive(Debug, PartialEq, Eq)]
struct TooLittle;

#[derive(Default)]
struct Account {
    balance: u32,
    waiting: Vec<Responder<u32>>,
}

#[actor(crate = crate)]
impl Account {
    async fn deposit(&mut self, amount: u32) {
        self.balance += amount;
        for caller in self.waiting.drain(..) {
            caller.send(self.balance);
        }
    }

    async fn withdraw(&mut self, amount: u32) -> Result<u32, TooLittle> {
        self.balance = self.balance.checked_sub(amount).ok_or(TooLittle)?;
        Ok(self.balance)
    }

    async fn divide(&self, divisor: u32) -> u32 {
        self.balance / divisor
    }

    async fn parse(&self, text: &'static str) -> Result<u32> {
        Ok(text.parse()?)
    }

    async fn next_balance(&mut self, caller: Responder<u32>) {
        self.waiting.push(caller);
    }

    async fn ask_itself(&self, cx: &ActorContext<Self>) -> Result<u32, ActorCallError> {
        cx.handle().divide(1).await
    }

    async fn span_name(&self) -> Option<&'static str> {
        tokio::task::yield_now().await;
        tracing::Span::current().metadata().map(tracing::Metadata::name)
    }
}

#[tokio::test(start_paused = true)]
async fn casts_and_calls_of_one_sender_are_handled_in_order() {
    let Setup { journal, written, tree: _tree } = Setup::new().await;
    journal.write(1).cast().unwrap();
    journal.write(2).send().await.unwrap();
    assert_eq!(journal.call(JournalWrite { number: 3 }).await, Ok(3));
    assert_eq!(written.get(), [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn named_error_goes_to_caller_and_other_errors_fail_actor() {
    let (spec, account) = Account::worker("account").unwrap().split();
    let tree = start(spec).await;
    let mut events = tree.events();
    account.deposit(5).await.unwrap();

    assert_eq!(account.withdraw(6).await, Ok(Err(TooLittle)));
    account.withdraw(6).cast().unwrap();
    assert_eq!(account.withdraw(1).await, Ok(Ok(4)));

    assert_eq!(account.parse("x").await, Err(ActorCallError::Failed));
    assert!(account.wait_exit(1).await.unwrap().to_string().contains("invalid digit"));
    account.wait_restarted(1).await;
    assert_eq!(account.divide(0).await, Err(ActorCallError::Failed));
    assert!(matches!(account.wait_exit(2).await, Some(ExitReason::Panic { .. })));
    account.wait_restarted(2).await;

    let events = std::iter::from_fn(|| events.try_recv().ok());
    let methods: Vec<_> =
        events.filter_map(|event| tree.observer().message_variant(&event)).collect();
    assert_eq!(methods, ["Account::parse", "Account::divide"]);
}

#[tokio::test(start_paused = true)]
async fn calls_behind_crash_learn_that_they_have_not_run() {
    let setup = Setup::new().await;
    setup.occupy(STEP).await;
    let journal = &setup.journal;

    let (failed, queued) = tokio::join!(biased; journal.fail(), journal.write(1));
    assert!(failed.unwrap_err().may_have_run());
    assert_eq!(queued, Err(ActorCallError::Unavailable(Availability::Restarting)));
    assert_eq!((journal.mailbox_stats().dead_letters, setup.written.get()), (1, vec![]));
}

#[tokio::test(start_paused = true)]
async fn responder_replies_later_and_its_drop_ends_call() {
    let (spec, account) = Account::worker("account").unwrap().split();
    let _tree = start(spec).await;

    let (balance, _) = tokio::join!(biased; account.next_balance(), account.deposit(7));
    assert_eq!(balance, Ok(7));

    let kill = async {
        sleep(STEP).await;
        account.kill_actor().await
    };
    assert_eq!(tokio::join!(account.next_balance(), kill), (Err(ActorCallError::NoReply), Some(2)));
}

#[tokio::test(start_paused = true)]
async fn call_of_own_handler_is_refused_at_once() {
    let (spec, account) = Account::worker("account").unwrap().split();
    let _tree = start(spec).await;
    assert_eq!(account.ask_itself().await, Ok(Err(ActorCallError::OwnHandler)));
}

#[tokio::test(start_paused = true)]
async fn handler_runs_in_span_of_its_caller() {
    let _log = tracing::subscriber::set_default(tracing_subscriber::registry());
    let (spec, account) = Account::worker("account").unwrap().split();
    let _tree = start(spec).await;

    // While there is only one subscriber, tracing asks the first thread that reaches a span whether any has an interest.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let name = account.span_name().into_future().instrument(tracing::info_span!("checkout")).await;
    assert_eq!(name, Ok(Some("checkout")));
}

struct Link(u32);

#[actor(crate = crate)]
impl Link {
    /// Fails at every attempt but the second.
    #[start]
    async fn connect(attempts: Arc<AtomicU32>, cx: &ActorContext<Self>) -> Result<Self> {
        sleep(SECOND).await;
        cx.tell(LinkDouble);
        match attempts.fetch_add(1, Ordering::Relaxed) + 1 {
            2 => Ok(Self(2)),
            _ => Err("no route to host".into()),
        }
    }

    async fn double(&mut self) -> u32 {
        self.0 *= 2;
        self.0
    }
}

#[tokio::test(start_paused = true)]
async fn start_can_wait_fail_and_send_first_request() {
    let root = Supervisor::new("top").unwrap().child(Link::worker("link", Arc::default()).unwrap());
    let error = root.start(TreeOptions::default()).await.unwrap_err();
    assert!(format!("{error:?}").contains("no route to host"), "{error:?}");

    let mailbox = Mailbox::default().while_restarting(WhileRestarting::Stash(1));
    let (spec, link) =
        Link::worker("link", Arc::default()).unwrap().retry_first_start().mailbox(mailbox).split();
    let _tree = start(spec).await;
    assert_eq!(
        link.double().await,
        Ok(8),
        "only the request of the successful start is handled, and first"
    );
}

#[tokio::test(start_paused = true)]
async fn full_mailbox_follows_its_policy_and_has_exact_length() {
    let policies = [
        (Overflow::Refuse, [0, 1].as_slice()),
        (Overflow::Wait, &[0, 1, 2]),
        (Overflow::DropOldest, &[1, 2]),
    ];
    for (overflow, expected) in policies {
        let setup =
            Setup::with(|worker| worker.mailbox(Mailbox::default().capacity(2).overflow(overflow)))
                .await;
        setup.occupy(SECOND).await;
        let journal = &setup.journal;
        for number in 0..2 {
            journal.write(number).cast().unwrap();
        }
        assert_eq!(journal.mailbox_stats().waiting, 2);

        let sent = journal.write(2).send().await;
        let is_returned = matches!(
            sent,
            Err(SendError::Full { message: JournalWrite { number: 2 }, capacity: 2 })
        );
        assert_eq!(is_returned, overflow == Overflow::Refuse);

        sleep(SECOND * 2).await;
        assert_eq!(setup.written.get(), expected, "{overflow:?}");
        assert_eq!(
            journal.mailbox_stats().dead_letters,
            u64::from(overflow == Overflow::DropOldest)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn stash_keeps_queued_requests_over_crash_in_order() {
    let mailbox = Mailbox::default().while_restarting(WhileRestarting::Stash(8));
    let Setup { journal, written, tree: _tree } =
        Setup::with(|worker| worker.mailbox(mailbox)).await;
    journal.fail().cast().unwrap();
    journal.write(1).cast().unwrap();
    journal.wait_exit(1).await;

    assert_eq!(journal.write(2).await, Ok(2));
    assert_eq!(written.get(), [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn kill_takes_effect_before_next_request_and_liveness_ends_hung_handler() {
    let setup = Setup::with(|worker| worker.liveness(SECOND)).await;
    let journal = setup.journal.clone();
    let kill =
        move |_: &ActorContext<Journal>| assert_eq!(journal.kill_actor().now_or_never(), None);
    setup.journal.run(Box::new(kill)).cast().unwrap();
    setup.journal.note(1).cast().unwrap();
    assert_eq!(setup.journal.wait_exit(1).await, Some(ExitReason::Killed));
    assert_eq!(setup.written.get(), [0; 0]);

    setup.journal.wait_restarted(1).await;
    sleep(SECOND * 10).await;
    setup.journal.wait(Box::pin(pending())).cast().unwrap();
    assert_eq!(setup.journal.wait_exit(2).await, Some(ExitReason::Hung { bound: SECOND }));
}

#[tokio::test(start_paused = true)]
async fn call_whose_caller_has_gone_is_skipped_and_counted() {
    let setup = Setup::new().await;
    setup.occupy(SECOND).await;
    let journal = &setup.journal;

    assert_eq!(journal.write(1).timeout(STEP).await, Err(ActorCallError::Timeout(STEP)));
    tokio::time::timeout(STEP, journal.write(2)).await.unwrap_err();
    assert_eq!(journal.write(3).await, Ok(1));
    assert_eq!(journal.mailbox_stats().dead_letters, 2);
}

#[tokio::test(start_paused = true)]
async fn actor_at_twice_its_rate_answers_at_its_full_rate() {
    for time in [STEP, STEP * 20] {
        let setup = Setup::new().await;
        let mut calls = Vec::new();
        for _ in 0..2_000 {
            let work = Box::pin(async move { sleep(time).await });
            calls.push(tokio::spawn(setup.journal.wait(work).timeout(SECOND).into_future()));
            sleep(time / 2).await;
        }

        let mut answered = 0;
        for call in calls {
            match call.await.unwrap() {
                Ok(()) => answered += 1,
                Err(error) => assert_eq!(error, ActorCallError::Behind),
            }
        }
        assert!(answered >= 1_000, "{answered} calls of {time:?} were answered");
    }
}

#[tokio::test(start_paused = true)]
async fn partitions_have_typed_handles() {
    let (spec, journals) =
        PartitionSupervisor::new("journals", 4, |_| Journal::unnamed_worker(Written::default()))
            .unwrap()
            .split();
    let _tree = start(spec).await;
    journals.route("ada").note(1).await.unwrap();
    assert_eq!(journals.route("ada").note(2).await, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn probe_shows_requests_and_ends_like_an_actor() {
    let mut probe = ActorProbe::<Journal>::new();
    let journal = probe.handle();
    journal.note(4).cast().unwrap();
    assert!(!probe.is_empty());

    let (request, caller) = probe.expect::<JournalNote>().await;
    assert_eq!((request.number, caller.is_cancelled(), probe.is_empty()), (4, true, true));

    drop(probe);
    assert_eq!(journal.note(5).await, Err(ActorCallError::Unavailable(Availability::Gone)));
}

#[tokio::test(start_paused = true)]
#[should_panic = "and got a request for Journal::write"]
async fn probe_names_unexpected_request() {
    let mut probe = ActorProbe::<Journal>::new();
    probe.handle().write(1).cast().unwrap();
    probe.expect::<JournalNote>().await;
}

#[tokio::test(start_paused = true)]
async fn calls_that_can_be_answered_in_time_are_not_skipped() {
    let steady = STEP * 130;
    for times in [[SECOND * 3, STEP, STEP], [steady; 3]] {
        let setup = Setup::new().await;
        let work =
            |time| setup.journal.wait(Box::pin(async move { sleep(time).await })).into_future();
        let outcomes = futures_util::future::join_all(times.map(work)).await;
        assert_eq!(outcomes, [Ok(()); 3], "{times:?}");
    }
}
