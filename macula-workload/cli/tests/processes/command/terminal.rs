//! Commands on a pseudo-terminal: pictures, keys and prompts.

use std::fs::File;
use std::io::{BufReader, Read as _, Write as _};
use std::process::Command;

use macula_core::identity::Keypair;
use rustix::fs::{Mode, OFlags};
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{LocalModes, Winsize, tcgetattr, tcsetwinsize};
use serde_json::json;
use test_needs::needs;

use super::super::child::KillOnDrop;
use super::super::{Folders, text};
use super::scripted::{END, ScriptedNode, exited, ok, tree};

const ENTER_SCREEN: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE_SCREEN: &str = "\x1b[?25h\x1b[?1049l";

/// Process with a terminal as its standard input, output and error.
struct TerminalSession {
    process: KillOnDrop,
    screen: BufReader<File>,
}

impl TerminalSession {
    /// Starts the command on a terminal that does not know its size.
    fn start(mut command: Command) -> Self {
        let controller = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
        fcntl_setfd(&controller, FdFlags::CLOEXEC).unwrap();
        grantpt(&controller).unwrap();
        unlockpt(&controller).unwrap();
        let name = ptsname(&controller, Vec::new()).unwrap();
        let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
        let terminal = || rustix::fs::open(name.as_c_str(), flags, Mode::empty()).unwrap();
        command.stdin(terminal()).stdout(terminal()).stderr(terminal());
        let process = KillOnDrop(command.spawn().unwrap());
        Self { process, screen: BufReader::new(controller.into()) }
    }

    /// Returns the output up to and including `words`.
    fn shows(&mut self, words: &str) -> String {
        let (mut shown, mut byte) = (Vec::new(), [0]);
        while !shown.ends_with(words.as_bytes()) {
            assert!(self.screen.read_exact(&mut byte).is_ok(), "no {words:?} in {}", text(&shown));
            shown.extend(byte);
        }
        text(&shown)
    }

    /// Returns the rows of the next picture of `macula top`.
    fn picture(&mut self) -> Vec<String> {
        self.shows("\x1b[H");
        self.shows("\x1b[J").split("\r\n").map(str::to_owned).collect()
    }

    fn press(&mut self, keys: &str) {
        self.screen.get_mut().write_all(keys.as_bytes()).unwrap();
    }

    fn echoes(&self) -> bool {
        tcgetattr(self.screen.get_ref()).unwrap().local_modes.contains(LocalModes::ECHO)
    }

    fn exits(mut self, code: i32) {
        assert_eq!(self.process.0.wait().unwrap().code(), Some(code));
        assert!(self.echoes(), "the command has not restored the terminal");
    }
}

/// Returns a ready node with peers, whose outgoing calls grow with each request.
fn busy_node() -> ScriptedNode {
    let mut calls = 0_u64;
    ScriptedNode::responding(move |_request| {
        calls += 1_000;
        ok(json!({
            "ready": true,
            "text": format!("# TYPE macula_remote_calls_total counter\nmacula_remote_calls_total {calls}\n"),
            "peers": [{ "node": "n1" }, { "node": "n2", "via": "n1" }, { "node": "n3", "path": "tcp" }],
            "connections": [{ "node": "n1" }, { "node": "n2" }, { "node": "n3" }],
        }))
    })
}

#[test]
fn top_refreshes_rates_and_follows_size_of_terminal() {
    let node = busy_node();
    let mut top = TerminalSession::start(node.command("top"));
    let first = top.picture();
    assert_eq!((first.len(), first[1].chars().count()), (24, 80), "{first:#?}");
    assert!(first[0].contains("\x1b[30;42m ready "), "{first:#?}");
    // An arrow key begins with Escape, and does not quit.
    top.press("\x1b[A");
    let size = Winsize { ws_row: 30, ws_col: 160, ws_xpixel: 0, ws_ypixel: 0 };
    tcsetwinsize(top.screen.get_ref(), size).unwrap();
    let rows = std::iter::repeat_with(|| top.picture()).find(|rows| rows.len() != 24).unwrap();
    assert_eq!((rows.len(), rows[1].chars().count()), (30, 160), "{rows:#?}");
    assert!(rows[1].contains(" incoming calls 0/s "), "{rows:#?}");
    assert!(!rows[1].contains(" outgoing calls 0/s ") && rows[2].contains('█'), "{rows:#?}");
    for words in [["n1", "direct"], ["n2", "relayed"], ["n3", "tcp"]] {
        assert!(rows.iter().any(|row| words.iter().all(|word| row.contains(word))), "{rows:#?}");
    }
    top.press("q");
    top.shows(LEAVE_SCREEN);
    top.exits(0);
}

