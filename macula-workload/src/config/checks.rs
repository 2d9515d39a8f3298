//! Checks that the values of the whole configuration are consistent.

use std::ffi::OsStr;

use macula_core::settings::InvalidValue;
use macula_infra::membership::update::MemberRole;
use macula_platform::consensus::{ClusterRole, InvalidClusterConfig};
use macula_workload_operations::admin::http::PublicUrl;
use macula_workload_operations::admin::{SOCKET_LEN_MAX, SOCKET_PATH_LEN_MAX};

use super::error::{Diagnostic, Error, Problem};
use super::metered::apply_metered;
use super::sections::{AdminEndpointSection, AdminSection, Config, DataPath, Listen};
use super::table::join;

/// Table, result of its check, and kind of the problem.
type TableCheck = (&'static str, Result<(), InvalidValue>, fn(InvalidValue) -> Problem);

impl Config {
    /// Checks that the values are consistent. Each value alone is valid already.
    pub(super) fn checked(mut self) -> Result<Self, Error> {
        apply_metered(&mut self);

        let dht = self.dht.node.check().and_then(|()| self.dht.limits.check());
        let checks: [TableCheck; 11] = [
            ("transport", self.transport.check(), Problem::Transport),
            ("pool", self.pool.check(), Problem::Pool),
            ("mesh", self.mesh.bootstrap.check(), Problem::Mesh),
            ("mesh", self.check_role(), Problem::Mesh),
            ("admin", self.admin.check(&self.endpoint), Problem::Admin),
            ("membership", self.membership.check(), Problem::Membership),
            ("dht", dht, Problem::Dht),
            ("access", self.access.check(), Problem::Access),
            ("relay", self.relay.check(), Problem::Relay),
            ("nat", self.nat.check(), Problem::Mesh),
            ("pubsub", self.pubsub.check(), Problem::Pubsub),
        ];
        let mut problems: Vec<(&str, &str, Problem)> = checks
            .into_iter()
            .filter_map(|(table, result, problem)| {
                let invalid = result.err()?;
                Some((table, invalid.key, problem(invalid)))
            })
            .collect();

        problems.extend(self.socket_problem().map(|problem| ("admin", "socket", problem)));
        let has_folder = matches!(self.consensus.folder, DataPath::At(_));
        let is_client = self.consensus.group.role == ClusterRole::Client;
        let folder = (is_client && has_folder).then_some(InvalidClusterConfig::Folder);
        for invalid in self.consensus.group.check().err().into_iter().chain(folder) {
            problems.push(("consensus", invalid.key(), Problem::Consensus(invalid)));
        }
        if let Err(invalid) = self.crdt().check() {
            problems.push(("crdt", invalid.key(), Problem::Crdt(invalid)));
        }

        let mut faults = Error::none();
        for (table, key, problem) in problems {
            let location = self.sources.innermost(&join(table, key));
            faults.push(Diagnostic { place: location, problem });
        }
        faults.or(self)
    }

    fn check_role(&self) -> Result<(), InvalidValue> {
        if self.mesh.role != MemberRole::Bootstrap || !self.transport.listen.is_empty() {
            return Ok(());
        }
        let legal = "another role if transport.listen is empty: no other node can connect";
        Err(InvalidValue {
            key: "role",
            found: "\"bootstrap\"".to_owned(),
            legal: legal.to_owned(),
        })
    }

    /// Returns the problem of a socket whose path and file name are too long.
    fn socket_problem(&self) -> Option<Problem> {
        let socket = self.admin_socket()?;
        let found = socket.file_name().map_or(0, OsStr::len);
        let is_long = socket.as_os_str().len() > SOCKET_PATH_LEN_MAX && found > SOCKET_LEN_MAX;
        let key = "admin.socket".to_owned();
        is_long.then_some(Problem::LongPath { key, found, max: SOCKET_LEN_MAX })
    }
}

impl AdminSection {
    /// Checks that the keys fit together.
    fn check(&self, endpoint: &AdminEndpointSection) -> Result<(), InvalidValue> {
        if let Some(at) =
            endpoint.public_urls.iter().position(|url| PublicUrl::parse(url).is_none())
        {
            // The URL may have a password.
            let found = format!("invalid in element {}", at + 1);
            return Err(InvalidValue { key: "public_urls", found, legal: PublicUrl::LEGAL.into() });
        }

        if self.certificate.is_some() != self.key.is_some() {
            let (key, missing) = match self.key {
                None => ("certificate", "key"),
                Some(_) => ("key", "certificate"),
            };
            let legal = format!("set together with admin.{missing}");
            return Err(InvalidValue { key, found: "set alone".to_owned(), legal });
        }

        match self.listen {
            Listen::At(address)
                if !address.ip().is_loopback()
                    && self.key.is_none()
                    && !endpoint.public_metrics =>
            {
                let legal = "a loopback address, such as \"127.0.0.1:9464\", unless admin.certificate and admin.key are set, or admin.public_metrics";
                Err(InvalidValue {
                    key: "listen",
                    found: format!("\"{address}\""),
                    legal: legal.to_owned(),
                })
            }
            _ => Ok(()),
        }
    }
}
