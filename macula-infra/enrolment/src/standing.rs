//! A node that members refuse asks them whether it is revoked.
//!
//! Members pass no list on to a revoked node. So the nodes of a stolen issuer would go on trusting that issuer, and no revoked
//! node could tell its operator the reason.

use std::time::Duration;

use macula_core::backoff::exponential_delay;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::conditions::ConditionKind;
use macula_core::identity::certificate_request;
use macula_core::settings::{MINUTE, secs};

use crate::applicant::ask_members;
use crate::client::Shared;
use crate::error::Error;
use crate::renewal::{member_addresses, realm_keys};
use crate::wire::{IssuerRequest, IssuerResponse, not_understood, to_wire};

/// Interval at which the node looks for refusals.
const CHECK_INTERVAL: Duration = secs(5);

/// Maximum delay between two questions while the refusals last.
const QUESTION_DELAY_MAX: Duration = MINUTE.saturating_mul(10);

/// Asks whenever the node is refused, until the future is dropped.
pub(crate) async fn run(shared: &Shared) {
    let mut questions = 0_u32;
    loop {
        tokio::time::sleep(exponential_delay(CHECK_INTERVAL, QUESTION_DELAY_MAX, questions.max(1)))
            .await;
        if !is_refused(shared) {
            questions = 0;
            continue;
        }

        questions = questions.saturating_add(1);
        if let Err(error) = ask(shared).await {
            tracing::debug!(%error, "no member has a list that revokes this node");
        }
    }
}

/// Returns true if a handshake has failed lately, in a realm whose members answer applicants.
fn is_refused(shared: &Shared) -> bool {
    let credentials = shared.credentials();
    let conditions = credentials.conditions().current(TokioClock.now());
    conditions.iter().any(|condition| condition.kind == ConditionKind::Refused)
        && credentials.revocations().issuers().next().is_some()
}

async fn ask(shared: &Shared) -> Result<(), Error> {
    let credentials = shared.credentials();
    let Some(chain) = credentials.own_chain().filter(|chain| !credentials.is_revoked(chain)) else {
        return Ok(());
    };
    let key = credentials.keypair();
    let request = certificate_request(key, None, &[]).map_err(Error::invalid)?.into();
    let request = IssuerRequest::Standing { request, chain: to_wire(&chain) };

    let accept = |response| {
        if let Ok(IssuerResponse::Lists(lists)) = response {
            // Each list has to be signed, so the member needs no trust.
            lists.into_iter().for_each(|list| drop(credentials.add_list(list)));
        }
        // A stolen issuer may answer too, so no other response ends the round.
        if credentials.is_revoked(&chain) { Ok(()) } else { Err(not_understood()) }
    };
    ask_members(key, &realm_keys(shared), &member_addresses(shared).await, &request, accept).await
}
