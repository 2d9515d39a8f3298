//! Warnings about failed requests.

use macula_workload::Error;

use super::memory::has_run_alone;
use crate::error::ClientFailure;

#[tokio::test(start_paused = true)]
async fn warnings_about_failed_requests_have_a_length_and_a_rate() {
    if has_run_alone("tests::log::") {
        return;
    }
    let path = std::env::temp_dir().join(format!("macula-gateway-log-{}", std::process::id()));
    tracing_subscriber::fmt().with_writer(std::fs::File::create(&path).unwrap()).init();

    for _ in 0..300 {
        ClientFailure::internal(Error::other("x".repeat(10_000)));
    }

    let log = std::fs::read_to_string(&path).unwrap();
    std::fs::remove_file(path).unwrap();
    assert_eq!(log.lines().count(), 100);
    assert!(log.lines().all(|line| line.len() < 1_500));
}
