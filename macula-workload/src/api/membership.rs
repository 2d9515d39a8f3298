//! Members of the mesh: SWIM gossip with failure detection.
//!
//! ```no_run
//! # async fn example(node: macula_workload::Node) {
//! for member in node.mesh().membership().members() {
//!     println!("{} is {:?}", member.contact.node, member.status);
//! }
//! # }
//! ```

#[doc(no_inline)]
pub use macula_infra::membership::Config;
#[doc(inline)]
pub use macula_infra::membership::{DepartureKind, Event, Member, Membership};

#[doc(hidden)]
pub use crate::compat::paths::membership::{
    Parting, Refused, RejectedMessages, config, event, proto, wire,
};

/// Role and status of members.
pub mod update {
    #[doc(inline)]
    pub use macula_infra::membership::update::{MemberRole, MemberStatus};

    #[doc(hidden)]
    pub use crate::compat::paths::membership::update::{
        Accusation, AccusedStatus, Belief, Claim, MemberState, NodeRecord, Presence, RecordVersion,
        Role, Seen, SignedNodeRecord, Stamp, Status, Update, Verdict,
    };
}
