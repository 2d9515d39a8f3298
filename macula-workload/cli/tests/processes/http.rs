//! A small HTTP client, for the servers that tests talk to.

use std::io::{BufRead as _, BufReader, Read, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::Value;
use tungstenite::WebSocket;
use tungstenite::protocol::Role;

/// Time for which a read of a WebSocket waits.
const FRAME_TIMEOUT: Duration = Duration::from_secs(10);

/// Response to a request, with status 0 if there was none.
pub(super) struct Response {
    pub(super) status: u16,
    pub(super) body: String,
}

impl Response {
    pub(super) fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {}", self.body))
    }
}

/// Sends a request, and reads the answer.
pub(super) fn ask(
    address: &str,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> Response {
    let host = ("host", address);
    let has_host = headers.iter().any(|(name, _)| *name == "host");
    let headers = headers.iter().copied().chain((!has_host).then_some(host));
    let headers: String = headers.map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    let len = body.len();
    let head = format!(
        "{method} {path} HTTP/1.1\r\n{headers}content-length: {len}\r\nconnection: close\r\n\r\n"
    );
    answer(address, &format!("{head}{body}")).unwrap_or(Response { status: 0, body: String::new() })
}

/// Opens the socket of a gateway.
pub(super) fn websocket(address: &str) -> anyhow::Result<WebSocket<TcpStream>> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(FRAME_TIMEOUT))?;
    stream.set_nodelay(true)?;
    let request = format!(
        "GET /socket HTTP/1.1\r\nhost: {address}\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
         sec-websocket-version: 13\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\
         sec-websocket-protocol: macula.v1\r\n\r\n"
    );
    stream.write_all(request.as_bytes())?;

    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        let mut byte = [0_u8];
        stream.read_exact(&mut byte)?;
        head.push(char::from(byte[0]));
    }
    anyhow::ensure!(head.starts_with("HTTP/1.1 101"), "the gateway has refused a socket: {head:?}");
    Ok(WebSocket::from_raw_socket(stream, Role::Client, None))
}

fn answer(address: &str, request: &str) -> Option<Response> {
    let mut client = TcpStream::connect(address).ok()?;
    client.set_read_timeout(Some(Duration::from_mins(2))).ok()?;
    // A server that refuses a request may close before it has all of it.
    drop(client.write_all(request.as_bytes()));
    let mut answer = BufReader::new(client);
    let mut line = || {
        let mut line = String::new();
        answer.read_line(&mut line).ok().filter(|len| *len > 0)?;
        Some(line.trim_end().to_lowercase())
    };
    let status = line()?.split(' ').nth(1)?.parse().ok()?;
    let headers: Vec<String> =
        std::iter::from_fn(|| line().filter(|line| !line.is_empty())).collect();
    let len =
        headers.iter().find_map(|line| line.strip_prefix("content-length:")?.trim().parse().ok());
    let is_chunked = headers.iter().any(|line| line == "transfer-encoding: chunked");
    let mut body = Vec::new();
    if is_chunked {
        loop {
            let mut size = String::new();
            answer.read_line(&mut size).ok()?;
            let size = u64::from_str_radix(size.trim(), 16).ok()?;
            answer.by_ref().take(size + 2).read_to_end(&mut body).ok()?;
            body.truncate(body.len() - 2);
            if size == 0 {
                break;
            }
        }
    } else {
        answer.take(len.unwrap_or(u64::MAX)).read_to_end(&mut body).ok()?;
    }
    Some(Response { status, body: String::from_utf8_lossy(&body).into_owned() })
}
