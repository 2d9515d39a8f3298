//! Operations on the gateways that run on this node.

use std::cmp::Reverse;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::count;
use crate::admin::dispatch::AdminCall;
use crate::admin::failure::RequestFailure;
use crate::admin::gateways::{GatewayStatus, GatewayUserStatus, GatewayViewStatus};
use crate::admin::operation::Handler;

/// Maximum number of users, and of views, in a response.
const ROWS_MAX: usize = 1_000;

/// Gateways on this node, with their routes and the use of their limits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct GatewayList {}

#[derive(Debug, Serialize, JsonSchema)]
pub struct GatewayStatusList {
    gateways: Vec<GatewayStatus>,
}

impl Handler for GatewayList {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let running = call.node.gateways.running();
        Ok(GatewayStatusList { gateways: running.iter().map(|it| it.status()).collect() })
    }
}

/// Users of the gateways on this node, and the views that they follow. The busiest come first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct GatewayClients {
    /// Only users and entities whose ids contain this text; by default any.
    #[serde(default)]
    pub contains: String,
    /// Maximum number of users, and of views. A response has at most 1000 of each.
    #[serde(default = "count::<100>")]
    pub max: usize,
}

#[derive(Debug, Serialize, JsonSchema)]
pub struct GatewayClientList {
    users: Vec<GatewayUserStatus>,
    /// Number of the users that match.
    user_count: usize,
    views: Vec<GatewayViewStatus>,
    /// Number of the views that match.
    view_count: usize,
}

// The ids are data of the program, and no access rule covers them. So the request names no resource, and a token with roles
// may not make it.
impl Handler for GatewayClients {
    const HAS_USER_DATA: bool = true;

    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let running = call.node.gateways.running();
        let max = self.max.clamp(1, ROWS_MAX);

        let mut users: Vec<_> = running.iter().flat_map(|gateway| gateway.users()).collect();
        users.retain(|user| user.id.contains(&self.contains));
        users.sort_unstable_by(|one, other| one.id.cmp(&other.id));
        users.sort_by_key(|user| Reverse(user.sockets + user.streams + user.calls));
        let user_count = users.len();
        users.truncate(max);

        let mut views: Vec<_> = running.iter().flat_map(|gateway| gateway.views()).collect();
        views.retain(|view| view.id.contains(&self.contains));
        views.sort_unstable_by(|one, other| (&one.route, &one.id).cmp(&(&other.route, &other.id)));
        views.sort_by_key(|view| Reverse(view.followers));
        let view_count = views.len();
        views.truncate(max);

        Ok(GatewayClientList { users, user_count, views, view_count })
    }
}
