//! A conversation, with the id `TENANT/USER/NAME`.
//!
//! Each request commits its messages and its next step together with the job or reminder that ends this step. So a crash
//! can neither lose an answer, nor leave a conversation waiting for nothing.

use std::time::Duration;

use macula_workload::entity::{EntityContext, EntityLog};
use macula_workload::job::Finished;
use macula_workload::{Result, entity};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::answer::Answer;
use super::message::{Author, Message};
use super::time::unix_ms;
use super::tool::ToolCall;
use super::{list, usage, users};

const PAGE_LEN: usize = 30;
const TEXT_LEN_MAX: usize = 2_000;
const TITLE_LEN_MAX: usize = 60;

/// Name of the reminder that ends an approval.
const DEADLINE: &str = "deadline";

/// Time that a user has to approve a tool call.
pub(crate) struct ApprovalTimeout(pub(crate) Duration);

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Conversation {
    pub(crate) title: String,
    pub(crate) step: Step,
    pub(crate) updated_ms: u64,
    /// Each message is a row of its own, so a request costs the same in a conversation of any length.
    messages: EntityLog<Message>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "name", rename_all = "snake_case")]
pub(crate) enum Step {
    /// The customer may write.
    #[default]
    Open,
    /// The model writes, and the page follows the output of this job.
    Answering {
        job: String,
    },
    /// The model has asked for a tool in the message with the index `request`.
    Approval {
        request: u64,
        tool: String,
        deadline_ms: u64,
    },
    RunningTool {
        job: String,
    },
    /// The model or the tool has failed.
    NeedsStaff,
    Resolved,
}

/// End of a conversation. One view has the step and the messages, so a stored answer replaces its stream in one render.
#[derive(Serialize, Deserialize, JsonSchema)]
pub(crate) struct Latest {
    title: String,
    step: Step,
    /// Number of the pages before these messages.
    earlier_pages: u64,
    messages: Vec<(u64, Message)>,
}

#[entity(kind = "conversation")]
impl Conversation {
    /// Adds a message, which interrupts the model. Returns false if the message is refused.
    #[derive(JsonSchema)]
    pub(crate) async fn say(&mut self, text: String, cx: &EntityContext<Self>) -> Result<bool> {
        let user = cx.user()?;
        let is_customer = user.id() == users::owner_of(cx.id());
        let is_valid = !text.trim().is_empty() && text.chars().count() <= TEXT_LEN_MAX;
        // Staff cannot begin a conversation, so an open tab of theirs cannot bring back a deleted one.
        if !is_valid || (!is_customer && self.messages.is_empty()) {
            return Ok(false);
        }

        self.interrupt(cx)?;
        if is_customer {
            self.push(Author::Customer, &text, cx);
            self.ask_model(text, cx)?;
        } else {
            self.push(Author::Staff { user: user.id().into() }, &text, cx);
            self.enter(Step::Open, cx)?;
        }
        Ok(true)
    }

    /// Stops the answer of this job, unless the answer has ended.
    #[derive(JsonSchema)]
    pub(crate) async fn stop(&mut self, job: String, cx: &EntityContext<Self>) -> Result<()> {
        if !self.waits_for(&job) {
            return Ok(());
        }
        self.interrupt(cx)?;
        self.enter(Step::Open, cx)
    }

    /// Approves or declines a tool call. Returns false if this request is not open any more.
    #[derive(JsonSchema)]
    pub(crate) async fn decide(
        &mut self,
        request: u64,
        is_approved: bool,
        cx: &EntityContext<Self>,
    ) -> Result<bool> {
        let Step::Approval { request: open, tool, deadline_ms } = self.step.clone() else {
            return Ok(false);
        };
        // The reminder can be late after an outage, so the clock decides.
        if request != open || unix_ms(cx.wall_clock()) > deadline_ms {
            return Ok(false);
        }

        cx.forget(DEADLINE);
        let name = users::name_of(cx.user()?.id());
        if is_approved {
            self.push(Author::System, &format!("Approved by {name}."), cx);
            let call = ToolCall { tenant: cx.tenant().into(), tool };
            let job = cx.enqueue(&call)?.report::<ConversationToolReturned>().id();
            self.enter(Step::RunningTool { job }, cx)?;
        } else {
            self.push(Author::System, &format!("Declined by {name}."), cx);
            self.enter(Step::Open, cx)?;
        }
        Ok(true)
    }

    #[derive(JsonSchema)]
    pub(crate) async fn resolve(&mut self, cx: &EntityContext<Self>) -> Result<()> {
        if self.messages.is_empty() {
            return Ok(());
        }
        self.interrupt(cx)?;
        self.enter(Step::Resolved, cx)
    }