#[test]
fn top_restores_terminal_after_escape_or_ctrl_c() {
    let node = busy_node();
    for key in ["\x1b", "\x03"] {
        let mut top = TerminalSession::start(node.command("top"));
        top.shows(ENTER_SCREEN);
        assert!(!top.echoes());
        top.press(key);
        top.shows(LEAVE_SCREEN);
        top.exits(0);
    }
}

#[test]
fn top_restores_terminal_before_error_of_node() {
    // One picture takes six requests.
    let node = ScriptedNode::new([(); 6].map(|()| ok(json!({}))));
    let mut top = TerminalSession::start(node.command("top"));
    top.shows(LEAVE_SCREEN);
    top.shows(END);
    top.exits(2);
}

#[test]
fn tree_watch_clears_terminal_before_each_tree() {
    let node = ScriptedNode::new([ok(tree("running")), ok(tree("down"))]);
    let mut watch = TerminalSession::start(node.command("tree --watch --interval 100ms"));
    for words in ["\x1b[2J", "running", "\x1b[2J", "down", END] {
        watch.shows(words);
    }
    watch.exits(2);
}

#[test]
fn raft_recover_continues_only_after_typed_yes() {
    for (answer, words, code, confirmed) in [
        ("y\n", "not confirmed: nothing was changed", 1, json!([false])),
        ("yes\n", "continues in a new cluster", 0, json!([false, true])),
    ] {
        let node = ScriptedNode::responding(|_request| ok(json!({})));
        let mut recover = TerminalSession::start(node.command("raft recover"));
        assert!(recover.shows("Type `yes`").contains("WILL BE LOST"));
        recover.press(answer);
        recover.shows(words);
        recover.exits(code);
        assert_eq!(node.requested("confirmed"), confirmed);
    }
}

#[test]
fn kv_put_prompts_for_value_at_terminal() {
    let node = ScriptedNode::new([ok(json!({ "done": true, "revision": 3 }))]);
    let mut put = TerminalSession::start(node.command("kv put a"));
    put.shows("enter the value of \"a\", and end with Ctrl-D:");
    put.press("typed\n\x04");
    put.shows("at revision 3");
    put.exits(0);
    assert_eq!(node.requested("value"), json!(["typed\n"]));
}

#[needs(setsid)]
#[test]
fn init_encrypts_key_only_after_same_passphrase_was_typed_twice() {
    const PASSPHRASE: &str = "correct horse battery\n";
    let folders = Folders::new("prompt");
    // A new session does not have the terminal of the person who runs the tests.
    let init = |flags: &[&str]| {
        let mut command = Command::new("setsid");
        command.args(flags).arg(env!("CARGO_BIN_EXE_macula")).env_remove("MACULA_REALM_PASSPHRASE");
        command.args(["init", &folders.at("a"), "--passphrase", "--listen=127.0.0.1:0"]);
        command
    };
    let (_, err) = exited(&init(&[]).output().unwrap(), 1);
    assert!(err.contains("no terminal to ask for a passphrase: use --passphrase-file"), "{err}");
    for (again, words, code) in [
        ("\x04", "no passphrase was entered", 1),
        ("another passphrase\n", "the two passphrases differ", 1),
        (PASSPHRASE, "start the node with", 0),
    ] {
        assert!(!folders.path.join("a").exists());
        let mut session = TerminalSession::start(init(&["--ctty"]));
        session.shows("new passphrase of the realm's key: ");
        session.press(PASSPHRASE);
        assert_eq!(session.shows("again: "), "\r\nthe same passphrase again: ");
        session.press(again);
        session.shows(words);
        session.exits(code);
    }
    let key = std::fs::read_to_string(folders.at("a/realm.key")).unwrap();
    assert!(Keypair::from_encrypted_pem(&key, PASSPHRASE.trim_end()).is_ok());
}
