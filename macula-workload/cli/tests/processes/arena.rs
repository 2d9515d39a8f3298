//! The example `arena` on real processes: its servers, and its players over plain HTTP.

mod load;
mod rules;
mod tabs;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{LazyLock, Mutex};

use macula_tests::examples::example;
use serde_json::{Value, json};

use super::{Folders, HANG_TIMEOUT, Polling, Running, free_address, http, macula, text};

/// Number of the kinds that a server hosts, with those of presence.
const KINDS: u64 = 6;

static ARENA: LazyLock<PathBuf> = LazyLock::new(|| example("arena"));

/// Returns folders with a realm. The example is built first, so that the build does not count for their time limit.
fn arena_folders(name: &str) -> Folders {
    LazyLock::force(&ARENA);
    let folders = Folders::lasting(name, 2 * HANG_TIMEOUT);
    folders.init("realm", None);
    folders
}

#[track_caller]
fn until<T>(goal: &str, mut find: impl FnMut() -> Option<T>) -> T {
    Polling::DEFAULT.until(goal, || find().ok_or("not reached"))
}

/// Returns the revealed cards of a player, without those that a timeout has chosen.
fn timely_cards(side: &Value) -> Vec<Value> {
    let plays = side["plays"].as_array().unwrap().iter();
    plays.filter(|play| play["is_timeout"] == false).map(|play| play["card"].clone()).collect()
}

/// HTTP frontends of the servers, as a load balancer knows them.
#[derive(Default)]
struct LoadBalancer {
    addresses: Mutex<BTreeMap<String, String>>,
    requests: AtomicUsize,
    /// Errors with which frontends have responded.
    errors: Mutex<Vec<String>>,
}

impl LoadBalancer {
    /// Sends a request to one frontend after the other, until one replies.
    fn request(&self, goal: &str, send: impl Fn(&str) -> http::Response) -> Value {
        Polling::DEFAULT.until(goal, || {
            let frontends: Vec<_> = self.addresses.lock().unwrap().values().cloned().collect();
            let turn = self.requests.fetch_add(1, Ordering::Relaxed);
            let response = send(&frontends[turn % frontends.len()]);
            assert!(!(400..=404).contains(&response.status), "{goal}: {}", response.body);
            if ![0, 200].contains(&response.status) {
                self.errors.lock().unwrap().push(response.body.clone());
            }
            if response.status == 200 { Ok(response.json()) } else { Err(response.body) }
        })
    }

    fn sign_in<'a>(&'a self, tenant: &'a str, name: &str) -> ArenaGuest<'a> {
        let form = json!({ "name": name, "tenant": tenant }).to_string();
        let headers = [("content-type", "application/json")];
        let session =
            self.request("a token", |at| http::ask(at, "POST", "/guests", &headers, &form));
        ArenaGuest::new(self, tenant, &session["token"])
    }
}

struct ArenaGuest<'a> {
    frontends: &'a LoadBalancer,
    tenant: &'a str,
    bearer: String,
    keys: AtomicUsize,
}

impl<'a> ArenaGuest<'a> {
    fn new(frontends: &'a LoadBalancer, tenant: &'a str, token: &Value) -> Self {
        let bearer = format!("Bearer {}", token.as_str().unwrap());
        Self { frontends, tenant, bearer, keys: AtomicUsize::new(0) }
    }

    /// Begins the next match of a tenant, and returns the hands.
    fn begin(players: [&Self; 2], number: usize) -> [Vec<Value>; 2] {
        players.iter().for_each(|player| assert_eq!(player.join(&json!({})), number));
        players.map(|player| {
            until("the match begins", || {
                // During an outage, the lobby may have evicted the first player.
                let ticket = json!({ "number": number });
                let hand = player.dealt(number);
                if hand.is_none() {
                    players.iter().for_each(|player| assert_eq!(player.join(&ticket), number));
                }
                hand
            })
        })
    }

    fn post(&self, at: &str, route: &str, key: Option<&str>, body: &Value) -> http::Response {
        let mut headers = vec![("authorization", self.bearer.as_str())];
        headers.extend(key.map(|key| ("idempotency-key", key)));
        http::ask(at, "POST", &format!("/entities/{route}"), &headers, &body.to_string())
    }

    /// Repeats a call until it has a reply. A call with a body has an idempotency key.
    fn call(&self, request: &str, id: &dyn std::fmt::Display, body: &Value) -> Value {
        let key = body.is_object().then(|| self.keys.fetch_add(1, Ordering::Relaxed).to_string());
        let route = format!("{request}/{}/{id}", self.tenant);
        self.frontends.request(&route, |at| self.post(at, &route, key.as_deref(), body))
    }

    fn join(&self, ticket: &Value) -> Value {
        self.call("lobby/Join", &"lobby", &json!({ "ticket": ticket }))
    }

    fn bid(&self, number: usize, round: usize, card: &Value) -> bool {
        let bid = json!({ "action": { "Bid": { "round": round, "card": card } } });
        self.call("match/Play", &number, &bid) == true
    }

