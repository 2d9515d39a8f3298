//! Text of a token.

use super::{TestRealm, id, invite};
use crate::EnrolmentToken;

#[tokio::test]
async fn token_survives_line_breaks_and_hides_its_secret() {
    let token = invite(&TestRealm::new().issuer(1, None), "site7", &[], 1).await;
    let text = token.expose();
    assert!(text.len() < 200, "people copy the token: {} characters", text.len());

    let (start, end) = text.split_at(70);
    let parsed: EnrolmentToken = format!("\u{feff} {start}\r\n  {end}\n").parse().unwrap();
    assert_eq!((parsed.id(), parsed.node_name(id(9))), (token.id(), "site7".to_owned()));
    assert_eq!(parsed.seeds(), token.seeds());
    assert_eq!(format!("{parsed:?}"), r#"EnrolmentToken("site7")"#);
}

#[tokio::test]
async fn token_that_is_cut_off_or_mistyped_is_refused() {
    let text = invite(&TestRealm::new().issuer(1, None), "site7", &[], 1).await.expose();
    for (at, character) in text.char_indices() {
        let (start, rest) = text.split_at(at);
        assert!(start.parse::<EnrolmentToken>().is_err(), "accepted the first {at} characters");

        let other = if character == 'A' { "B" } else { "A" };
        let mistyped = format!("{start}{}", rest.replacen(character, other, 1));
        assert!(mistyped.parse::<EnrolmentToken>().is_err(), "accepted a change at {at}");
    }
}

#[tokio::test]
async fn token_cannot_put_other_settings_into_a_configuration() {
    let token = invite(&TestRealm::new().issuer(1, None), "site7", &[], 1).await;
    let injected = "x\"\n[tls]\nenforcement = \"report";
    let with_name = EnrolmentToken { name: injected.to_owned(), ..token.clone() };
    let with_realm = EnrolmentToken { mesh_realm: Some(injected.to_owned()), ..token };
    for forged in [with_name, with_realm] {
        assert!(forged.expose().parse::<EnrolmentToken>().is_err());
    }
}
