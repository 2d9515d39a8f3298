//! Memory of idle sockets.

use std::alloc::System;
use std::process::Command;

use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

use super::assert_has;
use super::program::{ITEMS, List, TestSite, gateway};

#[global_allocator]
pub(super) static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const USERS: usize = 10;
const SOCKETS: usize = 100;

/// Runs a test in a process of its own, whose allocator and log no other test uses. Returns false in that process.
pub(super) fn has_run_alone(test: &str) -> bool {
    if std::env::var_os("GATEWAY_TEST_ALONE").is_some() {
        return false;
    }

    let mut alone = Command::new(std::env::current_exe().unwrap());
    alone.args([test, "--include-ignored", "--show-output"]).env("GATEWAY_TEST_ALONE", "1");
    let output = String::from_utf8(alone.output().unwrap().stdout).unwrap();
    println!("{output}");
    assert!(output.contains("ok. 1 passed"));
    true
}

#[tokio::test]
async fn idle_socket_with_a_view_and_presence_takes_at_most_16_kb() {
    if has_run_alone("tests::memory::") {
        return;
    }
    let site = TestSite::start().await;
    crate::spawn_presence(&site.node).await.unwrap();
    let with_presence = gateway().presence::<List, ()>(|_, _| true);
    let site = site.with_gateway(with_presence).await.listen().await;

    let connect = async |user| {
        let mut client = site.client(&format!("user{user}")).await;
        assert_has!(client.open(ITEMS, "a").await, {"value": []});
        assert_has!(client.open("presence/list", "a").await, {"type": "value"});
        client.socket.into_inner()
    };

    // This process is also the host and the voter, whose log grows with each arrival. So the users arrive first.
    let mut streams = Vec::new();
    for user in 0..USERS {
        streams.push(connect(user).await);
    }

    let region = Region::new(ALLOCATOR);
    for socket in 0..SOCKETS {
        streams.push(connect(socket % USERS).await);
    }
    let change = region.change();
    let len = (change.bytes_allocated - change.bytes_deallocated) / SOCKETS;
    println!("{len} bytes for each socket");
    assert!(len <= 16_000);
}