    fn resign(&self, number: usize) -> bool {
        self.call("match/Play", &number, &json!({ "action": "Resign" })) == true
    }

    fn look(&self, number: usize) -> Value {
        self.call("match/Look", &number, &Value::Null)
    }

    fn board(&self) -> Value {
        self.call("board/Top", &"board", &Value::Null)
    }

    /// Returns the eight cards that this player got, if the match has begun.
    fn dealt(&self, number: usize) -> Option<Vec<Value>> {
        let own = &self.look(number)["own"];
        let played = own["side"]["plays"].as_array()?.iter().map(|play| &play["card"]);
        let cards = Vec::from_iter(played.chain(own["hand"].as_array()?).cloned());
        (cards.len() == 8).then_some(cards)
    }

    fn hand(&self, number: usize) -> Vec<Value> {
        until("the cards are dealt", || self.dealt(number))
    }
}

struct ArenaServers<'a> {
    folders: &'a Folders,
    frontends: &'a LoadBalancer,
    running: BTreeMap<String, Running>,
    /// HTTP addresses, which stay the same through a restart.
    addresses: BTreeMap<String, String>,
    voters: usize,
    turn_s: u16,
    lease_ttl: &'static str,
}

impl<'a> ArenaServers<'a> {
    fn new(folders: &'a Folders, frontends: &'a LoadBalancer) -> Self {
        let (running, addresses) = Default::default();
        // On a busy machine, the renewal of a lease can take longer than the default allows.
        Self { folders, frontends, running, addresses, voters: 0, turn_s: 600, lease_ttl: "12s" }
    }

    /// Starts the voters `a`, `b` and `c`. None serves HTTP before the store works.
    fn start_three(&mut self) {
        self.voters = 3;
        ["a", "b", "c"].into_iter().for_each(|name| self.spawn(name, "old"));
        ["a", "b", "c"].into_iter().for_each(|name| self.admit(name));
        self.balanced(3);
    }

    /// Starts the server of a folder, which is made if necessary. Returns its HTTP address when it is ready.
    fn start(&mut self, name: &str, version: &str) -> String {
        self.spawn(name, version);
        self.admit(name);
        self.addresses[name].clone()
    }

    fn spawn(&mut self, name: &str, version: &str) {
        self.folders.init_voter(name);
        let seeds: Vec<_> =
            self.running.values().map(|server| server.address.to_string()).collect();
        let mut command = Command::new(&*ARENA);
        command
            .arg(self.folders.at(name))
            .arg(self.addresses.entry(name.to_owned()).or_insert_with(free_address))
            .stdout(Stdio::null())
            .env("ARENA_TURN_SECONDS", self.turn_s.to_string())
            .env("MACULA_LOG", "info")
            .env("MACULA_NODE__DRAIN", "50s")
            .env("MACULA_ENTITIES__LEASE_TTL", self.lease_ttl)
            .env("MACULA_MESH__SEEDS", format!("{seeds:?}"))
            .env("MACULA_ENTITIES__VERSION", version)
            .env("MACULA_CONSENSUS__EXPECTED_VOTERS", self.voters.to_string())
            .env("MACULA_ADMIN__LISTEN", "127.0.0.1:0");
        self.running.insert(name.to_owned(), Running::run(command, String::new()));
    }

    fn admit(&self, name: &str) {
        self.running[name].wait_for_log("gateway is listening");
        let address = self.addresses[name].clone();
        self.frontends.addresses.lock().unwrap().insert(name.to_owned(), address);
        Polling::DEFAULT.until("the server is ready", || self.command(name, &["status"]));
    }

    fn remove(&mut self, name: &str) -> Running {
        self.frontends.addresses.lock().unwrap().remove(name);
        self.running.remove(name).unwrap()
    }

    fn command(&self, name: &str, arguments: &[&str]) -> Result<Value, String> {
        let output = macula(arguments)
            .args(["--json", "--config", &self.folders.configuration(name)])
            .output()
            .unwrap();
        if !output.status.success() {
            return Err(text(&output.stdout) + &text(&output.stderr));
        }
        Ok(serde_json::from_slice(&output.stdout).unwrap())
    }

    /// Waits until all servers are ready, and `count` of them share the matches evenly.
    fn balanced(&self, count: u64) {
        for name in self.running.keys() {
            until("the shards are balanced", || {
                let kinds = self.command(name, &["entity", "list"]).ok()?;
                let shares = kinds["kinds"]
                    .as_array()?
                    .iter()
                    .flat_map(|kind| kind["hosts"].as_array().unwrap());
                let even = shares
                    .filter(|host| host["shards"].as_u64().unwrap().abs_diff(128 / count) <= 1);
                (u64::try_from(even.count()) == Ok(KINDS * count)).then_some(())
            });
        }
    }

    /// Returns the name of the server that owns a match.
    fn owner(&self, id: &str) -> String {
        let any = self.running.keys().next().unwrap();
        let owner = Polling::DEFAULT
            .until("an owner", || self.command(any, &["entity", "where", "match", id]));
        owner["node_name"].as_str().unwrap().to_owned()
    }
}
