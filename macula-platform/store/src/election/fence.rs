//! Fences, which reject deposed leaders where their actions take effect.

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::leadership::{FencingToken, Leadership};
use super::name;
use crate::kv::command::{Revision, Txn, TxnOp};
use crate::kv::{self, Kv, Map, TxnResponse};

pub use super::error::{GuardError, Stale};

/// Protection of a resource against deposed leaders: rejects each token that is lower than one it
/// has seen. Each resource and election needs its own fence.
///
/// A fence stores one number, in memory. A resource that outlives its process stores the fence with
/// its data: see [`Fenced`]. Or it begins with the [highest](Self::since) token that is known.
///
#[cfg_attr(not(doctest), doc = include_str!("../../doc/fence.md"))]
#[derive(Debug, Default)]
pub struct Fence(Mutex<FencingToken>);

impl Fence {
    /// Creates a fence that has seen a token.
    #[must_use]
    pub const fn since(token: FencingToken) -> Self {
        Self(Mutex::new(token))
    }

    /// Returns the highest token that the fence has seen; 0 if none.
    #[must_use]
    pub fn highest(&self) -> FencingToken {
        *self.0.lock()
    }

    /// Accepts a token, and remembers it. Another leader's token may be accepted before the caller
    /// acts; [`run`](Self::run) prevents that.
    ///
    /// # Errors
    ///
    /// [`Stale`] if a higher token has been seen.
    pub fn check(&self, token: FencingToken) -> Result<(), Stale> {
        self.run(token, || ())
    }

    /// Runs an action under a token, and blocks all others meanwhile. The action should be short,
    /// and must not use this fence.
    ///
    /// # Errors
    ///
    /// [`Stale`] if a higher token has been seen. Nothing was done.
    pub fn run<T>(&self, token: FencingToken, action: impl FnOnce() -> T) -> Result<T, Stale> {
        let mut highest = self.0.lock();
        admit(&mut highest, token)?;
        let done = action();
        drop(highest);
        Ok(done)
    }
}

fn admit(highest: &mut FencingToken, token: FencingToken) -> Result<(), Stale> {
    if token < *highest {
        return Err(Stale { token, newest: Some(*highest) });
    }
    *highest = token;
    Ok(())
}

/// A value with its fence. Both are stored together, so that the fence is still effective after
/// loading.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Fenced<T> {
    highest: FencingToken,
    value: T,
}

impl<T> Fenced<T> {
    /// Creates a value that accepts any token.
    pub const fn new(value: T) -> Self {
        Self { highest: FencingToken(0), value }
    }

    /// Returns the value.
    pub const fn get(&self) -> &T {
        &self.value
    }

    /// Returns the highest token that has changed the value; 0 if none.
    pub const fn highest(&self) -> FencingToken {
        self.highest
    }

    /// Returns the value, to be changed under a token. Store the value and the token atomically.
    ///
    /// # Errors
    ///
    /// [`Stale`] if a higher token has changed the value.
    pub fn get_mut(&mut self, token: FencingToken) -> Result<&mut T, Stale> {
        admit(&mut self.highest, token)?;
        Ok(&mut self.value)
    }
}

/// Client of the key-value store for the leader of an election. Each change is made only if the client still leads
/// when the change is committed.
#[derive(Debug, Clone)]
pub struct Guarded {
    kv: Kv,
    key: Bytes,
    token: FencingToken,
}

impl Kv {
    /// Returns a client whose changes are made only while the token's holder leads the election.
    #[must_use]
    pub fn guarded(&self, election: &str, token: FencingToken) -> Guarded {
        Guarded { kv: self.clone(), key: name::key(election), token }
    }
}

impl<T> Map<T> {
    /// Returns the same map for the leader of an election. Each write is made only if the leader still leads when the
    /// write is committed, and is [`Deposed`](crate::kv::Error::Deposed) otherwise. That includes the writes of entries
    /// and live maps that the returned map creates.
    ///
    /// ```no_run
    /// # use macula_platform_store::election::Leadership;
    /// # use macula_platform_store::kv::{Error, Kv};
    /// # async fn example(kv: Kv, leadership: Leadership) -> Result<(), Error> {
    /// let prices = kv.map::<u32>("market/prices/").guarded(&leadership);
    /// prices.insert("apples", &3).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn guarded(&self, leadership: &Leadership) -> Self {
        self.guarded_by(name::key(leadership.name()), leadership.token().0)
    }
}

impl Guarded {
    /// Sets the value of a key.
    ///
    /// # Errors
    ///
    /// [`GuardError`].
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<Revision, GuardError> {
        let put = TxnOp::Put { key: key.into(), value: value.into(), lease: None };
        Ok(self.txn(Txn { then: vec![put], ..Txn::default() }).await?.revision)
    }

    /// Deletes a key. Returns whether it existed.
    ///
    /// # Errors
    ///
    /// [`GuardError`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<bool, GuardError> {
        let delete = TxnOp::Delete(key.into());
        let done = self.txn(Txn { then: vec![delete], ..Txn::default() }).await?;
        Ok(done.found.first().is_some_and(Option::is_some))
    }

    /// Runs a transaction. Its `then` branch runs only if the writer still leads, and its
    /// `otherwise` branch only reads.
    ///
    /// # Errors
    ///
    /// [`GuardError`].
    pub async fn txn(&self, txn: Txn) -> Result<TxnResponse, GuardError> {
        if !txn.otherwise.iter().all(|op| matches!(op, TxnOp::Get(_))) {
            return Err(GuardError::Otherwise);
        }
        match self.kv.guarded_txn(txn, &self.key, self.token.0).await {
            Err(kv::Error::Deposed { newest, .. }) => {
                Err(Stale { token: self.token, newest: newest.map(FencingToken) }.into())
            }
            done => Ok(done?),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Fence, Fenced, FencingToken};

    #[test]
    fn fence_rejects_tokens_older_than_highest_seen() {
        let fence = Fence::since(FencingToken(5));
        assert_eq!(fence.check(FencingToken(4)).unwrap_err().newest, Some(FencingToken(5)));
        assert_eq!(fence.run(FencingToken(5), || 1), Ok(1));
        assert_eq!(fence.check(FencingToken(8)), Ok(()));
        let mut is_done = false;
        assert!(fence.run(FencingToken(7), || is_done = true).is_err() && !is_done);
        assert_eq!(fence.highest(), FencingToken(8));
    }

    #[test]
    fn fenced_value_keeps_highest_token_when_stored() {
        let mut value = Fenced::new(1);
        *value.get_mut(FencingToken(3)).unwrap() = 2;
        let stored = serde_json::to_string(&value).unwrap();
        let mut loaded: Fenced<i32> = serde_json::from_str(&stored).unwrap();
        assert_eq!((*loaded.get(), loaded.highest()), (2, FencingToken(3)));
        let told = loaded.get_mut(FencingToken(2)).unwrap_err().to_string();
        assert_eq!(told, "token 2 is stale: 3 has been seen");
    }
}