    /// Appends the history from another system. Browsers cannot reach this request.
    pub(crate) async fn import(
        &mut self,
        title: String,
        messages: Vec<Message>,
        cx: &EntityContext<Self>,
    ) -> Result<()> {
        self.title = title_of(&title);
        self.updated_ms = messages.last().map_or(self.updated_ms, |last| last.at_ms);
        self.messages.extend(messages);
        list::refresh_all(cx)
    }

    /// Returns the last full page, and all messages after it.
    pub(crate) async fn latest(&self) -> Result<Latest> {
        let earlier_pages = (self.messages.len() / PAGE_LEN as u64).saturating_sub(1);
        let messages = self.messages.range(start_of(earlier_pages)..).first(2 * PAGE_LEN).await?;
        Ok(Latest { title: self.title.clone(), step: self.step.clone(), earlier_pages, messages })
    }

    /// Returns a page of messages with their indices. The oldest page has the number 0.
    pub(crate) async fn page(&self, number: u64) -> Result<Vec<(u64, Message)>> {
        Ok(self.messages.range(start_of(number)..).first(PAGE_LEN).await?)
    }

    #[request(report)]
    async fn answered(&mut self, done: Finished<Answer>, cx: &EntityContext<Self>) -> Result<()> {
        if !self.waits_for(&done.id) {
            return Ok(());
        }
        let Ok(reply) = done.result else {
            return self.hand_over("The assistant is not available.", cx);
        };

        usage::count(reply.tokens, cx)?;
        let request = self.push(Author::Model, &reply.text, cx);
        let Some(tool) = reply.tool else { return self.enter(Step::Open, cx) };

        let ApprovalTimeout(timeout) = *cx.provided()?;
        cx.remind(DEADLINE, timeout, &ConversationDeadlinePassed)?;
        let deadline_ms = unix_ms(cx.wall_clock() + timeout);
        self.enter(Step::Approval { request, tool, deadline_ms }, cx)
    }

    #[request(private)]
    async fn deadline_passed(&mut self, cx: &EntityContext<Self>) -> Result<()> {
        self.push(Author::System, "The request was not approved in time.", cx);
        self.enter(Step::Open, cx)
    }

    #[request(report)]
    async fn tool_returned(
        &mut self,
        done: Finished<ToolCall>,
        cx: &EntityContext<Self>,
    ) -> Result<()> {
        // The tool has had its effect, so its result is shown even if the conversation has moved on.
        if let Ok(result) = &done.result {
            self.push(Author::Tool, result, cx);
        }
        if !self.waits_for(&done.id) {
            return Ok(());
        }

        match done.result {
            Ok(result) => self.ask_model(format!("Tool result: {result}"), cx),
            Err(_) => self.hand_over("The device does not respond.", cx),
        }
    }

    fn ask_model(&mut self, prompt: String, cx: &EntityContext<Self>) -> Result<()> {
        let job = cx.enqueue(&Answer { prompt })?.report::<ConversationAnswered>().id();
        self.enter(Step::Answering { job }, cx)
    }

    fn hand_over(&mut self, reason: &str, cx: &EntityContext<Self>) -> Result<()> {
        self.push(Author::System, &format!("{reason} Our staff will take over."), cx);
        self.enter(Step::NeedsStaff, cx)
    }

    /// Ends an answer or an approval. The caller enters the next step.
    fn interrupt(&mut self, cx: &EntityContext<Self>) -> Result<()> {
        match &self.step {
            Step::Answering { job } => {
                cx.cancel_job(job)?;
                self.push(Author::System, "The answer was stopped.", cx);
            }
            Step::Approval { .. } => cx.forget(DEADLINE),
            Step::Open | Step::RunningTool { .. } | Step::NeedsStaff | Step::Resolved => {}
        }
        Ok(())
    }

    /// Returns false for the job of an earlier step, whose report still arrives.
    fn waits_for(&self, id: &str) -> bool {
        matches!(&self.step, Step::Answering { job } | Step::RunningTool { job } if job == id)
    }

    fn push(&mut self, author: Author, text: &str, cx: &EntityContext<Self>) -> u64 {
        if self.messages.is_empty() {
            self.title = title_of(text);
        }
        self.messages.push(Message { author, text: text.into(), at_ms: unix_ms(cx.wall_clock()) })
    }

    fn enter(&mut self, step: Step, cx: &EntityContext<Self>) -> Result<()> {
        self.step = step;
        self.updated_ms = unix_ms(cx.wall_clock());
        list::refresh_all(cx)
    }
}

/// Returns the index of the first message of a page.
const fn start_of(page: u64) -> u64 {
    page.saturating_mul(PAGE_LEN as u64)
}

fn title_of(text: &str) -> String {
    text.trim().chars().take(TITLE_LEN_MAX).collect()
}
