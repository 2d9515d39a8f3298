//! Meaning of the options in the URL.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use tokio_postgres::Config;
use tokio_postgres::config::SslNegotiation;

use crate::error::{InvalidDatabaseUrl, with_advice};
use crate::tls::{PostgresConnector, PostgresTrust};
use crate::url::{self, UrlOptions, invalid, malformed, wrong_syntax};

const DEFAULT_PORT: u16 = 5432;

/// Files that the configuration of a node names.
#[derive(Debug, Clone)]
pub(crate) struct DatabaseFiles {
    pub(crate) url: PathBuf,
    pub(crate) authorities: Option<PathBuf>,
}

/// Host of the URL.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
#[display("{name} port {port}")]
pub(crate) struct DatabaseHost {
    /// Name in the certificate, or the folder of a Unix socket.
    pub(crate) name: String,
    pub(crate) address: Option<IpAddr>,
    pub(crate) port: u16,
}

impl DatabaseHost {
    pub(crate) fn is_socket(&self) -> bool {
        self.address.is_none() && self.name.starts_with('/')
    }
}

/// Content of the files.
#[derive(Clone)]
pub(crate) struct DatabaseSettings {
    pub(crate) hosts: Vec<DatabaseHost>,
    /// All options but the hosts and those of TLS.
    pub(crate) driver: Config,
    pub(crate) tls: Option<PostgresConnector>,
    pub(crate) accepts_any_name: bool,
}

impl DatabaseSettings {
    pub(crate) fn read(files: &DatabaseFiles) -> Result<Self, InvalidDatabaseUrl> {
        // A program may have set the URL itself as the path.
        let text = macula_core::text::read(&files.url)
            .map_err(|error| InvalidDatabaseUrl(format!("cannot read the file: {error}")))?;
        let file = files.url.display();
        let settings = Self::parse(&text, files)
            .map_err(|error| InvalidDatabaseUrl(format!("{file}: {error}")))?;
        if settings.hosts.iter().any(|host| host.name.is_empty()) {
            return Err(InvalidDatabaseUrl(format!(
                "{file} names no host: write postgresql://USER:PASSWORD@HOST/DATABASE, or `host=FOLDER` for a Unix socket"
            )));
        }
        Ok(settings)
    }

    pub(crate) fn parse(text: &str, files: &DatabaseFiles) -> Result<Self, InvalidDatabaseUrl> {
        let mut options = url::parse(text)?;
        let hosts = take_hosts(&mut options)?;
        let tls = take_tls(&mut options, files)?;
        let driver = driver_config(options)?;

        let is_direct = driver.get_ssl_negotiation() == SslNegotiation::Direct;
        let accepts_any_name = tls.as_ref().is_some_and(|tls| tls.accepts_any_name);
        let tls = tls.map(|tls| PostgresTrust { is_direct, ..tls }.connector()).transpose();
        let tls = tls.map_err(|error| InvalidDatabaseUrl(with_advice(error.to_string())))?;
        Ok(Self { hosts, driver, tls, accepts_any_name })
    }

    pub(crate) fn has_same_database(&self, other: &Self) -> bool {
        self.hosts == other.hosts
            && self.driver.get_dbname() == other.driver.get_dbname()
            && self.driver.get_options() == other.driver.get_options()
    }
}

fn take(options: &mut UrlOptions, key: &str) -> Option<String> {
    options.remove(key).map(|value| String::from_utf8_lossy(&value).into_owned())
}

fn invalid_value(key: &str) -> InvalidDatabaseUrl {
    malformed(&format!("invalid value for option `{key}`"))
}

fn take_hosts(options: &mut UrlOptions) -> Result<Vec<DatabaseHost>, InvalidDatabaseUrl> {
    let [names, addresses, ports] = ["host", "hostaddr", "port"].map(|key| {
        let list = take(options, key);
        list.iter().flat_map(|list| list.split(',')).map(str::to_owned).collect::<Vec<_>>()
    });

    let count = names.len().max(addresses.len()).max(1);
    let fits = |list: &[String]| list.is_empty() || list.len() == count;
    // A single port applies to all hosts.
    let ports_fit = fits(&ports) || ports.len() == 1;
    if !(fits(&names) && fits(&addresses) && ports_fit) {
        return Err(invalid("write as many values for `hostaddr` and `port` as for `host`"));
    }
    if names.iter().any(|name| name.contains('@') && !name.starts_with('/')) {
        return Err(invalid_value("host"));
    }

    let host = |index: usize| {
        let is_set = |value: &&String| !value.is_empty();
        let name = names.get(index).filter(is_set);
        let address = addresses.get(index).filter(is_set);
        let port = ports.get(index).or_else(|| ports.first()).filter(is_set);

        let port = port.map_or(Ok(DEFAULT_PORT), |port| port.parse());
        let parsed = address.map(|address| address.parse()).transpose();
        Ok(DatabaseHost {
            name: name.or(address).cloned().unwrap_or_default(),
            address: parsed.map_err(|_syntax| invalid_value("hostaddr"))?,
            port: port.map_err(|_syntax| invalid_value("port"))?,
        })
    };
    (0..count).map(host).collect()
}

