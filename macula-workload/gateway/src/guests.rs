//! Visitors without a login.

use futures_util::future::BoxFuture;
use macula_workload::{Result, User};

use crate::auth::Authenticator;

/// Beginning of the token of a guest. The rest is a secret that the client has chosen.
const TOKEN_PREFIX: &str = "guest.";

/// Minimum length of that secret. The clients take 32 hexadecimal digits.
const SECRET_LEN_MIN: usize = 32;

/// [`Authenticator`] that admits anyone as a guest, by a token that the client makes with `guestToken`.
///
/// The id of a guest is `guest-` and a hash of the token, so nobody else can act as that guest. A guest has the claim `guest`.
/// Anyone can make new guests, and each rule that ignores the user admits them all. So check the claim where that matters:
///
/// ```
/// # use macula_gateway::{Authenticator, Gateway, Guests};
/// # use macula_workload::{Node, Result};
/// async fn routes(node: &Node, members: impl Authenticator) -> Result<axum::Router> {
///     Gateway::new()
///         .idempotent_procedure::<String, Vec<String>>("search", |_anyone| true)
///         .procedure::<String, ()>("order", |user| !user.has("guest", "true"))
///         .router(node, Guests::new().or(members))
///         .await
/// }
/// ```
#[derive(derive_more::Debug, Default)]
#[debug("Guests")]
#[must_use]
#[doc(alias = "anonymous")]
pub struct Guests {
    others: Option<Box<dyn Authenticator>>,
}

impl Guests {
    /// Returns an authenticator that refuses all other tokens.
    pub fn new() -> Self {
        Self::default()
    }

    /// Passes all other tokens to an authenticator.
    pub fn or(self, others: impl Authenticator) -> Self {
        Self { others: Some(Box::new(others)) }
    }
}

impl Authenticator for Guests {
    fn authenticate(&self, token: String) -> BoxFuture<'_, Result<Option<User>>> {
        let user = match (token.strip_prefix(TOKEN_PREFIX), &self.others) {
            (Some(secret), _) if secret.len() >= SECRET_LEN_MIN => guest_of(secret).map(Some),
            (None, Some(others)) => return others.authenticate(token),
            _ => Ok(None),
        };
        Box::pin(std::future::ready(user))
    }
}

fn guest_of(secret: &str) -> Result<User> {
    let hash = blake3::hash(secret.as_bytes()).to_hex();
    User::new(format!("guest-{:.32}", hash.as_str()))?.with_claim("guest", true)
}
