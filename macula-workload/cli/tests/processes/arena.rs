//! The example `arena` on real processes: through crashes, pauses and deploys, and in a browser.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use macula_tests::examples::example;
use serde_json::{Value, json};
use test_needs::needs;

use super::browser::Browser;
use super::{Folders, HANG_TIMEOUT, Polling, Running, http, macula, text};

const TENANTS: usize = 8;
const MATCHES: usize = 2_000;

/// Path of the example. Tests force it first, so that a build does not count for their time limits.
static ARENA: LazyLock<PathBuf> = LazyLock::new(|| example("arena"));

#[track_caller]
fn until<T>(goal: &str, mut find: impl FnMut() -> Option<T>) -> T {
    Polling::DEFAULT.until(goal, || find().ok_or("not reached"))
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
    fn request(&self, path: &str, body: Option<Value>) -> Value {
        let (method, body) = body.map_or(("GET", String::new()), |body| ("POST", body.to_string()));
        Polling::DEFAULT.until(path, || {
            let frontends: Vec<_> = self.addresses.lock().unwrap().values().cloned().collect();
            let frontend =
                &frontends[self.requests.fetch_add(1, Ordering::Relaxed) % frontends.len()];
            let response =
                http::ask(frontend, method, path, &[("content-type", "application/json")], &body);
            if ![0, 200].contains(&response.status) {
                self.errors.lock().unwrap().push(response.body.clone());
            }
            if response.status == 200 { Ok(response.json()) } else { Err(response.body) }
        })
    }

    /// Begins a match of two players, and returns its path.
    fn begin(&self, tenant: &str, number: usize, players: &[String; 2]) -> String {
        for player in players {
            let join = json!({ "player": player, "key": format!("{number}-{player}") });
            assert_eq!(self.request(&format!("/{tenant}/join"), Some(join)), json!(number));
        }
        let path = format!("/{tenant}/matches/{number}");
        until("the match begins", || self.request(&path, None)["players"].is_array().then_some(()));
        path
    }

    /// Takes three stones. Returns false if the turn was over.
    fn take(&self, path: &str, player: &str, turn: usize) -> bool {
        self.request(path, Some(json!({ "player": player, "take": 3, "key": turn.to_string() })))
            == json!(true)
    }
}

/// Plays the matches of a tenant, and checks them at the end. Every fourth is played to its end, and the others time out.
fn play(frontends: &LoadBalancer, tenant: &str, played: &AtomicUsize, may_stop: &AtomicBool) {
    let mut matches = Vec::new();
    while matches.len() < MATCHES / TENANTS || !may_stop.load(Ordering::Relaxed) {
        let number = matches.len();
        let players = [format!("a{}", number % 3), format!("b{}", number % 5)];
        let path = frontends.begin(tenant, number, &players);
        let turns = 0..if number % 4 == 0 { 4 } else { 1 };
        let moves =
            turns.take_while(|turn| frontends.take(&path, &players[turn % 2], *turn)).count();
        assert_eq!(
            frontends.request(&path, None)["moves"],
            json!(vec![3; moves]),
            "a stale read of {path}"
        );
        matches.push((path, moves, players[(moves + 1) % 2].clone()));
        played.fetch_add(1, Ordering::Relaxed);
        if number >= MATCHES / TENANTS {
            std::thread::sleep(Duration::from_millis(200));
        }
    }
    let mut wins = BTreeMap::<_, u32>::new();
    matches.iter().for_each(|(.., winner)| *wins.entry(winner).or_default() += 1);
    // Only timers wake the matches meanwhile.
    Polling::DEFAULT.interval_ms(500).until("the leaderboard is exact", || {
        let board = frontends.request(&format!("/{tenant}/board"), None);
        if board == json!(wins) { Ok(()) } else { Err(board) }
    });
    for (path, moves, winner) in &matches {
        let game = frontends.request(path, None);
        assert_eq!(
            (&game["moves"], &game["winner"]),
            (&json!(vec![3; *moves]), &json!(winner)),
            "{path}"
        );
    }
    assert_eq!(frontends.request(&format!("/{tenant}/board"), None), json!(wins));
}

struct ArenaServers<'a> {
    folders: &'a Folders,
    frontends: &'a LoadBalancer,
    running: BTreeMap<String, Running>,
}

impl ArenaServers<'_> {
    /// Starts the server of a folder, which is made if necessary.
    fn start(&mut self, name: &str, version: &str, voters: usize) {
        self.folders.init_voter(name);
        let seeds: Vec<_> =
            self.running.values().map(|server| server.address.to_string()).collect();
        let mut command = Command::new(&*ARENA);
        command
            .args([&self.folders.at(name), "127.0.0.1:0"])
            .stdout(Stdio::piped())
            .env("MACULA_LOG", "info")
            // On a busy machine, a drain and the renewal of a lease can take longer than the defaults allow.
            .env("MACULA_NODE__DRAIN", "50s")
            .env("MACULA_ENTITIES__LEASE_TTL", "12s");
        command
            .env("MACULA_MESH__SEEDS", format!("{seeds:?}"))
            .env("MACULA_ENTITIES__VERSION", version);
        command
            .env("MACULA_CONSENSUS__EXPECTED_VOTERS", voters.to_string())
            .env("MACULA_ADMIN__LISTEN", "127.0.0.1:0");
        let mut server = Running::run(command, String::new());
        let line =
            BufReader::new(server.process.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        self.frontends
            .addresses
            .lock()
            .unwrap()
            .insert(name.to_owned(), line.rsplit('/').next().unwrap().to_owned());
        self.running.insert(name.to_owned(), server);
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
                (u64::try_from(even.count()) == Ok(3 * count)).then_some(())
            });
        }
    }

    /// Pauses the owner of a match until another node has changed the match. The old owner must not answer from memory.
    fn pause_owner(&self) {
        let players = ["ada".to_owned(), "ben".to_owned()];
        let path = self.frontends.begin("pause", 0, &players);
        let any = self.running.keys().next().unwrap();
        let owner = Polling::DEFAULT
            .until("an owner", || self.command(any, &["entity", "where", "match", "pause/0"]));
        let name = owner["node_name"].as_str().unwrap();
        let frontend = self.frontends.addresses.lock().unwrap().remove(name).unwrap();
        self.running[name].signal("STOP");
        let moves = usize::from(self.frontends.take(&path, "ada", 0));
        let read = std::thread::scope(|scope| {
            let read = scope.spawn(|| http::ask(&frontend, "GET", &path, &[], ""));
            std::thread::sleep(Duration::from_millis(200));
            self.running[name].signal("CONT");
            read.join().unwrap()
        });
        // Without a move, the turn has timed out, which the old owner does not know either.
        let is_current = |game: Value| {
            game["moves"] == json!(vec![3; moves]) && (moves > 0 || game["winner"] == "ben")
        };
        assert!(read.status != 200 || is_current(read.json()), "a stale read: {}", read.body);
        self.frontends.addresses.lock().unwrap().insert(name.to_owned(), frontend);
    }
}

