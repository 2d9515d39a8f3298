//! Bad certificates and wrong peers against real endpoints, in both directions.

mod admission;
mod cases;
mod distrust;
mod lists;
mod matrix;
mod nodes;
mod pairs;
mod peer;
mod pki;
mod rotation;
mod slow_peer;
mod tls12_peer;
mod verify;

use macula_infra::transport::tls::Enforcement;
use test_needs::needs;

#[needs(slow_tier)]
#[tokio::test(flavor = "multi_thread")]
async fn invalid_peers_are_refused_before_any_message() {
    let wrong = matrix::run(&cases::all(), Enforcement::Enforce).await;
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[needs(slow_tier)]
#[tokio::test(flavor = "multi_thread")]
async fn invalid_peers_are_counted_in_report_mode() {
    let wrong = matrix::run(&cases::all(), Enforcement::Report).await;
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
