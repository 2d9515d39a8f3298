//! `macula pub` and `macula sub`: publishing and subscribing through a running node.

use macula_core::escape;
use macula_workload::admin::op;
use macula_workload::admin::op::topics::PublishResult;
use macula_workload::pubsub::PAYLOAD_LEN_MAX;
use macula_workload::topic::pattern_here;
use serde_json::Value;

use super::client::{Response, TargetArgs, ensure_usage, exchange, send, text};
use super::follow::{EventDisposition, Resume, StreamRequest, follow};
use super::report::{count, report};
use super::{CommandFailure, argument, input, print_stderr, typed};

#[derive(Debug, clap::Args)]
pub(super) struct PubArgs {
    /// Topic: segments with dots between them, such as game.room7.chat.
    #[arg(value_name = "TOPIC", required_unless_present = "topic_flag")]
    topic: Option<String>,
    /// Payload of the message [default: all of standard input, as text].
    #[arg(value_name = "VALUE", allow_negative_numbers = true)]
    value: Option<String>,
    /// Topic, as in `mosquitto_pub`.
    #[arg(short = 't', long = "topic", value_name = "TOPIC", hide = true)]
    topic_flag: Option<String>,
    /// Payload of the message, as in `mosquitto_pub`.
    #[arg(
        short = 'm',
        long = "message",
        value_name = "VALUE",
        allow_negative_numbers = true,
        hide = true
    )]
    message: Option<String>,
    /// Read the value as JSON, and send it as programs do (in MessagePack). A program decodes only such messages.
    /// Texts need quotes: '"north"'. `-` reads standard input, and `@FILE` a file.
    #[arg(long)]
    typed: bool,
    /// Wait until each subscriber has received the message, and fail if one does not.
    #[arg(long)]
    at_least_once: bool,
    /// Retain the message as the value of its topic, for later subscribers. An empty message deletes the value.
    #[arg(long, short = 'r')]
    retain: bool,
    /// Store the message for later subscribers that request a replay.
    #[arg(long)]
    keep: bool,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct SubArgs {
    /// Pattern of topics: `*` matches one segment, and `**` at the end any number.
    #[arg(value_name = "PATTERN", required_unless_present = "topic_flag")]
    pattern: Option<String>,
    /// Pattern, as in `mosquitto_sub`.
    #[arg(
        short = 't',
        long = "topic",
        value_name = "PATTERN",
        hide = true,
        conflicts_with = "pattern"
    )]
    topic_flag: Option<String>,
    /// Number of messages after which the command exits.
    #[arg(long, short = 'C', value_name = "MESSAGES", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Queue group to join: each message goes to one subscriber of the group.
    #[arg(long, alias = "queue")]
    group: Option<String>,
    /// Number of stored messages to replay first, for each topic.
    #[arg(long, value_name = "MESSAGES")]
    last: Option<u32>,
    /// Begin with the retained message of each topic.
    #[arg(long)]
    retained: bool,
    /// Print the messages of programs as JSON, which `macula pub --typed` sends unchanged. Other messages are
    /// reported on standard error, and do not count.
    #[arg(long, conflicts_with = "json")]
    typed: bool,
    #[command(flatten)]
    target: TargetArgs,
}

pub(super) fn publish(args: &PubArgs) -> Result<(), CommandFailure> {
    let PubArgs { at_least_once, retain, keep, ref target, .. } = *args;
    // With -t the first positional argument is the message.
    let (topic, value, extra) = match &args.topic_flag {
        Some(topic) => (Some(topic), args.topic.as_ref(), args.value.as_ref()),
        None => (args.topic.as_ref(), args.value.as_ref(), None),
    };
    // With -m, a positional message is one too many.
    let extra = if args.message.is_some() { extra.or(value) } else { extra };
    if let Some(extra) = extra {
        return Err(CommandFailure::Usage(anyhow::anyhow!(
            "unexpected second message {extra:?}: put a message with spaces in quotation marks"
        )));
    }

    let topic = topic.cloned().unwrap_or_default();
    refuse_foreign(&topic)?;
    let has_slash = topic.contains('/');

    let value = match args.message.as_ref().or(value) {
        value if args.typed => typed::encode(value.map_or(argument::STDIN, String::as_str))?,
        Some(value) => {
            argument::note_unread_beside(
                value,
                "the argument is sent. Omit VALUE to send the input",
            );
            unambiguous(value).into()
        }
        None => read_stdin(retain)?.into(),
    };
    let retained = match (retain, value.is_empty()) {
        (false, _) => "",
        (true, false) => ", and retained",
        (true, true) => ", and the retained value deleted",
    };

    let (value, value_hex) = typed::value_fields(value);
    let request = op::Publish { topic, value, value_hex, at_least_once, retain, keep };
    let published = Response::<PublishResult>::new(match request.value_hex {
        None => send(target, request)?,
        Some(_) => exchange(target, request, &[])?.0,
    })?;

    published.print(target, |published| {
        let reached = match published.delivered {
            Some(all) => format!("delivered to {}", count(all, "subscriber", "subscribers")),
            None => {
                format!("sent to {}", count(published.subscribers, "subscriber", "subscribers"))
            }
        };
        report(&(reached + retained), &published.details(&["doubt"]), "")
    })?;
    if published.subscribers == 0 && has_slash {
        print_stderr(
            "macula: no subscribers; the segments of a topic have dots between them, as in home.kitchen",
        );
    }
    Ok(())
}

