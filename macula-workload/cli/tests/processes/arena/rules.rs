//! The rules of the game, of its lobby and of its gateway, on one process.

use serde_json::{Value, json};
use test_needs::needs;

use super::{ArenaGuest, ArenaServers, LoadBalancer, arena_folders};
use crate::http;

/// Checks the gems and the winner of a finished match by the rules that the page states.
pub(super) fn assert_scored(table: &Value) {
    let (sides, mut scores) = ([&table["own"]["side"], &table["other"]], [0, 0]);
    let (mut dealt, mut carried) = (Vec::new(), 0);
    for (round, prize) in table["prizes"].as_array().unwrap().iter().enumerate() {
        let gems = prize["gems"].as_u64().unwrap();
        let [own, other] = sides.map(|side| {
            let card = side["plays"][round]["card"].as_str().unwrap();
            let (element, rank) = card.split_once('-').unwrap();
            let rank: u8 = rank.parse().unwrap();
            (rank, rank + 3 * u8::from(prize["element"] == element))
        });
        let won = match (own, other) {
            ((1, _), (_, 9..)) => [gems, 0],
            ((_, 9..), (1, _)) => [0, gems],
            _ => [own.1 > other.1, other.1 > own.1].map(|wins| gems * u64::from(wins)),
        };
        assert_eq!(json!(sides.map(|side| &side["plays"][round]["gems"])), json!(won), "{table}");
        dealt.push(gems - carried);
        (scores, carried) = ([scores[0] + won[0], scores[1] + won[1]], gems - won[0] - won[1]);
    }
    dealt.sort_unstable();
    assert_eq!(dealt, [1, 2, 3, 4, 5, 6, 7], "{table}");
    let winner = &sides[usize::from(scores[1] > scores[0])]["guest"];
    assert_eq!(table["winner"], json!((scores[0] != scores[1]).then_some(winner)), "{table}");
}

#[needs(slow_tier)]
#[test]
fn arena_scores_matches_and_refuses_illegal_moves_and_strangers() {
    let (folders, frontends) = (arena_folders("arena-rules"), LoadBalancer::default());
    let mut servers = ArenaServers::new(&folders, &frontends);
    let address = servers.start("realm", "1");
    let [ada, ben, namesake] = ["ada", "ben", "ada"].map(|name| frontends.sign_in("acme", name));
    let [own, other] = ArenaGuest::begin([&ada, &ben], 0);
    assert!(namesake.look(0).is_null() && !namesake.bid(0, 0, &own[0]) && !namesake.resign(0));
    assert!(!ada.bid(0, 0, &other[0]) && !ada.bid(0, 1, &own[0]));
    assert!(ada.bid(0, 0, &own[0]) && !ada.bid(0, 0, &own[1]));
    assert!(ada.resign(0) && !ben.resign(0));
    assert_eq!(ben.look(0)["winner"]["name"], "ben");
    for route in ["match/Look/globex/0", "match/Table/acme/0", "lobby/Join/acme/second"] {
        assert_eq!(ada.post(&address, route, None, &Value::Null).status, 403, "{route}");
    }
    for (name, tenant) in [(" ", "acme"), (&"a".repeat(21), "acme"), ("a", "a/b"), ("a", "")] {
        let form = json!({ "name": name, "tenant": tenant }).to_string();
        let headers = [("content-type", "application/json")];
        assert_eq!(http::ask(&address, "POST", "/guests", &headers, &form).status, 400, "{form}");
    }
    for number in 1..=30 {
        assert_eq!(ada.join(&json!({ "accepts_bot": true })), number);
        let hand = ada.hand(number);
        assert!((0..7).all(|round| ada.bid(number, round, &hand[round])));
        assert_scored(&ada.look(number));
    }
}
