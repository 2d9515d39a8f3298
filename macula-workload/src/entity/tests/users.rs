//! Calls on behalf of users.

use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};

use crate::entity::{EntityContext, SessionCall};
use crate::test::{self, LocalMesh};
use crate::{ErrorCode, Node, Result, User, entity};

#[derive(Default, Serialize, Deserialize)]
struct Door(u64);

#[entity(kind = "door", crate = crate)]
impl Door {
    async fn enter(&mut self, cx: &EntityContext<Self>) -> Result<(u64, String)> {
        self.0 += 1;
        Ok((self.0, cx.user()?.id().to_owned()))
    }

    async fn has_user(&self, cx: &EntityContext<Self>) -> bool {
        cx.user().is_ok()
    }

    async fn ask_next(&self, cx: &EntityContext<Self>) -> Result<bool> {
        Ok(cx.entity::<Self>("next").has_user().await?)
    }
}

async fn start(node: Node) -> Result<()> {
    node.spawn_entities(Door::entities()).await.map(drop)
}

#[test]
fn user_reaches_only_the_handler_of_its_call_from_any_node() -> test::Result {
    LocalMesh::simulated(2).program(start).run(async |mesh| {
        let ada = User::new("ada")?;
        for door in [0, 1].map(|index| mesh.node(index).entity::<Door>("a")) {
            assert_eq!(door.enter().user(&ada).await?.1, "ada");
            assert!(!door.has_user().await?);
            assert!(!door.ask_next().user(&ada).await?);
        }
        Ok(())
    })
}

#[test]
fn sessions_of_many_users_leave_the_record_and_still_commit_once() -> test::Result {
    LocalMesh::simulated(1).program(start).run(async |mesh| {
        let (door, user) = (mesh.node(0).entity::<Door>("a"), User::new("u".repeat(1_000))?);
        let enter_all = |is_resend| {
            let calls = (0..200).map(|session| SessionCall::new(session, 1).resend(is_resend));
            try_join_all(calls.map(|call| {
                door.enter()
                    .user_session(&user, call)
                    .timeout(std::time::Duration::MAX)
                    .into_future()
            }))
        };
        let first = enter_all(false).await?;
        let record = mesh.node(0).kv().get("macula/entities/state/door/a").await?.unwrap();
        assert!(record.value.len() < 70_000, "each commit writes {} bytes", record.value.len());
        assert!(enter_all(true).await? == first, "a resent call has another reply");
        assert_eq!(door.state().await?.0, 200);
        Ok(())
    })
}

#[test]
fn user_has_whole_values_and_a_limited_size() -> Result<()> {
    let user =
        User::new("ada")?.with_claim("org", "acme corp")?.with_claim("scope", "read write")?;
    assert!(user.has("org", "acme corp") && user.has("scope", "write"));
    for (claim, value) in [("org", "acme"), ("scope", "rea"), ("scope", ""), ("missing", "")] {
        assert!(!user.has(claim, value), "{claim} has {value:?}");
    }
    assert_eq!(user.with_claim("photo", "x".repeat(2_048)).unwrap_err().code(), ErrorCode::Invalid);
    assert_eq!(User::new("").unwrap_err().code(), ErrorCode::Invalid);
    assert_eq!(User::current().unwrap_err().code(), ErrorCode::Unauthenticated);
    Ok(())
}

#[test]
fn user_has_nested_boolean_and_numeric_claims() -> Result<()> {
    let user = User::new("ada")?
        .with_claim("realm_access", serde_json::json!({"roles": ["editor"], "level": 3}))?
        .with_claim("https://example.com/app", serde_json::json!({"teams": [7, 8]}))?
        .with_claim("is_anonymous", true)?;

    for (claim, present, absent) in [
        ("realm_access.roles", "editor", "edit"),
        ("realm_access.level", "3", "30"),
        ("https://example.com/app.teams", "8", "9"),
        ("is_anonymous", "true", "false"),
    ] {
        assert!(user.has(claim, present) && !user.has(claim, absent), "{claim}");
    }
    for path in ["roles", "realm_access.", "realm_access.roles.0", "is_anonymous.true"] {
        assert_eq!(user.claim(path), None, "{path}");
    }
    Ok(())
}