/// Returns a text that no program decodes as another number. The byte of a single digit is a number in MessagePack.
fn unambiguous(text: &str) -> String {
    let [digit @ b'0'..=b'9'] = text.as_bytes() else { return text.to_owned() };
    print_stderr(&format!(
        "note: sent as the text \"{text} \", since programs would decode the digit alone as {digit}. Use --typed for a number, or standard input for exact bytes."
    ));
    format!("{text} ")
}

/// Reads a message from standard input. Refuses an empty one if it would delete the retained
/// message.
fn read_stdin(retain: bool) -> Result<String, CommandFailure> {
    let value = input(PAYLOAD_LEN_MAX)?;
    let reason = "standard input is empty, and an empty message deletes the retained value: pass '' to delete the value";
    ensure_usage(!(retain && value.is_empty()), reason)?;
    Ok(value)
}

/// Prints messages, one a line, until `--count` of them are printed.
pub(super) fn subscribe(args: &SubArgs) -> Result<(), CommandFailure> {
    let SubArgs { pattern, topic_flag, count, group, last, retained, typed, target } = args;
    let pattern = pattern.as_ref().or(topic_flag.as_ref()).cloned().unwrap_or_default();
    refuse_foreign(&pattern)?;
    let group = group.clone();
    let request =
        StreamRequest::Messages(op::Subscribe { pattern, group, last: *last, retained: *retained });
    follow(target, Resume::new(request), *count, &|response| {
        if let Some(publisher) = response.get("refused_by").and_then(Value::as_str) {
            let publisher = escape::line(publisher);
            print_stderr(&format!(
                "macula: no messages come from {publisher}: its access rules forbid the subscription"
            ));
        }
        Ok(match (response.get("topic"), response.get("missed")) {
            (None, _) => EventDisposition::Silent,
            (Some(_), Some(_)) => EventDisposition::Uncounted(line(response)),
            (Some(_), None) if *typed => typed_line(response),
            (Some(_), None) => EventDisposition::Counted(line(response)),
        })
    })
}

/// Refuses a pattern of MQTT, NATS or AMQP, which would be taken for the name of a topic, and names the one to write.
fn refuse_foreign(pattern: &str) -> Result<(), CommandFailure> {
    let Some(equivalent) = pattern_here(pattern) else { return Ok(()) };
    Err(CommandFailure::Usage(anyhow::anyhow!(
        "{pattern:?} is a pattern of another system: write {equivalent:?}. Dots separate the segments of topics and patterns, as in home.kitchen; `*` matches one segment, and `**` at the end any number"
    )))
}

fn typed_line(response: &Value) -> EventDisposition {
    let topic = text(response, "topic");
    let Some(value) = typed::decode_exactly(&typed::bytes_of(response)) else {
        print_stderr(&format!("macula: a message of {} is not MessagePack", escape::line(&topic)));
        return EventDisposition::Silent;
    };
    EventDisposition::Counted(format!("{topic} {}", typed::line(&value)))
}

fn line(response: &Value) -> String {
    let topic = text(response, "topic");
    match response.get("missed") {
        Some(_) if response.get("covers_other_topics") == Some(&Value::Bool(true)) => {
            format!("{topic} and other topics may have missed messages")
        }
        Some(missed) if missed == 0 => format!("{topic} may have missed messages"),
        Some(missed) => format!("{topic} missed {missed}"),
        None => match text(response, "value") {
            // `unambiguous` has added the space.
            digit if matches!(digit.as_bytes(), [b'0'..=b'9', b' ']) => {
                format!("{topic} {}", digit.trim_end())
            }
            value => format!("{topic} {value}"),
        },
    }
}
