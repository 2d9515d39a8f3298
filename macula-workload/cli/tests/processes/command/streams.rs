//! Streams that are opened again: they continue where they were, or report a gap.

use std::io::{BufRead as _, BufReader, Lines, Write as _};
use std::net::TcpStream;

use serde_json::{Value, json};

use super::super::election::ElectionCommand;
use super::super::endpoint::Endpoint;
use super::super::{Folders, Running, WAIT_TIMEOUT, until_done};
use super::fed;

/// Client of server-sent events, which remembers the last id as a browser does.
struct EventSource {
    lines: Lines<BufReader<TcpStream>>,
    last_id: Option<String>,
}

impl EventSource {
    /// Connects, and reads the first event.
    fn open(endpoint: &Endpoint, path: &str, last_id: Option<String>) -> Self {
        let mut stream = TcpStream::connect(&endpoint.address).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let header = last_id.as_ref().map(|id| format!("last-event-id: {id}\r\n"));
        let (host, header) = (&endpoint.address, header.unwrap_or_default());
        let header = format!("{header}authorization: Bearer {}\r\n", endpoint.token);
        write!(stream, "GET /api/v1/{path} HTTP/1.1\r\nhost: {host}\r\n{header}\r\n").unwrap();
        let mut source = Self { lines: BufReader::new(stream).lines(), last_id };
        assert_eq!(source.lines.next().unwrap().unwrap(), "HTTP/1.1 200 OK");
        assert_eq!(source.next().0, "begin");
        source
    }

    /// Returns the name and the data of the next event. Each chunk of the body has whole lines.
    fn next(&mut self) -> (String, Value) {
        let (mut name, mut data) = (String::new(), Value::Null);
        loop {
            let line = self.lines.next().unwrap().unwrap();
            match line.split_once(": ") {
                Some(("event", text)) => name = text.to_owned(),
                Some(("data", text)) => data = serde_json::from_str(text).unwrap(),
                Some(("id", text)) => self.last_id = Some(text.to_owned()),
                None if line.is_empty() && !name.is_empty() => return (name, data),
                _ => {}
            }
        }
    }

    /// Returns the data of the next event, which only progress notices may precede.
    fn message(&mut self) -> Value {
        loop {
            let (name, data) = self.next();
            if name != "progress" {
                assert_eq!(name, "message", "{data}");
                return data;
            }
        }
    }

    fn close(self) -> Option<String> {
        assert!(self.last_id.is_some(), "the stream had no id");
        self.last_id
    }
}

fn put(endpoint: &Endpoint, key: &str) -> Value {
    let done = endpoint.change("PUT", &format!("/api/v1/kv/{key}"), &json!({ "value": "1" }));
    done.json()["revision"].clone()
}

#[test]
fn http_watch_continues_after_last_event_id_or_reports_gap() {
    let folders = Folders::new("resume-watch");
    let node = Running::start(&folders, "a", folders.init("a", None));
    until_done(&folders, "a", &["kv", "range"]);
    let endpoint = Endpoint::of(&folders, "a");
    let open = |id| EventSource::open(&endpoint, "watch/kv?prefix=a", id);

    // The connection is lost before the first event, and then after each event of one revision.
    let mut id = open(None).close();
    assert!(
        fed(&folders, "a", &["kv", "txn"], b"\nput a1 x\nput a2 x\nput a3 x\n").status.success()
    );
    put(&endpoint, "a4");
    for key in ["a1", "a2", "a3", "a4"] {
        let mut source = open(id);
        assert_eq!(source.message()["key"], key);
        id = source.close();
    }

    let mut source = open(id.clone());
    let after = id.unwrap();
    let mut command = ElectionCommand::start(
        &folders,
        "a",
        &["kv", "watch", "a", "--after", &after, "--progress"],
    );
    let other = put(&endpoint, "other");
    assert_eq!(source.next(), ("progress".to_owned(), json!({ "after": other })));
    assert_eq!(source.close(), Some(other.to_string()));
    assert_eq!(command.next(), json!({ "progress": other }));

    // The history of this cluster begins much later.
    let mut source = open(Some("7".to_owned()));
    assert_eq!([source.next().0, source.next().0], ["gap", "failure"]);
    assert_eq!(endpoint.get("/api/v1/watch/kv?last_event_id=x").status, 400);
    node.stop();
}

#[test]
fn http_streams_continue_or_report_gap_after_restart_of_node() {
    let folders = Folders::new("resume-all");
    let id = folders.init("a", None);
    let node = Running::start(&folders, "a", id.clone());
    until_done(&folders, "a", &["kv", "range"]);
    let endpoint = Endpoint::of(&folders, "a");
    let mut leaders = EventSource::open(&endpoint, "elections/job", None);
    assert_eq!(leaders.message()["leader"], Value::Null);
    let leaders = leaders.close();
    let [events, messages, changes] = ["events", "subscriptions/chat", "watch/crdt?bucket=game"]
        .map(|path| (path, EventSource::open(&endpoint, path, None).close()));

    until_done(&folders, "a", &["log-level", "info"]);
    let mut resumed = EventSource::open(&endpoint, events.0, events.1.clone());
    while resumed.message()["command"] != "log_level" {}
    let token = ElectionCommand::start(&folders, "a", &["election", "campaign", "job"]).elected();
    node.stop();
    let node = Running::start(&folders, "a", id);
    let endpoint = Endpoint::of(&folders, "a");

    let after = leaders.clone().unwrap();
    let mut command =
        ElectionCommand::start(&folders, "a", &["election", "observe", "job", "--after", &after]);
    let mut leaders = EventSource::open(&endpoint, "elections/job", leaders);
    for missed in [leaders.message(), command.next()] {
        assert_eq!((&missed["leader"]["token"], &missed["gap"]), (&json!(token), &json!(false)));
    }
    let first = EventSource::open(&endpoint, events.0, events.1).message();
    assert_eq!((&first["kind"], &first["restarted"]), (&json!("missed"), &json!(true)), "{first}");
    for (path, id) in [messages, changes] {
        assert_eq!(EventSource::open(&endpoint, path, id).next().0, "gap", "{path}");
    }
    node.stop();
}
