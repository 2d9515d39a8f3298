//! Valid actors, under strict lints.

#![forbid(missing_docs, missing_debug_implementations, unreachable_pub, unnameable_types)]
#![forbid(unsafe_code, dead_code, private_interfaces, private_bounds, elided_lifetimes_in_paths)]
#![warn(unused_qualifications, clippy::pedantic, clippy::nursery)]
#![warn(clippy::allow_attributes, clippy::allow_attributes_without_reason)]

use std::net::TcpStream;

use macula_workload::actor::Responder;
use macula_workload::prelude::*;
use macula_workload::{Result, actor};

/// Public actor that can be served.
#[derive(Debug, Default)]
pub struct Cart {
    items: Vec<u8>,
    successor: Option<ActorHandle<Self>>,
}

#[actor]
impl Cart {
    /// Adds an item.
    #[derive(Debug, Clone)]
    #[request(when = self.items.len() < usize::from(*r#type))]
    pub async fn add(&mut self, r#type: u8, #[serde(default)] _gift: bool) -> usize {
        self.items.push(r#type);
        self.items.len()
    }

    /// Removes all items.
    #[deprecated = "use `add`"]
    #[derive(Debug)]
    pub async fn clear(&mut self, caller: Responder<bool>, cx: &ActorContext<Self>) {
        self.items.clear();
        cx.tell(CartFollow { successor: cx.handle() });
        caller.send(self.successor.is_some());
    }

    #[request(private)]
    async fn follow(&mut self, successor: ActorHandle<Self>) {
        self.successor = Some(successor);
    }

    #[cfg(unix)]
    async fn count(&self) -> usize {
        self.items.len()
    }

    #[cfg(not(unix))]
    async fn count(&self, socket: TcpStream) -> bool {
        socket.nodelay().is_ok()
    }
}

/// Private actor whose requests cannot be encoded.
struct Link(Option<TcpStream>, &'static str);

#[actor]
impl Link {
    #[start]
    const fn new(name: &'static str) -> Self {
        Self(None, name)
    }

    #[request(tuple)]
    async fn attach(&mut self, socket: TcpStream, check: Box<dyn Fn(&str) -> bool + Send>) -> std::io::Result<&'static str> {
        socket.set_nodelay(check(self.1))?;
        self.0 = Some(socket);
        Ok(self.1)
    }

    #[stop]
    fn close(&mut self) {
        self.0.take();
    }
}

/// Calls the actors.
///
/// # Errors
///
/// If a call fails.
pub async fn call(node: Node, socket: TcpStream) -> Result<usize> {
    node.spawn(Link::worker("link", "feed")?).await?.attach(socket, Box::new(str::is_empty)).await?;
    node.spawn(Cart::worker("cart")?.serve()).await?;
    Ok(node.actor::<Cart>("cart").add(1, false).await?)
}
