//! The processes of the example: three servers behind nginx, the mock of the model, and a device.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Lines};
use std::process::{ChildStdout, Command, Stdio};

use macula_tests::examples::example;
use serde_json::Value;

use super::{first_release, web};
use crate::child::KillOnDrop;
use crate::gateway::output_of;
use crate::{Folders, Running, free_address, http, run_json, this_test, until, until_done};

pub(super) const NAMES: [&str; 3] = ["a", "b", "c"];

/// Rules that `macula init --serve-only` prints for the device.
const RULES: &str = r#"[
    { effect = "allow", actions = ["advertise", "store"], roles = ["serves.tool.acme"], names = ["tool.acme.**"] },
    { effect = "deny", actions = ["call", "advertise", "publish", "subscribe", "store"], roles = ["serve-only"] },
]"#;

#[derive(Debug, Clone, Copy)]
pub(super) enum Release {
    First,
    /// The example as it is. An approval expires after a second.
    Current,
}

pub(super) struct Servers<'a> {
    folders: &'a Folders,
    model: String,
    pub(super) addresses: BTreeMap<&'static str, String>,
    pub(super) running: BTreeMap<&'static str, Running>,
}

impl<'a> Servers<'a> {
    /// Starts the first release, while the model is down.
    pub(super) fn start(folders: &'a Folders) -> Self {
        folders.init("realm", None);
        let addresses = NAMES.map(|name| (name, free_address())).into();
        let mut servers =
            Self { folders, model: free_address(), addresses, running: BTreeMap::new() };
        NAMES.into_iter().for_each(|name| servers.spawn(name, Release::First));
        NAMES.into_iter().for_each(|name| servers.await_listening(name));
        servers
    }

    pub(super) fn restart(&mut self, name: &'static str) {
        self.spawn(name, Release::Current);
        self.await_listening(name);
        until_done(self.folders, name, &["status"]);
    }

    /// Runs `macula` against a running server.
    pub(super) fn command(&self, arguments: &[&str]) -> Value {
        let any = self.running.keys().next().unwrap();
        let printed = until_done(self.folders, any, &[arguments, &["--json"]].concat());
        serde_json::from_str(&printed).unwrap()
    }

    pub(super) fn name_of(&self, node: &str) -> &'static str {
        let has_id = |name: &&str| {
            let identity =
                run_json(&["identity", "show", "--json", "--dir", &self.folders.at(name)]);
            identity["node"] == node
        };
        NAMES.into_iter().find(has_id).unwrap()
    }

    /// Returns the servers whose files contain a text.
    pub(super) fn storing(&self, text: &str) -> Vec<&'static str> {
        let stores = |name: &&str| {
            let grep = Command::new("grep").args(["-rqF", text, &self.folders.at(name)]).status();
            grep.unwrap().success()
        };
        NAMES.into_iter().filter(stores).collect()
    }

    pub(super) fn start_model(&self) -> Model {
        let mut command = Command::new(example("support"));
        let mut process =
            command.args(["model", &self.model]).stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(process.stdout.take().unwrap()).lines();
        Model { process: KillOnDrop(process), output }
    }

    /// Starts a device that has no port, and no right but to serve its tool.
    pub(super) fn start_device(&self) -> Running {
        let (folder, realm) = (self.folders.at("device"), self.folders.at("realm"));
        run_json(&["init", &folder, "--join", &realm, "--serve-only", "tool.acme.**", "--json"]);

        let mut command = Command::new(example("support"));
        command.args(["device", &folder, "acme"]).stdout(Stdio::null());
        self.configure(&mut command);
        let device = Running::run(command, String::new());
        assert_eq!(device.address.port(), 0, "the device listens");
        device
    }

    /// Starts nginx with the page. A cookie names the server of the last socket.
    pub(super) fn start_nginx(&self) -> (KillOnDrop, String) {
        let (address, page) = (free_address(), web().join("dist"));
        let upstreams = self.addresses.values().map(|at| format!("server {at} max_fails=0;"));
        let upstreams: String = upstreams.collect();
        let configuration = format!(
            "daemon off; master_process off; pid nginx.pid; events {{}}
            http {{
                access_log off; client_body_temp_path t; proxy_temp_path t;
                fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
                types {{ text/html html; text/css css; text/javascript js; }}
                upstream support {{ {upstreams} }}
                server {{
                    listen {address};
                    root {page:?};
                    location /app/ {{
                        proxy_pass http://support;
                        proxy_http_version 1.1;
                        proxy_set_header Host $http_host;
                        proxy_set_header Upgrade $http_upgrade;
                        proxy_set_header Connection $http_connection;
                        add_header Set-Cookie 'server=$upstream_addr; Path=/' always;
                    }}
                }}
            }}"
        );
        std::fs::write(self.folders.at("nginx.conf"), configuration).unwrap();

        let arguments = ["-p", &self.folders.at(""), "-e", "nginx.log", "-c", "nginx.conf"];
        let nginx = KillOnDrop(Command::new("nginx").args(arguments).spawn().unwrap());
        until("nginx serves the page", || http::ask(&address, "GET", "/", &[], "").status == 200);
        (nginx, address)
    }

    fn spawn(&mut self, name: &'static str, release: Release) {
        self.folders.init_voter(name);
        let (folder, address, model) = (self.folders.at(name), &self.addresses[name], &self.model);
        let mut command = match release {
            Release::First => {
                let mut command = this_test();
                command.env(first_release::ARGUMENTS, format!("{folder}\n{address}\n{model}"));
                command
            }
            Release::Current => {
                let mut command = Command::new(example("support"));
                command.args(["server", &folder, "--listen", address, "--model", model]);
                command.arg("--approval-timeout-s=1");
                command
            }
        };

        self.configure(&mut command);
        command
            .env("MACULA_TRANSPORT__LISTEN", "127.0.0.1:0")
            .env("MACULA_NODE__DRAIN", "50s")
            .env("MACULA_RELAY__SERVE", "true")
            .env("MACULA_ACCESS__RULES", RULES)
            .env("MACULA_ENTITIES__VERSION", format!("{release:?}"))
            .env("MACULA_CONSENSUS__EXPECTED_VOTERS", "3")
            .stdout(Stdio::null());
        self.running.insert(name, Running::run(command, String::new()));
    }

    fn configure(&self, command: &mut Command) {
        let seeds = Vec::from_iter(self.running.values().map(|server| server.address.to_string()));
        command
            .env("MACULA_LOG", "info")
            .env("MACULA_TRANSPORT__LISTEN", "[]")
            .env("MACULA_MESH__SEEDS", format!("{seeds:?}"))
            .env("MACULA_ADMIN__LISTEN", "127.0.0.1:0");
    }

    fn await_listening(&self, name: &str) {
        self.running[name].wait_for_log("gateway is listening");
    }
}

/// The mock of the model, in a process of its own.
pub(super) struct Model {
    process: KillOnDrop,
    output: Lines<BufReader<ChildStdout>>,
}

impl Model {
    /// Sends a signal. `STOP` holds an answer in its middle, and `CONT` lets it go on.
    pub(super) fn signal(&self, name: &str) {
        let kill = format!("kill -{name} {}", self.process.0.id());
        output_of(Command::new("sh").args(["-c", &kill]));
    }

    pub(super) fn wait_for_output(&mut self, words: &str) {
        assert!(self.output.any(|line| line.unwrap().contains(words)), "the model has ended");
    }
}
