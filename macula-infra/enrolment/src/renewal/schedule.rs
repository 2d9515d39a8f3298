//! Times at which a node renews its certificate. Pure: the caller passes the time.

use std::time::Duration;

use macula_core::backoff::exponential_delay;
use macula_core::identity::Validity;
use macula_core::settings::{DAY, HOUR, MINUTE, secs};

/// Time before the end of a certificate of the realm's key at which an issuer takes over. The node warns only from 30 days on.
const TAKEOVER_LEAD: Duration = DAY.saturating_mul(45);

/// Lead of the takeover while some members run an earlier release, which may refuse the certificates of issuers.
const TAKEOVER_LEAD_BESIDE_OUTDATED: Duration = DAY;

/// Delays after failed attempts.
const RETRY_DELAY_MIN: Duration = secs(1);
const RETRY_DELAY_MAX: Duration = MINUTE.saturating_mul(2);

/// Delay after a refusal that only an operator can end.
const REFUSED_DELAY: Duration = HOUR;

/// Minimum number of attempts that fit into the rest of a certificate's validity.
const ATTEMPTS_LEFT_MIN: u32 = 8;

/// Returns the time at which to replace a certificate that no issuer has issued, since the Unix epoch.
pub(super) fn takeover_time(valid: Validity, has_outdated_members: bool) -> Duration {
    let lead = if has_outdated_members { TAKEOVER_LEAD_BESIDE_OUTDATED } else { TAKEOVER_LEAD };
    let half = valid.not_after.saturating_sub(valid.not_before) / 2;
    valid.not_after.saturating_sub(lead.min(half))
}

/// Returns the delay after a number of failures in a row. `left` is the rest of the validity, or `None` after its end.
pub(super) fn retry_delay(failures: u32, is_final: bool, left: Option<Duration>) -> Duration {
    let delay = if is_final {
        REFUSED_DELAY
    } else {
        exponential_delay(RETRY_DELAY_MIN, RETRY_DELAY_MAX, failures)
    };
    let limit = left.map_or(Duration::MAX, |left| (left / ATTEMPTS_LEFT_MIN).max(RETRY_DELAY_MIN));
    delay.min(limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn valid_for(days: u32) -> Validity {
        Validity { not_before: DAY * 100, not_after: DAY * (100 + days) }
    }

    #[test]
    fn takeover_comes_before_the_warning_and_waits_for_outdated_members() {
        assert_eq!(takeover_time(valid_for(365), false), DAY * (465 - 45));
        assert_eq!(takeover_time(valid_for(365), true), DAY * (465 - 1));
        assert_eq!(
            takeover_time(valid_for(20), false),
            DAY * 110,
            "not before half of the validity"
        );
    }

    #[test]
    fn retries_back_off_but_leave_several_attempts_before_the_end() {
        assert_eq!(retry_delay(1, false, Some(DAY)), secs(1));
        assert_eq!(retry_delay(30, false, Some(DAY)), MINUTE * 2);
        assert_eq!(retry_delay(30, false, Some(secs(24))), secs(3));
        assert_eq!(retry_delay(30, false, Some(Duration::ZERO)), secs(1));
        assert_eq!(retry_delay(30, false, None), MINUTE * 2);
        assert_eq!(retry_delay(1, true, None), HOUR);
    }
}
