//! A headless browser, from the programs `chromium` and `chromedriver`.
//!
//! With `MACULA_PICTURES=DIR` tests leave pictures there.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};

use super::{Polling, http};

/// Chromium, driven by chromedriver.
pub(super) struct Browser {
    driver: Child,
    address: String,
    session: String,
    /// Proxy that never answers. It gets all requests beyond loopback, which Chromium makes despite its flags.
    proxy: TcpListener,
}

impl Drop for Browser {
    fn drop(&mut self) {
        drop(http::ask(&self.address, "DELETE", &self.session, &[], ""));
        drop(self.driver.kill());
        drop(self.driver.wait());
    }
}

impl Browser {
    pub(super) fn start(folder: &Path) -> Self {
        // Another process could take the free port before the driver does.
        let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let mut command = Command::new("chromedriver");
        let driver = command
            .arg(format!("--port={port}"))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        let mut browser = Self {
            driver: driver.expect("chromedriver is not installed"),
            address: format!("127.0.0.1:{port}"),
            session: String::new(),
            proxy: TcpListener::bind("127.0.0.1:0").unwrap(),
        };
        let profile = format!("--user-data-dir={}", folder.join("chromium").display());
        let proxy = format!("--proxy-server={}", browser.proxy.local_addr().unwrap());
        let mut arguments = vec![
            "--headless",
            "--disable-gpu",
            "--disable-quic",
            "--no-first-run",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            "--window-size=1440,1100",
            &profile,
            &proxy,
        ];
        if rustix::process::geteuid().is_root() {
            arguments.push("--no-sandbox");
        }
        // The page never stops loading: it follows events.
        let capabilities = json!({ "capabilities": { "alwaysMatch": {
            "pageLoadStrategy": "none",
            "goog:chromeOptions": { "args": arguments },
            "goog:loggingPrefs": { "browser": "ALL" },
        } } });
        let session = Polling::DEFAULT.interval_ms(100).until("the browser starts", || {
            let response =
                http::ask(&browser.address, "POST", "/session", &[], &capabilities.to_string());
            if response.status == 200 { Ok(response.json()) } else { Err(response.body) }
        });
        browser.session = format!("/session/{}", session["value"]["sessionId"].as_str().unwrap());
        browser
    }

    fn post(&self, name: &str, body: &Value) -> http::Response {
        let path = format!("{}/{name}", self.session);
        http::ask(&self.address, "POST", &path, &[], &body.to_string())
    }

    pub(super) fn command(&self, name: &str, body: &Value) -> Value {
        let answer = self.post(name, body);
        assert_eq!(answer.status, 200, "{name}: {}", answer.body);
        answer.json()["value"].clone()
    }

    /// Sends a command of the protocol of the developer tools to the front tab.
    pub(super) fn devtools(&self, command: &str, parameters: &Value) {
        self.command("goog/cdp/execute", &json!({ "cmd": command, "params": parameters }));
    }

    /// Lets the requests for these patterns of URLs fail, and no others.
    pub(super) fn block(&self, patterns: &[&str]) {
        self.devtools("Network.enable", &json!({}));
        self.devtools("Network.setBlockedURLs", &json!({ "urls": patterns }));
    }

    pub(super) fn run(&self, script: &str) -> Value {
        self.command("execute/sync", &json!({ "script": script, "args": [] }))
    }

    /// Waits until an expression is true in the page.
    pub(super) fn until(&self, expression: &str) {
        let script = format!("return Boolean({expression}) || document.body?.innerText");
        Polling::DEFAULT.until(expression, || {
            // The driver does not wait for a navigation, and fails a script whose document is replaced.
            let answer = self.post("execute/sync", &json!({ "script": script, "args": [] }));
            let holds = answer.status == 200 && answer.json()["value"] == true;
            if holds { Ok(()) } else { Err(answer.body) }
        });
    }

    /// Returns the errors that the page has logged since the last call.
    pub(super) fn errors(&self) -> Vec<String> {
        let log = self.command("se/log", &json!({ "type": "browser" }));
        let entries = log.as_array().unwrap().iter().filter(|entry| entry["level"] == "SEVERE");
        entries.map(|entry| entry["message"].to_string()).collect()
    }

    /// Leaves a picture of the page, if pictures are wanted.
    pub(super) fn picture(&self, name: &str) {
        let Some(folder) = std::env::var_os("MACULA_PICTURES").map(PathBuf::from) else { return };
        let answer =
            http::ask(&self.address, "GET", &format!("{}/screenshot", self.session), &[], "");
        let picture = data_encoding::BASE64
            .decode(answer.json()["value"].as_str().unwrap().as_bytes())
            .unwrap();
        std::fs::write(folder.join(format!("{name}.png")), picture).unwrap();
    }
}