fn take_tls(
    options: &mut UrlOptions,
    files: &DatabaseFiles,
) -> Result<Option<PostgresTrust>, InvalidDatabaseUrl> {
    let mode = take(options, "sslmode");
    let root = take(options, "sslrootcert");
    let certificate = take(options, "sslcert");
    let key = take(options, "sslkey");

    let path = |name: &str| files.url.parent().unwrap_or_else(|| Path::new("")).join(name);
    let authorities = match root.as_deref() {
        Some("system") => None,
        Some(name) => Some(path(name)),
        None => files.authorities.clone(),
    };

    let accepts_any_name = match mode.as_deref() {
        Some("disable") => return Ok(None),
        // The authorities of the system give anyone a certificate for some name.
        Some("verify-ca") => authorities.is_some(),
        // A fallback to plain text would accept anyone who says that the server has no TLS.
        None | Some("allow" | "prefer" | "require" | "verify-full") => false,
        Some(_) => {
            return Err(invalid(
                "invalid value for option `sslmode`: write `verify-full`, `verify-ca` or `disable`",
            ));
        }
    };

    if certificate.is_some() != key.is_some() {
        return Err(invalid("write both `sslcert` and `sslkey`"));
    }
    let identity = certificate.zip(key).map(|(certificate, key)| (path(&certificate), path(&key)));
    Ok(Some(PostgresTrust { authorities, accepts_any_name, identity, is_direct: false }))
}

fn driver_config(mut options: UrlOptions) -> Result<Config, InvalidDatabaseUrl> {
    let password = options.remove("password");
    let name = options.remove("fallback_application_name").unwrap_or_else(|| b"macula".to_vec());
    options.entry("application_name".to_owned()).or_insert(name);

    let mut pairs = String::new();
    for (key, value) in &options {
        let value = String::from_utf8_lossy(value);
        let Some(name) = driver_option(key, &value)? else { continue };
        let pair = format!("{name}='{}' ", value.replace('\\', r"\\").replace('\'', r"\'"));
        // Each pair is also parsed alone, so that the error can name its option.
        pair.parse::<Config>().map_err(|_quoting| invalid_value(key))?;
        pairs.push_str(&pair);
    }

    let mut config: Config = pairs.parse().map_err(|_quoting| wrong_syntax())?;
    if let Some(password) = password {
        config.password(password);
    }
    Ok(config)
}

/// Returns the driver's name of an option, or `None` if the option changes nothing here.
fn driver_option<'a>(key: &'a str, value: &str) -> Result<Option<&'a str>, InvalidDatabaseUrl> {
    let advice = match (key, value) {
        ("user" | "dbname" | "options" | "application_name" | "connect_timeout", _)
        | ("keepalives" | "keepalives_idle" | "keepalives_interval" | "keepalives_retries", _)
        | ("tcp_user_timeout" | "channel_binding" | "sslnegotiation" | "load_balance_hosts", _) => {
            return Ok(Some(key));
        }
        ("keepalives_count", _) => return Ok(Some("keepalives_retries")),
        ("client_encoding" | "sslcompression" | "sslsni" | "pgbouncer", _)
        | ("krbsrvname" | "gsslib" | "gssdelegation" | "max_protocol_version", _)
        | ("target_session_attrs", "any" | "read-write" | "primary" | "prefer-standby")
        | ("gssencmode", "disable" | "prefer")
        | ("sslcertmode", "allow")
        | ("ssl_min_protocol_version", "TLSv1" | "TLSv1.1" | "TLSv1.2")
        | ("ssl_max_protocol_version", "TLSv1.3") => return Ok(None),
        ("target_session_attrs", _) => "entities need the primary, so write `read-write`",
        ("passfile" | "service", _) => "write the host, the user and the password into this file",
        ("sslpassword", _) => "decrypt the key with `openssl pkey`, and remove the option",
        ("schema" | "currentSchema" | "search_path", _) => "write `options=-csearch_path%3DSCHEMA`",
        ("ssl" | "requiressl", _) => "write `sslmode=verify-full` or `sslmode=disable`",
        ("require_auth", _) => "write `channel_binding=require`, which requires SCRAM",
        ("sslcrl" | "sslcrldir" | "sslcertmode" | "sslkeylogfile" | "gssencmode", _)
        | ("ssl_min_protocol_version" | "ssl_max_protocol_version" | "min_protocol_version", _)
        | ("requirepeer" | "replication", _) => "remove it",
        // An unknown name may be a part of the password.
        _ => return Err(wrong_syntax()),
    };
    Err(invalid(&format!("cannot follow the option `{key}`: {advice}")))
}
