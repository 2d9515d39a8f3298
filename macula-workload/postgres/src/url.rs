//! Syntax of libpq's connection strings: a URL, or pairs of `key=value`.
//!
//! The parser of the driver refuses options such as `sslrootcert`, and its errors quote the text.

use std::collections::BTreeMap;

use percent_encoding::percent_decode_str;

use crate::error::InvalidDatabaseUrl;

/// Options by name. A password need not be UTF-8.
pub(crate) type UrlOptions = BTreeMap<String, Vec<u8>>;

pub(crate) fn invalid(reason: &str) -> InvalidDatabaseUrl {
    InvalidDatabaseUrl(format!("invalid connection string: {reason}"))
}

pub(crate) fn malformed(reason: &str) -> InvalidDatabaseUrl {
    invalid(&format!(
        "{reason}: write postgresql://USER:PASSWORD@HOST/DATABASE, and percent-encode the password"
    ))
}

pub(crate) fn wrong_syntax() -> InvalidDatabaseUrl {
    malformed("unknown option or wrong syntax")
}

/// Returns the options that have a value.
pub(crate) fn parse(text: &str) -> Result<UrlOptions, InvalidDatabaseUrl> {
    let text = text.trim();
    let url = text.strip_prefix("postgresql://").or_else(|| text.strip_prefix("postgres://"));
    let mut options = match url {
        Some(url) => parse_url(url)?,
        None => parse_pairs(text).ok_or_else(wrong_syntax)?,
    };
    options.retain(|_, value| !value.is_empty());
    Ok(options)
}

/// Sets an option. Hosts and ports that are repeated form a list.
fn add(options: &mut UrlOptions, key: &str, value: Vec<u8>) {
    let is_list = ["host", "hostaddr", "port"].contains(&key);
    if is_list && let Some(list) = options.get_mut(key) {
        list.push(b',');
        list.extend(value);
    } else {
        options.insert(key.to_owned(), value);
    }
}

fn split(text: &str, at: char) -> (&str, &str) {
    text.split_once(at).unwrap_or((text, ""))
}

fn parse_url(url: &str) -> Result<UrlOptions, InvalidDatabaseUrl> {
    let decode = |text| percent_decode_str(text).collect();

    // An `@` in a value of the query, as in `host/db?user=a@b`, does not end a login.
    let reaches_query = |text| split(split(text, '/').1, '?').1.contains('=');
    let (login, rest) =
        url.split_once('@').filter(|(login, _)| !reaches_query(*login)).unwrap_or(("", url));
    let (user, password) = split(login, ':');
    let (rest, query) = split(rest, '?');
    let (hosts, database) = split(rest, '/');

    // A part of the password would go to a name server.
    if hosts.contains('@') || split(database, '@').1.contains(['/', ':', '.']) {
        return Err(malformed("more than one `@`"));
    }

    let mut options = UrlOptions::new();
    for (key, value) in [("user", user), ("password", password), ("dbname", database)] {
        add(&mut options, key, decode(value));
    }

    for host in hosts.split(',') {
        let (host, port) = match host.strip_prefix('[') {
            Some(rest) => {
                let without_port = rest.strip_suffix(']').map(|address| (address, ""));
                rest.split_once("]:").or(without_port).ok_or_else(wrong_syntax)?
            }
            None => split(host, ':'),
        };
        add(&mut options, "host", decode(host));
        add(&mut options, "port", decode(port));
    }

    // An option of the query replaces the host or port from above, and does not extend its list.
    let mut overrides = UrlOptions::new();
    for pair in query.split_terminator('&') {
        let (key, value) = pair.split_once('=').ok_or_else(wrong_syntax)?;
        let (key, value) = if pair == "ssl=true" { ("sslmode", "require") } else { (key, value) };
        add(&mut overrides, &percent_decode_str(key).decode_utf8_lossy(), decode(value));
    }
    options.extend(overrides);
    Ok(options)
}

fn parse_pairs(mut text: &str) -> Option<UrlOptions> {
    let mut options = UrlOptions::new();
    while !text.is_empty() {
        let (key, rest) = text.split_once('=')?;
        let rest = rest.trim_start();
        let quoted = rest.strip_prefix('\'');
        let mut characters = quoted.unwrap_or(rest).chars();
        let mut value = String::new();
        loop {
            match characters.next() {
                Some('\\') => value.extend(characters.next()),
                Some('\'') if quoted.is_some() => break,
                next if quoted.is_none() && next.is_none_or(char::is_whitespace) => break,
                next => value.push(next?),
            }
        }

        add(&mut options, key.trim_end(), value.into_bytes());
        text = characters.as_str().trim_start();
    }
    Some(options)
}
