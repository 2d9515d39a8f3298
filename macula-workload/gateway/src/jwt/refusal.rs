//! Reasons for refused tokens. They go only to the log, because they describe the settings of the gateway.

use std::fmt::Display;
use std::sync::LazyLock;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::escape;
use macula_core::rate_limit::{TokenBucket, TokenRate};
use parking_lot::Mutex;

/// Maximum length of a reason in the log, in bytes. A reason can quote a part of its token.
const REASON_LEN_MAX: usize = 512;

/// Rate of the lines about each group of tokens. Further ones have the level `debug`.
const LINE_RATE: TokenRate = TokenRate { per_s: 1, burst: 10 };

/// Budgets of those lines. Anyone can send unverified tokens, which must not hide the reasons for signed ones.
static SIGNED_LINES: LazyLock<Mutex<TokenBucket>> = LazyLock::new(full_budget);
static OTHER_LINES: LazyLock<Mutex<TokenBucket>> = LazyLock::new(full_budget);

#[derive(Debug)]
pub(super) struct TokenRefusal {
    /// True if the provider has signed the token, so that a setting is probably wrong.
    pub(super) is_signed: bool,
    reason: String,
}

impl TokenRefusal {
    pub(super) fn signed(reason: impl Display) -> Self {
        Self { is_signed: true, reason: reason.to_string() }
    }

    pub(super) fn unverified(reason: impl Display) -> Self {
        Self { is_signed: false, reason: reason.to_string() }
    }

    /// Returns the refusal of an old token, which is no sign of a wrong setting.
    pub(super) fn expired() -> Self {
        Self::unverified("the token has expired")
    }

    pub(super) fn log(self) {
        let reason = escape::truncated(&self.reason, REASON_LEN_MAX);
        let budget = if self.is_signed { &SIGNED_LINES } else { &OTHER_LINES };
        let has_budget = budget.lock().take(TokioClock.now(), LINE_RATE, 1).is_ok();

        if !has_budget {
            tracing::debug!(%reason, "refused a token");
        } else if self.is_signed {
            tracing::warn!(%reason, "refused a token");
        } else {
            tracing::info!(%reason, "refused a token");
        }
    }
}

fn full_budget() -> Mutex<TokenBucket> {
    Mutex::new(TokenBucket::full(TokioClock.now(), LINE_RATE))
}
