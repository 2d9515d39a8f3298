//! Nodes enrol by tokens, renew their certificates and are revoked, with the realm's key in a folder of its own.

mod commands;
mod load;
mod renewal;
mod revocation;

use std::collections::BTreeSet;
use std::process::Output;

use serde_json::Value;

use super::{Folders, Polling, Running, macula, run, run_json, text, until_done};

/// Name of the first node, which is the voter and an issuer.
pub(crate) const FOUNDER: &str = "founder";

/// Name of the folder of the realm's key.
const AUTHORITY: &str = "authority";

/// Folders of a realm whose key is on no node.
pub(crate) struct EnrollingRealm {
    pub(crate) folders: Folders,
    /// Settings of all nodes.
    settings: Vec<String>,
}

impl EnrollingRealm {
    /// Creates the realm, and starts its founder as an issuer.
    pub(crate) fn start(folders: Folders, settings: &[&str]) -> (Self, Running) {
        let settings = settings.iter().chain(&["admin.listen=none"]).map(|set| (*set).to_owned());
        let realm = Self { folders, settings: settings.collect() };

        let (folder, authority) = (realm.folders.at(FOUNDER), realm.folders.at(AUTHORITY));
        let listen = super::free_address();
        run_json(&["init", &folder, "--authority", &authority, "--listen", &listen, "--json"]);
        realm.delegate(FOUNDER, &[]);

        let founder = realm.run(FOUNDER);
        (realm, founder)
    }

    fn delegate(&self, name: &str, options: &[&str]) {
        let (folder, authority) = (self.folders.at(name), self.folders.at(AUTHORITY));
        let words = ["identity", "delegate", "--dir", &folder, "--authority", &authority, "--json"];
        run_json(&[&words, options].concat());
    }

    /// Creates the folder of a node whose certificate the realm's key issues.
    pub(crate) fn join_by_key(&self, name: &str, options: &[&str]) {
        let (folder, founder) = (self.folders.at(name), self.folders.at(FOUNDER));
        let (authority, listen) = (self.folders.at(AUTHORITY), super::free_address());
        let words = ["init", &folder, "--join", &founder, "--authority", &authority, "--json"];
        run_json(&[&words, &["--listen", &listen][..], options].concat());
    }

    /// Returns the token of a new invitation. The store may still be starting.
    fn invite(&self, name: &str, options: &[&str]) -> String {
        until_done(&self.folders, FOUNDER, &[&["identity", "invite", name], options].concat())
    }

    fn try_enrol(&self, folder: &str, token: &str) -> Output {
        let (folder, listen) = (self.folders.at(folder), super::free_address());
        macula(&["init", &folder, "--enrol", token, "--listen", &listen]).output().unwrap()
    }

    /// Invites a node, enrols it, and starts it.
    pub(crate) fn add(&self, name: &str, options: &[&str]) -> Running {
        let enrolled = self.try_enrol(name, &self.invite(name, options));
        assert!(enrolled.status.success(), "{}", text(&enrolled.stderr));
        self.run(name)
    }

    /// Starts the node of a folder at the address in its configuration.
    fn run(&self, name: &str) -> Running {
        let mut command = macula(&["run", &self.folders.at(name)]);
        command.args(self.settings.iter().flat_map(|set| ["--set", set]));
        Running::run(command, self.id(name))
    }

    /// Returns the output of `macula identity show`.
    fn identity(&self, name: &str) -> Value {
        let shown =
            macula(&["identity", "show", "--json", "--dir", &self.folders.at(name)]).output();
        serde_json::from_slice(&shown.unwrap().stdout).unwrap()
    }

    pub(crate) fn id(&self, name: &str) -> String {
        self.identity(name)["node"].as_str().unwrap().to_owned()
    }

    /// Runs a command against a node, and returns its JSON output even if it fails.
    fn ask(&self, through: &str, words: &[&str]) -> Value {
        let output = run(&self.folders, through, &[words, &["--json"]].concat());
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_none| panic!("{output:?}"))
    }

    /// Returns the ids of all peers that a node lists, in any state.
    fn peers(&self, through: &str) -> BTreeSet<String> {
        let listed = self.ask(through, &["peers"]);
        let peers = listed["peers"].as_array().unwrap().iter();
        peers.map(|peer| peer["node"].as_str().unwrap().to_owned()).collect()
    }

    /// Waits until each of these nodes lists all others of them, and no further node.
    #[track_caller]
    pub(crate) fn until_mesh_of(&self, names: &[&str]) {
        let all: BTreeSet<String> = names.iter().map(|name| self.id(name)).collect();
        for name in names {
            let own = self.id(name);
            Polling::SLOW.until(&format!("{name} lists exactly {names:?}"), || {
                let mut listed = self.peers(name);
                listed.insert(own.clone());
                if listed == all { Ok(()) } else { Err(format!("{listed:?} of {all:?}")) }
            });
        }
    }

    /// Returns the entry of a node in `macula identity list`.
    fn listed(&self, through: &str, name: &str) -> Value {
        self.ask(through, &["identity", "list", name])["nodes"][0].clone()
    }

    /// Returns true if the node `name` refuses a call with the identity in the folder `from`, because that is revoked.
    pub(crate) fn is_refused_as_revoked(&self, name: &str, node: &Running, from: &str) -> bool {
        let is_refused = !self.folders.ping(from, node, "1").status.success();
        let audit = self.ask(name, &["audit"]);
        let mut refusals = audit["refused"].as_array().unwrap().iter();
        let caller = self.id(from);
        is_refused
            && refusals.any(|entry| {
                entry["name"] == caller && entry["why"].to_string().contains("revoked")
            })
    }

    /// Waits until the status of a node has a kind of finding, and returns that status.
    #[track_caller]
    fn until_finding(&self, name: &str, kind: &str) -> String {
        Polling::SLOW.until(kind, || {
            let status = self.ask(name, &["status"]).to_string();
            if status.contains(kind) { Ok(status) } else { Err(status) }
        })
    }
}

#[track_caller]
fn assert_fails(output: &Output, expected: &str) {
    let error = text(&output.stderr);
    assert!(!output.status.success() && error.contains(expected), "{:?}: {error}", output.status);
}