/// Tells the players to stop, also after a failure.
struct StopsPlayers<'a>(&'a AtomicBool);

impl Drop for StopsPlayers<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[needs(MACULA_SLOW)]
#[test]
fn arena_loses_no_move_through_join_drain_deploy_kill_and_pause() {
    LazyLock::force(&ARENA);
    let (folders, frontends) =
        (Folders::lasting("arena", 3 * HANG_TIMEOUT), LoadBalancer::default());
    folders.init("realm", None);
    let mut servers =
        ArenaServers { folders: &folders, frontends: &frontends, running: BTreeMap::new() };
    ["a", "b", "c"].into_iter().for_each(|name| servers.start(name, "old", 3));
    servers.balanced(3);
    let (played, may_stop) = (AtomicUsize::new(0), AtomicBool::new(false));
    let play_on = || {
        let before = played.load(Ordering::Relaxed);
        until("matches are played", || {
            (played.load(Ordering::Relaxed) > before + 50).then_some(())
        });
    };
    std::thread::scope(|scope| {
        let _stops = StopsPlayers(&may_stop);
        for tenant in 0..TENANTS {
            let (frontends, played, may_stop) = (&frontends, &played, &may_stop);
            scope.spawn(move || play(frontends, &format!("tenant{tenant}"), played, may_stop));
        }
        play_on();
        servers.start("d", "old", 3);
        servers.balanced(4);
        servers.command("d", &["drain", "--within", "50s"]).unwrap();
        servers.balanced(3);
        servers.remove("d").stop();
        for name in ["a", "b", "c"] {
            play_on();
            servers.remove(name).stop();
            servers.start(name, "new", 3);
            Polling::DEFAULT.until("the server is ready", || servers.command(name, &["status"]));
        }
        servers.balanced(3);
        assert_eq!(
            *frontends.errors.lock().unwrap(),
            Vec::<String>::new(),
            "planned moves have failed calls"
        );
        play_on();
        drop(servers.remove("a"));
        play_on();
        servers.start("a", "new", 3);
        servers.balanced(3);
        servers.pause_owner();
        play_on();
    });
    assert!(played.into_inner() >= MATCHES);
}

#[needs(chromedriver)]
#[test]
fn arena_is_played_in_two_tabs_and_shown_in_the_console() {
    LazyLock::force(&ARENA);
    let (folders, frontends) = (Folders::new("arena-browser"), LoadBalancer::default());
    let browser = Browser::start(&folders.path);
    folders.init("realm", None);
    let mut servers =
        ArenaServers { folders: &folders, frontends: &frontends, running: BTreeMap::new() };
    servers.start("realm", "1", 0);
    let page =
        json!({ "url": format!("http://{}/", frontends.addresses.lock().unwrap()["realm"]) });
    let tabs = ["ada", "ben"].map(|player| {
        let tab = json!({ "handle": browser.command("window/new", &json!({}))["handle"] });
        browser.command("window", &tab);
        browser.command("url", &page);
        browser.until("document.querySelector('#join')?.onsubmit");
        browser.run(&format!(
            "player.value = '{player}'; document.querySelector('#join button').click()"
        ));
        browser.until("document.querySelector('#stones').textContent");
        tab
    });
    for (turn, tab) in tabs.iter().cycle().take(4).enumerate() {
        browser.command("window", tab);
        browser.until(&format!(
            "!takes.hidden && stones.textContent.indexOf('○') === {}",
            [-1, 9, 6, 3][turn]
        ));
        browser.run("document.querySelector('#takes [value=\"3\"]').click()");
    }
    browser.until("document.querySelector('#status').textContent === 'ben has won' && board.innerText === 'ben: 1'");
    browser.picture("arena");

    servers.start("b", "1", 0);
    servers.balanced(2);
    let console =
        macula(&["console", "--config", &folders.configuration("realm")]).output().unwrap();
    let console = text(&console.stdout);
    browser.command("url", &json!({ "url": console.split_whitespace().find(|word| word.starts_with("http")).unwrap() }));
    browser.until("document.querySelector('#shards')?.innerText.includes('match\\tb\\t64')");
    browser.until("document.querySelector('#moves').innerText.includes('realm → b')");
    browser.picture("entities");
    assert_eq!(browser.errors(), Vec::<String>::new());
}
