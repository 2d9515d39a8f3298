//! The client of the gateway in the soak test.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Result, ensure};
use macula_gateway::Jwt;
use macula_workload::User;
use serde_json::{Value, json};
use tungstenite::{Message, WebSocket};

use crate::http::websocket;

const TOKEN_LIFETIME: Duration = Duration::from_mins(10);

#[derive(Clone)]
pub(super) struct SoakClient {
    pub(super) address: SocketAddr,
    pub(super) jwt: Jwt,
}

impl SoakClient {
    /// Connects as a new user, changes an entity, and sees the change in a view. Leaves without closing the view.
    pub(super) fn wave(&self, name: &str) -> Result<()> {
        let token = self.jwt.sign(&User::new(name)?, TOKEN_LIFETIME)?;
        let mut socket = websocket(&self.address.to_string())?;
        send(
            &mut socket,
            &json!({ "type": "hello", "token": token, "session": format!("{name:0>32}") }),
        )?;
        ensure!(receive(&mut socket)?["type"] == "ready", "the gateway is not ready");

        send(
            &mut socket,
            &json!({ "type": "open", "id": 1, "route": "views/session/Waves", "to": name }),
        )?;
        ensure!(receive(&mut socket)?["value"] == 0, "a view shows another entity");

        let route = "entities/session/Wave";
        send(
            &mut socket,
            &json!({ "type": "call", "id": 2, "route": route, "to": name, "body": { "times": 1 } }),
        )?;
        let frames = [receive(&mut socket)?, receive(&mut socket)?];
        let has_reply = frames.iter().any(|frame| frame["id"] == 2 && frame["value"] == 1);
        let has_change = frames.iter().any(|frame| frame["id"] == 1);
        ensure!(has_reply && has_change, "expected a reply and a change of the view: {frames:?}");
        Ok(())
    }
}

fn send(socket: &mut WebSocket<TcpStream>, frame: &Value) -> Result<()> {
    Ok(socket.send(Message::text(frame.to_string()))?)
}

/// Returns the next frame that is no ping.
fn receive(socket: &mut WebSocket<TcpStream>) -> Result<Value> {
    loop {
        let frame: Value = serde_json::from_str(socket.read()?.to_text()?)?;
        ensure!(frame["type"] != "error", "the gateway has sent {frame}");
        if frame["type"] != "ping" {
            return Ok(frame);
        }
    }
}
