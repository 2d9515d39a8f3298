//! Sockets of each user, so that a newer socket or the program can end them.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;

use macula_workload::{ErrorCode, Node, Result, User};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::calls::session_number;
use crate::error::ClientFailure;
use crate::wire::ClientGreeting;

#[derive(Debug, Default)]
pub(crate) struct UserSockets(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    last_number: u64,
    /// No list is empty.
    users: HashMap<String, Vec<ListedSocket>>,
}

#[derive(Debug)]
struct ListedSocket {
    number: u64,
    session: u64,
    /// Number of the socket in its session; `None` if no later socket replaces it.
    serial: Option<u64>,
    eviction: oneshot::Sender<ClientFailure>,
}

/// Entry of a socket, until this is dropped.
#[derive(Debug)]
pub(crate) struct SocketEntry {
    sockets: Arc<UserSockets>,
    user: User,
    number: u64,
}

impl UserSockets {
    /// Adds a socket, and ends the earlier ones of its session. Their client has given them up, and they may be dead.
    pub(crate) fn insert(
        self: &Arc<Self>,
        user: &User,
        greeting: &ClientGreeting,
    ) -> (SocketEntry, oneshot::Receiver<ClientFailure>) {
        let session = session_number(user, &greeting.session);
        let State { last_number, users } = &mut *self.0.lock();
        let own = users.entry(user.id().to_owned()).or_default();

        let is_replaced = |other: &mut ListedSocket| {
            other.session == session && other.serial.is_some() && other.serial < greeting.socket
        };
        for earlier in own.extract_if(.., is_replaced) {
            let reason = "a newer socket of this session has replaced this one";
            drop(earlier.eviction.send(ClientFailure::new(ErrorCode::Unavailable, reason)));
        }

        *last_number += 1;
        let number = *last_number;
        let (eviction, evicted) = oneshot::channel();
        // A push alone would reserve space for four sockets of each user.
        own.reserve_exact(1);
        own.push(ListedSocket { number, session, serial: greeting.socket, eviction });
        (SocketEntry { sockets: Arc::clone(self), user: user.clone(), number }, evicted)
    }

    /// Ends the sockets of each user whose id is published to a topic, for as long as the node runs.
    pub(crate) async fn disconnect_on(self: &Arc<Self>, node: &Node, topic: &str) -> Result<()> {
        let sockets = Arc::clone(self);
        let handler = move |user: String| {
            sockets.disconnect(&user);
            std::future::ready(Ok::<(), Infallible>(()))
        };
        node.pubsub().receive(topic).handle(handler).await?;
        Ok(())
    }

    fn disconnect(&self, user: &str) {
        let ended = self.0.lock().users.remove(user).unwrap_or_default();
        for socket in ended {
            let reason = "the server has ended the sockets of this user";
            drop(socket.eviction.send(ClientFailure::new(ErrorCode::Unauthenticated, reason)));
        }
    }
}

impl SocketEntry {
    /// Keeps the socket beside its successor. A client that moves finishes its procedures there, and a worker its jobs.
    pub(crate) fn keep_beside_successor(&self) {
        let users = &mut self.sockets.0.lock().users;
        let mut own = users.get_mut(self.user.id()).into_iter().flatten();
        if let Some(socket) = own.find(|socket| socket.number == self.number) {
            socket.serial = None;
        }
    }
}

impl Drop for SocketEntry {
    fn drop(&mut self) {
        let users = &mut self.sockets.0.lock().users;
        let Some(own) = users.get_mut(self.user.id()) else { return };
        own.retain(|socket| socket.number != self.number);
        if own.is_empty() {
            users.remove(self.user.id());
        }
    }
}
